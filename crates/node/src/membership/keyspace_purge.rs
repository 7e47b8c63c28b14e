//! Purges a keyspace that is no longer replicated in this node's region (rule A11). The node
//! deletes its records, delivers its hints, and then has the storage engine compact its files.
//!
//! *Invariant:* the commit that retires the last layout with replicas in this region also stores a
//! purge marker for the keyspace. The marker remains until no file contains the keyspace, or until
//! the keyspace returns to the region. The stage is not persisted, so a restart begins with the
//! first one.
//!
//! *Invariant:* a node stores no new data for a keyspace with a marker
//! ([`Placement::may_store`](crate::cluster::placement::Placement::may_store)), so a finished stage
//! never needs repeating.

use std::collections::BTreeMap;

use quorate_protocol::{KeyspaceCoverage, KeyspacePurgeStage};
use quorate_ring::{Keyspace, KeyspaceId, NodeId};
use quorate_storage::{CommitSeq, StorageError};

use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::has_replicas_in;
use crate::context::NodeContext;
use crate::membership::Membership;
use crate::replica::disk::metadata::PurgeMarkerUpdate;

/// The progress of erasing a keyspace that has left this node's region.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyspacePurge {
    Cleanup,
    Handoff,
    /// The files are being compacted. All deletes of the keyspace's data precede this commit.
    Compaction(CommitSeq),
}

/// Whether any live layout places replicas of `keyspace` in the region of `node`. A node that is
/// moving to another region counts in both.
fn is_replicated_in_region_of(layouts: &LayoutView, keyspace: &Keyspace, node: NodeId) -> bool {
    layouts
        .live_layouts()
        .filter_map(|layout| layout.node(node))
        .any(|spec| {
            layouts
                .live_layouts()
                .any(|layout| has_replicas_in(layout, &layout.replication(keyspace), &spec.region))
        })
}

impl Membership {
    /// Loads the purge markers at startup.
    pub(crate) fn load_keyspace_purges(&mut self, cx: &NodeContext) -> Result<(), StorageError> {
        if cx.layouts.newest().altered_keyspaces().is_empty() {
            return Ok(());
        }
        self.keyspace_purges = cx
            .replica
            .disk
            .pending_keyspace_purges()?
            .into_iter()
            .map(|keyspace| (keyspace, KeyspacePurge::Cleanup))
            .collect();
        Ok(())
    }

    /// Starts and cancels keyspace purges for `next`, which replaces the latest layouts. Returns
    /// the marker changes to store with it.
    pub(super) fn update_keyspace_purges(
        &mut self,
        cx: &NodeContext,
        next: &LayoutView,
    ) -> Vec<PurgeMarkerUpdate> {
        let me = cx.config.me;
        let mut changes = Vec::new();
        if next.node(me).is_none() {
            return changes;
        }
        for id in next.newest().altered_keyspaces().keys() {
            let Some(keyspace) = cx.buckets.placement(*id).map(|p| p.keyspace()) else {
                continue;
            };
            if is_replicated_in_region_of(next, keyspace, me) {
                if self.keyspace_purges.remove(id).is_some() {
                    changes.push(PurgeMarkerUpdate::Cancel(*id));
                }
            } else if is_replicated_in_region_of(self.latest_layouts(cx), keyspace, me) {
                self.keyspace_purges.insert(*id, KeyspacePurge::Cleanup);
                changes.push(PurgeMarkerUpdate::Start(*id));
            }
        }
        changes
    }

    /// Advances each keyspace purge as far as possible. Call this about once a second.
    /// `has_misplaced_hints` is whether this node may hold hints for a keyspace that it must not
    /// store.
    pub(crate) fn continue_keyspace_purges(
        &mut self,
        cx: &mut NodeContext,
        has_misplaced_hints: bool,
    ) {
        // Wait until pending layouts are durable. They may have added a purge marker, but the other
        // components do not use them yet.
        if self.has_layouts_awaiting_disk() {
            return;
        }
        for (keyspace, mut stage) in self.keyspace_purges.clone() {
            if matches!(stage, KeyspacePurge::Cleanup) && self.has_cleaned_up(cx, keyspace) {
                stage = KeyspacePurge::Handoff;
            }
            if matches!(stage, KeyspacePurge::Handoff)
                && !has_misplaced_hints
                && let Ok(seq) = cx.replica.disk.force_sync()
            {
                stage = KeyspacePurge::Compaction(seq);
            }
            self.keyspace_purges.insert(keyspace, stage);
            if let KeyspacePurge::Compaction(seq) = stage
                && cx.replica.disk.purge_deleted_data(seq)
                && cx.replica.disk.finish_keyspace_purge(keyspace).is_ok()
            {
                self.keyspace_purges.remove(&keyspace);
            }
        }
    }

    /// Whether all records of a keyspace are deleted.
    fn has_cleaned_up(&self, cx: &NodeContext, keyspace: KeyspaceId) -> bool {
        let placement = cx.buckets.placement(keyspace);
        // If the keyspace has no replicas left, its records remain, because cleanup never deletes
        // the last copy.
        let is_kept = placement.is_some_and(|p| p.coverage() == KeyspaceCoverage::NoReplicas);
        self.has_finished_deleting(cx) && !is_kept
    }

    /// Whether the records of all dropped buckets, and of all vnodes that have moved away, are
    /// deleted. A keyspace waits for all vnodes, because one cleanup scans their expiry index.
    pub(crate) fn has_finished_deleting(&self, cx: &NodeContext) -> bool {
        let has_searched = self.found_on_disk.is_some() && !self.retry_cleanups;
        has_searched && self.cleanups.is_empty() && !cx.jobs.is_purging()
    }

    /// Returns the purge stage of each keyspace that has left, or is leaving, this node's region.
    pub(crate) fn keyspace_purge_stages(
        &self,
        cx: &NodeContext,
    ) -> BTreeMap<KeyspaceId, KeyspacePurgeStage> {
        let marked = self
            .keyspace_purges
            .iter()
            .map(|(keyspace, stage)| match stage {
                KeyspacePurge::Cleanup => (*keyspace, KeyspacePurgeStage::Cleanup),
                KeyspacePurge::Handoff => (*keyspace, KeyspacePurgeStage::Handoff),
                KeyspacePurge::Compaction(_) => (*keyspace, KeyspacePurgeStage::Compaction),
            });
        let mut stages: BTreeMap<_, _> = marked.collect();
        if let Some(me) = cx.layouts.node(cx.config.me) {
            for placement in cx.buckets.placements() {
                if placement.may_store() && !placement.replication().covers(&me.region) {
                    stages.insert(placement.keyspace_id(), KeyspacePurgeStage::Serving);
                }
            }
        }
        stages
    }
}
