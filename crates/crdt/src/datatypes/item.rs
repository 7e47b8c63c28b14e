//! The storage format of counters, sets and maps. Each element, counter shard or piece of metadata
//! is one *item* of the record, with its own write id (dot).
//!
//! A payload consists of a format byte, the item's field path (`place` in the code), a type byte,
//! and the content. The path lists the enclosing map fields from the outermost, each as kind,
//! length and name, and is empty for the top-level value. All items at or below one path, or of one
//! set element, therefore share a prefix that no other item has.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_causal::{DecodeError, Dot, DotRange, Expiry, Reader, Sibling, put_varint};

use crate::base::context::CausalContext;
use crate::base::field::{Field, Kind};
use crate::base::operation::DEPTH_MAX;
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::sync::SyncState;
use crate::base::timestamp::Timestamp;
use crate::base::totals::ActorTotal;
use crate::base::wire::{SMALL_ENCODING_BYTES, as_text, put_dot, put_text, read_dot, read_text};
use crate::datatypes::chunk::{IdChunk, IdempotencyRecord};

/// The format byte that begins each payload.
pub(crate) const FORMAT: u8 = 1;

// The item types. Their codes are greater than the `Kind` codes, so that the decoder can detect the
// end of the field path.
const ELEMENT: u8 = 16;
const FLAG: u8 = 17;
const TEXT: u8 = 18;
const TOTAL: u8 = 19;
const ID_CHUNK: u8 = 20;
const DEFERRED: u8 = 21;
// Item type 22 is reserved for `lww` values, whose payloads have the same format byte.
const SNAPSHOT: u8 = 23;

/// The content of an item.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum ItemPayload<'a> {
    /// An element of a set.
    Element(&'a str),
    /// An enabled flag.
    Flag,
    /// The timestamp and string of a register in a map.
    Text(Timestamp, &'a str),
    /// The sum of one actor's increments.
    Total(ActorTotal),
    /// A chunk of the operation ids that one total includes.
    Idempotency(IdChunk<'a>),
    /// A removal of items that may still arrive.
    Deferred(Box<DeferredRemoval>),
    /// A [snapshot](crate::base::baselines) of the total that another actor stored under this dot.
    /// It expires like the original, and has the top-level path.
    Snapshot(Dot, ActorTotal),
}

/// A removal that also applies to observed items which reach a replica only later.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct DeferredRemoval {
    /// The removal is kept at least until this time, in milliseconds since the Unix epoch, even if
    /// all replicas have it.
    pub(crate) until_ms: u64,
    /// The payload prefixes of the items to remove, in ascending order. No entry is a prefix of
    /// another.
    pub(crate) targets: Vec<Bytes>,
    /// What the client had read. Its timestamp holds the earliest write time of the removed totals.
    pub(crate) context: CausalContext,
}

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Item<'a> {
    /// The encoded field path, including the format byte.
    pub(crate) place: &'a [u8],
    pub(crate) content: ItemPayload<'a>,
}

/// An encoded field path, which is the common prefix of its items' payloads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ItemPath(BytesMut);

impl ItemPath {
    /// Returns the path of the top-level value, which is a prefix of all other paths.
    pub(crate) fn root() -> Self {
        ItemPath(BytesMut::from(&[FORMAT][..]))
    }

    pub(crate) fn child(&self, field: &Field) -> Self {
        let mut place = self.0.clone();
        place.put_u8(field.kind().code());
        put_text(&mut place, field.name());
        ItemPath(place)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the payload prefix that all assignments to the register at this path share.
    pub(crate) fn register_prefix(&self) -> Bytes {
        self.encode_item(TEXT, |_| {})
    }

    /// Encodes a chunk of operation ids for the counter total whose first increment has the dot
    /// counter `began`.
    pub(crate) fn id_chunk(&self, began: u64, records: &[IdempotencyRecord]) -> Bytes {
        self.encode_item(ID_CHUNK, |out| IdChunk::encode(began, records, out))
    }

    /// Encodes an item at this path. For id chunks, use [`ItemPath::id_chunk`].
    pub(crate) fn payload(&self, content: &ItemPayload<'_>) -> Bytes {
        match content {
            ItemPayload::Element(element) => {
                self.encode_item(ELEMENT, |out| put_text(out, element))
            }
            ItemPayload::Flag => self.encode_item(FLAG, |_| {}),
            ItemPayload::Text(timestamp, text) => self.encode_item(TEXT, |out| {
                timestamp.put(out);
                out.put_slice(text.as_bytes());
            }),
            ItemPayload::Total(total) => self.encode_item(TOTAL, |out| total.put(out)),
            ItemPayload::Idempotency(_) => unreachable!("chunks are encoded from their records"),
            ItemPayload::Deferred(deferred) => self.encode_item(DEFERRED, |out| deferred.put(out)),
            ItemPayload::Snapshot(dot, total) => self.encode_item(SNAPSHOT, |out| {
                put_dot(out, *dot);
                total.put(out);
            }),
        }
    }

    fn encode_item(&self, item_type: u8, body: impl FnOnce(&mut BytesMut)) -> Bytes {
        let mut out = BytesMut::with_capacity(self.0.len() + SMALL_ENCODING_BYTES);
        out.put_slice(&self.0);
        out.put_u8(item_type);
        body(&mut out);
        out.freeze()
    }
}

/// Splits a payload into its field path, its item type, and a reader for its content.
fn split(payload: &[u8]) -> Result<(&[u8], u8, Reader<'_>), DecodeError> {
    let mut reader = Reader::new(payload);
    match reader.byte()? {
        FORMAT => {}
        format => return Err(DecodeError::Format(format)),
    }
    let mut depth = 0;
    loop {
        let place = &payload[..payload.len() - reader.remaining()];
        let code = reader.byte()?;
        if Kind::from_code(code).is_none() {
            return Ok((place, code, reader));
        }
        // Allow one more path segment than the map nesting limit, because `depth` also counts the
        // item in the innermost map.
        if depth > DEPTH_MAX {
            return Err(DecodeError::NotCanonical("map nesting too deep"));
        }
        depth += 1;
        read_field_name(&mut reader)?;
    }
}

/// Decodes a payload.
pub(crate) fn parse(payload: &[u8]) -> Result<Item<'_>, DecodeError> {
    let (place, item_type, mut reader) = split(payload)?;
    let content = match item_type {
        ELEMENT => ItemPayload::Element(read_text(&mut reader)?),
        FLAG => ItemPayload::Flag,
        TEXT => ItemPayload::Text(
            Timestamp::read(&mut reader)?,
            as_text(read_remaining(&mut reader)?)?,
        ),
        TOTAL => ItemPayload::Total(ActorTotal::read(&mut reader)?),
        ID_CHUNK => ItemPayload::Idempotency(IdChunk::read(&mut reader)?),
        DEFERRED => ItemPayload::Deferred(Box::new(DeferredRemoval::read(&mut reader)?)),
        SNAPSHOT => ItemPayload::Snapshot(read_dot(&mut reader)?, ActorTotal::read(&mut reader)?),
        _ => return Err(DecodeError::NotCanonical("unknown item type")),
    };
    if reader.is_empty() {
        Ok(Item { place, content })
    } else {
        Err(DecodeError::NotCanonical("trailing bytes"))
    }
}

/// Decodes a payload if it is a chunk of operation ids. Returns `None` for other items.
pub(crate) fn id_chunk(payload: &[u8]) -> Option<IdChunk<'_>> {
    match split(payload) {
        Ok((_, ID_CHUNK, mut reader)) => IdChunk::read(&mut reader).ok(),
        _ => None,
    }
}

/// Decodes a payload if it is a counter total. Returns `None` for other items.
pub(crate) fn total(payload: &[u8]) -> Option<ActorTotal> {
    match split(payload) {
        Ok((_, TOTAL, mut reader)) => ActorTotal::read(&mut reader).ok(),
        _ => None,
    }
}

/// Decodes a payload if it is a snapshot. Returns the dot of the original, and its total.
pub(crate) fn snapshot(payload: &[u8]) -> Option<(Dot, ActorTotal)> {
    match split(payload) {
        Ok((_, SNAPSHOT, mut reader)) => {
            let dot = read_dot(&mut reader).ok()?;
            Some((dot, ActorTotal::read(&mut reader).ok()?))
        }
        _ => None,
    }
}

/// Whether a payload only removes other items.
pub(crate) fn is_removal(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, DEFERRED, _)))
}

/// Whether a payload is part of the client-visible value. Idempotency records are not, and may
/// outlive their counter.
pub(crate) fn is_client_visible(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, ELEMENT | FLAG | TEXT | TOTAL, _)))
}

/// Whether a payload is a counter total or a deferred removal, which share a budget.
pub(crate) fn counts_toward_totals(payload: &[u8]) -> bool {
    matches!(split(payload), Ok((_, TOTAL | DEFERRED, _)))
}

/// Decodes a field path, outermost field first.
pub(crate) fn fields(place: &[u8]) -> Result<Vec<(Kind, &str)>, DecodeError> {
    let mut reader = Reader::new(place);
    reader.byte()?;
    let mut fields = Vec::new();
    while !reader.is_empty() {
        let kind = Kind::from_code(reader.byte()?)
            .ok_or(DecodeError::NotCanonical("unknown field kind"))?;
        fields.push((kind, read_field_name(&mut reader)?));
    }
    Ok(fields)
}

/// Formats a field path for error messages.
pub(crate) fn format_path(place: &[u8]) -> Result<String, DecodeError> {
    let fields = fields(place)?;
    let names = fields.iter().map(|(kind, name)| format!("{name}_{kind}"));
    Ok(if fields.is_empty() {
        "the key".to_owned()
    } else {
        names.collect::<Vec<_>>().join(".")
    })
}

fn read_field_name<'a>(reader: &mut Reader<'a>) -> Result<&'a str, DecodeError> {
    match read_text(reader)? {
        "" => Err(DecodeError::NotCanonical("empty field name")),
        name => Ok(name),
    }
}

fn read_remaining<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    reader.bytes(reader.remaining() as u64)
}

impl DeferredRemoval {
    /// Whether a replica may still continue one of the removed totals. Without the removal, the
    /// total's next version would count in full.
    pub(crate) fn is_needed_by_replica(&self, sync_state: SyncState, now_ms: u64) -> bool {
        let removed_ms = self.until_ms.saturating_sub(DEFERRED_RETENTION_MS);
        self.until_ms > 0
            && !self.context.sums.is_empty()
            && !sync_state.is_removal_stable(removed_ms, self.earliest_written_ms(), now_ms)
    }

    /// Returns the earliest write time of the removed totals, or 0 if it is unknown.
    pub(crate) fn earliest_written_ms(&self) -> u64 {
        self.context.latest.ms
    }

    /// Returns the item that stores this removal. It never expires.
    pub(crate) fn into_sibling(self, range: DotRange) -> Sibling {
        Sibling {
            range,
            payload: ItemPath::root().payload(&ItemPayload::Deferred(Box::new(self))),
            expiry: Expiry::default(),
        }
    }

    fn put(&self, out: &mut BytesMut) {
        put_varint(out, self.until_ms);
        put_varint(out, self.targets.len() as u64);
        for target in &self.targets {
            put_varint(out, target.len() as u64);
            out.put_slice(target);
        }
        self.context.put(out);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let until_ms = reader.varint()?;
        let count = reader.count(2)?;
        let mut targets: Vec<Bytes> = Vec::with_capacity(count);
        for _ in 0..count {
            let len = reader.varint()?;
            let target = reader.bytes(len)?;
            if targets
                .last()
                .is_some_and(|last| last[..] >= *target || target.starts_with(last))
            {
                return Err(DecodeError::NotCanonical("targets out of order"));
            }
            targets.push(Bytes::copy_from_slice(target));
        }
        let context = CausalContext::read(reader)?;
        Ok(DeferredRemoval {
            until_ms,
            targets,
            context,
        })
    }
}
