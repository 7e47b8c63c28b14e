//! Request routing: refuses, forwards or coordinates each request of a client.
//!
//! A request is validated once. It may then wait in each [`Stage`]. After every wait, it is routed
//! again by the current layouts, bucket generation, ownership and state of the replica.

use std::sync::Arc;

use quorate_protocol::{Answer, Header, Refusal, Request, RequestId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::target::Target;
use crate::context::lifecycle::permission_to_coordinate;
use crate::context::{NodeContext, ReplyTo};
use crate::coordinator::explain::ExplainLog;
use crate::coordinator::forward::candidates::{RoutingConstraints, candidates};
use crate::coordinator::forward::state::ForwardState;
use crate::coordinator::locality::{Locality, origin_of};
use crate::coordinator::operations::{DecodedOperations, decode_operations, purpose_of};
use crate::coordinator::ownership::ownership_of;
use crate::coordinator::requirements::QuorumRequirements;
use crate::coordinator::reservations::ReservationDecision;
use crate::coordinator::waiting::{Stage, WaitingRequest, wait_for_disk};
use crate::coordinator::write::plan::Exclusive;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::permissions::Permission;
use crate::replica::session::Session;

/// The node that coordinates a request.
enum Destination {
    /// This node, which is a replica.
    Replica,
    /// This node, because it reaches no replica.
    Fallback,
    /// The first of these nodes that accepts the request.
    Forward(Vec<NodeId>),
}

impl Coordinator {
    /// Begins a request of a client, or one that another node has forwarded.
    pub(crate) fn accept(
        &mut self,
        cx: &mut NodeContext,
        reply_to: ReplyTo,
        header: Header,
        request: Request,
    ) -> Result<(), Refusal> {
        if let Request::Layouts = request {
            cx.check(Permission::Administer)?;
            let told = cx.known_layouts()?;
            cx.answer(reply_to, Answer::Layouts(Box::new(told)));
            return Ok(());
        }
        let request_cx = self.validate(cx, reply_to, &header, &request)?;
        self.route(cx, request_cx, header, request, Stage::Validation)
    }

    /// Answers a request that could not begin.
    pub(crate) fn refuse(cx: &mut NodeContext, reply_to: ReplyTo, refusal: Refusal) {
        match refusal {
            Refusal::Unavailable { .. } => cx.emit(Event::Unavailable),
            Refusal::DiskFull { .. } => cx.emit(Event::DiskFull),
            _ => {}
        }
        cx.answer(reply_to, Answer::Refused(refusal));
    }

    /// Routes a request whose wait has ended. Another node may be its coordinator by now.
    pub(crate) fn resume(&mut self, cx: &mut NodeContext, id: RequestId) {
        if self.deadline_of(id).is_some_and(|at| at <= cx.now) {
            return self.finish(cx, id, WaitingRequest::timeout());
        }
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let (mut request_cx, RequestKind::Waiting(waiting)) = (state.request_cx, state.kind) else {
            unreachable!("only a waiting request is resumed");
        };
        let WaitingRequest {
            stage,
            header,
            request,
        } = *waiting;
        if matches!(stage, Stage::Forwarding | Stage::Reservation) {
            // Hedges and escalations count from here, because no replica has caused this wait.
            request_cx.began = cx.now;
        }
        let reply_to = request_cx.reply_to;
        if let Err(refusal) = self.route(cx, request_cx, header, request, stage) {
            Self::refuse(cx, reply_to, refusal);
        }
    }

    /// Passes the parked writes on to other replicas, because the disk hangs. If another node has
    /// forwarded a write, that node chooses the next coordinator.
    pub(crate) fn reroute_parked_writes(&mut self, cx: &mut NodeContext) {
        for id in cx.parked.take_writes() {
            match self
                .requests
                .get(&id)
                .map(|state| state.request_cx.reply_to)
            {
                Some(ReplyTo::Node(..)) => {
                    let refusal = Refusal::ReadFailed("reads of the disk hang".to_owned());
                    self.finish(cx, id, Answer::Refused(refusal));
                }
                _ => {
                    // The prefetch has not ended. The write waits again if it must stay here.
                    if let Some(write) = self.waiting_mut(id) {
                        write.stage = Stage::Validation;
                    }
                    self.resume(cx, id);
                }
            }
        }
    }

    /// Takes a request that has `passed` a stage to the next one in which it must wait. Coordinates
    /// the request if none is left.
    fn route(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        header: Header,
        request: Request,
        passed: Stage,
    ) -> Result<(), Refusal> {
        let Some((bucket, key)) = request.target() else {
            return self.serve(cx, request_cx, request);
        };
        let mut target = cx.target(bucket, key);
        target.policy.placement.check_readable(bucket)?;
        let (operations, exclusive) = decode(&request, &target)?;
        target.origin = origin_of(request_cx.reply_to, exclusive, &target);
        let routing = RoutingConstraints {
            exclusive,
            locality: Locality::of(cx, &request, &operations, exclusive, &target),
        };
        let session = match &header.session {
            Some(told) => Some(Arc::new(self.decode_session(cx, &target, told)?)),
            None => None,
        };

        let reply_to = request_cx.reply_to;
        let is_replica = match destination(cx, reply_to, &header, &request, routing, &target)? {
            Destination::Replica => true,
            Destination::Fallback => false,
            Destination::Forward(candidates) => {
                let forward = ForwardState::new(header, request, routing, candidates);
                return self.forward(cx, request_cx, forward);
            }
        };

        cx.check(permission_to_coordinate(target.id))?;
        let is_linearizable = target.policy.is_linearizable();
        if is_linearizable {
            cx.check_may_propose(target.vnode)?;
            // For its own client, this node has tried the better replicas already.
            if matches!(reply_to, ReplyTo::Node(..)) {
                cx.check_room_to_own(target.vnode)?;
            }
        }
        if matches!(passed, Stage::Validation | Stage::Forwarding)
            && let Some(wait) = wait_for_disk(cx, &target, &request, &operations)
        {
            return self.park_write(cx, request_cx, header, request, wait);
        }
        if !is_replica {
            cx.emit(Event::FallbackCoordinated);
        }
        let Some(exclusive) = exclusive.filter(|_| is_replica) else {
            return self.coordinate(cx, request_cx, target, session, request, operations);
        };

        if !is_linearizable && !target.policy.local_conditions {
            target.homes = Some(cx.other_homes(&target));
        }
        let ownership = (request.is_write() || is_linearizable).then(|| ownership_of(&target));
        if let Some(ownership) = ownership
            && passed != Stage::Ownership(ownership)
            && !self.ownerships.is_held_uncontended(ownership)
        {
            check_may_own(cx, &target, exclusive)?;
            self.wait(cx, request_cx, header, request, Stage::Ownership(ownership));
            return Ok(());
        }

        let access = self.reserve(cx, &target, &request, request_cx.deadline);
        if access == ReservationDecision::Blocked {
            self.wait_for_reservation(cx, request_cx, header, request, &target);
            return Ok(());
        }

        request_cx.ownership = ownership;
        let begun = self.coordinate(cx, request_cx, target, session, request, operations);
        if let ReservationDecision::Releases(reservation) = access {
            self.end_reservation(cx, reservation);
        }
        begun
    }

    /// Begins a request that names no key.
    fn serve(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        request: Request,
    ) -> Result<(), Refusal> {
        cx.check(match &request {
            Request::List(list) => permission_to_coordinate(cx.buckets.resolve(&list.bucket).0),
            // The plan of a forced change names the buckets that it loses.
            Request::Buckets => Permission::Administer,
            _ => Permission::Coordinate,
        })?;
        match request {
            Request::Bucket(request) => self.on_bucket_request(cx, request_cx, request),
            Request::Buckets => {
                let buckets = Answer::Buckets(cx.buckets.in_use(&cx.layouts));
                cx.answer(request_cx.reply_to, buckets);
                Ok(())
            }
            Request::List(list) => self.begin_list(cx, request_cx, list, None),
            Request::Repair(repair) => self.begin_repair(cx, request_cx, repair),
            Request::Write(_)
            | Request::Get(_)
            | Request::Describe
            | Request::Layouts
            | Request::SetThrottle(_)
            | Request::Revocations
            | Request::Revoke(_)
            | Request::Notify(_)
            | Request::Status
            | Request::Apply(_) => {
                unreachable!("the request names a key, or was answered before")
            }
        }
    }

    /// Coordinates a request, with an explanation if its client asked for one. The operations of a
    /// write are decoded already.
    fn coordinate(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        target: Target,
        session: Option<Arc<Session>>,
        request: Request,
        operations: DecodedOperations,
    ) -> Result<(), Refusal> {
        let explains = request.explains();
        if explains {
            let mut log = ExplainLog::of_request(cx, request_cx.began, &target, &request);
            if let Some(waited) = request_cx.disk_wait {
                log.waited_for_disk(cx.now, cx.config.me, waited);
            }
            request_cx.explain_log = Some(Box::new(log));
        }
        let on_refusal = explains.then(|| request_cx.clone());
        let begun = match request {
            _ if target.policy.is_linearizable() => {
                self.begin_consensus(cx, request_cx, target, session.is_some(), request)
            }
            Request::Get(get) => {
                let requirements =
                    QuorumRequirements::new(&target, &get.options, session.as_ref()).read();
                requirements.and_then(|requirements| {
                    let purpose = purpose_of(&get, &target)?;
                    self.read(cx, request_cx, target, requirements, purpose)
                        .map(drop)
                })
            }
            Request::Write(write) => {
                self.begin_write(cx, request_cx, target, session, write, operations)
            }
            other => unreachable!("{} is not about a key", other.name()),
        };
        match (begun, on_refusal) {
            (Err(refusal), Some(request_cx)) => {
                if matches!(refusal, Refusal::Unavailable { .. }) {
                    cx.emit(Event::Unavailable);
                }
                self.send_answer(cx, request_cx, Answer::Refused(refusal));
                Ok(())
            }
            (begun, _) => begun,
        }
    }
}

/// Chooses the coordinator of a request for a key.
fn destination(
    cx: &NodeContext,
    reply_to: ReplyTo,
    header: &Header,
    request: &Request,
    routing: RoutingConstraints,
    target: &Target,
) -> Result<Destination, Refusal> {
    let (me, policy) = (cx.config.me, &target.policy);
    let replicas = routing.locality.replicas(cx, target);
    let nodes = || replicas.clone().map(|replica| replica.node);
    if header.forwarded {
        // The sender has chosen this node. Further forwarding could cause a routing loop.
        if nodes().any(|node| node == me) {
            return Ok(Destination::Replica);
        }
        // The sender must choose again by the current layouts. For its own client, this node is
        // that sender.
        if matches!(reply_to, ReplyTo::Node(..)) {
            let version = cx.layouts.version();
            return Err(Refusal::WrongLayout { version });
        }
    }
    let candidates = candidates(cx, request, routing, target);
    match candidates.first() {
        Some(first) if *first == me => Ok(Destination::Replica),
        Some(_) => Ok(Destination::Forward(candidates)),
        // This node has just started. A replica that it does not reach yet may be the owner.
        None if routing.exclusive.is_some() && nodes().any(|node| cx.may_connect_soon(node)) => {
            Err(cx.no_replica_in_reach(nodes()))
        }
        None if Coordinator::is_sloppy(request, policy)
            && policy.placement.may_store()
            && cx.may(Permission::CoordinateAsFallback) =>
        {
            Ok(Destination::Fallback)
        }
        None => Err(cx.no_replica_in_reach(nodes())),
    }
}

/// Decodes the operations of a request, and finds out whether it is exclusive.
fn decode(
    request: &Request,
    target: &Target,
) -> Result<(DecodedOperations, Option<Exclusive>), Refusal> {
    Ok(match request {
        Request::Write(write) => {
            let operations = decode_operations(write)?;
            let exclusive = Exclusive::of(&target.policy, write, &operations);
            (operations, exclusive)
        }
        // It goes to the node that will make the write, which may add data.
        Request::Get(get) if get.options.before_write => {
            (DecodedOperations::new(), Some(Exclusive { adds: true }))
        }
        _ if target.policy.is_linearizable() => {
            (DecodedOperations::new(), Some(Exclusive { adds: false }))
        }
        _ => (DecodedOperations::new(), None),
    })
}

/// Refuses a write that this node would refuse as the owner. Otherwise the write would move the
/// ownership for nothing.
fn check_may_own(cx: &NodeContext, target: &Target, write: Exclusive) -> Result<(), Refusal> {
    if cx.replica.is_full() && write.adds {
        cx.replica.check_room_in(target.id)?;
    }
    if target.policy.values.needs_clock_to_own() {
        cx.check_clock()?;
    }
    Ok(())
}
