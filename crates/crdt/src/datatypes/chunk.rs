//! Id chunks: the items that store the ids of the operations included in a counter total.
//!
//! The ids form a fixed-width column, so that a lookup scans them without decoding the chunk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, BytesMut};
use quorate_causal::{DecodeError, Dot, Reader, put_varint};

use crate::base::op_id::{LONG_RETENTION_MS, REMEMBERED_MS};
use crate::base::wire::{put_i64, read_i64};

const ID_BYTES: usize = size_of::<u64>();

/// The deduplication entry of one increment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdempotencyRecord {
    /// The hash of the operation id.
    pub(crate) id: u64,
    /// The dot counter of the write that counted the operation.
    pub(crate) at: u64,
    pub(crate) amount: i64,
    /// The entry is retained at least until this time, in milliseconds since the Unix epoch. It is
    /// a whole second if, and only if, the entry is retained for a day.
    pub(crate) until_ms: u64,
}

impl IdempotencyRecord {
    /// Returns the `until_ms` of an operation that is counted at `now_ms`.
    pub(crate) fn retention_end_ms(is_long_lived: bool, now_ms: u64) -> u64 {
        if is_long_lived {
            return (now_ms + LONG_RETENTION_MS).next_multiple_of(1_000);
        }
        let until_ms = now_ms + REMEMBERED_MS;
        until_ms + u64::from(until_ms.is_multiple_of(1_000))
    }

    /// Whether the id is retained for a day, because it is a retry or not a UUIDv7.
    pub(crate) fn is_long_lived(&self) -> bool {
        self.until_ms.is_multiple_of(1_000)
    }

    /// When the operation was counted, in milliseconds since the Unix epoch, to within a second.
    pub(crate) fn counted_ms(&self) -> u64 {
        self.until_ms.saturating_sub(if self.is_long_lived() {
            LONG_RETENTION_MS
        } else {
            REMEMBERED_MS
        })
    }
}

/// A batch of idempotency records for one total, in ascending dot order. Never empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdChunk<'a> {
    /// Identifies the counter total to which the chunk belongs: the dot counter of that total's
    /// first increment.
    began: u64,
    ids: &'a [[u8; ID_BYTES]],
    /// All fields of the idempotency records except their ids, delta-encoded.
    details: &'a [u8],
}

impl<'a> IdChunk<'a> {
    /// Appends the encoding of a chunk with these records.
    pub(crate) fn encode(began: u64, records: &[IdempotencyRecord], out: &mut BytesMut) {
        out.reserve(2 * ID_BYTES * (records.len() + 1));
        put_varint(out, began);
        put_varint(out, records.len() as u64);
        for record in records {
            out.put_u64_le(record.id);
        }
        let mut at = began;
        let mut until_ms = 0;
        for record in records {
            put_varint(out, record.at - at);
            put_i64(out, record.amount);
            put_i64(out, record.until_ms.wrapping_sub(until_ms) as i64);
            at = record.at;
            until_ms = record.until_ms;
        }
    }

    /// Reads a chunk from the rest of a payload. The `details` are not validated until
    /// [`IdChunk::records`] decodes them.
    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let began = reader.varint()?;
        let count = reader.count(ID_BYTES)?;
        if count == 0 {
            return Err(DecodeError::NotCanonical("empty id chunk"));
        }
        let (ids, _) = reader.bytes((count * ID_BYTES) as u64)?.as_chunks();
        let details = reader.bytes(reader.remaining() as u64)?;
        Ok(IdChunk {
            began,
            ids,
            details,
        })
    }

    /// Returns the id of the counter total to which this chunk belongs: the dot of the total's
    /// first increment. The chunk stores only that dot's counter, so the actor comes from `dot`,
    /// the dot of the item that holds the chunk.
    pub(crate) fn total(&self, dot: Dot) -> Dot {
        Dot {
            counter: self.began,
            ..dot
        }
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = u64> + use<'a> {
        self.ids.iter().map(|id| u64::from_le_bytes(*id))
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.ids.contains(&id.to_le_bytes())
    }

    pub(crate) fn records(&self) -> Result<Vec<IdempotencyRecord>, DecodeError> {
        let mut reader = Reader::new(self.details);
        let mut records = Vec::with_capacity(self.ids.len() + 1);
        let mut at = self.began;
        let mut until_ms = 0u64;
        for id in self.ids() {
            let distance = reader.varint()?;
            if distance == 0 && !records.is_empty() {
                return Err(DecodeError::NotCanonical(
                    "idempotency records out of order",
                ));
            }
            at = at
                .checked_add(distance)
                .ok_or(DecodeError::NotCanonical("counter overflow"))?;
            let amount = read_i64(&mut reader)?;
            until_ms = until_ms.wrapping_add(read_i64(&mut reader)? as u64);
            records.push(IdempotencyRecord {
                id,
                at,
                amount,
                until_ms,
            });
        }
        if !reader.is_empty() {
            return Err(DecodeError::NotCanonical("trailing bytes"));
        }
        Ok(records)
    }
}

/// Returns the ids that occur more than once in these chunks, by the index of their chunk.
///
/// Every read of a counter with several writers calls this. Two Bloom filters discard almost all
/// ids, so that only a few have to be sorted.
pub(crate) fn repeated_ids(chunks: &[IdChunk<'_>]) -> BTreeMap<usize, BTreeSet<u64>> {
    let count = chunks.iter().map(|chunk| chunk.ids.len()).sum();
    let mut seen = BloomFilter::new(count);
    let mut collisions = Vec::new();
    for chunk in chunks {
        collisions.extend(chunk.ids().filter(|id| !seen.insert(*id)));
    }
    if collisions.is_empty() {
        return BTreeMap::new();
    }

    let mut suspects = BloomFilter::new(8 * collisions.len());
    for id in collisions {
        suspects.insert(id);
    }
    let mut candidates = Vec::new();
    for (index, chunk) in chunks.iter().enumerate() {
        let ids = chunk.ids().filter(|id| suspects.contains(*id));
        candidates.extend(ids.map(|id| (id, index)));
    }
    candidates.sort_unstable();

    let mut repeated: BTreeMap<usize, BTreeSet<u64>> = BTreeMap::new();
    let runs = candidates.chunk_by(|a, b| a.0 == b.0);
    for &(id, index) in runs.filter(|run| run.len() > 1).flatten() {
        repeated.entry(index).or_default().insert(id);
    }
    repeated
}

/// A blocked Bloom filter (Putze et al., 2007): each id sets two bits of one word.
struct BloomFilter {
    /// The filter's bits. The number of words is a power of two.
    words: Vec<u64>,
}

impl BloomFilter {
    fn new(capacity: usize) -> Self {
        BloomFilter {
            words: vec![0; (capacity / 4).next_power_of_two()],
        }
    }

    /// Inserts an id. Returns false if it may have been inserted before.
    fn insert(&mut self, id: u64) -> bool {
        let (index, bits) = self.position(id);
        let is_new = self.words[index] & bits != bits;
        self.words[index] |= bits;
        is_new
    }

    fn contains(&self, id: u64) -> bool {
        let (index, bits) = self.position(id);
        self.words[index] & bits == bits
    }

    /// Returns an id's word index and bit mask. Ids are already hashes, so their bits are used
    /// directly.
    fn position(&self, id: u64) -> (usize, u64) {
        let index = id as usize & (self.words.len() - 1);
        (index, (1 << (id >> 58)) | (1 << ((id >> 52) & 63)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_ids_are_exact_despite_filter_collisions() {
        let scrambled = (1..5_000u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let records: Vec<_> = scrambled
            .chain(0..5_000)
            .chain([7, 7, 4_999])
            .zip(1..)
            .map(|(id, at)| IdempotencyRecord {
                id,
                at,
                amount: -1,
                until_ms: at % 3,
            })
            .collect();
        let mut encoded = BytesMut::new();
        IdChunk::encode(1, &records, &mut encoded);
        let chunk = IdChunk::read(&mut Reader::new(&encoded)).unwrap();
        assert_eq!(chunk.records().unwrap(), records);
        assert_eq!(repeated_ids(&[chunk])[&0], [7, 4_999].into());
    }
}
