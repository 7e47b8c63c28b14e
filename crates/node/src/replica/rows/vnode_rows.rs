//! The rows that belong to a vnode besides its records: finds and deletes them after a rebalance.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{Bounds, end_of, keys, prefetch, skip_corrupt};
use crate::replica::units::REMOVAL_UNITS;

/// The vnodes that have rows. This takes three seeks for each vnode.
pub(crate) fn stored_vnodes(storage: &dyn Storage) -> Result<BTreeSet<VnodeId>, StorageError> {
    let mut all = BTreeSet::new();
    for family in [Family::Vnodes, Family::Trees, Family::Tombstones] {
        let mut from = Some(Vec::new());
        while let Some(at) = from.take() {
            let mut found = None;
            let visited = storage.visit(family, &at, None, &mut |row, _| {
                found = keys::vnode_of(row);
                ControlFlow::Break(())
            });
            if let Some((row, _)) = skip_corrupt(visited, &at)? {
                found = keys::vnode_of(&row);
            }
            if let Some(vnode) = found {
                all.insert(vnode);
                from = end_of(&keys::vnode_prefix(vnode));
            }
        }
    }
    Ok(all)
}

/// Deletes the rows of one vnode, in slices.
#[derive(Debug)]
pub(crate) struct VnodeDeletion {
    /// The ranges that are left, the next one last. Each begins right after its last deleted row,
    /// so that a scan passes no delete markers. It must not begin at the key of the next row,
    /// because a scan could not skip that row if it became corrupt.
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
            (Family::Purged, keys::residual_tombstones_in(vnode)),
            // These come last, because a restarted node finds the vnode by them.
            (Family::Vnodes, prefix.clone()),
        ];
        let prefixes = prefixes.into_iter().rev();
        let left = prefixes.map(|(family, prefix)| (family, Bounds::of_prefix(prefix)));
        VnodeDeletion {
            left: left.collect(),
        }
    }

    /// The rows that the next slice reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> Vec<PrefetchTarget> {
        let (left, count) = (self.left.iter(), units.div_ceil(REMOVAL_UNITS));
        left.map(|(family, bounds)| prefetch::first_rows(*family, bounds.clone(), count))
            .collect()
    }

    /// Deletes the next rows. If a range has more rows than a slice deletes, a range delete removes
    /// them. Returns whether there are more.
    ///
    /// # Errors
    /// If the disk cannot be read now, or corrupt data cannot be skipped. Discard the batch then.
    pub(crate) fn slice(
        &mut self,
        storage: &dyn Storage,
        mut units: usize,
        batch: &mut Batch,
    ) -> Result<bool, StorageError> {
        // Change `left` only when no error can follow.
        let left = &mut self.left;
        for (index, (family, Bounds { from, to })) in left.iter().enumerate().rev() {
            let (mut next, has_whole_slice) = (None, batch.is_empty());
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
                if let Some(to) = to.clone().filter(|_| allows_range) {
                    batch.delete_range(*family, next, to);
                    left.truncate(index);
                } else {
                    left.truncate(index + 1);
                    left[index].1.from = next;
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
        let (mut storage, mut batch) = (disk.open(), Batch::new());
        batch.put(Family::Tombstones, row(1), "");
        batch.put(Family::Trees, row(1), "");
        batch.put(Family::Trees, row(2), "");
        disk.sync_up_to(storage.commit(batch, DurabilityLevel::Synced));

        let mut deletion = VnodeDeletion::new(vnode);
        let mut slice = || {
            let mut batch = Batch::new();
            let has_more = deletion.slice(&storage, 2 * REMOVAL_UNITS, &mut batch);
            storage.commit(batch, DurabilityLevel::Written);
            has_more.unwrap()
        };
        assert!(slice());
        assert!(disk.corrupt(Family::Trees, &row(2)));
        while slice() {}
        assert_eq!(stored_vnodes(&storage).unwrap(), BTreeSet::new());
    }

    #[test]
    fn the_residual_tombstones_of_a_vnode_are_deleted_and_those_of_its_neighbour_stay() {
        let [gone, kept] = [1, 2].map(|keyspace| VnodeId {
            partition: Partition(1),
            keyspace: KeyspaceId(keyspace),
        });
        let dot = Dot {
            actor: Actor(7),
            counter: 1,
        };
        let (bucket, dots) = (BucketId::new("b", 0), DotSet::from_iter([dot]));
        // The first size makes a range delete, and the second one only point deletes.
        for units in [REMOVAL_UNITS, 100 * REMOVAL_UNITS] {
            let (mut storage, mut batch) = (MemoryDisk::new().open(), Batch::new());
            for vnode in [gone, kept] {
                for key in [b"x", b"y", b"z"] {
                    residual::put(KeyRef::new(vnode, bucket, key), &dots, &mut batch);
                }
            }
            storage.commit(batch, DurabilityLevel::Written);
            let (mut deletion, mut has_more) = (VnodeDeletion::new(gone), true);
            while has_more {
                let mut batch = Batch::new();
                has_more = deletion.slice(&storage, units, &mut batch).unwrap();
                storage.commit(batch, DurabilityLevel::Written);
            }
            let left = residual::page(&storage, &residual::all(), usize::MAX).unwrap();
            let vnodes = Vec::from_iter(left.rows.iter().map(|(at, _)| at.0));
            assert_eq!(vnodes, [kept; 3]);
        }
    }
}
