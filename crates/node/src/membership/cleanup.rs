//! Cleanup after a rebalance, like `nodetool cleanup`: deletes the data of vnodes that this node no
//! longer holds. It deletes in small batches, and resumes after a restart.
//!
//! *Invariant:* if a new layout makes this node hold a vnode again, the node accepts that layout
//! only after it has deleted the old data of the vnode. Otherwise the vnode's old vector clock
//! would cover values that other nodes hold now, and this node would reject these values.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use quorate_protocol::VnodeId;
use quorate_ring::KeyspaceId;

use crate::api::Event;
use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::Placement;
use crate::context::NodeContext;
use crate::logging::{Cause, log_debug, log_failure};
use crate::membership::Membership;
use crate::replica::deletion::vnode_cleanup::CleanupJob;

impl Membership {
    /// All vnodes that may have rows on disk. Complete once the first cleanup has started.
    fn stored_vnodes(&self, cx: &NodeContext) -> BTreeSet<VnodeId> {
        let found = self.found_on_disk.iter().flatten().copied();
        found.chain(cx.replica.vnodes_with_new_rows()).collect()
    }

    /// Finds the vnodes that this node no longer holds, and starts to delete their data.
    pub(crate) fn start_cleanups(&mut self, cx: &mut NodeContext) {
        // Postpone the cleanup until pending layouts are durable, because they may reassign a vnode
        // to this node.
        if self.has_layouts_awaiting_disk() {
            self.retry_cleanups = true;
            return;
        }
        // The search takes three seeks per vnode, so it runs only once after startup. From then on,
        // the replica tracks which vnodes gain rows.
        if self.found_on_disk.is_none() {
            match cx.replica.find_stored_vnodes() {
                Ok(found) => self.found_on_disk = Some(found),
                Err(error) => {
                    // After a corruption error, do not retry until the next restart.
                    self.retry_cleanups = error.is_transient();
                    return;
                }
            }
        }
        let mut expiries = Some(cx.replica.records.new_expiry_index_deletion());
        for vnode in self.stored_vnodes(cx) {
            // Keep the data if this node may have the only copy. That is the case if the keyspace's
            // replicas are unknown because no bucket uses it, or if the live layouts have no
            // replica for the partition.
            let placement = cx.buckets.placement(vnode.keyspace);
            let has_replicas = placement.is_some_and(|p| !p.primaries(vnode.partition).is_empty());
            if has_replicas && !cx.is_replica(vnode) && self.cleanups.insert(vnode) {
                cx.jobs.add_cleanup(CleanupJob::new(vnode, expiries.take()));
            }
        }
    }

    /// Whether these layouts would make this node hold a vnode whose old data is not deleted yet.
    pub(crate) fn is_cleaning_up_for(&self, cx: &NodeContext, layouts: &LayoutView) -> bool {
        let me = cx.config.me;
        let cleanups = &self.cleanups;
        let keyspaces: BTreeSet<KeyspaceId> = cleanups.iter().map(|vnode| vnode.keyspace).collect();
        keyspaces.into_iter().any(|keyspace| {
            let placement = cx
                .buckets
                .placement(keyspace)
                .map(|p| p.for_layouts(layouts, me));
            let mut vnodes = cleanups.iter().filter(|vnode| vnode.keyspace == keyspace);
            placement.is_some_and(|p: Placement| vnodes.any(|vnode| p.is_replica(*vnode, me)))
        })
    }

    /// Deletes the next batch of a vnode's rows. Returns whether more remain.
    pub(crate) fn delete_next_cleanup_batch(
        &mut self,
        cx: &mut NodeContext,
        job: &mut CleanupJob,
        units: usize,
    ) -> bool {
        let vnode = job.vnode;
        assert!(!cx.is_replica(vnode), "this node holds the vnode again");
        let is_in_keyspace =
            |bucket| cx.buckets.generation_keyspace(bucket) == Some(vnode.keyspace);
        // Recomputed for every batch, because a vnode may be reassigned to this node during the
        // expiry index scan.
        let slice = {
            let kept = LazyCell::new(|| &self.stored_vnodes(cx) - &self.cleanups);
            let is_removed = |other: VnodeId| !kept.contains(&other) && !cx.is_replica(other);
            job.next_slice(
                &cx.replica,
                &cx.config.limits,
                units,
                is_in_keyspace,
                is_removed,
            )
        };
        cx.replica.forget_vnode(vnode);
        let slice = match slice {
            Ok(slice) => slice,
            Err(error) => {
                log_failure!(
                    cx,
                    Cause::from(&error),
                    "failed to delete moved vnode",
                    vnode = cx.vnode_name(vnode)
                );
                // The scan cannot skip a corrupt entry, so it is retried after the next restart.
                if error.is_transient() {
                    cx.jobs.back_off(cx.now);
                }
                return error.is_transient();
            }
        };
        let has_more = slice.has_more;
        if cx.replica.apply_cleanup(slice).is_err() {
            return false;
        }
        if !has_more {
            self.cleanups.remove(&vnode);
            if let Some(found) = &mut self.found_on_disk {
                found.remove(&vnode);
            }
            cx.emit(Event::VnodeDropped);
            log_debug!(cx, "moved vnode deleted", vnode = cx.vnode_name(vnode));
            if let Some(layouts) = self.awaiting_cleanup.take() {
                self.merge_layouts(cx, &layouts);
            }
        }
        has_more
    }
}
