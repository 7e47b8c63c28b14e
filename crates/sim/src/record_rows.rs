//! The rows of a stored record: one row for a small record, or a head row and a snapshot row for a
//! large one. This codec is independent of the node's, so that the checkers do not share its bugs.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_causal::{Digest, Reader, Record, put_varint};
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use crate::formats::PARTITION_BYTES;

const HEAD_FORMAT: u8 = 0x40;

/// A large record's head row in [`Family::Records`], which holds the changes since its snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    /// The snapshot's checksum, which also prefixes the snapshot row.
    pub(crate) checksum: [u8; 16],
    pub(crate) digest: Digest,
    /// See [`entry_count`].
    pub(crate) entries: u64,
    snapshot_bytes: u64,
    debt_bytes: u64,
    pub(crate) delta: Record,
}

impl Head {
    /// Decodes a stored row. Returns `None` if it is not the head row of a large record.
    pub(crate) fn decode(stored: &Bytes) -> Option<Head> {
        let (checksum, rest) = stored.strip_prefix(&[HEAD_FORMAT])?.split_first_chunk()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let mut reader = Reader::new(rest);
        Some(Head {
            checksum: *checksum,
            digest: Digest(*digest),
            entries: reader.varint().ok()?,
            snapshot_bytes: reader.varint().ok()?,
            debt_bytes: reader.varint().ok()?,
            delta: Record::decode(&stored.slice(stored.len() - reader.remaining()..)).ok()?,
        })
    }

    /// Reads the head row with this storage key without side effects, including unsynced commits.
    pub(crate) fn peek(disk: &MemoryDisk, row: &[u8]) -> Option<Head> {
        Head::decode(&disk.peek(Family::Records, row)?)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(HEAD_FORMAT);
        out.put_slice(&self.checksum);
        out.put_slice(&self.digest.0);
        for number in [self.entries, self.snapshot_bytes, self.debt_bytes] {
            put_varint(&mut out, number);
        }
        out.put_slice(&self.delta.encode());
        out.freeze()
    }

    /// Returns the full record, or `None` if the snapshot does not belong to this head row.
    pub(crate) fn merged_with(&self, snapshot: &Bytes) -> Option<Record> {
        let encoded = snapshot.slice_ref(snapshot.strip_prefix(&self.checksum)?);
        let mut record = Record::decode(&encoded).ok()?;
        record.merge(&self.delta);
        Some(record)
    }
}

/// Returns the number of siblings plus tombstone intervals in a record.
pub(crate) fn entry_count(record: &Record) -> u64 {
    (record.live().len() + record.tombstones().interval_count()) as u64
}

/// Assembles a record from its row in each column family. Returns `None` if a row is missing or the
/// rows do not match.
///
/// # Panics
/// If the format is unknown, so that no checker silently skips it.
pub(crate) fn assemble_record(row_in: impl Fn(Family) -> Option<Bytes>) -> Option<Record> {
    let stored = row_in(Family::Records)?;
    match Head::decode(&stored) {
        Some(head) => head.merged_with(&row_in(Family::Snapshots)?),
        None => Some(Record::decode(&stored).expect("the row is a head or a record")),
    }
}

/// Reads the record with this storage key without side effects. `None` if it is absent or damaged.
pub(crate) fn peek_record(disk: &MemoryDisk, row: &[u8]) -> Option<Record> {
    assemble_record(|family| disk.peek(family, row))
}

/// Extracts the client's key from a record's storage key, after the partition and bucket id.
pub(crate) fn client_key(row: &[u8]) -> String {
    String::from_utf8_lossy(&row[PARTITION_BYTES + 16..]).into_owned()
}
