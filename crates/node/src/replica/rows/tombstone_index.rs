//! The tombstone index: one row for each record with tombstones or expired values to
//! garbage-collect. The row contains a mark of garbage collection, or nothing. The tombstones of a
//! self-contained record need no row.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::bulk_delete::delete_prefix;
use crate::replica::rows::{
    Bounds, KeyRef, end_of, expiry_index, keys, malformed, prefetch, skip_corrupt, unreadable,
};

/// The position before the first row of a vnode.
pub(crate) fn start_of(vnode: VnodeId) -> Vec<u8> {
    keys::vnode_prefix(vnode)
}

/// The rows of a vnode, from a position on.
pub(super) fn bounds(vnode: VnodeId, from: Option<&[u8]>) -> Bounds {
    Bounds::of_prefix(start_of(vnode)).resumed_at(from)
}

/// The key that a row names.
pub(crate) fn key_of(row: &[u8]) -> Option<KeyRef<'_>> {
    keys::of_tombstones(row)
}

/// The mark in the row of a key. `None` if the key has no row.
fn mark_of(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Option<Bytes>, StorageError> {
    storage.get(Family::Tombstones, &keys::tombstones(at))
}

/// Whether the row of a key is absent or corrupt.
///
/// # Errors
/// A rejection, if the index cannot be read at the moment.
pub(crate) fn is_lost(storage: &dyn Storage, at: KeyRef<'_>) -> Result<bool, Rejection> {
    match mark_of(storage, at) {
        Ok(mark) => Ok(mark.is_none()),
        Err(StorageError::Corrupt { .. }) => Ok(true),
        Err(error) => Err(unreadable(&error)),
    }
}

/// Whether this row is corrupt.
pub(crate) fn is_corrupt(storage: &dyn Storage, row: &[u8]) -> bool {
    matches!(
        storage.get(Family::Tombstones, row),
        Err(StorageError::Corrupt { .. })
    )
}

/// Stores the row of a key with a mark.
pub(crate) fn put_marked(at: KeyRef<'_>, mark: Bytes, batch: &mut Batch) {
    batch.put(Family::Tombstones, keys::tombstones(at), mark);
}

/// Stores the row of a key without a mark.
pub(crate) fn put_unmarked(at: KeyRef<'_>, batch: &mut Batch) {
    put_marked(at, Bytes::new(), batch);
}

/// Deletes the row of a record that has nothing to collect any more. Returns the expiry times of
/// the record, which this adds to the expiry index again. The sweep must visit them again, because
/// the clock may have been set back since it has passed a value on.
#[must_use]
pub(crate) fn delete(at: KeyRef<'_>, record: &Record, batch: &mut Batch) -> Vec<u64> {
    debug_assert!(!record.needs_purge());
    batch.delete(Family::Tombstones, keys::tombstones(at));
    let expiries = expiry_index::times_of(record);
    expiry_index::put(at, &expiries, batch);
    expiries
}

/// Deletes the row of a key whose bucket was dropped.
///
/// Most records have no row, so this checks whether it exists. RocksDB stores a marker for each
/// delete, also of an absent row. A scan blocks the node while it passes these markers.
pub(crate) fn delete_dropped(storage: &dyn Storage, at: KeyRef<'_>, batch: &mut Batch) {
    if !matches!(mark_of(storage, at), Ok(None)) {
        batch.delete(Family::Tombstones, keys::tombstones(at));
    }
}

/// Deletes the rows of one bucket generation in one vnode, by a range delete.
pub(crate) fn delete_bucket(vnode: VnodeId, bucket: BucketId, batch: &mut Batch) {
    let prefix = keys::tombstones(KeyRef::new(vnode, bucket, &[]));
    delete_prefix(Family::Tombstones, prefix, batch);
}

/// Visits the rows of a vnode and their marks, from a position on.
pub(crate) fn visit(
    storage: &dyn Storage,
    vnode: VnodeId,
    from: Option<&[u8]>,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    let Bounds { from, to } = bounds(vnode, from);
    storage.visit(Family::Tombstones, &from, to.as_deref(), &mut visitor)
}

/// The next `count` rows of a vnode with their marks, from a position on.
pub(crate) fn scan(
    storage: &dyn Storage,
    vnode: VnodeId,
    from: Option<&[u8]>,
    count: usize,
) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
    let Bounds { from, to } = bounds(vnode, from);
    storage.scan(Family::Tombstones, &from, to.as_deref(), count)
}

/// The first `count` rows of a vnode, without their records.
pub(crate) fn prefetch_targets(vnode: VnodeId, count: usize) -> PrefetchTarget {
    prefetch::first_rows(Family::Tombstones, bounds(vnode, None), count)
}

/// Counts the rows of all vnodes.
pub(crate) fn count(storage: &dyn Storage) -> Result<usize, StorageError> {
    let mut count = 0;
    storage.visit(Family::Tombstones, &[], None, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// Adds the vnodes that have rows to `vnodes`, with one seek for each. Returns whether it has found
/// all of them. It has not if storage does not know the key of a corrupt row.
pub(crate) fn find_vnodes(
    storage: &dyn Storage,
    vnodes: &mut BTreeSet<VnodeId>,
) -> Result<bool, StorageError> {
    let mut from = Some(Vec::new());
    while let Some(at) = from.take() {
        let mut found = None;
        let visited = storage.visit(Family::Tombstones, &at, None, &mut |row, _| {
            found = Some(Bytes::copy_from_slice(row));
            ControlFlow::Break(())
        });
        let corrupt = match skip_corrupt(visited, &at) {
            Err(StorageError::Corrupt { .. }) => return Ok(false),
            corrupt => corrupt?,
        };
        let Some(row) = found.or(corrupt.map(|(row, _)| row)) else {
            break;
        };
        let Some(vnode) = keys::vnode_of(&row) else {
            let reason = "invalid tombstone index row";
            return Err(malformed(Family::Tombstones, &row, reason));
        };
        vnodes.insert(vnode);
        from = end_of(&start_of(vnode));
    }
    Ok(true)
}
