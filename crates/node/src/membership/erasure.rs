//! Erasure of a replica set that this node's region has left (rule A11). The node deletes its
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

use quorate_protocol::{Coverage, ErasureStage};
use quorate_ring::{NodeId, ReplicaSet, ReplicaSetId};
use quorate_storage::{CommitSeq, StorageError};

use crate::cluster::layouts::Layouts;
use crate::cluster::placement::has_copies_in;
use crate::context::NodeContext;
use crate::membership::Membership;
use crate::replica::metadata::ErasureChange;

/// The stage of a set with a marker.
#[derive(Clone, Copy, Debug)]
pub(super) enum Erasure {
    Cleanup,
    Handoff,
    /// All deletes precede this commit.
    Compaction(CommitSeq),
}

/// Whether any live layout gives the region of a node copies of a set. A node that moves to another
/// region counts in both.
fn stores_on(layouts: &Layouts, set: &ReplicaSet, node: NodeId) -> bool {
    let mut places = layouts.writing().filter_map(|layout| layout.node(node));
    places.any(|spec| {
        let mut live = layouts.writing();
        live.any(|layout| has_copies_in(layout, &layout.replication(set), &spec.region))
    })
}

impl Membership {
    /// Loads the markers after a start.
    pub(crate) fn load_erasures(&mut self, cx: &NodeContext) -> Result<(), StorageError> {
        if cx.layouts.newest().altered_sets().is_empty() {
            return Ok(());
        }
        let sets = cx.replica.pending_erasures()?.into_iter();
        self.erasures = sets.map(|set| (set, Erasure::Cleanup)).collect();
        Ok(())
    }

    /// Starts and cancels erasures for `next`, which replaces the latest layouts. Returns the
    /// marker changes to store with it.
    pub(super) fn update_erasures(
        &mut self,
        cx: &NodeContext,
        next: &Layouts,
    ) -> Vec<ErasureChange> {
        let me = cx.config.me;
        let mut changes = Vec::new();
        if next.node(me).is_none() {
            return changes;
        }
        for id in next.newest().altered_sets().keys() {
            let Some(set) = cx.buckets.placement(*id).map(|p| p.replica_set()) else {
                continue;
            };
            if stores_on(next, set, me) {
                if self.erasures.remove(id).is_some() {
                    changes.push(ErasureChange::Cancel(*id));
                }
            } else if stores_on(self.latest_layouts(cx), set, me) {
                self.erasures.insert(*id, Erasure::Cleanup);
                changes.push(ErasureChange::Start(*id));
            }
        }
        changes
    }

    /// Moves each erasure on to its next stage, if it can. Call this about once a second.
    /// `has_misplaced_hints` says whether this node may have hints of a set that it must not store.
    pub(crate) fn continue_erasures(&mut self, cx: &mut NodeContext, has_misplaced_hints: bool) {
        // The other components do not use the layouts of a new marker yet.
        if self.has_layouts_awaiting_disk() {
            return;
        }
        for (set, mut stage) in self.erasures.clone() {
            if matches!(stage, Erasure::Cleanup) && self.has_cleaned_up(cx, set) {
                stage = Erasure::Handoff;
            }
            if matches!(stage, Erasure::Handoff)
                && !has_misplaced_hints
                && let Ok(seq) = cx.replica.force_sync()
            {
                stage = Erasure::Compaction(seq);
            }
            self.erasures.insert(set, stage);
            if let Erasure::Compaction(seq) = stage
                && cx.replica.erase_deleted(seq)
                && cx.replica.finish_erasure(set).is_ok()
            {
                self.erasures.remove(&set);
            }
        }
    }

    /// Whether all records of a set are deleted. This waits for all cleanups, because one of them
    /// scans the expiry index for the others. A purge deletes the records of dropped buckets.
    fn has_cleaned_up(&self, cx: &NodeContext, set: ReplicaSetId) -> bool {
        let placement = cx.buckets.placement(set);
        // No cleanup deletes the last copies of a set.
        let is_kept = placement.is_some_and(|p| p.coverage() == Coverage::NoReplicas);
        let has_searched = self.found_on_disk.is_some() && !self.retry_cleanups;
        has_searched && self.cleanups.is_empty() && !cx.jobs.is_purging() && !is_kept
    }

    /// The stage of each set that this node's region has left, or is leaving.
    pub(crate) fn erasure_stages(&self, cx: &NodeContext) -> BTreeMap<ReplicaSetId, ErasureStage> {
        let marked = self.erasures.iter().map(|(set, stage)| match stage {
            Erasure::Cleanup => (*set, ErasureStage::Cleanup),
            Erasure::Handoff => (*set, ErasureStage::Handoff),
            Erasure::Compaction(_) => (*set, ErasureStage::Compaction),
        });
        let mut stages = BTreeMap::from_iter(marked);
        if let Some(me) = cx.layouts.node(cx.config.me) {
            for placement in cx.buckets.placements() {
                if placement.may_store() && !placement.replication().covers(&me.region) {
                    stages.insert(placement.set(), ErasureStage::Serving);
                }
            }
        }
        stages
    }
}
