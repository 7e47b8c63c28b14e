//! Purge of a keyspace that this node's region has left (rule A11). The node deletes its
//! records, delivers its hints, and then lets the storage engine rewrite its files.
//!
//! *Invariant:* the commit that retires the last layout with copies in this region also stores a
//! marker for the set. The marker stays until no file contains the set, or until the region gets
//! the set back. The stage is not stored, so a restart begins with the first one.
//!
//! *Invariant:* a node stores nothing of a set while the set has a marker
//! ([`Placement::may_store`](crate::cluster::placement::Placement::may_store)). So a stage that is
//! over need not be repeated.

use std::collections::BTreeMap;

use quorate_protocol::{KeyspaceCoverage, KeyspacePurgeStage};
use quorate_ring::{Keyspace, KeyspaceId, NodeId};
use quorate_storage::{CommitSeq, StorageError};

use crate::cluster::layouts::LayoutView;
use crate::cluster::placement::has_replicas_in;
use crate::context::NodeContext;
use crate::membership::Membership;
use crate::replica::metadata::PurgeMarkerUpdate;

/// The stage of a set with a marker.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyspacePurge {
    Cleanup,
    Handoff,
    /// All deletes precede this commit.
    Compaction(CommitSeq),
}

/// Whether any live layout gives the region of a node copies of a set. A node that moves to another
/// region counts in both.
fn stores_on(layouts: &LayoutView, keyspace: &Keyspace, node: NodeId) -> bool {
    let mut places = layouts.writing().filter_map(|layout| layout.node(node));
    places.any(|spec| {
        let mut live = layouts.writing();
        live.any(|layout| has_replicas_in(layout, &layout.replication(keyspace), &spec.region))
    })
}

impl Membership {
    /// Loads the markers after a start.
    pub(crate) fn load_keyspace_purges(&mut self, cx: &NodeContext) -> Result<(), StorageError> {
        if cx.layouts.newest().altered_keyspaces().is_empty() {
            return Ok(());
        }
        let keyspaces = cx.replica.pending_keyspace_purges()?.into_iter();
        self.keyspace_purges = keyspaces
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
            if stores_on(next, keyspace, me) {
                if self.keyspace_purges.remove(id).is_some() {
                    changes.push(PurgeMarkerUpdate::Cancel(*id));
                }
            } else if stores_on(self.latest_layouts(cx), keyspace, me) {
                self.keyspace_purges.insert(*id, KeyspacePurge::Cleanup);
                changes.push(PurgeMarkerUpdate::Start(*id));
            }
        }
        changes
    }

    /// Moves each keyspace purge on to its next stage, if it can. Call this about once a second.
    /// `has_misplaced_hints` says whether this node may have hints of a set that it must not store.
    pub(crate) fn continue_keyspace_purges(
        &mut self,
        cx: &mut NodeContext,
        has_misplaced_hints: bool,
    ) {
        // The other components do not use the layouts of a new marker yet.
        if self.has_layouts_awaiting_disk() {
            return;
        }
        for (keyspace, mut stage) in self.keyspace_purges.clone() {
            if matches!(stage, KeyspacePurge::Cleanup) && self.has_cleaned_up(cx, keyspace) {
                stage = KeyspacePurge::Handoff;
            }
            if matches!(stage, KeyspacePurge::Handoff)
                && !has_misplaced_hints
                && let Ok(seq) = cx.replica.force_sync()
            {
                stage = KeyspacePurge::Compaction(seq);
            }
            self.keyspace_purges.insert(keyspace, stage);
            if let KeyspacePurge::Compaction(seq) = stage
                && cx.replica.purge_deleted_data(seq)
                && cx.replica.finish_keyspace_purge(keyspace).is_ok()
            {
                self.keyspace_purges.remove(&keyspace);
            }
        }
    }

    /// Whether all records of a set are deleted. This waits for all cleanups, because one of them
    /// scans the expiry index for the others. A purge deletes the records of dropped buckets.
    fn has_cleaned_up(&self, cx: &NodeContext, keyspace: KeyspaceId) -> bool {
        let placement = cx.buckets.placement(keyspace);
        // No cleanup deletes the last copies of a set.
        let is_kept = placement.is_some_and(|p| p.coverage() == KeyspaceCoverage::NoReplicas);
        let has_searched = self.found_on_disk.is_some() && !self.retry_cleanups;
        has_searched && self.cleanups.is_empty() && !cx.jobs.is_purging() && !is_kept
    }

    /// The stage of each set that this node's region has left, or is leaving.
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
        let mut stages = BTreeMap::from_iter(marked);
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
