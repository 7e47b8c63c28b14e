//! The state of a rebalance. A *layout* is one version of the ring. The old and the new layouts are
//! *live* until the rebalance ends.
//!
//! Everything that a node knows about a change stays true. So two nodes merge their knowledge by
//! union. A node is at one of four stages, which follow from what it knows:
//!
//! - It knows only the old layout.
//! - It knows a new layout, and is *fenced*: it rejects writes that name only the old one.
//! - It knows that the change is *complete*, because every node of the new layout is
//!   *bootstrapped*.
//! - It knows that the old layout is *retired*, because all nodes of both layouts know that the
//!   change is complete, and have handed over the vnodes that they lose.
//!
//! Decision 20 says which layout each request uses at each stage, and why. No stage waits for a
//! dead node.
//!
//! Another layout may be chosen before a change is over. Then no node is bootstrapped for the
//! overtaken layout any more, and all older layouts retire together. Until then, a write needs a
//! quorum in each of them.
//!
//! *Invariant:* a node uses what it has learned, and announces it to other nodes, only once it is
//! on disk. Suppose that a node forgot in a crash that it was fenced. It would accept a write that
//! names only the old layout. The nodes that have already copied its data would miss this write.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_protocol::{
    BootstrapThrottle, LayoutChange, LayoutChangeSummary, LayoutId, LiveLayouts,
    LiveLayoutsSummary, ProposedLayout,
};
use quorate_ring::{Layout, NodeId, NodeSpec, Partition};

/// This node's view of the layouts. See the [module](self).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LayoutView {
    known: LiveLayouts,
    /// The index of the layout that reads use: the latest one whose nodes are all bootstrapped.
    read: usize,
    /// The same knowledge, with names instead of layouts. It is stored because a name takes long to
    /// compute, and a node sends the names to all other nodes whenever it learns something.
    named: LiveLayoutsSummary,
    /// A hash of the knowledge. Each commit report carries it.
    digest: u64,
}

/// Why layouts from another node or from the disk are not accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum LayoutValidationError {
    /// They belong to another cluster, or have another number of partitions.
    Foreign,
    /// There are two different layouts with this version, although Paxos should have chosen only
    /// one.
    Split(u64),
    /// A layout does not follow the one before it.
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
        let befores = known.all();
        for (before, change) in befores.zip(&known.changes) {
            follows(before, &change.chosen)?;
        }
        Ok(LayoutView::from_known(known))
    }

    /// One layout, and no change under way.
    pub(crate) fn only(layout: Layout) -> Self {
        LayoutView::from_known(LiveLayouts {
            current: layout,
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        })
    }

    /// Computes the stage of the change from what is known.
    fn from_known(mut known: LiveLayouts) -> Self {
        let is_retired = |change: &&LayoutChange| {
            let mut all = known.all().flat_map(Layout::nodes).map(|n| n.id);
            change.is_complete()
                && all.all(|n| known.is_dead(n) || change.final_sync_done.contains(&n))
        };
        if known.change().filter(is_retired).is_some()
            && let Some(last) = known.changes.pop()
        {
            known.current = last.chosen.layout;
            known.changes.clear();
        }
        let complete = known.changes.iter().rposition(LayoutChange::is_complete);
        let named = |change: &LayoutChange| LayoutChangeSummary {
            to: LayoutId::of(&change.chosen.layout),
            dead: change.chosen.dead.clone(),
            bootstrapped: change.bootstrapped.clone(),
            final_sync_done: change.final_sync_done.clone(),
        };
        let named = LiveLayoutsSummary {
            current: LayoutId::of(&known.current),
            changes: known.changes.iter().map(named).collect(),
            throttle: known.throttle,
        };
        let hash = blake3::hash(&named.encode());
        let first = hash.as_bytes().first_chunk();
        LayoutView {
            known,
            named,
            read: complete.map_or(0, |at| at + 1),
            digest: u64::from_be_bytes(*first.expect("a hash has 32 bytes")),
        }
    }

    /// This knowledge, merged with that of another node.
    ///
    /// # Errors
    /// If the two contradict each other.
    pub(crate) fn merged_with(
        &self,
        received: &LiveLayouts,
    ) -> Result<LayoutView, LayoutValidationError> {
        // The knowledge of the other node may imply that a layout has retired. `new` finds that
        // out.
        let received = &LayoutView::new(received.clone())?.known;
        let mine = &self.known;
        if received.current.cluster() != mine.current.cluster()
            || received.current.partitions() != mine.current.partitions()
        {
            return Err(LayoutValidationError::Foreign);
        }
        for layout in mine.all() {
            let version = layout.version();
            if received
                .all()
                .any(|l| l.version() == version && l != layout)
            {
                return Err(LayoutValidationError::Split(version));
            }
        }
        // The node with the older current layout has missed that a layout has retired. But it may
        // know a later layout.
        let (ahead, behind) = if received.current.version() > mine.current.version() {
            (received, mine)
        } else {
            (mine, received)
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
        merged.throttle = mine.throttle.max(received.throttle);
        Ok(LayoutView::from_known(merged))
    }

    /// The current state, plus the newly chosen layout.
    pub(crate) fn with_next(&self, chosen: ProposedLayout) -> LiveLayouts {
        let mut known = self.known.clone();
        known.changes.push(LayoutChange::new(chosen));
        known
    }

    /// The current state, with another bootstrap throttle.
    pub(crate) fn with_throttle(&self, bytes_per_second: Option<u64>) -> LiveLayouts {
        let mut known = self.known.clone();
        known.throttle = BootstrapThrottle {
            number: known.throttle.number.saturating_add(1),
            bytes_per_second,
        };
        known
    }

    /// The throttle of the bootstrap.
    pub(crate) fn throttle(&self) -> BootstrapThrottle {
        self.known.throttle
    }

    /// Whether all nodes of the latest layout are bootstrapped, but older layouts have not retired
    /// yet. Reads use the latest layout then.
    pub(crate) fn is_change_complete(&self) -> bool {
        self.change().is_some_and(LayoutChange::is_complete)
    }

    /// The current state, plus this node's progress as given by `is_bootstrapped` and
    /// `is_final_sync_done`. `None` if nothing is new.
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
        // `self` does not contain what was just added to `bootstrapped`. If that completes the
        // change, this node has yet to hand over its data.
        if self.is_change_complete() && is_final_sync_done {
            change.final_sync_done.insert(me);
        }
        (known.changes != self.known.changes).then_some(known)
    }

    /// Everything that is known.
    pub(crate) fn known(&self) -> &LiveLayouts {
        &self.known
    }

    /// The same, with names instead of layouts.
    pub(crate) fn named(&self) -> &LiveLayoutsSummary {
        &self.named
    }

    /// Replaces the layout names that another node has sent with the layouts themselves. `None` if
    /// this node does not know all of them.
    pub(crate) fn resolve_names(&self, summary: &LiveLayoutsSummary) -> Option<LiveLayouts> {
        let names =
            std::iter::once(self.named.current).chain(self.named.changes.iter().map(|c| c.to));
        let known = names.zip(self.known.all());
        let current = known
            .into_iter()
            .find(|(name, _)| *name == summary.current)?
            .1;
        let mut changes = Vec::new();
        for change in &summary.changes {
            let at = self
                .named
                .changes
                .iter()
                .position(|c| c.to == change.to && c.dead == change.dead)?;
            changes.push(LayoutChange {
                chosen: self.known.changes[at].chosen.clone(),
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

    /// A hash of what is known. Equal knowledge gives equal hashes.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// The oldest live layout.
    pub(crate) fn current(&self) -> &Layout {
        &self.known.current
    }

    /// The change to the latest layout, if one is under way.
    pub(crate) fn change(&self) -> Option<&LayoutChange> {
        self.known.change()
    }

    /// The latest layout.
    pub(crate) fn newest(&self) -> &Layout {
        self.known.newest()
    }

    /// The version of the latest layout. Each write names it.
    pub(crate) fn version(&self) -> u64 {
        self.newest().version()
    }

    /// The layout that reads use: the latest one whose nodes are all bootstrapped.
    pub(crate) fn reading(&self) -> &Layout {
        let mut all = self.known.all();
        all.nth(self.read).expect("one of them")
    }

    /// All live layouts, the latest last. A write needs a quorum in each of them.
    pub(crate) fn writing(&self) -> impl DoubleEndedIterator<Item = &Layout> {
        self.known.all()
    }

    /// Whether this node may respond to a read that names this layout version.
    pub(crate) fn may_read(&self, version: u64) -> bool {
        (self.reading().version()..=self.version()).contains(&version)
    }

    /// Whether this version belongs to a live layout.
    pub(crate) fn is_live(&self, version: u64) -> bool {
        (self.known.current.version()..=self.version()).contains(&version)
    }

    /// Whether a node was declared dead. No node asks it anything until the change is over.
    pub(crate) fn is_dead(&self, node: NodeId) -> bool {
        self.known.is_dead(node)
    }

    /// A node of any live layout.
    pub(crate) fn node(&self, id: NodeId) -> Option<&NodeSpec> {
        self.known.node(id)
    }

    /// The nodes of all live layouts in ascending order, without nodes that were declared dead.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let all = self.writing().flat_map(|layout| layout.nodes());
        let all: BTreeSet<NodeId> = all.map(|node| node.id).collect();
        all.into_iter().filter(|n| !self.is_dead(*n)).collect()
    }

    /// The feature level at which this node may write: that of the oldest live layout. Once the
    /// pre-upgrade layout retires, all nodes have persisted the new level.
    pub(crate) fn usable_feature_level(&self) -> u32 {
        self.known.current.feature_level()
    }

    pub(crate) fn partitions(&self) -> u16 {
        self.known.current.partitions()
    }

    pub(crate) fn partition_of(&self, bucket: &str, key: &[u8]) -> Partition {
        self.known.current.partition_of(bucket, key)
    }
}

/// Checks the `stored` layouts. At the first start, the disk has none, and the layout that the
/// driver gave is used. That must be the first layout of the cluster, or a later one that does not
/// contain this node. With a later one that contains it, this node would believe that it already
/// has its data.
///
/// # Errors
/// A sentence, if the stored layouts are invalid or belong to another cluster, or if the given
/// layout must not be used.
pub(crate) fn load(
    stored: Option<LiveLayouts>,
    given: Layout,
    me: NodeId,
) -> Result<LayoutView, String> {
    let is_later = given.version() > 1 && given.node(me).is_some();
    let (version, given) = (given.version(), LayoutView::only(given));
    let Some(stored) = stored else {
        if is_later {
            return Err(format!(
                "data directory is empty, but layout version {version} assigns data to this \
                 node; restart with the initial layout or a layout without this node"
            ));
        }
        return Ok(given);
    };
    let unsound = |why: LayoutValidationError| format!("invalid stored layouts: {why:?}");
    let stored = LayoutView::new(stored).map_err(unsound)?;
    let (ours, theirs) = (stored.current(), given.current());
    if ours.cluster() != theirs.cluster() || ours.partitions() != theirs.partitions() {
        return Err(unsound(LayoutValidationError::Foreign));
    }
    Ok(stored)
}

/// The layout that reads use, as JSON.
pub(crate) fn describe(layouts: &LayoutView) -> Bytes {
    let json = serde_json::to_vec(layouts.reading());
    json.expect("a layout serialises").into()
}

/// Checks whether a proposed layout may follow the current one.
pub(crate) fn follows(
    current: &Layout,
    proposed: &ProposedLayout,
) -> Result<(), LayoutValidationError> {
    let next = &proposed.layout;
    if next.cluster() != current.cluster() || next.partitions() != current.partitions() {
        return Err(LayoutValidationError::Foreign);
    }
    let is_next = next.version() == current.version() + 1;
    let are_gone = proposed.dead.iter().all(|n| next.node(*n).is_none());
    if is_next && are_gone {
        Ok(())
    } else {
        Err(LayoutValidationError::Gap)
    }
}

/// Entries of nodes in a layout, for unit tests. Each node has a zone of its own.
#[cfg(test)]
pub(crate) fn specs(ids: impl IntoIterator<Item = u64>) -> Vec<NodeSpec> {
    let spec = |id: u64| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: "here".to_owned(),
        zone: format!("zone-{id}"),
        weight: 1,
        quic: format!("node-{id}:1"),
        http: format!("node-{id}:2"),
        machine: None,
    };
    ids.into_iter().map(spec).collect()
}

#[cfg(test)]
mod tests {
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;

    fn first() -> Layout {
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(1, specs(0..3))
        };
        Layout::first(ClusterId(1), spec).expect("a sound layout")
    }

    fn change(dead: &[u64]) -> LayoutView {
        let old = LayoutView::only(first());
        let ids = (0..4).filter(|n| !dead.contains(n));
        let chosen = ProposedLayout {
            layout: first().next(specs(ids)).expect("a sound layout"),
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
        assert_eq!((new.version(), new.reading().version()), (2, 1));
        assert!(new.may_read(1) && new.may_read(2));
        let some = new
            .merged_with(&with_progress(&new, &[0, 1, 3], &[]))
            .expect("consistent");
        assert_eq!(some.reading().version(), 1);
        // The last node to finish its bootstrap says so. Every node that hears this knows that the
        // change is complete.
        let complete = some
            .merged_with(&with_progress(&new, &[2], &[]))
            .expect("consistent");
        assert_eq!(complete.reading().version(), 2);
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
        let retired = complete.merged_with(&with_progress(&complete, &[], &[0, 1, 2, 3]));
        let retired = retired.expect("consistent");
        assert_eq!((retired.current().version(), retired.change()), (2, None));
        assert!(!retired.is_live(1));
        // A node that is behind learns everything at once, and adds nothing new.
        assert_eq!(new.merged_with(retired.known()), Ok(retired.clone()));
        assert_eq!(retired.merged_with(new.known()), Ok(retired.clone()));
    }

    /// A node that is behind in layouts may know a later throttle, and the other way round.
    #[test]
    fn the_latest_throttle_wins() {
        let new = change(&[]);
        let old = LayoutView::only(first());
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

    /// No node bootstraps for the second layout any more. It retires with the first one, once all
    /// nodes have the data of the third.
    #[test]
    fn a_newer_change_replaces_one_in_progress() {
        let second = change(&[]);
        let third = ProposedLayout {
            layout: second.newest().next(specs(0..5)).expect("a sound layout"),
            dead: BTreeSet::new(),
        };
        let all = second
            .merged_with(&second.with_next(third))
            .expect("it follows");
        assert_eq!((all.version(), all.reading().version()), (3, 1));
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
        // All nodes were bootstrapped for the second layout before they heard of the third. Then
        // reads use the second.
        let bootstrapped = second
            .merged_with(&with_progress(&second, &[0, 1, 2, 3], &[]))
            .expect("consistent");
        let merged = all.merged_with(bootstrapped.known()).expect("consistent");
        assert_eq!((merged.version(), merged.reading().version()), (3, 2));
        assert!(!merged.may_read(1) && merged.is_live(1));
        assert_eq!(bootstrapped.merged_with(all.known()), Ok(merged.clone()));
        // Some nodes may have seen the first layout retire.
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

    /// A node that does not know all named layouts cannot use the names. It is sent the whole
    /// layouts.
    #[test]
    fn layout_names_are_resolved_only_if_all_are_known() {
        let old = LayoutView::only(first());
        let new = change(&[2]);
        let some = new
            .merged_with(&with_progress(&new, &[0, 3], &[]))
            .expect("consistent");
        assert_eq!(new.resolve_names(some.named()).as_ref(), Some(some.known()));
        assert_eq!(some.resolve_names(old.named()).as_ref(), Some(old.known()));
        assert_eq!(old.resolve_names(some.named()), None);
        // The same version, but another layout.
        assert_eq!(change(&[]).resolve_names(some.named()), None);
        let retired = new.merged_with(&with_progress(&new, &[0, 1, 3], &[0, 1, 3]));
        let retired = retired.expect("consistent");
        assert_eq!(
            new.resolve_names(retired.named()).as_ref(),
            Some(retired.known())
        );
        assert_eq!(retired.resolve_names(new.named()), None);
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
