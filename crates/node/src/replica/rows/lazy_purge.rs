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
use quorate_protocol::{BucketId, Refusal};
use quorate_ring::Partition;
use quorate_storage::{Batch, Family, Row, Storage, StorageError};

use crate::replica::rows::bulk_delete::delete_prefix;
use crate::replica::rows::{KeyRef, keys, tombstone_index, unreadable};

/// The mark of a key that was overwritten since garbage collection has last visited it.
const BUSY: &[u8] = &[0];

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
    pub(crate) fn skips(self, mark: &[u8]) -> bool {
        self.skips_busy && mark == BUSY
    }
}

/// What [`strip`] has found in the tombstone index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum IndexRow {
    /// The record has no tombstones, so the index was not read.
    #[default]
    NotRead,
    /// The tombstones wait for garbage collection.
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
pub(super) fn strip(
    storage: &dyn Storage,
    at: KeyRef<'_>,
    record: &mut Record,
) -> Result<IndexRow, Refusal> {
    if record.tombstones().is_empty() {
        return Ok(IndexRow::NotRead);
    }
    let marker = match tombstone_index::mark_of(storage, at) {
        Ok(Some(_)) => return Ok(IndexRow::Present),
        Ok(None) => {
            let (family, row) = marker_row(at);
            storage.get(family, &row)
        }
        error => error,
    };
    match marker {
        Ok(Some(marker)) if marker == Marker::of(record).0 => {
            record.purge_all();
            Ok(IndexRow::Absent)
        }
        Ok(_) | Err(StorageError::Corrupt { .. }) => Ok(IndexRow::Damaged),
        Err(error) => Err(unreadable(&error)),
    }
}

/// The value of a purge marker.
#[derive(Debug)]
pub(crate) struct Marker(Vec<u8>);

impl Marker {
    /// The marker for all tombstones of a record.
    pub(crate) fn of(record: &Record) -> Self {
        Marker(blake3::hash(&record.tombstones().encode()).as_bytes()[..8].to_vec())
    }
}

/// The row of the purge marker of a key.
pub(super) fn marker_row(at: KeyRef<'_>) -> Row {
    let row = keys::purge_marker(at.vnode.partition, at.bucket, at.key);
    (Family::Purged, row)
}

/// Purges all tombstones of a stored record: replaces its index row by the `marker` for them.
/// `purged` is the record without them. Returns the expiry times that the sweep must visit again,
/// see [`tombstone_index::delete`].
#[must_use]
pub(crate) fn purge(
    at: KeyRef<'_>,
    marker: Marker,
    purged: &Record,
    batch: &mut Batch,
) -> Vec<u64> {
    let (family, row) = marker_row(at);
    batch.put(family, row, marker.0);
    tombstone_index::delete(at, purged, batch)
}

/// Deletes the purge marker of a key whose record is deleted.
pub(super) fn delete_marker(partition: Partition, bucket: BucketId, key: &[u8], batch: &mut Batch) {
    batch.delete(Family::Purged, keys::purge_marker(partition, bucket, key));
}

/// Deletes the purge markers of one bucket generation in one partition, by a range delete.
pub(super) fn delete_markers(partition: Partition, bucket: BucketId, batch: &mut Batch) {
    delete_prefix(
        Family::Purged,
        keys::purge_markers(partition, bucket),
        batch,
    );
}

/// Sets or clears the [`BUSY`] mark in the index row of a record whose values have changed.
pub(super) fn put_busy_mark(
    storage: &dyn Storage,
    at: KeyRef<'_>,
    is_busy: bool,
    batch: &mut Batch,
) {
    let (before, after) = if is_busy {
        (&[][..], BUSY)
    } else {
        (BUSY, &[][..])
    };
    let mark = tombstone_index::mark_of(storage, at);
    if mark.is_ok_and(|mark| mark.as_deref() == Some(before)) {
        tombstone_index::put_marked(at, Bytes::from_static(after), batch);
    }
}
