//! Determines which ownership a write needs, and which replicas compete for it.

use quorate_protocol::{OwnershipId, VnodeId};
use quorate_ring::NodeId;

use crate::cluster::placement::Placement;
use crate::cluster::quorum::{QuorumSpec, ReplicaNode};
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;

/// Returns the ownership under which this node coordinates writes to a key. Outside the key's home
/// region, it only orders the plain Redis writes of its own region.
pub(crate) fn required_ownership(cx: &NodeContext, target: &KeyTarget) -> OwnershipId {
    let placement = &target.policy.placement;
    let may_own_globally = placement.is_linearizable()
        || placement.is_home(target.vnode.partition, placement.region());
    OwnershipId {
        vnode: target.vnode,
        is_local: cx.has_local_conditions(&target.policy) || !may_own_globally,
    }
}

/// The other replicas that may coordinate writes under the same ownership.
pub(super) fn contenders(cx: &NodeContext, id: OwnershipId) -> Vec<NodeId> {
    let Some(placement) = cx.buckets.placement(id.vnode.keyspace) else {
        return Vec::new();
    };
    let is_contender = |replica: &ReplicaNode| {
        if id.is_local {
            !has_separate_owner(placement, id.vnode, replica.region)
        } else {
            placement.is_linearizable() || placement.is_home(id.vnode.partition, replica.region)
        }
    };
    placement
        .primaries(id.vnode.partition)
        .iter()
        .filter(|replica| replica.node != cx.config.me && is_contender(replica))
        .map(|replica| replica.node)
        .collect()
}

/// Whether `other` is a remote region that has its own write owner for local conditions. This
/// requires a live layout with replicas in both regions, so it is false if that region is replacing
/// this node's region.
fn has_separate_owner(placement: &Placement, vnode: VnodeId, other: u16) -> bool {
    let local = placement.region();
    let contains_region = |replicas: &[ReplicaNode], region: u16| {
        replicas.iter().any(|replica| replica.region == region)
    };
    local != other
        && placement
            .writers(vnode.partition)
            .any(|replicas| contains_region(replicas, local) && contains_region(replicas, other))
}

/// Whether permissions for this ownership have tokens. Linearizable buckets need none, because
/// Paxos rejects a former owner. Version 0.3 does not know them.
pub(super) fn uses_tokens(cx: &NodeContext, id: OwnershipId) -> bool {
    let placement = cx.buckets.placement(id.vnode.keyspace);
    cx.layouts.is_at_level_2() && placement.is_some_and(|placement| !placement.is_linearizable())
}

/// The majorities that exclusive writes need under this ownership.
pub(super) fn majority(cx: &NodeContext, id: OwnershipId) -> QuorumSpec {
    match cx.buckets.placement(id.vnode.keyspace) {
        Some(placement) => placement.exclusive_majority(id.vnode.partition, id.is_local),
        None => QuorumSpec::default(),
    }
}
