//! Tells a write which metadata the other replicas of its key may still need: operation ids,
//! removals and expired values (rule R7).

use quorate_crdt::SyncState;
use quorate_protocol::VnodeId;
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::time::Time;

/// A vnode is compared with every remote replica after this many anti-entropy intervals.
const INTERVALS_PER_ROUND: u32 = 4;

impl NodeContext {
    /// Returns what this node knows about the other replicas of a vnode.
    pub(crate) fn sync_state(&self, vnode: VnodeId) -> SyncState {
        let clock = self.replica.wall_clock();
        // A clock that is ahead would drop operation ids that retries still need.
        let (Some(placement), true) =
            (self.buckets.placement(vnode.keyspace), clock.is_confirmed())
        else {
            return SyncState::unknown(clock.now_ms);
        };
        let replicas = placement.primaries(vnode.partition);
        if placement.is_linearizable() || replicas.len() == 1 {
            return SyncState::SYNCED;
        }
        if !self.replica.vnodes.is_complete(vnode) {
            return SyncState::unknown(clock.now_ms);
        }
        let lost_at = replicas
            .iter()
            .filter_map(|replica| self.lost_contact_at(vnode, replica.node))
            .max();
        SyncState {
            synced_ms: self.freshness.stable_before_ms(vnode),
            lost_contact_ms: lost_at.map(|at| self.wall_clock_ms_at(at)),
        }
    }

    /// Converts a past time to milliseconds since the Unix epoch.
    fn wall_clock_ms_at(&self, time: Time) -> u64 {
        let age_ms = self.now.since(time).as_millis() as u64;
        self.replica.wall_clock().now_ms.saturating_sub(age_ms)
    }

    /// Returns the latest time at which the replica on `node` may have begun to diverge from this
    /// one. `None` if the two are in contact, and have been compared since.
    fn lost_contact_at(&self, vnode: VnodeId, node: NodeId) -> Option<Time> {
        let peer = self.peers.get(&node)?;
        if !peer.up {
            Some(peer.down_since).max(self.started_at)
        } else if !self.is_in_contact(node) {
            Some(self.now)
        } else if self.is_caught_up_with(vnode, node) {
            None
        } else {
            self.freshness.missed_writes_at(vnode, Some(peer.up_since))
        }
    }

    /// Whether the stability of a vnode's writes waits for a comparison with a remote replica.
    pub(super) fn is_comparison_overdue(&self, vnode: VnodeId, node: NodeId) -> bool {
        let age_max = self.config.limits.anti_entropy_interval * INTERVALS_PER_ROUND;
        let compared_at = self.freshness.last_equal_at(vnode, node);
        !self.is_caught_up_with(vnode, node)
            || compared_at.is_none_or(|at| self.now.since(at) >= age_max)
    }

    /// Records that a comparison that started at `began` found or made two replicas equal.
    pub(crate) fn record_equal_replicas(&mut self, vnode: VnodeId, peer: NodeId, began: Time) {
        self.freshness.record_equal(vnode, peer, began);
        let mut peers = self.primaries(vnode);
        peers.retain(|node| *node != self.config.me);
        if self.replica.wall_clock().is_confirmed()
            && let Some(began) = self.freshness.completed_round(vnode, &peers)
        {
            let began_ms = self.wall_clock_ms_at(began);
            self.freshness.end_round(vnode, began_ms, self.now);
        }
    }
}
