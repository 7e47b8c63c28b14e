//! Finds and deletes a vnode's rows other than its records, after a rebalance.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{Bounds, keys, prefetch, prefix_end, skip_corrupt};
use crate::replica::units::REMOVAL_UNITS;

/// The vnodes that have rows. This takes three seeks for each vnode.
pub(crate) fn stored_vnodes(storage: &dyn Storage) -> Result<BTreeSet<VnodeId>, StorageError> {
    let mut vnodes = BTreeSet::new();
    for family in [Family::Vnodes, Family::Trees, Family::Tombstones] {
        let mut from = Some(Vec::new());
        while let Some(start) = from.take() {
            let mut found = None;
            let visited = storage.visit(family, &start, None, &mut |row, _| {
                found = keys::vnode_of(row);
                ControlFlow::Break(())
            });
            if let Some((row, _)) = skip_corrupt(visited, &start)? {
                found = keys::vnode_of(&row);
            }
            if let Some(vnode) = found {
                vnodes.insert(vnode);
                from = prefix_end(&keys::vnode_prefix(vnode));
            }
        }
    }
    Ok(vnodes)
}

/// Deletes the rows of one vnode, in time slices.
#[derive(Debug)]
pub(crate) struct VnodeDeletion {
    /// The remaining ranges, in reverse order. Each range starts just after its last deleted row,
    /// so that scans need not skip deletion markers. A range must not start exactly at the next
    /// row's key, because a scan could not skip that row if it became corrupt.
    left: Vec<(Family, Bounds)>,
}

impl VnodeDeletion {
    pub(crate) fn new(vnode: VnodeId) -> Self {
        let prefix = keys::vnode_prefix(vnode);
        let in_meta = |name: &[u8]| (Family::Meta, [name, &prefix].concat());
        let prefixes = [
            (Family::Tombstones, prefix.clone()),
            (Family::Trees, prefix.clone()),
            in_meta(keys::ACCEPTOR),
            in_meta(keys::INCOMPLETE),
            in_meta(keys::STREAM),
            in_meta(keys::HASHES),
            in_meta(keys::CORRUPT),
            (Family::Purged, keys::residual_tombstones_prefix(vnode)),
            // These come last, because a restarted node uses them to find the vnode.
            (Family::Vnodes, prefix.clone()),
        ];
        let left = prefixes
            .into_iter()
            .rev()
            .map(|(family, prefix)| (family, Bounds::from_prefix(prefix)))
            .collect();
        VnodeDeletion { left }
    }

    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> Vec<PrefetchTarget> {
        let count = units.div_ceil(REMOVAL_UNITS);
        self.left
            .iter()
            .map(|(family, bounds)| prefetch::first_rows(*family, bounds.clone(), count))
            .collect()
    }

    /// Deletes the next rows, using a range delete if a range has more rows than fit in one time
    /// slice. Returns whether more remain.
    ///
    /// # Errors
    /// Fails on a transient read error, or on corrupt data that cannot be skipped. The caller must
    /// then discard the batch.
    pub(crate) fn delete_next_slice(
        &mut self,
        storage: &dyn Storage,
        mut units: usize,
        batch: &mut Batch,
    ) -> Result<bool, StorageError> {
        // Modify `remaining` only after the last fallible step.
        let remaining = &mut self.left;
        for (index, (family, Bounds { from, to })) in remaining.iter().enumerate().rev() {
            let mut next = None;
            let has_whole_slice = batch.is_empty();
            let mut rest_from = from.clone();
            let visited = storage.visit(*family, from, to.as_deref(), &mut |row, _| {
                if units == 0 {
                    next = Some(rest_from.clone());
                    return ControlFlow::Break(());
                }
                units = units.saturating_sub(REMOVAL_UNITS);
                batch.delete(*family, Bytes::copy_from_slice(row));
                rest_from = [row, &[0]].concat();
                ControlFlow::Continue(())
            });
            if let Some((row, _)) = skip_corrupt(visited, from)? {
                batch.delete(*family, row);
                next = Some(from.clone());
            }
            if let Some(next) = next {
                let allows_range = has_whole_slice && *family != Family::Vnodes;
                if allows_range && let Some(to) = to.clone() {
                    batch.delete_range(*family, next, to);
                    remaining.truncate(index);
                } else {
                    remaining.truncate(index + 1);
                    remaining[index].1.from = next;
                }
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use quorate_causal::{Actor, Dot, DotSet};
    use quorate_protocol::BucketId;
    use quorate_ring::{KeyspaceId, Partition};
    use quorate_storage::DurabilityLevel;
    use quorate_storage::memory::MemoryDisk;

    use super::*;
    use crate::replica::rows::{KeyRef, residual};

    #[test]
    fn a_row_that_becomes_corrupt_between_two_slices_is_deleted() {
        let vnode = VnodeId {
            partition: Partition(1),
            keyspace: KeyspaceId(1),
        };
        let row = |number: u8| [keys::vnode_prefix(vnode), vec![number]].concat();
        let disk = MemoryDisk::new();
        let mut storage = disk.open();
        let mut batch = Batch::new();
        batch.put(Family::Tombstones, row(1), "");
        batch.put(Family::Trees, row(1), "");
        batch.put(Family::Trees, row(2), "");
        disk.sync_up_to(storage.commit(batch, DurabilityLevel::Synced));

        let mut deletion = VnodeDeletion::new(vnode);
        let mut run_slice = || {
            let mut batch = Batch::new();
            let has_more = deletion.delete_next_slice(&storage, 2 * REMOVAL_UNITS, &mut batch);
            storage.commit(batch, DurabilityLevel::Written);
            has_more.unwrap()
        };
        assert!(run_slice());
        assert!(disk.corrupt(Family::Trees, &row(2)));
        while run_slice() {}
        assert_eq!(stored_vnodes(&storage).unwrap(), BTreeSet::new());
    }

    #[test]
    fn deletion_removes_only_its_own_vnodes_residual_tombstones() {
        let [deleted, kept] = [1, 2].map(|keyspace| VnodeId {
            partition: Partition(1),
            keyspace: KeyspaceId(keyspace),
        });
        let dot = Dot {
            actor: Actor(7),
            counter: 1,
        };
        let bucket = BucketId::new("b", 0);
        let dots = DotSet::from_iter([dot]);
        // The small time slice size triggers a range delete, and the large one only point deletes.
        for units in [REMOVAL_UNITS, 100 * REMOVAL_UNITS] {
            let mut storage = MemoryDisk::new().open();
            let mut batch = Batch::new();
            for vnode in [deleted, kept] {
                for key in [b"x", b"y", b"z"] {
                    residual::put(KeyRef::new(vnode, bucket, key), &dots, &mut batch);
                }
            }
            storage.commit(batch, DurabilityLevel::Written);
            let mut deletion = VnodeDeletion::new(deleted);
            let mut has_more = true;
            while has_more {
                let mut batch = Batch::new();
                has_more = deletion
                    .delete_next_slice(&storage, units, &mut batch)
                    .unwrap();
                storage.commit(batch, DurabilityLevel::Written);
            }
            let remaining = residual::page(&storage, &residual::all(), usize::MAX).unwrap();
            let vnodes: Vec<_> = remaining.rows.iter().map(|(key, _)| key.0).collect();
            assert_eq!(vnodes, [kept; 3]);
        }
    }
}
