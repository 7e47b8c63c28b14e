//! The tombstone index: one row for each record with tombstones or expired values to
//! garbage-collect. The row contains a GC mark, or is empty. The tombstones of a self-contained
//! record need no row.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::bulk_delete::delete_prefix;
use crate::replica::rows::{
    Bounds, KeyRef, expiry_index, keys, malformed, prefetch, prefix_end, skip_corrupt, unreadable,
};

/// The position before the first row of a vnode.
pub(crate) fn first_position(vnode: VnodeId) -> Vec<u8> {
    keys::vnode_prefix(vnode)
}

/// Returns the key that an index row refers to.
pub(crate) fn parse_key(row: &[u8]) -> Option<KeyRef<'_>> {
    keys::parse_tombstone_row(row)
}

/// Returns the GC mark in a key's row, or `None` if the key has no row.
fn get_gc_mark(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<Option<Bytes>, StorageError> {
    storage.get(Family::Tombstones, &keys::tombstones(key_ref))
}

/// Whether the row of a key is absent or corrupt.
///
/// # Errors
/// Fails on a transient read error.
pub(crate) fn is_lost(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<bool, Rejection> {
    match get_gc_mark(storage, key_ref) {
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

/// Stores a key's index row with a GC mark.
pub(crate) fn put_marked(key_ref: KeyRef<'_>, mark: Bytes, batch: &mut Batch) {
    batch.put(Family::Tombstones, keys::tombstones(key_ref), mark);
}

/// Stores a key's index row without a GC mark.
pub(crate) fn put_unmarked(key_ref: KeyRef<'_>, batch: &mut Batch) {
    put_marked(key_ref, Bytes::new(), batch);
}

/// Deletes the row of a record that has nothing left to collect. Also reinserts the record's expiry
/// times into the expiry index, and returns them. The sweep must revisit them, because the clock
/// may have been set back since it queued a value.
#[must_use]
pub(crate) fn delete(key_ref: KeyRef<'_>, record: &Record, batch: &mut Batch) -> Vec<u64> {
    debug_assert!(!record.needs_purge());
    batch.delete(Family::Tombstones, keys::tombstones(key_ref));
    let expiries = expiry_index::distinct_expiry_times(record);
    expiry_index::put(key_ref, &expiries, batch);
    expiries
}

/// Deletes the row of a key whose bucket was dropped.
///
/// Most records have no row, so this first checks that it exists. RocksDB stores a marker even for
/// the deletion of an absent row, and skipping such markers blocks the node during scans.
pub(crate) fn delete_if_present(storage: &dyn Storage, key_ref: KeyRef<'_>, batch: &mut Batch) {
    if !matches!(get_gc_mark(storage, key_ref), Ok(None)) {
        batch.delete(Family::Tombstones, keys::tombstones(key_ref));
    }
}

/// Deletes the rows of one bucket generation in one vnode, by a range delete.
pub(crate) fn delete_bucket(vnode: VnodeId, bucket: BucketId, batch: &mut Batch) {
    let prefix = keys::tombstones(KeyRef::new(vnode, bucket, &[]));
    delete_prefix(Family::Tombstones, prefix, batch);
}

/// Visits a vnode's rows and their GC marks, starting at `from`.
pub(crate) fn visit(
    storage: &dyn Storage,
    vnode: VnodeId,
    from: Option<&[u8]>,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    let Bounds { from, to } = keys::tombstone_index_bounds(vnode, from);
    storage.visit(Family::Tombstones, &from, to.as_deref(), &mut visitor)
}

/// Reads up to `count` of a vnode's rows with their GC marks, starting at `from`.
pub(crate) fn scan(
    storage: &dyn Storage,
    vnode: VnodeId,
    from: Option<&[u8]>,
    count: usize,
) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
    let Bounds { from, to } = keys::tombstone_index_bounds(vnode, from);
    storage.scan(Family::Tombstones, &from, to.as_deref(), count)
}

/// Returns a prefetch target for a vnode's first `count` rows, without their records.
pub(crate) fn prefetch_targets(vnode: VnodeId, count: usize) -> PrefetchTarget {
    prefetch::first_rows(
        Family::Tombstones,
        keys::tombstone_index_bounds(vnode, None),
        count,
    )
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

/// Adds the vnodes that have rows to `vnodes`, with one seek per vnode. Returns false if the result
/// is incomplete, because storage could not identify a corrupt row.
pub(crate) fn find_vnodes(
    storage: &dyn Storage,
    vnodes: &mut BTreeSet<VnodeId>,
) -> Result<bool, StorageError> {
    let mut from = Some(Vec::new());
    while let Some(start) = from.take() {
        let mut found = None;
        let visited = storage.visit(Family::Tombstones, &start, None, &mut |row, _| {
            found = Some(Bytes::copy_from_slice(row));
            ControlFlow::Break(())
        });
        let corrupt = match skip_corrupt(visited, &start) {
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
        from = prefix_end(&first_position(vnode));
    }
    Ok(true)
}
