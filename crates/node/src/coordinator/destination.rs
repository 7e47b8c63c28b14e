//! Decides whether this node coordinates a request or forwards it, given a ranking of the key's
//! replicas.

use quorate_protocol::Rejection;
use quorate_ring::NodeId;

use crate::cluster::quorum::PerReplica;
use crate::context::NodeContext;
use crate::context::lifecycle::permission_to_coordinate;
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::locality::Locality;

/// The node that coordinates a request.
pub(crate) enum Destination {
    /// This node, which is a replica.
    Local,
    /// The first of these nodes that accepts the request.
    Forward(PerReplica<NodeId>),
    /// No replica is reachable.
    NoReplica,
}

/// Restricts failover and hedging while a request is forwarded. The receiver does not see these
/// constraints, and classifies the request itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoutingConstraints {
    /// If true, the request is not hedged, and does not fail over from an overloaded node.
    pub(crate) needs_owner: bool,
    /// If true, nodes that declined to propose are retried once all others have rejected the
    /// request.
    pub(crate) needs_proposer: bool,
    pub(crate) locality: Locality,
}

impl RoutingConstraints {
    pub(crate) fn any_replica(locality: Locality) -> Self {
        RoutingConstraints {
            needs_owner: false,
            needs_proposer: false,
            locality,
        }
    }

    pub(crate) fn owner(locality: Locality) -> Self {
        RoutingConstraints {
            needs_owner: true,
            needs_proposer: false,
            locality,
        }
    }

    pub(crate) fn proposer(locality: Locality) -> Self {
        RoutingConstraints {
            needs_proposer: true,
            ..Self::owner(locality)
        }
    }
}

/// Chooses the coordinator. `candidates` returns the reachable replicas, best first.
///
/// # Errors
/// If the request was forwarded here under an outdated layout, or if this node is chosen but may
/// not coordinate in its current state.
pub(crate) fn choose_destination(
    cx: &NodeContext,
    req: &KeyRequest,
    locality: Locality,
    candidates: impl FnOnce() -> PerReplica<NodeId>,
) -> Result<Destination, Rejection> {
    let me = cx.config.me;
    let coordinate_locally = || {
        cx.check(permission_to_coordinate(req.target.id))?;
        Ok(Destination::Local)
    };
    if req.header.forwarded {
        // Coordinate a forwarded request here if this node is a replica, because forwarding it
        // again could cause a routing loop.
        if locality.nodes(cx, &req.target).any(|node| node == me) {
            return coordinate_locally();
        }
        // This node is not a replica. Reject a peer's request, so that the peer chooses another
        // coordinator. A local client's request is routed again below.
        if req.forwarded_by().is_some() {
            let version = cx.layouts.version();
            return Err(Rejection::LayoutMismatch { version });
        }
    }
    let nodes = candidates();
    match nodes.first() {
        Some(first) if *first == me => coordinate_locally(),
        Some(_) => Ok(Destination::Forward(nodes)),
        None => Ok(Destination::NoReplica),
    }
}
