//! The quorum path, as in Dynamo: any replica coordinates. If none is reachable, a fallback
//! coordinates the gets and plain puts of a multi-value bucket.

use quorate_crdt::Operation;
use quorate_protocol::{Action, KeyWrite, Rejection, Request};
use quorate_ring::NodeId;
use smallvec::smallvec;

use crate::api::Event;
use crate::cluster::latency::{PeerResponsiveness, RpcKind};
use crate::cluster::quorum::PerReplica;
use crate::cluster::target::KeyTarget;
use crate::context::NodeContext;
use crate::context::lifecycle::permission_to_coordinate;
use crate::coordinator::Coordinator;
use crate::coordinator::destination::{Destination, RoutingConstraints, choose_destination};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::locality::{Locality, remote_origin};
use crate::coordinator::operations::decode_read_purpose;
use crate::coordinator::paths::collection_reads;
use crate::coordinator::prefetch::prefetch_condition_for_write;
use crate::coordinator::requirements::QuorumRequirements;
use crate::coordinator::write::plan::{ReadBeforeWrite, ReadRule, WritePlan, is_plain_put};
use crate::permissions::Permission;
use crate::replica::write::KeyMutation;

impl Coordinator {
    /// Forwards, parks or coordinates a quorum request.
    pub(crate) fn route_quorum(
        &mut self,
        cx: &mut NodeContext,
        mut req: Box<KeyRequest>,
    ) -> Result<(), Rejection> {
        req.target.origin = remote_origin(&req);
        let locality = Locality::for_request(cx, &req, may_need_read_quorum);
        let constraints = RoutingConstraints::any_replica(locality);
        match choose_destination(cx, &req, locality, || {
            candidates(cx, &req.request, &req.target, locality)
        })? {
            Destination::Local => {
                if let Some(wait) = prefetch_condition_for_write(cx, &req) {
                    self.park(cx, req, wait)
                } else if let Some(owner) = collection_reads::owner_for_read(cx, &req) {
                    let nodes = smallvec![owner, cx.config.me];
                    self.forward(cx, req, constraints, nodes)
                } else {
                    self.coordinate(cx, req, read_before_write)
                }
            }
            Destination::Forward(nodes) => self.forward(cx, req, constraints, nodes),
            Destination::NoReplica => self.coordinate_as_fallback(cx, req, locality),
        }
    }

    /// Starts the quorum read or write of a request on this node.
    pub(super) fn coordinate(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
        read_rule: ReadRule,
    ) -> Result<(), Rejection> {
        self.with_explain(cx, req, |this, cx, req| match req.request {
            Request::Get(get) => {
                let quorums =
                    QuorumRequirements::new(&req.target, &get.options, req.session.as_ref());
                let requirements = quorums.read()?;
                let purpose = decode_read_purpose(&get, &req.target)?;
                this.begin_read(cx, req.request_cx, req.target, requirements, purpose)
                    .map(drop)
            }
            Request::Write(write) => {
                let plan = WritePlan::new(cx, req.target, req.session, write, req.operations)?;
                this.begin_write(cx, req.request_cx, plan, read_rule)
            }
            other => unreachable!("{} is not a key request", other.name()),
        })
    }

    /// Coordinates a request although no replica is reachable, or rejects it.
    fn coordinate_as_fallback(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
        locality: Locality,
    ) -> Result<(), Rejection> {
        let may_coordinate = allows_fallback_coordinator(cx, &req)
            && req.target.policy.placement.may_store()
            && cx.may(Permission::CoordinateAsFallback);
        if !may_coordinate {
            return Err(cx.no_replica_reachable(locality.nodes(cx, &req.target)));
        }
        cx.check(permission_to_coordinate(req.target.id))?;
        if let Some(wait) = prefetch_condition_for_write(cx, &req) {
            return self.park(cx, req, wait);
        }
        cx.emit(Event::FallbackCoordinated);
        self.coordinate(cx, req, read_before_write)
    }
}

/// Decides whether a write needs a quorum read first. It does if it depends on the stored value.
///
/// A put without a context replaces the siblings that its coordinator has (rule R17), so a stale
/// coordinator tries to catch up first.
pub(super) fn read_before_write(
    cx: &NodeContext,
    target: &KeyTarget,
    key: &KeyMutation,
) -> ReadBeforeWrite {
    if key.condition.is_some() || key.needs_read() {
        ReadBeforeWrite::Required
    } else if overwrites_siblings(target, key) && cx.may_be_behind(target.vnode) {
        ReadBeforeWrite::BestEffort
    } else {
        ReadBeforeWrite::Skip
    }
}

fn overwrites_siblings(target: &KeyTarget, key: &KeyMutation) -> bool {
    matches!(key.write.action, quorate_crdt::Action::Put(_))
        && key.write.context.is_none()
        && target.policy.values.has_siblings
}

/// Estimates [`read_before_write`] for routing, which runs before the write is planned.
fn may_need_read_quorum(key: &KeyWrite, operations: &[Operation]) -> bool {
    let has_context = key.context.is_some();
    key.condition.is_some()
        || match &key.action {
            Action::Put(_) => false,
            Action::Delete => !has_context,
            Action::Change(_) => operations.iter().any(|op| op.needs_read(has_context)),
            Action::Expire(_) | Action::Lock(_) => true,
        }
}

/// Whether the request is a sloppy get or plain put in a multi-value bucket.
fn allows_fallback_coordinator(cx: &NodeContext, req: &KeyRequest) -> bool {
    let policy = &req.target.policy;
    let is_sloppy = req.options().sloppy.unwrap_or(policy.defaults.sloppy);
    let mut writes = req.writes().iter();
    is_sloppy
        && policy.values.has_siblings
        && writes.all(|key| is_plain_put(key, &cx.buckets.resolve(&key.bucket).1))
}

/// The reachable replicas that can coordinate a request, best first. Normally that is this node if
/// it is a replica, and otherwise the replica with the lowest latency.
pub(super) fn candidates(
    cx: &NodeContext,
    request: &Request,
    target: &KeyTarget,
    locality: Locality,
) -> PerReplica<NodeId> {
    let me = cx.config.me;
    let replicas = locality.nodes(cx, target);
    let is_replica = replicas.clone().any(|node| node == me);
    let is_best = is_replica
        && can_serve_locally(cx, request, target)
        && !replicas.clone().any(|node| is_healthier(cx, request, node));
    if is_best {
        return smallvec![me];
    }
    let kind = if request.is_write() {
        RpcKind::ForwardedWrite
    } else {
        RpcKind::ForwardedRead
    };
    let mut ranked = cx.rank_nodes(replicas, kind);
    if let Some(owner) = collection_reads::preferred_coordinator(cx, request, target) {
        ranked.sort_by_key(|candidate| *candidate != (PeerResponsiveness::Responsive, owner));
    }
    let mut nodes: PerReplica<_> = ranked.into_iter().map(|(_, node)| node).collect();
    nodes.extend(is_replica.then_some(me));
    nodes
}

/// Whether this node can serve the request itself. Its bucket table must be synchronized. A write
/// also needs disk space, and a response that includes the stored value needs a complete vnode.
fn can_serve_locally(cx: &NodeContext, request: &Request, target: &KeyTarget) -> bool {
    let returns_body = request.options().is_some_and(|options| options.return_body);
    cx.may(permission_to_coordinate(target.id))
        && (!request.is_write() || cx.replica.disk.check_space_for_bucket(target.id).is_ok())
        && (!returns_body
            || cx
                .replica
                .vnodes
                .may(Permission::ServeQuorumReads, target.vnode))
}

/// Whether `node` is a better coordinator than this node: `node` is healthy, and this node is
/// either unhealthy or has a disk that lags behind that of `node`.
fn is_healthier(cx: &NodeContext, request: &Request, node: NodeId) -> bool {
    let lags = request.is_write() && cx.lags_behind(node);
    (lags || cx.health.avoids(cx.config.me)) && cx.is_up(node) && !cx.health.avoids(node)
}
