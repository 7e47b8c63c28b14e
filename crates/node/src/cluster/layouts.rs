//! The state of a rebalance. A *layout* is one version of the ring. The old and the new layouts are
//! *live* until the rebalance ends.
//!
//! A node's knowledge of a layout change only grows, so two nodes merge their views by union. That
//! knowledge puts a node in one of four stages:
//!
//! - It knows only the old layout.
//! - It knows a new layout, and is *fenced*: it rejects writes that name only the old one.
//! - It knows that the change is *complete*, because every node of the new layout is
//!   *bootstrapped*.
//! - It knows that the old layout is *retired*, because all nodes of both layouts know that the
//!   change is complete, and have handed over the vnodes that they lose.
//!
//! The stage decides which quorums the node needs as a coordinator, and what it rejects as a
//! replica. No stage waits for a dead node.
//!
//! | stage | writes | reads | rejects requests that name only the old layout |
//! |---|---|---|---|
//! | old | old layout | old layout | no |
//! | fenced | both layouts | old layout | writes |
//! | complete | both layouts | new layout | writes and reads |
//! | retired | new layout | new layout | writes and reads |
//!
//! A new layout may be chosen before a change has finished. Nodes then stop bootstrapping for the
//! superseded layout, and all older layouts retire together. Until then, a write needs a quorum in
//! each of them.
//!
//! *Invariant:* a node uses and announces new layout state only once it is durable. A node that
//! forgot in a crash that it was fenced would accept a write that references only the old layout,
//! and the nodes that have already copied its data would miss this write.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_protocol::{
    BootstrapThrottle, LayoutChange, LayoutChangeSummary, LayoutId, LiveLayouts,
    LiveLayoutsSummary, ProposedLayout,
};
use quorate_ring::{Layout, NodeId, NodeSpec, Partition};
use quorate_storage::FeatureLevel;

/// This node's view of the layouts. See the [module](self).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LayoutView {
    known: LiveLayouts,
    /// The index of the layout that reads use: the latest one whose nodes are all bootstrapped.
    read: usize,
    /// A summary of `known`, with layout ids in place of layouts. It is cached because ids are
    /// expensive to compute, and the node broadcasts this summary after every update.
    named: LiveLayoutsSummary,
    /// A hash of the summary, sent in every commit report.
    digest: u64,
}

/// The reason for rejecting layouts received from a peer or read from disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum LayoutValidationError {
    /// The layouts belong to another cluster, or have a different partition count.
    Foreign,
    /// There are two different layouts with this version, although Paxos should have chosen only
    /// one.
    Split(u64),
    /// A layout is not a valid successor of the previous one.
    Gap,
}

impl LayoutValidationError {
    /// Returns the cause for the log.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Foreign => "different cluster or partition count".to_owned(),
            Self::Split(version) => format!("two different layouts have version {version}"),
            Self::Gap => "a layout does not follow its predecessor".to_owned(),
        }
    }
}

impl LayoutView {
    pub(crate) fn new(known: LiveLayouts) -> Result<Self, LayoutValidationError> {
        for (previous, change) in known.all().zip(&known.changes) {
            check_successor(previous, &change.chosen)?;
        }
        Ok(LayoutView::from_known(known))
    }

    /// Creates a view of a single layout, with no change in progress.
    pub(crate) fn single(layout: Layout) -> Self {
        LayoutView::from_known(LiveLayouts {
            current: layout,
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        })
    }

    /// Builds the view, and retires the old layouts if the latest change has finished.
    fn from_known(mut known: LiveLayouts) -> Self {
        let can_retire = known.change().is_some_and(|change| {
            change.is_complete()
                && known
                    .all()
                    .flat_map(Layout::nodes)
                    .all(|node| known.is_dead(node.id) || change.final_sync_done.contains(&node.id))
        });
        if can_retire && let Some(last) = known.changes.pop() {
            known.current = last.chosen.layout;
            known.changes.clear();
        }
        let complete = known.changes.iter().rposition(LayoutChange::is_complete);
        let named = LiveLayoutsSummary {
            current: LayoutId::from_layout(&known.current),
            changes: known
                .changes
                .iter()
                .map(|change| LayoutChangeSummary {
                    to: LayoutId::from_layout(&change.chosen.layout),
                    dead: change.chosen.dead.clone(),
                    bootstrapped: change.bootstrapped.clone(),
                    final_sync_done: change.final_sync_done.clone(),
                })
                .collect(),
            throttle: known.throttle,
        };
        let hash = blake3::hash(&named.encode());
        let first = hash.as_bytes().first_chunk();
        LayoutView {
            known,
            named,
            read: complete.map_or(0, |index| index + 1),
            digest: u64::from_be_bytes(*first.expect("a hash has 32 bytes")),
        }
    }

    /// Returns this view merged with the layouts received from a peer.
    ///
    /// # Errors
    /// Fails if the two contradict each other.
    pub(crate) fn merged_with(
        &self,
        received: &LiveLayouts,
    ) -> Result<LayoutView, LayoutValidationError> {
        // The peer's state may imply that a layout has retired, which `new` detects.
        let received = &LayoutView::new(received.clone())?.known;
        let local = &self.known;
        if received.current.cluster() != local.current.cluster()
            || received.current.partitions() != local.current.partitions()
        {
            return Err(LayoutValidationError::Foreign);
        }
        for layout in local.all() {
            let version = layout.version();
            if received
                .all()
                .any(|l| l.version() == version && l != layout)
            {
                return Err(LayoutValidationError::Split(version));
            }
        }
        // Start from the view with the newer current layout. The other view has missed a
        // retirement, but may still contribute a newer layout.
        let (ahead, behind) = if received.current.version() > local.current.version() {
            (received, local)
        } else {
            (local, received)
        };
        let mut merged = ahead.clone();
        for change in &behind.changes {
            let version = change.chosen.layout.version();
            let is_next = version == merged.newest().version() + 1;
            let mut known = merged.changes.iter_mut();
            match known.find(|c| c.chosen.layout.version() == version) {
                Some(known) if known.chosen != change.chosen => {
                    return Err(LayoutValidationError::Split(version));
                }
                Some(known) => known.merge_progress(change),
                None if is_next => merged.changes.push(change.clone()),
                None => {}
            }
        }
        merged.throttle = local.throttle.max(received.throttle);
        Ok(LayoutView::from_known(merged))
    }

    /// Returns the live layouts with the newly chosen layout appended.
    pub(crate) fn with_next(&self, chosen: ProposedLayout) -> LiveLayouts {
        let mut known = self.known.clone();
        known.changes.push(LayoutChange::new(chosen));
        known
    }

    /// Returns the live layouts with a new rate limit for bootstrap transfers.
    pub(crate) fn with_throttle(&self, bytes_per_second: Option<u64>) -> LiveLayouts {
        let mut known = self.known.clone();
        known.throttle = BootstrapThrottle {
            number: known.throttle.number.saturating_add(1),
            bytes_per_second,
        };
        known
    }

    /// The rate limit for bootstrap transfers.
    pub(crate) fn throttle(&self) -> BootstrapThrottle {
        self.known.throttle
    }

    /// Whether all nodes of the latest layout are bootstrapped, but older layouts have not retired
    /// yet. Reads use the latest layout then.
    pub(crate) fn is_change_complete(&self) -> bool {
        self.change().is_some_and(LayoutChange::is_complete)
    }

    /// Returns the live layouts with this node's bootstrap and final sync progress added, or `None`
    /// if they already contain that progress.
    pub(crate) fn with_own_progress(
        &self,
        me: NodeId,
        is_bootstrapped: bool,
        is_final_sync_done: bool,
    ) -> Option<LiveLayouts> {
        let mut known = self.known.clone();
        let change = known.changes.last_mut()?;
        let is_new = change.chosen.layout.node(me).is_some();
        if is_bootstrapped && is_new {
            change.bootstrapped.insert(me);
        }
        // Record the final sync only if the change was complete before this call. If the bootstrap
        // recorded above completes it, this node must still hand over its data.
        if self.is_change_complete() && is_final_sync_done {
            change.final_sync_done.insert(me);
        }
        (known.changes != self.known.changes).then_some(known)
    }

    /// Returns the live layouts and the progress of their changes.
    pub(crate) fn known(&self) -> &LiveLayouts {
        &self.known
    }

    /// Returns the summary of the live layouts, with ids in place of layouts.
    pub(crate) fn summary(&self) -> &LiveLayoutsSummary {
        &self.named
    }

    /// Resolves the layout ids in a peer's summary to full layouts. Returns `None` if any of them
    /// is unknown to this node.
    pub(crate) fn resolve_summary(&self, summary: &LiveLayoutsSummary) -> Option<LiveLayouts> {
        let ids =
            std::iter::once(self.named.current).chain(self.named.changes.iter().map(|c| c.to));
        let (_, current) = ids
            .zip(self.known.all())
            .find(|(id, _)| *id == summary.current)?;
        let mut changes = Vec::new();
        for change in &summary.changes {
            let index = self
                .named
                .changes
                .iter()
                .position(|c| c.to == change.to && c.dead == change.dead)?;
            changes.push(LayoutChange {
                chosen: self.known.changes[index].chosen.clone(),
                bootstrapped: change.bootstrapped.clone(),
                final_sync_done: change.final_sync_done.clone(),
            });
        }
        Some(LiveLayouts {
            current: current.clone(),
            changes,
            throttle: summary.throttle,
        })
    }

    /// Returns a hash of this view. Equal views have equal digests.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// The oldest live layout.
    pub(crate) fn current(&self) -> &Layout {
        &self.known.current
    }

    /// The change to the latest layout, if one is in progress.
    pub(crate) fn change(&self) -> Option<&LayoutChange> {
        self.known.change()
    }

    /// The latest layout.
    pub(crate) fn newest(&self) -> &Layout {
        self.known.newest()
    }

    /// The version of the latest layout, which every write carries.
    pub(crate) fn version(&self) -> u64 {
        self.newest().version()
    }

    /// The layout that reads use: the latest one whose nodes are all bootstrapped.
    pub(crate) fn read_layout(&self) -> &Layout {
        let mut all = self.known.all();
        all.nth(self.read).expect("one of them")
    }

    /// All live layouts, from oldest to newest. A write needs a quorum in each of them.
    pub(crate) fn live_layouts(&self) -> impl DoubleEndedIterator<Item = &Layout> {
        self.known.all()
    }

    /// Whether this node may serve a read that was routed with this layout version.
    pub(crate) fn may_read(&self, version: u64) -> bool {
        (self.read_layout().version()..=self.version()).contains(&version)
    }

    /// Whether this version belongs to a live layout.
    pub(crate) fn is_live(&self, version: u64) -> bool {
        (self.known.current.version()..=self.version()).contains(&version)
    }

    /// Whether a node was declared dead. A dead node receives no requests for the rest of the
    /// layout change.
    pub(crate) fn is_dead(&self, node: NodeId) -> bool {
        self.known.is_dead(node)
    }

    /// Looks up a node in any live layout.
    pub(crate) fn node(&self, id: NodeId) -> Option<&NodeSpec> {
        self.known.node(id)
    }

    /// The nodes of all live layouts in ascending order, without nodes that were declared dead.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let all: BTreeSet<NodeId> = self
            .live_layouts()
            .flat_map(|layout| layout.nodes())
            .map(|node| node.id)
            .collect();
        all.into_iter().filter(|n| !self.is_dead(*n)).collect()
    }

    /// The versions from the oldest to the newest live layout.
    pub(crate) fn live_versions(&self) -> RangeInclusive<u64> {
        self.current().version()..=self.version()
    }

    /// The feature level at which this node may write: that of the oldest live layout. Once the
    /// pre-upgrade layout retires, all nodes have persisted the new level.
    pub(crate) fn usable_feature_level(&self) -> u32 {
        self.known.current.feature_level()
    }

    /// Whether no node of version 0.3 can be a member any more.
    pub(crate) fn is_at_level_2(&self) -> bool {
        self.usable_feature_level() >= FeatureLevel::SECOND.number
    }

    pub(crate) fn partitions(&self) -> u16 {
        self.known.current.partitions()
    }

    pub(crate) fn partition_of(&self, bucket: &str, key: &[u8]) -> Partition {
        self.known.current.partition_of(bucket, key)
    }
}

/// Validates and loads the `stored` layouts. On first start there are none, and the driver's
/// `given` layout is used. `given` must be the cluster's first layout, or a later one without this
/// node. Otherwise, the node would assume that it holds data that it never copied.
///
/// # Errors
/// Fails if the stored layouts are invalid or belong to another cluster, or if `given` must not be
/// used.
pub(crate) fn load(
    stored: Option<LiveLayouts>,
    given: Layout,
    me: NodeId,
) -> Result<LayoutView, String> {
    let is_later = given.version() > 1 && given.node(me).is_some();
    let version = given.version();
    let given = LayoutView::single(given);
    let Some(stored) = stored else {
        if is_later {
            return Err(format!(
                "data directory is empty, but layout version {version} assigns data to this \
                 node; restart with the initial layout or a layout without this node"
            ));
        }
        return Ok(given);
    };
    let invalid = |error: LayoutValidationError| format!("invalid stored layouts: {error:?}");
    let stored = LayoutView::new(stored).map_err(invalid)?;
    let stored_layout = stored.current();
    let given_layout = given.current();
    if stored_layout.cluster() != given_layout.cluster()
        || stored_layout.partitions() != given_layout.partitions()
    {
        return Err(invalid(LayoutValidationError::Foreign));
    }
    Ok(stored)
}

/// The layout that reads use, as JSON.
pub(crate) fn read_layout_json(layouts: &LayoutView) -> Bytes {
    let json = serde_json::to_vec(layouts.read_layout());
    json.expect("a layout serialises").into()
}

/// Checks that a proposed layout is a valid successor of `current`.
pub(crate) fn check_successor(
    current: &Layout,
    proposed: &ProposedLayout,
) -> Result<(), LayoutValidationError> {
    let next = &proposed.layout;
    if next.cluster() != current.cluster() || next.partitions() != current.partitions() {
        return Err(LayoutValidationError::Foreign);
    }
    let is_next = next.version() == current.version() + 1;
    let excludes_dead = proposed.dead.iter().all(|n| next.node(*n).is_none());
    if is_next && excludes_dead {
        Ok(())
    } else {
        Err(LayoutValidationError::Gap)
    }
}

/// Builds node specs for unit tests, with each node in its own zone.
#[cfg(test)]
pub(crate) fn node_specs(ids: impl IntoIterator<Item = u64>) -> Vec<NodeSpec> {
    ids.into_iter()
        .map(|id| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: "here".to_owned(),
            zone: format!("zone-{id}"),
            weight: 1,
            quic: format!("node-{id}:1"),
            http: format!("node-{id}:2"),
            machine: None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;

    fn first() -> Layout {
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(1, node_specs(0..3))
        };
        Layout::first(ClusterId(1), spec).expect("a sound layout")
    }

    fn change(dead: &[u64]) -> LayoutView {
        let old = LayoutView::single(first());
        let ids = (0..4).filter(|n| !dead.contains(n));
        let chosen = ProposedLayout {
            layout: first().next(node_specs(ids)).expect("a sound layout"),
            dead: dead.iter().map(|n| NodeId(*n)).collect(),
        };
        let next_layouts = old.with_next(chosen);
        old.merged_with(&next_layouts).expect("it follows")
    }

    fn with_progress(layouts: &LayoutView, bootstrapped: &[u64], complete: &[u64]) -> LiveLayouts {
        let mut known = layouts.known().clone();
        let change = known.changes.last_mut().expect("a change is under way");
        bootstrapped
            .iter()
            .for_each(|n| change.bootstrapped.insert(NodeId(*n)));
        complete
            .iter()
            .for_each(|n| change.final_sync_done.insert(NodeId(*n)));
        known
    }

    #[test]
    fn a_change_goes_through_its_stages() {
        let new = change(&[]);
        assert_eq!((new.version(), new.read_layout().version()), (2, 1));
        assert!(new.may_read(1) && new.may_read(2));
        let some = new
            .merged_with(&with_progress(&new, &[0, 1, 3], &[]))
            .expect("consistent");
        assert_eq!(some.read_layout().version(), 1);
        // The last node reports its bootstrap. Every node that receives the report knows that the
        // change is complete.
        let complete = some
            .merged_with(&with_progress(&new, &[2], &[]))
            .expect("consistent");
        assert_eq!(complete.read_layout().version(), 2);
        assert!(!complete.may_read(1) && complete.is_live(1));
        let own = complete
            .with_own_progress(NodeId(0), true, true)
            .expect("something to add");
        assert!(
            own.change()
                .expect("a change")
                .final_sync_done
                .contains(&NodeId(0))
        );
        let retired = complete
            .merged_with(&with_progress(&complete, &[], &[0, 1, 2, 3]))
            .expect("consistent");
        assert_eq!((retired.current().version(), retired.change()), (2, None));
        assert!(!retired.is_live(1));
        // A lagging node catches up in one merge, and merging its outdated view has no effect.
        assert_eq!(new.merged_with(retired.known()), Ok(retired.clone()));
        assert_eq!(retired.merged_with(new.known()), Ok(retired.clone()));
    }

    /// A node with older layouts may know a newer throttle, and vice versa.
    #[test]
    fn the_latest_throttle_wins() {
        let new = change(&[]);
        let old = LayoutView::single(first());
        let throttled = old
            .merged_with(&old.with_throttle(Some(0)))
            .expect("consistent");
        assert!(throttled.throttle().is_paused() && !new.throttle().is_paused());
        let merged = new.merged_with(throttled.known()).expect("consistent");
        assert_eq!(merged.version(), 2);
        assert!(merged.throttle().is_paused());
        assert_eq!(throttled.merged_with(new.known()), Ok(merged.clone()));
        let resumed = merged
            .merged_with(&merged.with_throttle(None))
            .expect("consistent");
        assert_eq!(resumed.merged_with(throttled.known()), Ok(resumed.clone()));
        assert!(!resumed.throttle().is_paused());
    }

    #[test]
    fn a_change_completes_without_dead_nodes() {
        let new = change(&[2]);
        assert_eq!(new.nodes(), [NodeId(0), NodeId(1), NodeId(3)]);
        let done = new.merged_with(&with_progress(&new, &[0, 1, 3], &[0, 1, 3]));
        assert_eq!(done.expect("consistent").current().version(), 2);
    }

    /// Nodes stop bootstrapping for the second layout. It retires together with the first, once all
    /// nodes have bootstrapped for the third.
    #[test]
    fn a_newer_change_replaces_one_in_progress() {
        let second = change(&[]);
        let third = ProposedLayout {
            layout: second
                .newest()
                .next(node_specs(0..5))
                .expect("a sound layout"),
            dead: BTreeSet::new(),
        };
        let all = second
            .merged_with(&second.with_next(third))
            .expect("it follows");
        assert_eq!((all.version(), all.read_layout().version()), (3, 1));
        assert!(all.may_read(2) && all.is_live(1));
        let own = all
            .with_own_progress(NodeId(0), true, true)
            .expect("something to add");
        assert!(
            own.changes
                .iter()
                .map(|c| c.bootstrapped.read().len())
                .eq([0, 1])
        );
        // If all nodes bootstrapped for the second layout before they learned of the third, reads
        // use the second.
        let bootstrapped = second
            .merged_with(&with_progress(&second, &[0, 1, 2, 3], &[]))
            .expect("consistent");
        let merged = all.merged_with(bootstrapped.known()).expect("consistent");
        assert_eq!((merged.version(), merged.read_layout().version()), (3, 2));
        assert!(!merged.may_read(1) && merged.is_live(1));
        assert_eq!(bootstrapped.merged_with(all.known()), Ok(merged.clone()));
        // Merge with a node that has seen the first layout retire.
        let retired = bootstrapped
            .merged_with(&with_progress(&bootstrapped, &[], &[0, 1, 2, 3]))
            .expect("consistent");
        let rest = retired.merged_with(merged.known()).expect("consistent");
        assert_eq!((rest.current().version(), rest.version()), (2, 3));
        assert_eq!(merged.merged_with(retired.known()), Ok(rest.clone()));
        let all_five = [0, 1, 2, 3, 4];
        let done = merged
            .merged_with(&with_progress(&merged, &all_five, &all_five))
            .expect("consistent");
        assert_eq!((done.current().version(), done.change()), (3, None));
    }

    /// A node cannot resolve a summary that refers to an unknown layout, and is sent the full
    /// layouts instead.
    #[test]
    fn layout_names_are_resolved_only_if_all_are_known() {
        let old = LayoutView::single(first());
        let new = change(&[2]);
        let some = new
            .merged_with(&with_progress(&new, &[0, 3], &[]))
            .expect("consistent");
        assert_eq!(
            new.resolve_summary(some.summary()).as_ref(),
            Some(some.known())
        );
        assert_eq!(
            some.resolve_summary(old.summary()).as_ref(),
            Some(old.known())
        );
        assert_eq!(old.resolve_summary(some.summary()), None);
        // The same version, but another layout.
        assert_eq!(change(&[]).resolve_summary(some.summary()), None);
        let retired = new
            .merged_with(&with_progress(&new, &[0, 1, 3], &[0, 1, 3]))
            .expect("consistent");
        assert_eq!(
            new.resolve_summary(retired.summary()).as_ref(),
            Some(retired.known())
        );
        assert_eq!(retired.resolve_summary(new.summary()), None);
    }

    #[test]
    fn contradictory_layouts_are_rejected() {
        let new = change(&[]);
        let other = change(&[2]);
        assert_eq!(
            new.merged_with(other.known()),
            Err(LayoutValidationError::Split(2))
        );
        let mut known = new.known().clone();
        known.changes[0].chosen.dead = [NodeId(1)].into();
        assert_eq!(new.merged_with(&known), Err(LayoutValidationError::Gap));
    }
}
