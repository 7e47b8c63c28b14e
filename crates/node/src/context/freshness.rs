//! Answers whether this node's replica of a vnode is current, based on the anti-entropy exchanges
//! that it has completed and on the events that may have made it miss writes.
//!
//! An exchange only guarantees the writes that the peer had when the exchange began, so exchanges
//! are recorded with their start time. None of this state is persisted: after a restart, no replica
//! is current until it has completed new exchanges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// An overloaded node has fallen behind once it sheds this many merges within [`SHED_WINDOW`].
/// Routine anti-entropy repairs fewer without a warning, so that a busy cluster can be healthy.
const SHED_MERGES_MAX: u32 = 100;
const SHED_WINDOW: Duration = Duration::from_secs(10);

/// The completed exchanges and possibly missed writes of all vnodes on this node.
#[derive(Debug, Default)]
pub(crate) struct ReplicaFreshness {
    /// The peers whose exchanges count towards a vnode's bootstrap or recovery: those completed
    /// since the latest layout change, and since the vnode became incomplete.
    recovery_peers: BTreeMap<VnodeId, BTreeSet<NodeId>>,
    /// The start of the latest comparison that found a vnode equal to a peer's replica, or made
    /// them equal.
    last_equal_at: SmallMap<(VnodeId, NodeId), Time>,
    /// The rounds in which each vnode has been compared with all its other replicas.
    rounds: SmallMap<VnodeId, SyncRounds>,
    /// For linearizable vnodes, the start of the latest completed exchange with a peer whose
    /// replica was intact (rule L5).
    exchanged_with_intact_at: SmallMap<(VnodeId, NodeId), Time>,
    /// When a vnode last may have missed writes, because it rejected or dropped one, or became the
    /// write owner.
    missed_writes_at: SmallMap<VnodeId, Time>,
    /// When this node last resumed from a stall. Its peers may have accepted writes without it, and
    /// requests may arrive before it notices that its connections were closed.
    resumed_at: Option<Time>,
    /// When this node last missed writes in bulk, because its disk was full or it was overloaded.
    /// Only the status report uses this.
    fell_behind_at: Option<Time>,
    /// The number of merges that this node has shed since `shed_window_start`.
    shed_merges: u32,
    shed_window_start: Time,
}

/// Tracks *causal stability*: the time before which all replicas have all writes. That takes two
/// rounds of comparisons. The first delivers the writes, and the second collects what the other
/// replicas wrote until they had received them.
#[derive(Clone, Copy, Debug)]
struct SyncRounds {
    /// The start of the earliest comparison in the last round, in milliseconds since the Unix
    /// epoch. The monotonic clock would not do, because it may stand still during a suspension.
    began_ms: u64,
    ended: Time,
    /// The `began_ms` of the round before the last, or 0.
    stable_before_ms: u64,
}

impl ReplicaFreshness {
    /// Returns when `vnode` last may have missed the writes of a peer that became reachable at
    /// `peer_up_since`.
    pub(super) fn missed_writes_at(
        &self,
        vnode: VnodeId,
        peer_up_since: Option<Time>,
    ) -> Option<Time> {
        let missed_at = self.missed_writes_at.get(&vnode).copied();
        peer_up_since.max(missed_at).max(self.resumed_at)
    }

    /// Returns the wall-clock time before which all writes to `vnode` are [stable](SyncRounds).
    pub(super) fn stable_before_ms(&self, vnode: VnodeId) -> u64 {
        self.rounds.get(&vnode).map_or(0, |it| it.stable_before_ms)
    }

    /// Returns when the current round began, if `vnode` has been compared with all `peers` since
    /// the last one ended.
    pub(super) fn completed_round(&self, vnode: VnodeId, peers: &[NodeId]) -> Option<Time> {
        let compared = peers.iter().map(|peer| self.last_equal_at(vnode, *peer));
        let last_ended = self.rounds.get(&vnode).map(|last| last.ended);
        compared.min()?.filter(|began| Some(*began) >= last_ended)
    }

    /// Ends the round of `vnode` that began at the wall-clock time `began_ms`.
    pub(super) fn end_round(&mut self, vnode: VnodeId, began_ms: u64, now: Time) {
        let round = SyncRounds {
            began_ms,
            ended: now,
            stable_before_ms: self.rounds.get(&vnode).map_or(0, |last| last.began_ms),
        };
        self.rounds.insert(vnode, round);
    }

    /// Whether `vnode` has been compared with `peer` since it last may have missed the peer's
    /// writes. `peer_up_since` is when the peer last became reachable.
    pub(super) fn is_caught_up_with(
        &self,
        vnode: VnodeId,
        peer: NodeId,
        peer_up_since: Option<Time>,
    ) -> bool {
        self.last_equal_at(vnode, peer) >= self.missed_writes_at(vnode, peer_up_since)
    }

    /// Whether this node has missed writes in bulk since it started.
    pub(crate) fn has_fallen_behind(&self) -> bool {
        self.fell_behind_at.is_some()
    }

    /// Whether `vnode` had missed writes when this node last fell behind, and has not been compared
    /// with `peer` since. Writes that it misses later do not prolong this state.
    pub(crate) fn is_behind(&self, vnode: VnodeId, peer: NodeId) -> bool {
        let missed_at = self.missed_writes_at.get(&vnode).copied();
        self.last_equal_at(vnode, peer) < missed_at.min(self.fell_behind_at)
    }

    /// Returns the start of the latest completed comparison of `vnode` with `peer`.
    pub(crate) fn last_equal_at(&self, vnode: VnodeId, peer: NodeId) -> Option<Time> {
        self.last_equal_at.get(&(vnode, peer)).copied()
    }

    /// Whether `vnode` has completed an exchange with an intact replica on `peer` that began at
    /// `since` or later.
    pub(super) fn has_exchanged_with_intact(
        &self,
        vnode: VnodeId,
        peer: NodeId,
        since: Time,
    ) -> bool {
        self.exchanged_with_intact_at
            .get(&(vnode, peer))
            .is_some_and(|began| *began >= since)
    }

    /// Returns the peers whose exchanges count towards the bootstrap or recovery of `vnode`.
    pub(super) fn recovery_peers(&self, vnode: VnodeId) -> &BTreeSet<NodeId> {
        static NONE: BTreeSet<NodeId> = BTreeSet::new();
        self.recovery_peers.get(&vnode).unwrap_or(&NONE)
    }

    /// Records that a comparison that started at `began` found or made the two replicas equal.
    pub(crate) fn record_equal(&mut self, vnode: VnodeId, peer: NodeId, began: Time) {
        self.last_equal_at.insert((vnode, peer), began);
    }

    /// Records a completed exchange with a peer whose replica was intact.
    pub(crate) fn record_exchange_with_intact(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        began: Time,
    ) {
        self.exchanged_with_intact_at.insert((vnode, peer), began);
    }

    /// Counts a completed exchange with `peer` towards the bootstrap or recovery of `vnode`.
    pub(super) fn add_recovery_peer(&mut self, vnode: VnodeId, peer: NodeId) {
        self.recovery_peers.entry(vnode).or_default().insert(peer);
    }

    /// Records that `vnode` may lack writes from before `now`.
    pub(crate) fn record_missed_writes(&mut self, vnode: VnodeId, now: Time) {
        self.missed_writes_at.insert(vnode, now);
    }

    /// Records that this node has missed writes in bulk until `now`.
    pub(super) fn record_fell_behind(&mut self, now: Time) {
        self.fell_behind_at = Some(now);
    }

    /// Counts a merge that this node rejected or dropped because it was overloaded.
    pub(super) fn count_shed_merge(&mut self, now: Time) {
        if self.shed_merges == 0 || now.since(self.shed_window_start) >= SHED_WINDOW {
            self.shed_window_start = now;
            self.shed_merges = 0;
        }
        self.shed_merges += 1;
        if self.shed_merges >= SHED_MERGES_MAX {
            self.record_fell_behind(now);
        }
    }

    /// Records the end of a stall. Every vnode may lack writes from before `now`.
    pub(super) fn record_stall(&mut self, now: Time) {
        self.resumed_at = Some(now);
    }

    /// Stops counting earlier exchanges towards the bootstrap or recovery of `vnode`.
    pub(super) fn reset_recovery(&mut self, vnode: VnodeId) {
        self.recovery_peers.remove(&vnode);
    }

    /// Stops counting earlier exchanges towards the bootstrap or recovery of any vnode.
    pub(super) fn reset_all_recoveries(&mut self) {
        self.recovery_peers.clear();
    }

    /// Drops the exchange times of all (vnode, peer) pairs that are not in `pairs`.
    pub(crate) fn retain_pairs(&mut self, pairs: &BTreeSet<(VnodeId, NodeId)>) {
        self.last_equal_at.retain(|pair, _| pairs.contains(pair));
        self.exchanged_with_intact_at
            .retain(|pair, _| pairs.contains(pair));
    }

    /// Drops the missed-write times and rounds of all vnodes that are not in `sorted_vnodes`.
    pub(crate) fn retain_vnodes(&mut self, sorted_vnodes: &[VnodeId]) {
        self.rounds
            .retain(|vnode, _| sorted_vnodes.binary_search(vnode).is_ok());
        self.missed_writes_at
            .retain(|vnode, _| sorted_vnodes.binary_search(vnode).is_ok());
    }
}
