//! Chooses the node that coordinates a request.

use quorate_protocol::Request;
use quorate_ring::NodeId;

use crate::cluster::clocks::ClockState;
use crate::cluster::latency::RpcKind;
use crate::cluster::target::Target;
use crate::context::NodeContext;
use crate::context::lifecycle::permission_to_coordinate;
use crate::coordinator::forward::state::ForwardState;
use crate::coordinator::locality::Locality;
use crate::coordinator::write::plan::Exclusive;
use crate::permissions::Permission;

/// The properties of a request that restrict the choice of its coordinator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingConstraints {
    pub(crate) exclusive: Option<Exclusive>,
    pub(crate) locality: Locality,
}

/// The reachable nodes that may coordinate a request for this key, the best first. They are
/// replicas that answer reads, in the regions that its [`Locality`] allows.
///
/// - Usually, this node coordinates the request itself if it is one of the replicas. Otherwise, the
///   replica that answers fastest does.
/// - An exclusive write goes to the first node of the preference list that is up. All nodes choose
///   the same one, so that it can detect conflicts. In a bucket with `local_conditions`, all nodes
///   of a region do. A node that is about to stop comes last.
/// - While its vnode is incomplete, this node is the last choice for exclusive writes, and for
///   writes that return the value.
/// - A node that is avoided for its health is the last choice for all requests. For exclusive
///   ones, so is a degraded replica, and a region that has no quorum without it.
/// - While its disk lags behind that of another replica, this node passes on writes that are not
///   exclusive.
/// - This node is the last choice for all requests until it has compared its bucket table.
/// - This node is the last choice for writes that it would refuse, because its disk is nearly full
///   or too slow, or its clock is wrong. But it passes on only the exclusive writes that it would
///   refuse from any sender. Otherwise, the owner would change all the time.
pub(crate) fn candidates(
    cx: &NodeContext,
    request: &Request,
    routing: RoutingConstraints,
    target: &Target,
) -> Vec<NodeId> {
    let me = cx.config.me;
    let replicas = routing
        .locality
        .replicas(cx, target)
        .map(|replica| replica.node);
    let is_replica = replicas.clone().any(|node| node == me);
    let awaits_schema = !cx.may(permission_to_coordinate(target.id));
    if routing.exclusive.is_some() {
        // With a slow disk, a node refuses only some writes. With a wrong clock, it refuses all
        // writes that store the time.
        let has_no_time =
            target.policy.values.needs_clock_to_own() && cx.clock_state() != ClockState::Right;
        let always_refuses = has_no_time || awaits_schema;
        let cannot_propose =
            target.policy.is_linearizable() && cx.check_may_propose(target.vnode).is_err();
        let comes_last = always_refuses || cannot_propose || !cx.replica.is_complete(target.vnode);
        let mut nodes = Vec::from_iter(replicas.filter(|node| *node == me || cx.is_up(*node)));
        let placement = &target.policy.placement;
        let all = &Vec::from_iter(routing.locality.replicas(cx, target).copied());
        let degraded = Vec::from_iter(all.iter().filter(|it| cx.is_degraded(it.node, all)));
        nodes.sort_by_key(|node| {
            let is_degraded = degraded.iter().any(|it| it.node == *node);
            // Without consensus, an owner needs a quorum in its own region.
            let lacks_quorum = !target.policy.is_linearizable()
                && degraded.iter().any(|it| {
                    it.region == placement.region_of(*node)
                        && !cx.has_working_majority(it.region, all)
                });
            (
                cx.is_stopping(*node),
                lacks_quorum,
                is_degraded,
                *node == me && comes_last,
            )
        });
        return nodes;
    }
    let refuses =
        awaits_schema || (request.is_write() && cx.replica.check_room_in(target.id).is_err());
    let returns_body = request.options().is_some_and(|options| options.return_body);
    let lacks_values = returns_body && !cx.replica.may(Permission::ServeQuorumReads, target.vnode);
    let is_better = |node: NodeId| {
        let lags = request.is_write() && cx.lags_behind(node);
        (lags || cx.health.avoids(me)) && cx.is_up(node) && !cx.health.avoids(node)
    };
    let has_better = replicas.clone().any(is_better);
    if is_replica && !refuses && !lacks_values && !has_better {
        return vec![me];
    }
    let kind = if request.is_write() {
        RpcKind::ForwardedWrite
    } else {
        RpcKind::ForwardedRead
    };
    let ranked = cx.ranked_nodes(replicas, kind).into_iter();
    let mut nodes = Vec::from_iter(ranked.map(|(_, node)| node));
    nodes.extend(is_replica.then_some(me));
    nodes
}

/// The nodes that may coordinate a forwarded request now, the best first.
pub(crate) fn current_candidates(cx: &NodeContext, forward: &ForwardState) -> Vec<NodeId> {
    let Some((bucket, key)) = forward.request.target() else {
        return Vec::new();
    };
    let target = cx.target(bucket, key);
    candidates(cx, &forward.request, forward.routing, &target)
}
