//! Tracks the vnodes that are bootstrapping or recovering. They are *incomplete*: they may lack
//! data (rules R2 and R4).
//!
//! All vnodes are incomplete after a loss of state. Vnodes that are new on this node are incomplete
//! too. An incomplete vnode serves no reads, does not vote on whether a missing value was deleted,
//! and confirms no tombstones for garbage collection. It becomes complete through full anti-entropy
//! exchanges with enough other replicas, and adopts their vector clocks.
//!
//! `anti_entropy` makes the exchanges, and reports each of them with `count_exchange`.

use std::collections::BTreeSet;

use quorate_protocol::{BootstrapRates, VnodeId};
use quorate_ring::{KeyspaceId, NodeId, Partition};

use crate::api::Event;
use crate::cluster::layouts::LayoutView;
use crate::context::NodeContext;
use crate::permissions::{Permission, VnodeState};

impl NodeContext {
    /// Marks vnodes as incomplete. Their earlier exchanges do not count any more.
    pub(crate) fn mark_incomplete(&mut self, vnodes: &[VnodeId]) {
        self.replica.mark_incomplete(vnodes);
        for vnode in vnodes {
            self.exchanged.remove(vnode);
            self.complete_if_enough(*vnode);
        }
    }

    /// Records that this node has lost state. `before` is the highest commit number that another
    /// node remembers, or 0.
    pub(crate) fn record_loss(&mut self, before: u64) {
        // The marks must be on disk before the loss is.
        let own = self.own_vnodes();
        self.replica.mark_incomplete(&own);
        self.exchanged.clear();
        self.replica.record_loss(before);
        self.update_member_state();
    }

    /// The state of a vnode of this node.
    pub(crate) fn vnode_state(&self, vnode: VnodeId) -> VnodeState {
        // A vnode has forgotten no vote if its layout change began after the node's recovery.
        let current = self.layouts.current().version();
        let remembers = self
            .amnesia_up_to()
            .is_some_and(|version| version <= current);
        if self.replica.is_complete(vnode) {
            VnodeState::Complete
        } else if remembers && self.is_new_on(vnode, self.config.me) {
            VnodeState::Bootstrapping
        } else {
            VnodeState::Recovering
        }
    }

    /// Completes each vnode that has had enough exchanges, or needs none.
    pub(crate) fn complete_recovered_vnodes(&mut self) {
        for vnode in self.replica.incomplete_vnodes() {
            self.complete_if_enough(vnode);
        }
    }

    /// Records a complete exchange of a vnode with another replica. Both had the latest layout on
    /// disk when it began.
    pub(crate) fn count_exchange(&mut self, vnode: VnodeId, peer: NodeId) {
        self.exchanged.entry(vnode).or_default().insert(peer);
        self.complete_if_enough(vnode);
    }

    fn complete_if_enough(&mut self, vnode: VnodeId) {
        let is_mine = self.is_replica(vnode) && self.replica.is_incomplete(vnode);
        if is_mine && self.may(Permission::FinishRecovery) && self.has_enough_exchanges(vnode) {
            let is_new = self.is_new_on(vnode, self.config.me);
            if self.replica.mark_complete(vnode).is_ok() && !is_new {
                self.emit(Event::Recovered);
            }
        }
    }

    /// Whether a vnode has all its data after its exchanges. A vnode that is new on this node needs
    /// all its sources. After a loss of state, it needs enough replicas to have every write that a
    /// majority acknowledged. A linearizable vnode then needs all other primaries (rule L12).
    fn has_enough_exchanges(&self, vnode: VnodeId) -> bool {
        let me = self.config.me;
        let none = BTreeSet::new();
        let exchanged = self.exchanged.get(&vnode).unwrap_or(&none);
        let has_amnesia =
            self.replica.losses() > 0 && self.vnode_state(vnode) == VnodeState::Recovering;
        if has_amnesia && self.is_linearizable(vnode) {
            let mut primaries = self.primaries(vnode).into_iter();
            if !primaries.all(|node| node == me || exchanged.contains(&node)) {
                return false;
            }
        }
        if self.is_new_on(vnode, me) {
            // The latest layout may take the vnode away again. It then stays incomplete, because it
            // does not know which values were deleted.
            return self.is_in_latest_layout(vnode) && self.missing_sources(vnode).is_empty();
        }
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.covers(vnode.partition, me, exchanged))
    }

    /// The replicas of older layouts with which a vnode still has to complete an exchange for the
    /// latest layout. A vnode that this node holds in both layouts needs these exchanges too.
    pub(crate) fn missing_sources(&self, vnode: VnodeId) -> BTreeSet<NodeId> {
        let me = self.config.me;
        let change = self.layouts.change();
        let is_bootstrapped = change.is_none_or(|change| change.bootstrapped.contains(&me));
        if is_bootstrapped || !self.is_in_latest_layout(vnode) {
            return BTreeSet::new();
        }
        // Include the replicas of all older live layouts. Hints for a replica that leaves may have
        // been handed to the replica that took its place.
        let changes = self.layouts.known().changes.len();
        let placement = self.buckets.placement(vnode.keyspace).into_iter();
        let older = placement.flat_map(|p| p.writers(vnode.partition).take(changes).flatten());
        let left = older.filter(|replica| !replica.is_dead && replica.node != me);
        let mut left: BTreeSet<NodeId> = left.map(|replica| replica.node).collect();
        if let Some(exchanged) = self.exchanged.get(&vnode) {
            left.retain(|node| !exchanged.contains(node));
        }
        left
    }

    /// Whether a node needs exchanges of this vnode for its bootstrap. Such a node does not hand
    /// the vnode over, because it holds the vnode in the latest layout.
    pub(crate) fn bootstraps(&self, node: NodeId, vnode: VnodeId) -> bool {
        let change = self.layouts.change();
        change.is_some_and(|c| !c.bootstrapped.contains(&node)) && self.will_hold(node, vnode)
    }

    /// Tells the replica which vnodes may use the disk reserve.
    pub(crate) fn update_staying_vnodes(&mut self) {
        let staying = self.layouts.change().map(|_| {
            let stays =
                |v: &VnodeId| self.is_in_latest_layout(*v) && !self.is_new_on(*v, self.config.me);
            self.own_vnodes().iter().copied().filter(stays).collect()
        });
        self.replica.set_staying(staying);
    }

    /// Whether this node holds a vnode in the latest layout.
    pub(crate) fn is_in_latest_layout(&self, vnode: VnodeId) -> bool {
        self.will_hold(self.config.me, vnode)
    }

    fn will_hold(&self, node: NodeId, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        let newest = placement.map_or(&[][..], |p| p.newest(vnode.partition));
        newest.iter().any(|replica| replica.node == node)
    }

    /// Whether a vnode of this node is new, and does not have all its data yet.
    pub(crate) fn is_bootstrapping(&self, vnode: VnodeId) -> bool {
        !self.replica.is_complete(vnode) && self.is_new_on(vnode, self.config.me)
    }

    /// Whether a vnode is new on a node, and the node has not reported yet that it is bootstrapped.
    pub(crate) fn is_new_on(&self, vnode: VnodeId, node: NodeId) -> bool {
        let changes = &self.layouts.known().changes;
        let placement = self.buckets.placement(vnode.keyspace);
        let Some(placement) = placement.filter(|_| !changes.is_empty()) else {
            return false;
        };
        let bootstrapped = changes.iter().map(|c| c.bootstrapped.contains(&node));
        let layouts = placement.writers(vnode.partition);
        let mut layouts = layouts.zip(std::iter::once(true).chain(bootstrapped));
        layouts.all(|(replicas, had_data)| !had_data || replicas.iter().all(|r| r.node != node))
    }

    /// Marks the vnodes that these layouts give to this node as incomplete. Call this before the
    /// layouts are stored, so that the marks survive a crash too. Call it again before they are
    /// used, because this node may know more keyspaces by then.
    pub(crate) fn mark_gained_vnodes(&mut self, layouts: &LayoutView) {
        if layouts.version() <= self.layouts.version() {
            return;
        }
        let me = self.config.me;
        let mut gained = Vec::new();
        for placement in self.buckets.placements() {
            let next = placement.under(layouts, me);
            let vnodes = (0..layouts.partitions()).map(|p| placement.vnode(Partition(p)));
            let is_gained = |v: &VnodeId| next.is_replica(*v, me) && !placement.is_replica(*v, me);
            gained.extend(vnodes.filter(is_gained));
        }
        self.replica.mark_incomplete(&gained);
    }

    /// Begins to count exchanges for the latest layout. Earlier ones do not count, because the
    /// other replica was not fenced. All new vnodes are incomplete, even if they have old data from
    /// an earlier layout. A vnode may be complete at once, because it has no sources.
    pub(crate) fn begin_bootstrap(&mut self) {
        self.exchanged.clear();
        self.update_staying_vnodes();
        let me = self.config.me;
        let mut new = self.own_vnodes();
        new.retain(|v| !self.replica.is_incomplete(*v) && self.is_new_on(*v, me));
        self.replica.mark_incomplete(&new);
        self.complete_recovered_vnodes();
    }

    /// Handles a keyspace that is new to this node. This node may have lost data of the set. Or
    /// other nodes may have stored data in it during the layout change.
    ///
    /// The second case is impossible if this node has already reported that it is bootstrapped.
    /// Before that, it had compared bucket tables with every node of the old layout. So the
    /// keyspace was created later, and all its writes have met their quorums in the new layout.
    pub(crate) fn on_new_keyspace(&mut self, keyspace: KeyspaceId) {
        self.update_staying_vnodes();
        let me = self.config.me;
        // The cluster's own set is new at its first write, which may come long after a loss. If the
        // set had data before the loss, the comparison of bucket tables would have shown it.
        let placement = self.buckets.placement(keyspace);
        let is_first_write = placement.is_some_and(|p| p.keyspace().is_of_cluster())
            && self.may(Permission::Coordinate);
        // After vote recovery, this node knows every set that existed before the loss.
        let has_lost_state =
            self.replica.losses() > 0 && self.amnesia_up_to().is_none() && !is_first_write;
        let change = self.layouts.change();
        if has_lost_state || change.is_some_and(|c| !c.bootstrapped.contains(&me)) {
            let mut own = self.own_vnodes();
            own.retain(|v| v.keyspace == keyspace && (has_lost_state || self.is_new_on(*v, me)));
            self.mark_incomplete(&own);
            self.new_keyspaces.push(keyspace);
        }
    }

    /// Whether exchanges of this vnode must wait because an operator has paused the layout change.
    /// Only bootstrapping vnodes wait. Vnodes that this node already has are still compared.
    pub(crate) fn is_paused(&self, vnode: VnodeId) -> bool {
        self.layouts.throttle().is_paused() && self.is_bootstrapping(vnode)
    }

    /// The rates at which this node is bootstrapped. An operator's throttle replaces the configured
    /// ones.
    pub(crate) fn bootstrap_rates(&self) -> BootstrapRates {
        let throttle = self.layouts.throttle().bytes_per_second;
        let rate = |configured| throttle.filter(|b| *b > 0).unwrap_or(configured).max(1);
        BootstrapRates {
            within_region: rate(self.config.limits.stream_bytes_per_second),
            between_regions: rate(self.config.limits.bootstrap_bytes_per_second),
        }
    }

    /// The number of vnodes that this node has bootstrapped for the latest layout, and the number
    /// that it has to bootstrap in total. Both are 0 if no change is under way.
    pub(crate) fn bootstrap_progress(&self) -> (usize, usize) {
        if self.layouts.change().is_none() {
            return (0, 0);
        }
        let mut own = self.vnodes_in_use();
        own.retain(|vnode| self.is_in_latest_layout(*vnode));
        let done = own.iter().filter(|v| self.missing_sources(**v).is_empty());
        (done.count(), own.len())
    }
}
