//! Lazy deletion of tombstones: garbage collection does not rewrite a live value to remove a small
//! tombstone. It only deletes the key's row in the tombstone index (decision 51).
//!
//! *Invariant (R14):* the tombstones of a stored record count only while its key has an index row.
//! Otherwise they are purged, and the replica strips them before it merges or sends the record. So
//! the next write of the key removes them from the disk.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Refusal, VnodeId};
use quorate_storage::{Family, Storage, StorageError};

use crate::keys;
use crate::levels::LAZY_PURGES;
use crate::replica::units::value_bytes;
use crate::replica::{Replica, decode, encoded, expiry, unreadable};

/// Tombstones are also small if the values are this many times larger.
const VALUE_RATIO_MIN: usize = 16;

/// What [`strip`] has found in the tombstone index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IndexRow {
    /// The record has no tombstones.
    NotRead,
    Present,
    /// The tombstones were purged, and are stripped now.
    Absent,
    /// The tombstones stay, because it is safe to collect them twice.
    Corrupt,
}

/// Removes the purged tombstones from a record that was read from the disk.
///
/// # Errors
/// A refusal, if the index cannot be read at the moment.
pub(crate) fn strip(
    storage: &dyn Storage,
    (vnode, bucket, key): (VnodeId, BucketId, &[u8]),
    record: &mut Record,
) -> Result<IndexRow, Refusal> {
    if record.tombstones().is_empty() {
        return Ok(IndexRow::NotRead);
    }
    match storage.get(Family::Tombstones, &keys::tombstones(vnode, bucket, key)) {
        Ok(Some(_)) => Ok(IndexRow::Present),
        Ok(None) => {
            record.purge_all();
            Ok(IndexRow::Absent)
        }
        Err(StorageError::Corrupt { .. }) => Ok(IndexRow::Corrupt),
        Err(error) => Err(unreadable(&error)),
    }
}

/// Like [`strip`], for an encoded record.
///
/// # Errors
/// Also [`Refusal::Corrupt`], if the record cannot be decoded.
pub(crate) fn strip_encoded(
    storage: &dyn Storage,
    at: (VnodeId, BucketId, &[u8]),
    stored: Bytes,
) -> Result<Bytes, Refusal> {
    let mut record = decode(&stored)?;
    Ok(match strip(storage, at, &mut record)? {
        IndexRow::Absent => storage.count_as_read(encoded(&record)),
        _ => stored,
    })
}

impl<W> Replica<W> {
    /// Whether the tombstones of this record are too small to justify a rewrite. A record with
    /// expired values needs its index row, and is rewritten anyway.
    pub(super) fn is_purged_lazily(&self, record: &Record) -> bool {
        let bytes_max = self
            .lazy_purge_bytes
            .max(value_bytes(record) / VALUE_RATIO_MIN);
        self.level >= LAZY_PURGES
            && !record.live().is_empty()
            && record.tombstones().encode().len() <= bytes_max
            && expiry::expired(record, self.wall_clock.expired_up_to_ms).is_empty()
    }
}
