//! The consensus path, for all gets and writes in linearizable buckets.
//!
//! Requests go to the vnode's owner, which is also its Multi-Paxos proposer
//! (`coordinator::consensus`). Ownership only avoids duelling proposers; safety comes from Paxos.
//! Fallbacks never take part.

use quorate_protocol::{Rejection, Request};
use quorate_ring::NodeId;

use crate::cluster::quorum::PerReplica;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::coordinator::Coordinator;
use crate::coordinator::destination::{Destination, RoutingConstraints, choose_destination};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::locality::Locality;
use crate::coordinator::ownership::required_ownership;
use crate::coordinator::paths::owner;
use crate::coordinator::paths::owner_selection::{self, OwnerSelectionCriteria};
use crate::coordinator::prefetch::prefetch_condition_for_records;
use crate::coordinator::requirements::QuorumRequirements;

impl Coordinator {
    /// Forwards, queues or proposes a request in a linearizable bucket.
    pub(crate) fn route_to_proposer(
        &mut self,
        cx: &mut NodeContext,
        mut req: Box<KeyRequest>,
    ) -> Result<(), Rejection> {
        if req.options().sloppy == Some(true) {
            let reason = "sloppy=true is not supported in a linearizable bucket; remove the option";
            return Err(Rejection::InvalidArgument(reason.to_owned()));
        }
        req.target.origin = owner::required_remote_origin(&req);
        let locality = Locality::Any;
        match choose_destination(cx, &req, locality, || candidates(cx, &req.target, locality))? {
            Destination::Local => self.coordinate_as_proposer(cx, req),
            Destination::Forward(nodes) => {
                self.forward(cx, req, RoutingConstraints::proposer(locality), nodes)
            }
            Destination::NoReplica => Err(cx.no_replica_reachable(locality.nodes(cx, &req.target))),
        }
    }

    fn coordinate_as_proposer(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
    ) -> Result<(), Rejection> {
        cx.check_may_propose(req.target.vnode)?;
        // Check only forwarded requests. For a local client's request, this node has already tried
        // the preferred replicas.
        if let Some(sender) = req.forwarded_by() {
            cx.check_owner_space(req.target.vnode)?;
            check_owner_health(cx, &req, sender)?;
            if !req.header.is_last_resort {
                cx.check_should_propose(req.target.vnode)?;
                check_owner_speed(cx, &req, sender)?;
            }
        }
        if let Some(wait) = prefetch_condition_for_records(cx, &req) {
            return self.park(cx, req, wait);
        }
        let ownership = Some(required_ownership(cx, &req.target));
        self.run_serialized(cx, req, ownership, |this, cx, req| {
            this.with_explain(cx, req, Self::begin_consensus)
        })
    }
}

/// Rejects a request from a non-member node if a healthy replica has replaced this node as the
/// owner. Non-members receive no health reports, so the request would move ownership back here and
/// restart all lock leases.
fn check_owner_health(cx: &NodeContext, req: &KeyRequest, sender: NodeId) -> Result<(), Rejection> {
    if cx.layouts.node(sender).is_some() {
        return Ok(());
    }
    let me = cx.config.me;
    let locality = Locality::Any;
    let replicas: Vec<_> = locality.replicas(cx, &req.target).copied().collect();
    if cx.is_degraded(me, &replicas) && candidates(cx, &req.target, locality).first() != Some(&me) {
        return Err(Rejection::Recovering("node is degraded".to_owned()));
    }
    Ok(())
}

/// Steps aside if this node is slow and the sender cannot know that. Any other sender has already
/// tried the faster replicas.
fn check_owner_speed(cx: &NodeContext, req: &KeyRequest, sender: NodeId) -> Result<(), Rejection> {
    let me = cx.config.me;
    if cx.is_slow(me)
        && !cx.knows_slow_nodes(sender)
        && candidates(cx, &req.target, Locality::Any).first() != Some(&me)
    {
        return Err(Rejection::Recovering("node is slow".to_owned()));
    }
    Ok(())
}

/// The read-before-write rule, which also applies to gets: read from a quorum until the proposer's
/// replica has caught up in its term (rule L5), or if the client requires more than a majority.
pub(crate) fn needs_quorum_read(request: &Request, target: &KeyTarget, is_caught_up: bool) -> bool {
    let options = request.options().copied().unwrap_or_default();
    !is_caught_up || QuorumRequirements::new(target, &options, None).exceeds_read_majority()
}

/// The reachable replicas that can be the proposer, best first.
pub(super) fn candidates(
    cx: &NodeContext,
    target: &KeyTarget,
    locality: Locality,
) -> PerReplica<NodeId> {
    let should_propose = cx.check_should_propose(target.vnode).is_ok();
    let criteria = OwnerSelectionCriteria {
        is_self_eligible: should_propose && owner_selection::is_eligible(cx, target),
        avoids_slow_nodes: true,
    };
    criteria.rank(cx, target, locality)
}
