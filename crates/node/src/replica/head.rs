//! The encoding of a large record's *head row*, which holds the record's changes since its
//! snapshot. `rows::snapshots` reads and writes both rows.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_causal::{DecodeError, Digest, Reader, Record, put_varint};
use quorate_storage::HEAD_FORMAT;

/// A truncated BLAKE3 hash of the encoded record. The snapshot row also begins with it, so loading
/// only compares the two copies. The storage engine detects corruption within a row.
pub(super) type Checksum = [u8; 16];

/// The decoded head row of a large record. It is stored as [`HEAD_FORMAT`] and these fields, with
/// varints for the numbers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head<'a> {
    pub(super) checksum: Checksum,
    /// The [`Record::digest`] of the whole record.
    pub(crate) digest: Digest,
    /// The number of siblings and tombstone intervals of the whole record.
    pub(crate) entries: usize,
    /// The size of the encoded snapshot.
    pub(crate) snapshot_bytes: usize,
    /// The accumulated cost of keeping this snapshot, in bytes, which triggers compaction.
    pub(super) debt_bytes: usize,
    /// The changes since the snapshot, encoded as a record.
    pub(super) delta: &'a [u8],
}

impl<'a> Head<'a> {
    /// Returns `None` if the row is a plain record, or is malformed.
    pub(crate) fn decode(stored: &'a [u8]) -> Option<Self> {
        let (checksum, rest) = stored.strip_prefix(&[HEAD_FORMAT])?.split_first_chunk()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let mut reader = Reader::new(rest);
        let mut read_number = || Some(u32::try_from(reader.varint().ok()?).ok()? as usize);
        Some(Head {
            checksum: *checksum,
            digest: Digest(*digest),
            entries: read_number()?,
            snapshot_bytes: read_number()?,
            debt_bytes: read_number()?,
            delta: &rest[rest.len() - reader.remaining()..],
        })
    }

    /// The changes since the snapshot.
    pub(crate) fn delta(&self) -> Result<Record, DecodeError> {
        Record::decode(&Bytes::copy_from_slice(self.delta))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(48 + self.delta.len());
        out.put_u8(HEAD_FORMAT);
        out.put_slice(&self.checksum);
        out.put_slice(&self.digest.0);
        for number in [self.entries, self.snapshot_bytes, self.debt_bytes] {
            put_varint(&mut out, number as u64);
        }
        out.put_slice(self.delta);
        out.freeze()
    }
}
