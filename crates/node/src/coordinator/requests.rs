//! Begins the requests of clients: refuses, forwards or coordinates each of them.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::{
    Answer, Explanation, Header, Message, RESERVED_PREFIX, Refusal, Request, RequestId, Superseded,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{QuorumFailure, QuorumSpec, QuorumState, ReplicaNode};
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext, ReplyTo, remaining_ms};
use crate::coordinator::accept::Terms;
use crate::coordinator::explain::ExplainLog;
use crate::coordinator::forward::candidates::{candidates, current_candidates};
use crate::coordinator::forward::state::ForwardState;
use crate::coordinator::read::state::{Purpose, ReadState, ReadTerms};
use crate::coordinator::write::leads::lead_of;
use crate::coordinator::write::plan::{
    Decoded, Exclusive, PlannedKey, Writing, decode_operations, purpose_of,
};
use crate::coordinator::write::sloppy::explain_fallback;
use crate::coordinator::write::state::{WriteState, WriteTerms};
use crate::coordinator::write::waiting::{WaitingWrite, wait_for_disk};
use crate::coordinator::{
    Accepted, Coordinator, RequestKind, RequestState, Timer, accept, explain,
};
use crate::replica::VnodeWrite;
use crate::replica::session::Session;
use crate::time::Time;

/// How many requests may be under way beyond the limit for clients. They are for the status, and
/// for reads of the cluster's own data. So an overloaded node still reports its status, and still
/// notices that the credentials of a client were revoked. But such requests cannot flood it.
pub(crate) const RESERVED_REQUESTS: usize = 16;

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
            let told = cx.known_layouts()?;
            cx.answer(reply_to, Answer::Layouts(Box::new(told)));
            return Ok(());
        }
        let accepted = self.admit(cx, reply_to, &header, &request)?;
        self.route(cx, accepted, header, request)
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

    /// Coordinates an accepted request, forwards it, or lets it wait for the disk or the lead.
    /// `accepted` names a lead if the request has waited for it.
    pub(crate) fn route(
        &mut self,
        cx: &mut NodeContext,
        mut accepted: Accepted,
        mut header: Header,
        request: Request,
    ) -> Result<(), Refusal> {
        let awaited_lead = accepted.lead.take();
        let Some((bucket, key)) = request.target() else {
            return self.serve(cx, accepted, request);
        };
        let target = cx.target(bucket, key);
        let operations = match &request {
            Request::Write(write) => decode_operations(write)?,
            _ => Decoded::new(),
        };
        let exclusive = match &request {
            Request::Write(write) => Exclusive::of(target.policy.values, write, &operations),
            // It goes to the node that will make the write, which may add data.
            Request::Get(get) if get.options.before_write == Some(true) => {
                Some(Exclusive { adds: true })
            }
            _ => None,
        };
        let session = match &header.session {
            Some(told) => Some(Arc::new(self.session(cx, &target, told)?)),
            None => None,
        };
        let policy = target.policy.clone();
        // Only replicas that answer reads coordinate. During a layout change, the others may lack
        // values, or may soon delete values that only they have.
        let replicas = policy.placement.readers(target.vnode.partition);
        let me = cx.config.me;
        let nodes = || replicas.iter().map(|replica| replica.node);
        // This node was the last candidate for a request of its own client, and is no replica any
        // more. No other node would send the request on.
        if matches!(accepted.reply_to, ReplyTo::Client(_)) && nodes().all(|node| node != me) {
            header.forwarded = false;
        }
        let candidates = if header.forwarded {
            // The sender has chosen this node. Do not forward the request again, because it could
            // go round in a circle.
            nodes().filter(|n| *n == me).collect()
        } else {
            candidates(cx, &request, exclusive, &target)
        };
        let has_waited = awaited_lead.is_some() || accepted.disk_wait.is_some();
        let may_coordinate = candidates
            .first()
            .map_or(!header.forwarded && policy.placement.may_store(), |first| {
                *first == me
            });
        if may_coordinate
            && !has_waited
            && let Some(wait) = wait_for_disk(cx, &target, &request)
        {
            return self.park_write(cx, accepted, (header, request), wait);
        }
        let decoded = (request, operations);
        match candidates.first() {
            Some(first) if *first == me && exclusive.is_some() => {
                if decoded.0.is_write() {
                    let lead = lead_of(&target);
                    if awaited_lead != Some(lead) && !self.leads.may_begin_at_once(lead) {
                        // This node must not take the lead only to refuse the write.
                        if cx.replica.is_full() && exclusive.is_some_and(|write| write.adds) {
                            cx.replica.check_room()?;
                        }
                        if policy.values.needs_clock_to_lead() {
                            cx.check_clock()?;
                        }
                        let request = decoded.0;
                        let write = WaitingWrite {
                            lead: Some(lead),
                            header,
                            request,
                        };
                        self.start(cx, accepted, RequestKind::Waiting(Box::new(write)));
                        return Ok(());
                    }
                    accepted.lead = Some(lead);
                }
                self.coordinate_in_turn(cx, (accepted, header), target, session, decoded)
            }
            Some(first) if *first == me => self.coordinate(cx, accepted, target, session, decoded),
            Some(_) => {
                let forward = ForwardState::new(header, decoded.0, exclusive, candidates);
                self.forward(cx, accepted, forward)
            }
            // The sender knows other layouts, or does not know yet that the change is complete.
            None if header.forwarded => Err(Refusal::WrongLayout {
                version: cx.layouts.version(),
            }),
            // This node has just started. A replica that it does not reach yet may have the lead.
            None if exclusive.is_some() && nodes().any(|node| cx.may_connect_soon(node)) => {
                Err(cx.no_replica_in_reach(nodes()))
            }
            None if Self::is_sloppy(&decoded.0, &policy) && policy.placement.may_store() => {
                // No replica that may coordinate is reachable. So this node coordinates the
                // request, as a fallback.
                cx.emit(Event::FallbackCoordinated);
                self.coordinate(cx, accepted, target, session, decoded)
            }
            None => Err(cx.no_replica_in_reach(nodes())),
        }
    }

    /// Checks a request, and computes its deadline.
    pub(crate) fn admit(
        &self,
        cx: &NodeContext,
        reply_to: ReplyTo,
        header: &Header,
        request: &Request,
    ) -> Result<Accepted, Refusal> {
        if self.is_draining() {
            return Err(Refusal::Draining);
        }
        let timeout = self.check(cx, header, request)?;
        Ok(Accepted {
            reply_to,
            began: cx.now,
            deadline: cx.now.after(timeout),
            explain_log: None,
            trace: header.trace,
            limited_to: header.limited_to.clone(),
            lead: None,
            disk_wait: None,
        })
    }

    /// Checks names, sizes and limits of a request. Returns its timeout.
    pub(crate) fn check(
        &self,
        cx: &NodeContext,
        header: &Header,
        request: &Request,
    ) -> Result<Duration, Refusal> {
        // A client that knows no layout yet sends version 0. All other clients have chosen this
        // node by a layout, which must still be live. The version in a forwarded request does not
        // matter, because this node checks itself whether it is a replica.
        let is_known = header.layout_version == 0 || cx.layouts.is_live(header.layout_version);
        if !is_known && !header.forwarded {
            return Err(Refusal::WrongLayout {
                version: cx.layouts.version(),
            });
        }
        let limits = &cx.config.limits;
        match request {
            Request::Write(write) => accept::write(write, limits)?,
            Request::Get(get) => {
                accept::names(&get.bucket, &get.key)?;
                accept::size(request.bytes(), limits)?;
            }
            _ => {}
        }
        accept::reserved(header, request)?;
        let timeout = accept::timeout(header, limits)?;
        let is_own = |bucket: &str| Superseded::bucket_of(bucket).starts_with(RESERVED_PREFIX);
        let is_own_read = !request.is_write() && request.buckets().any(is_own);
        let is_overloaded = if is_own_read {
            self.requests.len() >= limits.requests_max + RESERVED_REQUESTS
        } else {
            let read_bytes = cx.replica.storage().read_bytes_in_use();
            self.requests.len() >= limits.requests_max
                || self.bytes_in_flight + read_bytes >= limits.requests_bytes_max
        };
        match is_overloaded {
            true => Err(Refusal::Overloaded),
            false => Ok(timeout),
        }
    }

    /// Begins a request that names no key.
    fn serve(
        &mut self,
        cx: &mut NodeContext,
        accepted: Accepted,
        request: Request,
    ) -> Result<(), Refusal> {
        match request {
            Request::Bucket(request) => self.on_bucket_request(cx, accepted, request),
            Request::Buckets => {
                let buckets = Answer::Buckets(cx.buckets.in_use());
                cx.answer(accepted.reply_to, buckets);
                Ok(())
            }
            Request::List(list) => self.begin_list(cx, accepted, list, None),
            Request::Repair(repair) => self.begin_repair(cx, accepted, repair),
            Request::Write(_)
            | Request::Get(_)
            | Request::Describe
            | Request::Layouts
            | Request::SetThrottle(_)
            | Request::Notify(_)
            | Request::Status
            | Request::Apply(_) => {
                unreachable!("the request names a key, or was answered before")
            }
        }
    }

    /// Forwards a request to the first of these nodes that accepts it.
    pub(crate) fn forward(
        &mut self,
        cx: &mut NodeContext,
        mut accepted: Accepted,
        mut state: ForwardState,
    ) -> Result<(), Refusal> {
        let request = &state.request;
        if let Some((bucket, key)) = request.target().filter(|_| request.explains()) {
            // This explanation is needed only if no other node answers. An answer from another node
            // contains its own explanation.
            let target = cx.target(bucket, key);
            accepted.explain_log = Some(Box::new(self.new_explain_log(
                cx,
                accepted.began,
                &target,
                request,
            )));
        }
        cx.emit(Event::Forwarded);
        state.header.layout_version = cx.layouts.version();
        state.header.forwarded = true;
        let is_read = !request.is_write();
        let id = self.start(cx, accepted, RequestKind::Forward(state));
        if is_read {
            self.hedging.deposit(&cx.config.limits);
        }
        self.send_to_next_coordinator(cx, id);
        Ok(())
    }

    /// Sends a forwarded request to its next candidate. Returns whether there was one.
    pub(crate) fn send_to_next_coordinator(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return false;
        };
        let RequestKind::Forward(forward) = &mut state.kind else {
            return false;
        };
        while let Some(node) = forward.next(|forward| current_candidates(cx, forward)) {
            if node == cx.config.me {
                self.coordinate_forwarded(cx, id);
                return true;
            }
            let peer = cx.peers.get_mut(&node);
            if let Some(peer) = peer.filter(|peer| peer.up && peer.stopping_until <= now) {
                forward.sent_at = now;
                peer.stats.asked(now, id, forward.rpc_kind());
                let header = Header {
                    timeout_ms: remaining_ms(now, state.accepted.deadline),
                    ..forward.header.clone()
                };
                let message = Message::Request(id, header, forward.request.clone());
                cx.send(node, message);
                if let Some(log) = &mut state.accepted.explain_log {
                    log.passed_on(now, node);
                }
                self.set_forward_timer(cx, id);
                return true;
            }
            forward.skipped(node);
        }
        self.on_no_candidate(cx, id);
        false
    }

    /// No candidate is left for a forwarded request. It waits for a newer layout or for a lost
    /// node, if that may help. Otherwise it fails.
    fn on_no_candidate(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        let refusal = forward.refusal.take().map(|answer| *answer);
        let is_wrong_layout = matches!(refusal, Some(Answer::Refused(Refusal::WrongLayout { .. })));
        // In the other layout, there may be candidates that are in reach.
        if let Some(node) = forward.has_other_layout
            && (is_wrong_layout || cx.is_up(node))
        {
            forward.wrong_layout = true;
            return cx.on_wrong_layout(node);
        }
        if let Some(answer) = refusal {
            return self.finish(cx, id, answer);
        }
        if forward.may_wait_for_reconnect() {
            let answer = forward.without_quorum(QuorumFailure::Unreachable);
            if !self.awaits_reconnect(cx, id) {
                self.finish(cx, id, answer);
            }
            return;
        }
        let key = forward.request.target();
        let key = key.map(|(bucket, key)| (bucket.to_owned(), key.to_owned()));
        let target = key.map(|(bucket, key)| cx.target(&bucket, &key));
        let replicas = target.map_or_else(Vec::new, |target| cx.primaries(target.vnode));
        let refusal = cx.no_replica_in_reach(replicas.into_iter());
        self.finish(cx, id, Answer::Refused(refusal));
    }

    /// The better candidates have refused a request or were lost, and this node is the next one. So
    /// it coordinates the request itself.
    fn coordinate_forwarded(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Forward(forward) = state.kind else {
            return;
        };
        let Accepted {
            reply_to, deadline, ..
        } = state.accepted;
        let header = Header {
            timeout_ms: remaining_ms(cx.now, deadline),
            ..forward.header
        };
        let request = Box::new((header, forward.request));
        cx.enqueue(Local::Request(reply_to, request));
    }

    /// Coordinates a request, with an explanation if its client asked for one. The operations of a
    /// write are decoded already.
    pub(crate) fn coordinate(
        &mut self,
        cx: &mut NodeContext,
        mut accepted: Accepted,
        target: Target,
        session: Option<Arc<Session>>,
        decoded: (Request, Decoded),
    ) -> Result<(), Refusal> {
        let (request, operations) = decoded;
        let explains = request.explains();
        if explains {
            let mut log = self.new_explain_log(cx, accepted.began, &target, &request);
            if let Some(waited) = accepted.disk_wait {
                log.waited_for_disk(cx.now, cx.config.me, waited);
            }
            accepted.explain_log = Some(Box::new(log));
        }
        let on_refusal = explains.then(|| accepted.clone());
        let begun = match request {
            Request::Get(get) => {
                let needed = Terms::new(&target, &get.options, session.as_ref()).read();
                needed.and_then(|needed| {
                    let purpose = purpose_of(&get, &target)?;
                    self.read(cx, accepted, target, needed, purpose).map(drop)
                })
            }
            Request::Write(write) => {
                self.begin_write(cx, accepted, target, session, (write, operations))
            }
            other => unreachable!("{} is not about a key", other.name()),
        };
        match (begun, on_refusal) {
            (Err(refusal), Some(accepted)) => {
                if matches!(refusal, Refusal::Unavailable { .. }) {
                    cx.emit(Event::Unavailable);
                }
                self.send_answer(cx, accepted, Answer::Refused(refusal));
                Ok(())
            }
            (begun, _) => begun,
        }
    }

    /// Begins the explanation of a request for which nothing was done yet.
    fn new_explain_log(
        &self,
        cx: &NodeContext,
        began: Time,
        target: &Target,
        request: &Request,
    ) -> ExplainLog {
        let partition = target.vnode.partition;
        let replicas = target.policy.placement.primaries(partition);
        let name = |node: NodeId| cx.layouts.node(node).map_or("", |n| n.name.as_str());
        let region = |node: NodeId| cx.layouts.node(node).map_or("", |n| n.region.as_str());
        let options = request.options().copied().unwrap_or_default();
        let terms = Terms::new(target, &options, None);
        let nodes: Vec<NodeId> = replicas.iter().map(|s| s.node).collect();
        let replicas = nodes.iter();
        let explanation = Explanation {
            coordinator: name(cx.config.me).to_owned(),
            layout_version: cx.layouts.version(),
            partition: target.vnode.partition.0,
            generation: request
                .target()
                .map_or(0, |(bucket, _)| cx.buckets.entry(bucket).generation),
            needed: terms.words(!request.is_write(), request.is_write()),
            replicas: replicas
                .map(|&node| explain::replica(name(node), region(node)))
                .collect(),
            ..Explanation::default()
        };
        ExplainLog::new(began, explanation, &nodes)
    }

    /// Refuses a write whose quorums the reachable nodes cannot meet.
    pub(crate) fn check_writable(
        &self,
        cx: &NodeContext,
        target: &Target,
        terms: &WriteTerms,
    ) -> Result<(), Refusal> {
        cx.check_reachable(&terms.pw)?;
        for needed in [&terms.w, &terms.dw] {
            if terms.sloppy {
                cx.check_reachable_sloppy(target, needed)?;
            } else {
                cx.check_reachable(needed)?;
            }
        }
        Ok(())
    }

    /// Adds a request to those under way, and sets the timer for its deadline.
    pub(crate) fn start(
        &mut self,
        cx: &mut NodeContext,
        accepted: Accepted,
        kind: RequestKind,
    ) -> RequestId {
        let id = cx.fresh_id();
        self.timers.insert((accepted.deadline, id, Timer::Deadline));
        self.leads.begun(id, &accepted, &kind);
        let state = RequestState {
            accepted,
            kind,
            heard: Vec::new(),
        };
        self.bytes_in_flight += state.kind.bytes();
        self.requests.insert(id, state);
        id
    }

    /// Begins a write. This node's own replica makes it first, because only a replica can create
    /// dots. [`Coordinator::on_written`] then sends it to the others.
    pub(crate) fn write(
        &mut self,
        cx: &mut NodeContext,
        mut accepted: Accepted,
        writing: Writing,
    ) -> Result<(), Refusal> {
        let terms = writing.terms()?;
        let target = writing.target().clone();
        for PlannedKey { target, .. } in &writing.keys {
            if let Some(refusal) = cx.buckets.reject_stale(target.id, target.vnode.set) {
                return Err(refusal);
            }
        }
        let primaries = self.unreachable_primaries(cx, &target);
        let is_local_read = primaries.is_none() && writing.only_reads();
        if !is_local_read {
            self.check_writable(cx, &target, &terms)?;
        }
        for PlannedKey { target, plan, .. } in &writing.keys {
            if plan.write.adds() {
                cx.replica.check_room()?;
                cx.check_room_of_others(target, &terms.pw, false)?;
                cx.check_room_of_others(target, &terms.w, terms.sloppy)?;
                cx.check_room_of_others(target, &terms.dw, terms.sloppy)?;
                cx.use_bucket(target, &accepted.limited_to)?;
            }
            // Check the wall clock here too, because it may have jumped while a quorum was read.
            if plan.rules.properties().stores_time(&plan.write) {
                cx.check_clock()?;
            }
        }
        let mut state = WriteState::new(&writing, terms);
        state.prefers_primaries = accepted.lead.is_some();
        state.is_local_read = is_local_read;
        let terms = &state.terms;
        let write = VnodeWrite {
            hint_for: primaries
                .as_ref()
                .map(|primaries| primaries.iter().map(|replica| replica.node).collect()),
            vnode: target.vnode,
            keys: writing.keys.into_iter().map(|key| key.plan).collect(),
            session: terms.session.clone(),
            durable: terms.durable,
            not_before_ms: terms.session.as_ref().map_or(0, |session| {
                session.not_before_ms(cx.replica.wall_clock.now_ms)
            }),
            siblings_bytes_max: cx.config.limits.siblings_bytes_max,
            answer_bytes_max: terms.options.answer_bytes_max,
            tombstones_kept_ms: cx.config.limits.tombstone_gc_interval.as_millis() as u64,
        };
        let placement = &target.policy.placement;
        if let Some(primaries) = primaries {
            // This node is a fallback. It stores hints for all unreachable primaries, but its
            // acknowledgement counts only in place of one of them.
            let me = ReplicaNode {
                node: cx.config.me,
                region: placement.region(),
                is_dead: false,
            };
            let place = primaries
                .iter()
                .min_by_key(|replica| replica.region != me.region);
            state.stores_copy = place.is_some();
            if let Some(place) = place {
                state.fallbacks.add(me, *place);
                if let Some(log) = &mut accepted.explain_log {
                    explain_fallback(&cx.layouts, log, me.node, place.node);
                }
                self.hint_writes += 1;
            }
        }
        let id = self.start(cx, accepted, RequestKind::Write(state));
        cx.enqueue(Local::Write(id, write));
        Ok(())
    }

    /// Begins a read of a key's replicas.
    pub(crate) fn read(
        &mut self,
        cx: &mut NodeContext,
        accepted: Accepted,
        target: Target,
        needed: ReadTerms,
        purpose: Purpose,
    ) -> Result<RequestId, Refusal> {
        let placement = target.policy.placement.clone();
        let partition = target.vnode.partition;
        let replicas = placement.readers(partition);
        check_readable(cx, &target, &needed)?;
        // This node comes first, because reading its own record costs no message.
        let mut candidates = vec![cx.config.me];
        candidates.extend(cx.ranked(replicas, RpcKind::Read));
        // A fallback lacks the writes of the replica that had the lead before.
        let needs_primaries = accepted.lead.is_some() && cx.check_reachable(&needed.r).is_ok();
        let sloppy = needed.sloppy && !needs_primaries;
        let mut state = ReadState::new(target, needed, candidates, purpose);
        if sloppy {
            allow_fallbacks(cx, &mut state);
        }
        let id = self.start(cx, accepted, RequestKind::Read(state));
        self.advance_read(cx, id);
        self.watch_read(cx, id);
        Ok(id)
    }
}

/// Lets the reachable fallbacks take the place of primaries that do not answer a read.
pub(crate) fn allow_fallbacks(cx: &NodeContext, read: &mut ReadState) {
    let (placement, partition) = (
        read.target.policy.placement.clone(),
        read.target.vnode.partition,
    );
    let mut fallbacks = placement.fallbacks(partition).to_vec();
    fallbacks.retain(|fallback| cx.is_up(fallback.node));
    // This node comes first, because reading its own hints costs no message.
    fallbacks.sort_by_key(|fallback| fallback.node != cx.config.me);
    read.set_fallbacks(placement.readers(partition), fallbacks);
}

/// Refuses a read whose quorums the reachable nodes cannot meet.
fn check_readable(cx: &NodeContext, target: &Target, needed: &ReadTerms) -> Result<(), Refusal> {
    let up = |n: NodeId| cx.is_up(n) || n == cx.config.me;
    let met = |needed: &QuorumSpec| needed.quorum_state(up, |_| false) == QuorumState::Reached;
    if !met(&needed.pr) {
        cx.check_reachable(&needed.pr)?;
    }
    match needed.sloppy {
        _ if met(&needed.r) => Ok(()),
        true => cx.check_reachable_sloppy(target, &needed.r),
        false => cx.check_reachable(&needed.r),
    }
}
