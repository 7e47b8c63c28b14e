//! The byte encoding of records and dot sets. It is written by hand and not with serde, because
//! every read and write passes through it.
//!
//! A record has the concurrent values (siblings) and the tombstones of one key. A dot is the id of
//! a write. Its range also covers the preceding counters that belong to other keys, so that
//! tombstones coalesce into intervals. A record consists of these parts, in this order:
//!
//! - the format (1 byte), whose highest bit is set if the record is self-contained, and whose next
//!   bit is set if any sibling has a write time
//! - the number of siblings
//! - for each sibling, its dot with its range and the length of its payload
//! - with the second bit, the write time of each sibling: 0 if it has none, and otherwise 1 plus
//!   the difference from the previous write time, in zigzag encoding
//! - the tombstones
//! - all payloads, in the order of the siblings
//!
//! The dots come first, so that a digest can be computed without reading the payloads. Numbers are
//! unsigned LEB128. Each record has exactly one encoding, so that equal records are equal bytes:
//! the decoder rejects entries that are out of order or duplicated.
//!
//! A record in which any value has an expiry time uses a separate format, so that other records do
//! not pay for the feature. In that format, each payload length is followed by the expiry time: the
//! number of times it was shortened, and its deadline plus 1 (0 if the value does not expire). A
//! sibling that stores a CRDT's expiry time also has the CRDT's incarnation id, in the same form,
//! and the time at which the expiry was first set.
//!
//! A record with many values, such as a set, is run-length encoded. After the number of siblings,
//! it has each actor, the number of its values and, for each value:
//!
//! - the difference between its counter and the previous one
//! - its dot range
//! - the length of its payload. If the record has expiry times, the length is doubled, and its
//!   lowest bit is set if an expiry time follows because it differs from the previous one.

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use thiserror::Error;

use crate::expiry::{ExpiryTable, WRITTEN_MS_MAX};
use crate::record::NO_DATA;
use crate::{
    Actor, Digest, Dot, DotRange, DotSet, Expiry, ExpiryTime, IntervalSet, Record, Sibling,
};

/// Why bytes could not be decoded: they are truncated or corrupt, or a newer release wrote them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum DecodeError {
    /// The input is shorter than its encoded length.
    #[error("truncated")]
    Truncated,
    /// The format is not known to this build.
    #[error("unsupported format {0} (supported: {PLAIN} to {MANY_WITH_EXPIRIES})")]
    Format(u8),
    /// The input is not something that the encoder can produce.
    #[error("non-canonical encoding: {0}")]
    NotCanonical(&'static str),
}

/// Format of a record in which no value has an expiry time.
const PLAIN: u8 = 1;
/// Format of a record in which at least one value has an expiry time.
const WITH_EXPIRIES: u8 = 2;
/// Format of a record with at least [`MANY_VALUES`] values, none of which has an expiry time.
const MANY: u8 = 3;
/// Format of a record with at least [`MANY_VALUES`] values, of which at least one has an expiry
/// time.
const MANY_WITH_EXPIRIES: u8 = 4;
const MANY_VALUES: usize = 16;
/// The bit of the first byte that is set if the record is self-contained.
const SELF_CONTAINED: u8 = 0x80;
/// The bit of the first byte that is set if any sibling has a write time.
const WRITE_TIMES: u8 = 0x40;

impl Record {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.encode_truncated(&[], usize::MAX)
    }

    /// Returns `prefix`, followed by the encoding that the record would have if each payload were
    /// truncated to `payload_bytes_max` bytes. That limit must be greater than the length of
    /// [`NO_DATA`], because shorter payloads have special meanings.
    #[must_use]
    pub fn encode_truncated(&self, prefix: &[u8], payload_bytes_max: usize) -> Bytes {
        debug_assert!(payload_bytes_max > NO_DATA.len());
        let live = self.live();
        let payload_len = |sibling: &Sibling| sibling.payload.len().min(payload_bytes_max);
        let payloads: usize = live.iter().map(payload_len).sum();
        let header_bytes = if live.len() < MANY_VALUES { 32 } else { 8 };
        let metadata_bytes = 64 + live.len() * header_bytes + self.tombstones().actors() * 32;
        let mut out = BytesMut::with_capacity(prefix.len() + metadata_bytes + payloads);
        out.put_slice(prefix);
        let has_expiries = live.iter().any(|s| s.expiry.ever_had_ttl());
        if live.len() >= MANY_VALUES {
            put_run_length_headers(&mut out, live, has_expiries, payload_bytes_max);
        } else {
            out.put_u8(if has_expiries { WITH_EXPIRIES } else { PLAIN });
            put_varint(&mut out, live.len() as u64);
            for sibling in live {
                put_range(&mut out, &sibling.range);
                put_varint(&mut out, payload_len(sibling) as u64);
                if has_expiries {
                    put_expiry(&mut out, sibling);
                }
            }
        }
        if live.iter().any(|s| s.expiry.written_ms > 0) {
            out[prefix.len()] |= WRITE_TIMES;
            put_write_times(&mut out, live);
        }
        if self.is_self_contained() {
            out[prefix.len()] |= SELF_CONTAINED;
        }
        put_dots(&mut out, self.tombstones());
        for sibling in live {
            out.put_slice(&sibling.payload[..payload_len(sibling)]);
        }
        out.freeze()
    }

    /// Decodes a record. Its payloads are slices of `bytes`, not copies.
    ///
    /// # Errors
    /// If [`Record::encode`] cannot have written these bytes.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let (headers, tombstones, mut offset) = decode_metadata(bytes)?;
        let live = headers.iter().map(|&SiblingHeader { range, len, expiry }| {
            let payload = bytes.slice(offset..offset + len as usize);
            offset += payload.len();
            Sibling {
                range,
                payload,
                expiry,
            }
        });
        let record = Record::from_sorted(live.collect(), tombstones);
        if bytes[0] & SELF_CONTAINED == 0 {
            return Ok(record);
        }
        let record = record.into_self_contained();
        if !record.is_self_contained() {
            return Err(DecodeError::NotCanonical(
                "self-contained record without values or tombstones",
            ));
        }
        Ok(record)
    }

    /// Computes the digest of an encoded record without reading its payloads. It leaves out values
    /// that have expired at time `at_ms`, in milliseconds since the Unix epoch. Pass 0 to include
    /// all values.
    ///
    /// # Errors
    /// As [`Record::decode`], but only the part before the tombstones is checked.
    pub fn decode_digest(bytes: &[u8], at_ms: u64) -> Result<Digest, DecodeError> {
        let headers = Reader::new(bytes).headers()?;
        let expiries = ExpiryTable::new(headers.iter().filter(|h| h.len == 0).map(|h| &h.expiry));
        let is_expired = |header: &SiblingHeader| {
            let end_ms = expiries.deadline_ms(&header.expiry, header.len == 0);
            header.len == NO_DATA.len() as u64 || end_ms.is_some_and(|end| end <= at_ms)
        };
        let visible = headers.iter().filter(|h| at_ms == 0 || !is_expired(h));
        Ok(Digest::from_dots(visible.map(|h| (h.range.dot, &h.expiry))))
    }

    /// Whether an encoded record has any value, expired or not. Reads only its first bytes.
    #[must_use]
    pub fn has_values(bytes: &[u8]) -> bool {
        !matches!(bytes, [] | [PLAIN, 0, ..])
    }

    /// The number of live values or items in an encoded record. 0 if it cannot be decoded.
    #[must_use]
    pub fn decode_value_count(bytes: &[u8]) -> usize {
        let mut reader = Reader::new(bytes);
        let count = match reader.format() {
            Ok(PLAIN | WITH_EXPIRIES) => reader.count(19),
            Ok(MANY | MANY_WITH_EXPIRIES) => reader.count(3),
            _ => Ok(0),
        };
        count.unwrap_or(0)
    }

    /// The number of tombstone intervals in an encoded record. 0 if it cannot be decoded.
    #[must_use]
    pub fn decode_interval_count(bytes: &[u8]) -> usize {
        let mut reader = Reader::new(bytes);
        let tombstones = reader.headers().and_then(|_| reader.dots());
        tombstones.map_or(0, |dots| dots.interval_count())
    }

    /// The expiry times of an encoded record's values, in no particular order. If no value has an
    /// expiry time, this reads only the first byte.
    ///
    /// # Errors
    /// As [`Record::decode`], but only the part before the tombstones is checked.
    pub fn decode_expiry_times(bytes: &[u8]) -> Result<Vec<u64>, DecodeError> {
        if !matches!(
            Reader::new(bytes).format(),
            Ok(WITH_EXPIRIES | MANY_WITH_EXPIRIES)
        ) {
            return Ok(Vec::new());
        }
        let headers = Reader::new(bytes).headers()?;
        Ok(headers.iter().filter_map(|h| h.expiry.at_ms()).collect())
    }
}

/// Validates an encoded record. Returns its sibling headers, its tombstones and the offset of its
/// payloads.
fn decode_metadata(bytes: &[u8]) -> Result<(SiblingHeaders, DotSet, usize), DecodeError> {
    let mut reader = Reader::new(bytes);
    let headers = reader.headers()?;
    let tombstones = reader.dots()?;
    let payload_offset = bytes.len() - reader.remaining();
    for header in &headers {
        if tombstones.contains(header.range.dot) {
            return Err(DecodeError::NotCanonical("tombstone for a live dot"));
        }
        reader.bytes(header.len)?;
    }
    if reader.is_empty() {
        Ok((headers, tombstones, payload_offset))
    } else {
        Err(DecodeError::NotCanonical("trailing bytes"))
    }
}

/// The metadata of one sibling, stored at the start of an encoded record.
struct SiblingHeader {
    range: DotRange,
    len: u64,
    expiry: Expiry,
}

/// The headers of a record. Most records have one value, and at most one expiry entry.
type SiblingHeaders = SmallVec<[SiblingHeader; 2]>;

impl IntervalSet {
    /// Encodes the intervals.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        put_intervals(&mut out, self);
        out.freeze()
    }

    /// The length of [`IntervalSet::encode`]'s result, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let mut len = varint_len(self.len() as u64);
        let mut previous = 0;
        for (first, last) in self.iter() {
            len += varint_len(first - previous) + varint_len(last - first);
            previous = last;
        }
        len
    }

    /// Decodes intervals.
    ///
    /// # Errors
    /// If [`IntervalSet::encode`] cannot have written these bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let intervals = reader.intervals()?;
        if !reader.is_empty() {
            return Err(DecodeError::NotCanonical("trailing bytes"));
        }
        Ok(intervals)
    }
}

impl DotSet {
    /// Encodes the set.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        put_dots(&mut out, self);
        out.freeze()
    }

    /// The length of [`DotSet::encode`]'s result, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let actor_bytes: usize = self
            .iter()
            .map(|(_, intervals)| size_of::<Actor>() + intervals.encoded_len())
            .sum();
        varint_len(self.actors() as u64) + actor_bytes
    }

    /// Decodes a set.
    ///
    /// # Errors
    /// If [`DotSet::encode`] cannot have written these bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let dots = reader.dots()?;
        if !reader.is_empty() {
            return Err(DecodeError::NotCanonical("trailing bytes"));
        }
        Ok(dots)
    }
}

/// Appends a number in unsigned LEB128, as [`Reader::varint`] reads it.
#[inline]
pub fn put_varint(out: &mut BytesMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn varint_len(value: u64) -> usize {
    value.max(1).ilog2() as usize / 7 + 1
}

pub(crate) fn put_actor(out: &mut BytesMut, actor: Actor) {
    out.put_u128(actor.0);
}

fn put_range(out: &mut BytesMut, range: &DotRange) {
    put_actor(out, range.dot.actor);
    put_varint(out, range.dot.counter);
    put_varint(out, range.dot.counter - range.after - 1);
}

/// Appends an expiry time. [`Reader::expiry_time`] reads it.
pub fn put_expiry_time(out: &mut BytesMut, time: ExpiryTime) {
    put_varint(out, time.shortened);
    // `NEVER` wraps around to 0, which encodes in one byte.
    put_varint(out, time.end_ms.wrapping_add(1));
}

fn put_expiry(out: &mut BytesMut, sibling: &Sibling) {
    put_expiry_time(out, sibling.expiry.time);
    if sibling.is_expiry() {
        put_expiry_time(out, sibling.expiry.name);
        put_varint(out, sibling.expiry.since_ms);
    }
}

fn put_run_length_headers(
    out: &mut BytesMut,
    live: &[Sibling],
    has_expiries: bool,
    payload_bytes_max: usize,
) {
    out.put_u8(if has_expiries {
        MANY_WITH_EXPIRIES
    } else {
        MANY
    });
    put_varint(out, live.len() as u64);
    let mut time = ExpiryTime::default();
    for siblings in live.chunk_by(|a, b| a.range.dot.actor == b.range.dot.actor) {
        put_actor(out, siblings[0].range.dot.actor);
        put_varint(out, siblings.len() as u64);
        let mut previous = 0;
        for sibling in siblings {
            let range = sibling.range;
            let len = sibling.payload.len().min(payload_bytes_max) as u64;
            put_varint(out, range.dot.counter - previous);
            put_varint(out, range.dot.counter - range.after - 1);
            if !has_expiries {
                put_varint(out, len);
            } else if sibling.expiry.time == time && !sibling.is_expiry() {
                put_varint(out, len * 2);
            } else {
                put_varint(out, len * 2 + 1);
                put_expiry(out, sibling);
            }
            previous = range.dot.counter;
            time = sibling.expiry.time;
        }
    }
}

fn put_write_times(out: &mut BytesMut, live: &[Sibling]) {
    let mut previous = 0;
    for sibling in live {
        let written_ms = sibling.expiry.written_ms as i64;
        if written_ms == 0 {
            put_varint(out, 0);
            continue;
        }
        let difference = written_ms - previous;
        put_varint(out, 1 + ((difference << 1) ^ (difference >> 63)) as u64);
        previous = written_ms;
    }
}

fn put_intervals(out: &mut BytesMut, intervals: &IntervalSet) {
    put_varint(out, intervals.len() as u64);
    let mut previous = 0;
    for (first, last) in intervals.iter() {
        put_varint(out, first - previous);
        put_varint(out, last - first);
        previous = last;
    }
}

/// Appends a set, as [`DotSet::encode`] encodes it and [`Reader::dots`] reads it.
pub fn put_dots(out: &mut BytesMut, dots: &DotSet) {
    put_varint(out, dots.actors() as u64);
    for (actor, intervals) in dots.iter() {
        put_actor(out, actor);
        put_intervals(out, intervals);
    }
}

/// Builds a dot range from a dot and the number of counters that the range covers `before` the dot.
fn build_dot_range(dot: Dot, before: u64) -> Result<DotRange, DecodeError> {
    let after = dot
        .counter
        .checked_sub(1)
        .and_then(|c| c.checked_sub(before))
        .ok_or(DecodeError::NotCanonical("dot range starts below 1"))?;
    Ok(DotRange { dot, after })
}

/// Reads encoded bytes from front to back.
///
/// Allocation is bounded by a small multiple of the input size, whatever lengths the input claims.
/// A failed read does not rewind the reader.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of these bytes.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader { rest: bytes }
    }

    /// Whether all bytes were read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads the next `len` bytes.
    ///
    /// # Errors
    /// If fewer bytes are left.
    pub fn bytes(&mut self, len: u64) -> Result<&'a [u8], DecodeError> {
        let len = usize::try_from(len).map_err(|_| DecodeError::Truncated)?;
        let (bytes, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }

    /// Reads the next byte.
    ///
    /// # Errors
    /// If no byte is left.
    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        let (&first, rest) = self.rest.split_first().ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(first)
    }

    /// Reads a number that [`put_varint`] wrote.
    ///
    /// # Errors
    /// If the bytes end within the number, or are not its shortest encoding.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        match self.rest {
            [byte @ ..0x80, rest @ ..] => {
                self.rest = rest;
                Ok(u64::from(*byte))
            }
            _ => self.multibyte_varint(),
        }
    }

    fn multibyte_varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(DecodeError::NotCanonical("varint exceeds 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(DecodeError::NotCanonical("overlong varint"));
                }
                return Ok(value);
            }
        }
        Err(DecodeError::NotCanonical("varint exceeds 64 bits"))
    }

    /// Reads an actor: 16 bytes, most significant byte first.
    ///
    /// # Errors
    /// If fewer bytes are left.
    pub fn actor(&mut self) -> Result<Actor, DecodeError> {
        let (actor, rest) = self
            .rest
            .split_first_chunk::<16>()
            .ok_or(DecodeError::Truncated)?;
        self.rest = rest;
        Ok(Actor(u128::from_be_bytes(*actor)))
    }

    pub(crate) fn range(&mut self) -> Result<DotRange, DecodeError> {
        let actor = self.actor()?;
        let counter = self.varint()?;
        let before = self.varint()?;
        build_dot_range(Dot { actor, counter }, before)
    }

    /// Reads the format of a record.
    fn format(&mut self) -> Result<u8, DecodeError> {
        Ok(self.byte()? & !(SELF_CONTAINED | WRITE_TIMES))
    }

    fn headers(&mut self) -> Result<SiblingHeaders, DecodeError> {
        let has_write_times = self.rest.first().is_some_and(|b| b & WRITE_TIMES != 0);
        let format = self.format()?;
        let has_expiries = matches!(format, WITH_EXPIRIES | MANY_WITH_EXPIRIES);
        let mut headers = match format {
            PLAIN | WITH_EXPIRIES => self.read_plain_headers(has_expiries)?,
            MANY | MANY_WITH_EXPIRIES => self.read_run_length_headers(has_expiries)?,
            format => return Err(DecodeError::Format(format)),
        };
        if has_expiries && !headers.iter().any(|h| h.expiry.ever_had_ttl()) {
            return Err(DecodeError::NotCanonical(
                "missing expiry times in an expiring record",
            ));
        }
        if has_write_times {
            self.read_write_times(&mut headers)?;
        }
        Ok(headers)
    }

    fn read_write_times(&mut self, headers: &mut [SiblingHeader]) -> Result<(), DecodeError> {
        let mut previous = 0u64;
        for header in headers {
            let Some(zigzag) = self.varint()?.checked_sub(1) else {
                continue;
            };
            let difference = (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
            previous = previous
                .checked_add_signed(difference)
                .filter(|written_ms| (1..=WRITTEN_MS_MAX).contains(written_ms))
                .ok_or(DecodeError::NotCanonical("write time out of range"))?;
            header.expiry.written_ms = previous;
        }
        if previous == 0 {
            return Err(DecodeError::NotCanonical("missing write times"));
        }
        Ok(())
    }

    fn read_plain_headers(&mut self, has_expiries: bool) -> Result<SiblingHeaders, DecodeError> {
        let count = self.count(19)?;
        let mut headers = SiblingHeaders::with_capacity(count);
        for _ in 0..count {
            let range = self.range()?;
            if headers
                .last()
                .is_some_and(|last| last.range.dot >= range.dot)
            {
                return Err(DecodeError::NotCanonical("dots out of order"));
            }
            let len = self.varint()?;
            let expiry = if has_expiries {
                self.expiry(len)?
            } else {
                Expiry::default()
            };
            headers.push(SiblingHeader { range, len, expiry });
        }
        if count >= MANY_VALUES {
            return Err(DecodeError::NotCanonical(
                "too many values for the record format",
            ));
        }
        Ok(headers)
    }

    /// Reads the expiry of a sibling whose payload has `len` bytes.
    fn expiry(&mut self, len: u64) -> Result<Expiry, DecodeError> {
        let mut expiry = Expiry::for_item(self.expiry_time()?);
        if len == 0 {
            expiry.name = self.expiry_time()?;
            expiry.since_ms = self.varint()?;
        }
        Ok(expiry)
    }

    /// Reads a payload length and a run-length encoded expiry. `time` is the previous sibling's
    /// expiry time.
    fn read_len_and_expiry(&mut self, time: ExpiryTime) -> Result<(u64, Expiry), DecodeError> {
        let tagged = self.varint()?;
        let len = tagged / 2;
        let is_explicit = tagged % 2 == 1;
        let expiry = if is_explicit {
            self.expiry(len)?
        } else {
            Expiry::for_item(time)
        };
        if is_explicit != (len == 0 || expiry.time != time) {
            return Err(DecodeError::NotCanonical("repeated or missing expiry time"));
        }
        Ok((len, expiry))
    }

    /// Reads an expiry time written by [`put_expiry_time`].
    ///
    /// # Errors
    /// If the input is truncated, or a number is malformed.
    pub fn expiry_time(&mut self) -> Result<ExpiryTime, DecodeError> {
        Ok(ExpiryTime {
            shortened: self.varint()?,
            end_ms: self.varint()?.wrapping_sub(1),
        })
    }

    fn read_run_length_headers(
        &mut self,
        has_expiries: bool,
    ) -> Result<SiblingHeaders, DecodeError> {
        let total = self.count(3)?;
        let mut headers = SiblingHeaders::with_capacity(total);
        let mut time = ExpiryTime::default();
        while headers.len() < total {
            let actor = self.actor()?;
            if headers
                .last()
                .is_some_and(|last| last.range.dot.actor >= actor)
            {
                return Err(DecodeError::NotCanonical("actors out of order"));
            }
            let count = self.count(3)?;
            if count == 0 {
                return Err(DecodeError::NotCanonical("actor without values"));
            }
            if count > total - headers.len() {
                return Err(DecodeError::NotCanonical("more values than announced"));
            }
            let mut previous = 0u64;
            for _ in 0..count {
                let increment = self.varint()?;
                let before = self.varint()?;
                let counter = previous
                    .checked_add(increment)
                    .filter(|counter| *counter > previous)
                    .ok_or(DecodeError::NotCanonical("dots out of order"))?;
                let range = build_dot_range(Dot { actor, counter }, before)?;
                let (len, expiry) = if has_expiries {
                    self.read_len_and_expiry(time)?
                } else {
                    (self.varint()?, Expiry::default())
                };
                headers.push(SiblingHeader { range, len, expiry });
                previous = counter;
                time = expiry.time;
            }
        }
        if headers.len() < MANY_VALUES {
            Err(DecodeError::NotCanonical(
                "too few values for the record format",
            ))
        } else {
            Ok(headers)
        }
    }

    /// Reads the number of elements that follow, each of which takes at least `element_bytes`
    /// bytes.
    ///
    /// # Errors
    /// If the remaining bytes cannot hold that many elements.
    pub fn count(&mut self, element_bytes: usize) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        if count > (self.rest.len() / element_bytes) as u64 {
            return Err(DecodeError::Truncated);
        }
        Ok(count as usize)
    }

    fn intervals(&mut self) -> Result<IntervalSet, DecodeError> {
        let count = self.count(2)?;
        let mut intervals = IntervalSet::default();
        let mut previous = 0u64;
        for i in 0..count {
            let gap = self.varint()?;
            if gap < if i == 0 { 1 } else { 2 } {
                return Err(DecodeError::NotCanonical("adjacent intervals"));
            }
            let first = previous.checked_add(gap);
            let length = self.varint()?;
            let last = first.and_then(|f| f.checked_add(length));
            let (Some(first), Some(last)) = (first, last) else {
                return Err(DecodeError::NotCanonical("counter overflow"));
            };
            intervals.insert(first, last);
            previous = last;
        }
        Ok(intervals)
    }

    /// Reads a set that [`DotSet::encode`] wrote.
    ///
    /// # Errors
    /// If [`DotSet::encode`] cannot have written these bytes.
    pub fn dots(&mut self) -> Result<DotSet, DecodeError> {
        let count = self.count(19)?;
        let mut dots = DotSet::new();
        let mut last = None;
        for _ in 0..count {
            let actor = self.actor()?;
            if last.is_some_and(|last| last >= actor) {
                return Err(DecodeError::NotCanonical("actors out of order"));
            }
            last = Some(actor);
            let intervals = self.intervals()?;
            if intervals.is_empty() {
                return Err(DecodeError::NotCanonical("actor without dots"));
            }
            dots.set_intervals(actor, intervals);
        }
        Ok(dots)
    }
}
