//! Cleanup after a rebalance, like `nodetool cleanup`: deletes the data of vnodes that this node no
//! longer holds. It does so in slices, and continues after a restart.
//!
//! *Invariant:* if a new layout makes this node hold a vnode again, the node accepts that layout
//! only after it has deleted the old data of the vnode. Otherwise the vnode's old vector clock
//! would cover values that other nodes hold now, and this node would reject these values.

use std::collections::BTreeSet;

use quorate_protocol::VnodeId;
use quorate_ring::ReplicaSetId;
use quorate_storage::{Batch, StorageError};

use crate::api::Event;
use crate::cluster::layouts::Layouts;
use crate::cluster::placement::Placement;
use crate::context::NodeContext;
use crate::membership::Membership;
use crate::replica::deletion::vnode_cleanup::CleanupJob;
use crate::replica::rows::bulk_delete::IndexDeletion;
use crate::replica::rows::{expiry_index, vnode_rows};
use crate::replica::units::SEEK_UNITS;

impl Membership {
    /// All vnodes that may have rows on disk. This searches the disk only once after a start,
    /// because that takes three seeks for each vnode. All vnodes that get rows later are in memory.
    fn stored_vnodes(&mut self, cx: &NodeContext) -> Result<BTreeSet<VnodeId>, StorageError> {
        let found = match self.found_on_disk.take() {
            Some(found) => found,
            None => vnode_rows::stored_vnodes(cx.replica.storage())?,
        };
        let mut all = self.found_on_disk.insert(found).clone();
        all.extend(cx.replica.vnodes_with_new_rows());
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
        let mut expiries = Some(cx.replica.expiry_deletion());
        for vnode in stored {
            // Keep the data if other nodes may not have it. This is so if no bucket uses the
            // replica set any more, so that its replicas are unknown, or if the live layouts have
            // no replica for the partition.
            let placement = cx.buckets.placement(vnode.set);
            let is_elsewhere = placement.is_some_and(|p| !p.primaries(vnode.partition).is_empty());
            if is_elsewhere && !cx.is_replica(vnode) && self.cleanups.insert(vnode) {
                cx.jobs.clean_up(CleanupJob::new(vnode, expiries.take()));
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
        let units = units.max(SEEK_UNITS + 1);
        let storage = cx.replica.storage();
        let more = if job.records.position().is_some() {
            // Records of other replica sets in the same partition stay.
            let is_of_vnode = |bucket| cx.buckets.set_of(bucket) == Some(vnode.set);
            let points_max = cx.config.limits.range_delete_rows_min;
            let deleted = job
                .records
                .slice(storage, units, points_max, is_of_vnode, &mut batch);
            deleted.map(|_| true)
        } else if let Some(index) = &mut job.expiries {
            match self.delete_expiries(cx, index, &mut batch) {
                Err(error) if error.is_transient() => Err(error),
                // After corrupt rows, the sweep deletes the rest when their times have passed.
                deleted => {
                    job.expiries
                        .take_if(|index| index.is_done() || deleted.is_err());
                    Ok(true)
                }
            }
        } else {
            job.rows.slice(storage, units, &mut batch)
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
        if !more {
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

    /// Deletes the next rows in the expiry index of all vnodes whose cleanup has begun or ended.
    /// Each slice decides anew, because a vnode may come back during the scan.
    fn delete_expiries(
        &mut self,
        cx: &NodeContext,
        index: &mut IndexDeletion,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let kept = &self.stored_vnodes(cx)? - &self.cleanups;
        let is_gone = |row: &[u8], set: &[u8]| {
            let vnode = expiry_index::key_of(row, set).map(|at| at.vnode);
            vnode.is_some_and(|vnode| !kept.contains(&vnode) && !cx.is_replica(vnode))
        };
        index.slice(cx.replica.storage(), &cx.config.limits, is_gone, batch)?;
        Ok(())
    }
}
