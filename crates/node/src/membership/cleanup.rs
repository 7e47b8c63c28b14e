//! Cleanup after a rebalance, like `nodetool cleanup`: deletes the data of vnodes that this node no
//! longer holds. It does so in slices, and continues after a restart.
//!
//! *Invariant:* if a new layout makes this node hold a vnode again, the node accepts that layout
//! only after it has deleted the old data of the vnode. Otherwise the vnode's old vector clock
//! would cover values that other nodes hold now, and this node would reject these values.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::VnodeId;
use quorate_ring::ReplicaSetId;
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::api::Event;
use crate::cluster::layouts::Layouts;
use crate::cluster::placement::Placement;
use crate::context::NodeContext;
use crate::keys;
use crate::membership::Membership;
use crate::replica::bucket_purge::{CleanupJob, Rows, delete_record};
use crate::replica::corruption;
use crate::replica::units::{REMOVAL_UNITS, SEEK_UNITS, cost};

impl Membership {
    /// All vnodes that may have rows on disk. This searches the disk only once after a start,
    /// because that takes three seeks for each vnode. All vnodes that get rows later are in memory.
    fn stored_vnodes(&mut self, cx: &NodeContext) -> Result<BTreeSet<VnodeId>, StorageError> {
        let found = match self.found_on_disk.take() {
            Some(found) => found,
            None => Membership::find_vnodes_on_disk(cx)?,
        };
        let mut all = self.found_on_disk.insert(found).clone();
        let in_memory = cx
            .replica
            .vnodes
            .iter()
            .filter(|(_, vnode)| vnode.may_have_rows());
        all.extend(in_memory.map(|(id, _)| *id));
        Ok(all)
    }

    fn find_vnodes_on_disk(cx: &NodeContext) -> Result<BTreeSet<VnodeId>, StorageError> {
        let mut all = BTreeSet::new();
        for family in [Family::Vnodes, Family::Trees, Family::Tombstones] {
            let mut from = Some(Vec::new());
            while let Some(at) = from.take() {
                let mut found = None;
                let storage = cx.replica.storage();
                let visited = storage.visit(family, &at, None, &mut |row, _| {
                    found = keys::vnode_of(row);
                    ControlFlow::Break(())
                });
                if let Some((row, _)) = corruption::skip_corrupt(visited, &at)? {
                    found = keys::vnode_of(&row);
                }
                if let Some(vnode) = found {
                    all.insert(vnode);
                    from = keys::end_of(&keys::vnode_prefix(vnode));
                }
            }
        }
        Ok(all)
    }

    /// Finds the vnodes that this node no longer holds, and starts to delete their data.
    pub(crate) fn start_cleanups(&mut self, cx: &mut NodeContext) {
        // Layouts that are not on disk yet may give a vnode back to this node.
        if self.has_layouts_awaiting_disk() {
            self.retry_cleanups = true;
            return;
        }
        let stored = match self.stored_vnodes(cx) {
            Ok(stored) => stored,
            Err(error) => {
                // If rows are corrupt, search again only after the next start.
                self.retry_cleanups = error.is_transient();
                return;
            }
        };
        for vnode in stored {
            // Keep the data if other nodes may not have it. This is so if no bucket uses the
            // replica set any more, so that its replicas are unknown, or if the live layouts have
            // no replica for the partition.
            let placement = cx.buckets.placement(vnode.set);
            let is_elsewhere = placement.is_some_and(|p| !p.primaries(vnode.partition).is_empty());
            if is_elsewhere && !cx.is_replica(vnode) && self.cleanups.insert(vnode) {
                cx.jobs.clean_up(CleanupJob::new(vnode));
            }
        }
    }

    /// Whether these layouts would make this node hold a vnode whose old data is not deleted yet.
    pub(crate) fn is_cleaning_up_for(&self, cx: &NodeContext, layouts: &Layouts) -> bool {
        let me = cx.config.me;
        let cleanups = &self.cleanups;
        let sets: BTreeSet<ReplicaSetId> = cleanups.iter().map(|vnode| vnode.set).collect();
        sets.into_iter().any(|set| {
            let placement = cx.buckets.placement(set);
            let placement = placement.map(|p| p.under(layouts, me));
            let mut of_set = cleanups.iter().filter(|vnode| vnode.set == set);
            placement.is_some_and(|p: Placement| of_set.any(|vnode| p.is_replica(*vnode, me)))
        })
    }

    /// Deletes some of the data of a vnode. Returns whether there is more.
    pub(crate) fn cleanup_slice(
        &mut self,
        cx: &mut NodeContext,
        job: &mut CleanupJob,
        units: usize,
    ) -> bool {
        let vnode = job.vnode;
        assert!(!cx.is_replica(vnode), "this node holds the vnode again");
        let mut batch = Batch::new();
        let mut units = units.max(SEEK_UNITS + 1);
        let is_at_rows = job.records.is_none();
        let more = match &job.records {
            Some(from) => {
                let next = self.delete_records(cx, vnode, from, &mut units, &mut batch);
                next.map(|next| {
                    job.records = next;
                    true
                })
            }
            None => delete_rows(cx.replica.storage(), &mut job.rows, &mut units, &mut batch),
        };
        cx.replica.forget_vnode(vnode);
        let more = match more {
            Ok(more) => more,
            Err(error) if error.is_transient() => {
                cx.jobs.back_off(cx.now);
                return true;
            }
            // The scan cannot get past the corrupt entry. It is tried again after the next start.
            Err(_) => return false,
        };
        if cx.replica.commit(batch).is_err() {
            return false;
        }
        if is_at_rows && !more {
            self.cleanups.remove(&vnode);
            if let Some(found) = &mut self.found_on_disk {
                found.remove(&vnode);
            }
            cx.emit(Event::VnodeDropped);
            if let Some(layouts) = self.awaiting_cleanup.take() {
                self.merge_layouts(cx, &layouts);
            }
        }
        more
    }

    /// Deletes records of the vnode. Records of other replica sets in the same partition stay.
    /// Returns the key from which to continue, if there are more. [`delete_rows`] deletes
    /// the vnode's other rows afterwards.
    fn delete_records(
        &self,
        cx: &NodeContext,
        vnode: VnodeId,
        from: &[u8],
        units: &mut usize,
        batch: &mut Batch,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let to = keys::end_of(&keys::records_in(vnode.partition));
        let mut last = None;
        let buckets = &cx.buckets;
        let storage = cx.replica.storage();
        let is_of_vnode = |key: &[u8]| {
            let bucket = keys::of_record(key).map(|(_, bucket, _)| bucket);
            bucket.and_then(|b| buckets.set_of(b)) == Some(vnode.set)
        };
        let visited = storage.visit(Family::Records, from, to.as_deref(), &mut |key, record| {
            if is_of_vnode(key) {
                *units = units.saturating_sub(REMOVAL_UNITS);
                delete_record(key, record, &[], batch);
            }
            *units = units.saturating_sub(cost(record));
            if *units > 0 {
                return ControlFlow::Continue(());
            }
            last = Some([key, &[0]].concat());
            ControlFlow::Break(())
        });
        // Delete the corrupt entry as well, because it is not needed any more.
        if let Some((key, next)) = corruption::skip_corrupt(visited, from)? {
            if is_of_vnode(&key) {
                delete_record(&key, &[], &[], batch);
            }
            last = Some(next);
        }
        Ok(last)
    }
}

/// Deletes the next rows of a vnode besides its records. Returns whether there are more.
fn delete_rows(
    storage: &dyn Storage,
    left: &mut Vec<Rows>,
    units: &mut usize,
    batch: &mut Batch,
) -> Result<bool, StorageError> {
    // Change `left` only when no error can follow, because the caller then discards the batch.
    for (index, Rows { family, from, to }) in left.iter().enumerate().rev() {
        let mut next = None;
        let visited = storage.visit(*family, from, to.as_deref(), &mut |row, _| {
            if *units == 0 {
                next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            *units = units.saturating_sub(REMOVAL_UNITS);
            batch.delete(*family, Bytes::copy_from_slice(row));
            ControlFlow::Continue(())
        });
        if let Some((row, _)) = corruption::skip_corrupt(visited, from)? {
            batch.delete(*family, row);
            next = Some(from.clone());
        }
        if let Some(next) = next {
            left.truncate(index + 1);
            left[index].from = next;
            return Ok(true);
        }
    }
    Ok(false)
}
