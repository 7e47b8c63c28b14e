//! Lazy deletion of tombstones: garbage collection does not rewrite a live value to remove a small
//! tombstone. It replaces the key's row in the tombstone index by a *purge marker*, a small row
//! with a hash of the tombstones (decision 51).
//!
//! *Invariant (R14, R15):* the tombstones of a stored record are purged only if its key has no
//! index row, and its marker matches them. So no lost row purges a tombstone. The replica strips
//! purged tombstones before it merges or sends the record, and the next write removes them from the
//! disk.
//!
//! A lazy purge needs a key at rest. So an overwrite marks the index row as [`BUSY`]. Garbage
//! collection clears this mark and skips the key, as the second-chance algorithm of caches does.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Refusal, VnodeId};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::keys;
use crate::levels::LAZY_PURGES;
use crate::replica::deletion::expiry;
use crate::replica::units::value_bytes;
use crate::replica::{Replica, decode, encoded, unreadable};

/// Tombstones are also small if the values are this many times larger.
const VALUE_RATIO_MIN: usize = 16;

/// The mark of a key that was overwritten since garbage collection has last visited it.
pub(super) const BUSY: &[u8] = &[0];

/// What a scan of the tombstone index returns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IndexScan {
    /// Whether it returns the expired values of a key that also has tombstones. Alternate this,
    /// because a key in constant use always has both.
    pub(crate) expired_first: bool,
    /// Whether it skips [`BUSY`] keys, and clears their marks.
    pub(crate) skips_busy: bool,
}

impl IndexScan {
    pub(in crate::replica) fn skips(self, mark: &[u8]) -> bool {
        self.skips_busy && mark == BUSY
    }
}

/// What [`strip`] has found in the tombstone index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IndexRow {
    /// The record has no tombstones.
    NotRead,
    Present,
    /// The tombstones were purged, and are stripped now.
    Absent,
    /// The row or the purge marker is corrupt or lost. The tombstones stay, because it is safe to
    /// collect them twice.
    Damaged,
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
    let marker = match storage.get(Family::Tombstones, &keys::tombstones(vnode, bucket, key)) {
        Ok(Some(_)) => return Ok(IndexRow::Present),
        Ok(None) => storage.get(
            Family::Meta,
            &keys::purge_marker(vnode.partition, bucket, key),
        ),
        error => error,
    };
    match marker {
        Ok(Some(marker)) if marker == marker_of(record) => {
            record.purge_all();
            Ok(IndexRow::Absent)
        }
        Ok(_) | Err(StorageError::Corrupt { .. }) => Ok(IndexRow::Damaged),
        Err(error) => Err(unreadable(&error)),
    }
}

/// The value of the purge marker for all tombstones of a record.
pub(in crate::replica) fn marker_of(record: &Record) -> Vec<u8> {
    blake3::hash(&record.tombstones().encode()).as_bytes()[..8].to_vec()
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
    /// Updates the [`BUSY`] mark in the index row of a record whose values have changed. Only a
    /// single value with small tombstones gets it, so no record grows while it is skipped.
    pub(in crate::replica) fn put_busy_mark(
        &self,
        row: Vec<u8>,
        record: &Record,
        batch: &mut Batch,
    ) {
        let is_busy = record.live().len() == 1 && self.is_purged_lazily(record);
        let (before, after) = if is_busy {
            (&[][..], BUSY)
        } else {
            (BUSY, &[][..])
        };
        let mark = self.storage.get(Family::Tombstones, &row);
        if mark.is_ok_and(|mark| mark.as_deref() == Some(before)) {
            batch.put(Family::Tombstones, row, Bytes::from_static(after));
        }
    }

    /// Whether the tombstones of this record are too small to justify a rewrite. A record with
    /// expired values needs its index row, and is rewritten anyway.
    pub(in crate::replica) fn is_purged_lazily(&self, record: &Record) -> bool {
        let bytes_max = self
            .lazy_purge_bytes
            .max(value_bytes(record) / VALUE_RATIO_MIN);
        self.level >= LAZY_PURGES
            && !record.live().is_empty()
            && record.tombstones().encode().len() <= bytes_max
            && expiry::expired(record, self.wall_clock.expired_up_to_ms).is_empty()
    }
}
