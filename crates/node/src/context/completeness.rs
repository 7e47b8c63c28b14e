//! Tracks the vnodes that are bootstrapping or recovering. They are *incomplete*: they may lack
//! data (rules R2 and R4).
//!
//! All vnodes are incomplete after a loss of state, as are vnodes that are new on this node. An
//! incomplete vnode serves no reads, does not vote on whether a missing value was deleted, and
//! confirms no tombstones for garbage collection. It becomes complete through full anti-entropy
//! exchanges with enough other replicas, and adopts their vector clocks.
//!
//! `anti_entropy` runs the exchanges, and reports each one through `record_recovery_exchange`.

use std::collections::BTreeSet;

use quorate_protocol::{BootstrapRates, VnodeId};
use quorate_ring::{KeyspaceId, NodeId, Partition};

use crate::api::Event;
use crate::cluster::layouts::LayoutView;
use crate::context::NodeContext;
use crate::permissions::{Permission, VnodeState};

impl NodeContext {
    /// Marks vnodes as incomplete, and discards their earlier exchanges.
    pub(crate) fn mark_incomplete(&mut self, vnodes: &[VnodeId]) {
        self.replica.mark_incomplete(vnodes);
        for vnode in vnodes {
            self.freshness.reset_recovery(*vnode);
            self.complete_if_caught_up(*vnode);
        }
    }

    /// Records that this node has lost state. `before` is the highest commit number that another
    /// node remembers, or 0.
    pub(crate) fn record_loss(&mut self, before: u64) {
        // The incomplete markers must reach the disk before the record of the loss does.
        let own = self.own_vnodes();
        self.replica.mark_incomplete(&own);
        self.freshness.reset_all_recoveries();
        self.replica.vnodes.abandon_sealed_actors();
        self.replica.disk.record_loss(before);
        self.update_member_state();
    }

    /// Returns the state of a local vnode.
    pub(crate) fn vnode_state(&self, vnode: VnodeId) -> VnodeState {
        // A new vnode remembers all its Paxos votes if the layout change that assigned it began
        // after this node's vote recovery.
        let current = self.layouts.current().version();
        let remembers_votes = self
            .amnesia_up_to()
            .is_some_and(|version| version <= current);
        if self.replica.vnodes.is_complete(vnode) {
            VnodeState::Complete
        } else if remembers_votes && self.is_new_on(vnode, self.config.me) {
            VnodeState::Bootstrapping
        } else {
            VnodeState::Recovering
        }
    }

    /// Marks each incomplete vnode as complete if it has had enough exchanges, or needs none.
    pub(crate) fn complete_recovered_vnodes(&mut self) {
        for vnode in self.replica.vnodes.incomplete_vnodes() {
            self.complete_if_caught_up(vnode);
        }
    }

    /// Records a completed exchange with another replica. Both nodes must have persisted the latest
    /// layout before the exchange began.
    pub(crate) fn record_recovery_exchange(&mut self, vnode: VnodeId, peer: NodeId) {
        self.freshness.add_recovery_peer(vnode, peer);
        self.complete_if_caught_up(vnode);
    }

    fn complete_if_caught_up(&mut self, vnode: VnodeId) {
        let is_incomplete = self.is_replica(vnode) && self.replica.vnodes.is_incomplete(vnode);
        if is_incomplete && self.may(Permission::FinishRecovery) && self.has_enough_exchanges(vnode)
        {
            let is_new = self.is_new_on(vnode, self.config.me);
            if self.replica.mark_complete(vnode).is_ok() && !is_new {
                self.emit(Event::Recovered);
            }
        }
    }

    /// Whether a vnode's exchanges have given it all its data. A vnode that is new on this node
    /// needs an exchange with every source. After a loss of state, a vnode needs enough replicas to
    /// cover every write that a majority acknowledged, and a linearizable vnode needs all other
    /// primaries (rule L12).
    fn has_enough_exchanges(&self, vnode: VnodeId) -> bool {
        let me = self.config.me;
        let exchanged = self.freshness.recovery_peers(vnode);
        let has_amnesia = self.replica.disk.rollback().losses() > 0
            && self.vnode_state(vnode) == VnodeState::Recovering;
        if has_amnesia && self.is_linearizable(vnode) {
            let mut primaries = self.primaries(vnode).into_iter();
            if !primaries.all(|node| node == me || exchanged.contains(&node)) {
                return false;
            }
        }
        if self.is_new_on(vnode, me) {
            // A new vnode that the latest layout removes from this node again stays incomplete,
            // because it does not know which values were deleted.
            return self.is_in_latest_layout(vnode) && self.missing_sources(vnode).is_empty();
        }
        let placement = self.buckets.placement(vnode.keyspace);
        placement.is_some_and(|p| p.covers_acknowledged_writes(vnode.partition, me, exchanged))
    }

    /// Returns the replicas of older layouts with which a vnode must still complete an exchange to
    /// bootstrap the latest layout. This also applies to a vnode that this node holds in both
    /// layouts.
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
        let older = self
            .buckets
            .placement(vnode.keyspace)
            .into_iter()
            .flat_map(|p| p.writers(vnode.partition).take(changes).flatten());
        let exchanged = self.freshness.recovery_peers(vnode);
        older
            .filter(|replica| !replica.is_dead && replica.node != me)
            .map(|replica| replica.node)
            .filter(|node| !exchanged.contains(node))
            .collect()
    }

    /// Whether `node` still needs exchanges of `vnode` for its bootstrap. Such a node is not
    /// handing the vnode off, because it holds the vnode in the latest layout.
    pub(crate) fn is_needed_for_bootstrap(&self, node: NodeId, vnode: VnodeId) -> bool {
        let change = self.layouts.change();
        change.is_some_and(|c| !c.bootstrapped.contains(&node))
            && self.holds_in_latest_layout(node, vnode)
    }

    /// Updates the vnodes that may use the replica's disk reserve: those that this node keeps
    /// across a layout change.
    pub(crate) fn update_retained_vnodes(&mut self) {
        let staying = self.layouts.change().map(|_| {
            self.own_vnodes()
                .into_iter()
                .filter(|vnode| {
                    self.is_in_latest_layout(*vnode) && !self.is_new_on(*vnode, self.config.me)
                })
                .collect()
        });
        self.replica.disk.set_retained_vnodes(staying);
    }

    /// Whether this node holds a vnode in the latest layout.
    pub(crate) fn is_in_latest_layout(&self, vnode: VnodeId) -> bool {
        self.holds_in_latest_layout(self.config.me, vnode)
    }

    fn holds_in_latest_layout(&self, node: NodeId, vnode: VnodeId) -> bool {
        let placement = self.buckets.placement(vnode.keyspace);
        let newest = placement.map_or(&[][..], |p| p.newest(vnode.partition));
        newest.iter().any(|replica| replica.node == node)
    }

    /// Whether a local vnode is newly assigned and does not have all its data yet.
    pub(crate) fn is_bootstrapping(&self, vnode: VnodeId) -> bool {
        !self.replica.vnodes.is_complete(vnode) && self.is_new_on(vnode, self.config.me)
    }

    /// Whether `vnode` is newly assigned to `node`, which has not yet reported the end of its
    /// bootstrap.
    pub(crate) fn is_new_on(&self, vnode: VnodeId, node: NodeId) -> bool {
        let changes = &self.layouts.known().changes;
        if changes.is_empty() {
            return false;
        }
        let Some(placement) = self.buckets.placement(vnode.keyspace) else {
            return false;
        };
        let bootstrapped = changes.iter().map(|c| c.bootstrapped.contains(&node));
        let mut layouts = placement
            .writers(vnode.partition)
            .zip(std::iter::once(true).chain(bootstrapped));
        layouts.all(|(replicas, had_data)| !had_data || replicas.iter().all(|r| r.node != node))
    }

    /// Marks the vnodes that `layouts` newly assigns to this node as incomplete. Call this before
    /// persisting the layouts, so that the markers also survive a crash. Call it again before using
    /// the layouts, because this node may know more keyspaces by then.
    pub(crate) fn mark_gained_vnodes(&mut self, layouts: &LayoutView) {
        if layouts.version() <= self.layouts.version() {
            return;
        }
        let me = self.config.me;
        let mut gained = Vec::new();
        for placement in self.buckets.placements() {
            let next = placement.for_layouts(layouts, me);
            for partition in 0..layouts.partitions() {
                let vnode = placement.vnode(Partition(partition));
                if next.is_replica(vnode, me) && !placement.is_replica(vnode, me) {
                    gained.push(vnode);
                }
            }
        }
        self.replica.mark_incomplete(&gained);
    }

    /// Starts the bootstrap for the latest layout. Earlier exchanges are discarded, because the
    /// other replica was not yet fenced. All new vnodes are marked incomplete, even if they have
    /// old data from an earlier layout. A vnode without sources may become complete immediately.
    pub(crate) fn begin_bootstrap(&mut self) {
        self.freshness.reset_all_recoveries();
        self.update_retained_vnodes();
        let me = self.config.me;
        let mut new = self.own_vnodes();
        new.retain(|v| !self.replica.vnodes.is_incomplete(*v) && self.is_new_on(*v, me));
        self.replica.mark_incomplete(&new);
        self.complete_recovered_vnodes();
    }

    /// Handles a keyspace that this node has just learned of. Its vnodes may be incomplete, either
    /// because this node lost the keyspace's data, or because other nodes wrote to it during a
    /// layout change.
    ///
    /// The second case is impossible once this node has reported that it is bootstrapped, because
    /// it compared bucket tables with every node of the old layout before that. The keyspace must
    /// therefore have been created later, and all its writes have met their quorums in the new
    /// layout.
    pub(crate) fn on_new_keyspace(&mut self, keyspace: KeyspaceId) {
        self.update_retained_vnodes();
        let me = self.config.me;
        // Do not mistake the first write to the cluster's internal keyspace for lost data. That
        // keyspace appears only at its first write, possibly long after a state loss. If it had
        // existed before the loss, the bucket table comparison would have revealed it.
        let placement = self.buckets.placement(keyspace);
        let is_first_write = placement.is_some_and(|p| p.keyspace().is_system_keyspace())
            && self.may(Permission::Coordinate);
        // Assume that the keyspace's data was lost only until vote recovery ends. After that, this
        // node knows every keyspace that existed before the loss.
        let has_lost_state = self.replica.disk.rollback().losses() > 0
            && self.amnesia_up_to().is_none()
            && !is_first_write;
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

    /// Returns the bandwidth limits for this node's bootstrap. An operator's throttle overrides the
    /// configured limits.
    pub(crate) fn bootstrap_rates(&self) -> BootstrapRates {
        let throttle = self.layouts.throttle().bytes_per_second;
        let rate = |configured| throttle.filter(|b| *b > 0).unwrap_or(configured).max(1);
        BootstrapRates {
            within_region: rate(self.config.limits.stream_bytes_per_second),
            between_regions: rate(self.config.limits.bootstrap_bytes_per_second),
        }
    }

    /// Returns the number of vnodes that this node has bootstrapped for the latest layout, and the
    /// total that it must bootstrap. Both are 0 if no layout change is in progress.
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
