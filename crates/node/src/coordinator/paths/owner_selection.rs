//! Ranks the replicas of a vnode as candidates for write ownership.

use quorate_ring::NodeId;

use crate::cluster::clocks::skew::ClockState;
use crate::cluster::quorum::PerReplica;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::context::lifecycle::permission_to_coordinate;
use crate::coordinator::locality::Locality;

/// Returns the reachable replicas that can be the write owner, best first.
pub(super) fn candidates(
    cx: &NodeContext,
    target: &KeyTarget,
    locality: Locality,
) -> PerReplica<NodeId> {
    let criteria = OwnerSelectionCriteria {
        is_self_eligible: is_eligible(cx, target),
        avoids_slow_nodes: false,
    };
    criteria.rank(cx, target, locality)
}

/// Whether this node can serve as the write owner. A slow disk does not disqualify it: only some
/// writes are rejected then, so ownership would flap.
pub(super) fn is_eligible(cx: &NodeContext, target: &KeyTarget) -> bool {
    cx.may(permission_to_coordinate(target.id))
        && cx.replica.vnodes.is_complete(target.vnode)
        && (!target.policy.values.owner_needs_accurate_clock()
            || cx.clock_skew.state() == ClockState::Synchronized)
}

/// The criteria for choosing a write owner, which differ between owner-serialized and consensus
/// requests.
pub(super) struct OwnerSelectionCriteria {
    /// If false, this node ranks itself behind the other replicas of equal health.
    pub(super) is_self_eligible: bool,
    /// Whether slow nodes come after the other nodes that are not degraded.
    pub(super) avoids_slow_nodes: bool,
}

impl OwnerSelectionCriteria {
    /// The reachable replicas in preference list order, so that all nodes choose the same owner.
    /// Stopping and degraded nodes come last.
    pub(super) fn rank(
        &self,
        cx: &NodeContext,
        target: &KeyTarget,
        locality: Locality,
    ) -> PerReplica<NodeId> {
        let me = cx.config.me;
        let replicas: PerReplica<_> = locality.replicas(cx, target).copied().collect();
        let mut nodes: PerReplica<_> = replicas
            .iter()
            .map(|replica| replica.node)
            .filter(|node| *node == me || cx.is_up(*node))
            .collect();
        nodes.sort_by_key(|&node| {
            (
                cx.is_stopping(node),
                cx.is_degraded(node, &replicas),
                node == me && !self.is_self_eligible,
                self.avoids_slow_nodes && cx.is_slow(node),
            )
        });
        nodes
    }
}
