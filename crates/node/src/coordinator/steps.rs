//! Advances the requests that are in progress: asks further nodes, and ends requests.
//!
//! These functions end a request:
//!
//! - `finish` ends a request with an answer that is already known, for example a refusal.
//! - `on_read_quorum` ends a read that has enough replies, or continues with the write that waited
//!   for it.
//! - `remove_request` only removes the request and its timers. All functions that end a request
//!   call it.
//! - `send_answer` sends the answer, with the explanation if the client asked for one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_causal::DotSet;
use quorate_protocol::{
    Answer, Explained, Header, Merge, Message, QuorumTimeout, Read, ReplicaRequest, RequestId,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext, ReplyTo};
use crate::coordinator::read::get::allow_fallbacks;
use crate::coordinator::read::state::ReplicaQuery;
use crate::coordinator::requirements::ReadRequirements;
use crate::coordinator::waiting::WaitingRequest;
use crate::coordinator::write::pre_read::{KeyRead, KeyReadResult};
use crate::coordinator::write::sloppy::explain_fallback;
use crate::coordinator::{
    BucketCheck, Coordinator, RequestContext, RequestKind, RequestState, Subrequest, Timer,
};
use crate::time::Time;

/// How long an exclusive write waits for a slow primary, although a fallback could take its place.
const PRIMARIES_TIME_MAX: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Sends the messages that a read needs now, and ends the read if it is done.
    pub(crate) fn advance_read(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        loop {
            let Some(state) = self.requests.get_mut(&id) else {
                return;
            };
            let RequestKind::Read(read) = &mut state.kind else {
                return;
            };
            let queries = read.next(now);
            if queries.is_empty() {
                break;
            }
            let fallbacks = queries
                .iter()
                .filter_map(|query| Some((query.node, query.in_place_of?)));
            for (fallback, primary) in fallbacks {
                cx.emit(Event::FallbackRead);
                if let Some(log) = &mut state.request_cx.explain_log {
                    explain_fallback(&cx.layouts, log, fallback, primary);
                }
            }
            if let Some(log) = &mut state.request_cx.explain_log {
                log.queried(now, &queries);
            }
            let (deadline, target) = (state.request_cx.deadline, read.target.clone());
            self.send_queries(cx, id, deadline, &target, queries);
        }
        let replaces_recovering = self.replaces_recovering(cx, id);
        let Some(read) = self.read_state_mut(id) else {
            return;
        };
        match read.quorum_state() {
            QuorumState::Pending => {}
            QuorumState::Unreachable if read.should_enable_fallbacks(replaces_recovering) => {
                allow_fallbacks(cx, read);
                self.advance_read(cx, id);
            }
            QuorumState::Unreachable => {
                let answer = read.quorum_failure(QuorumFailure::Unreachable);
                if !self.retry_read(cx, id) && !self.awaits_reconnect(cx, id) {
                    self.finish(cx, id, answer);
                }
            }
            QuorumState::Reached => self.on_read_quorum(cx, id),
        }
    }

    /// Whether a fallback may replace a recovering primary in the read before a write. A recovery
    /// can take hours, and increments and additions must go on. Conditions and pops are refused
    /// instead. A coordinator that has just started refuses too, because it will soon reach more
    /// primaries.
    fn replaces_recovering(&self, cx: &NodeContext, id: RequestId) -> bool {
        let refused = self.read_state(id).filter(|read| read.refusal.is_some());
        let write = refused.and_then(|read| self.pre_read_state(read.purpose.parent_write()?));
        write.is_some_and(|write| {
            write
                .write_plan
                .keys
                .iter()
                .all(|key| !key.plan.needs_primary)
        }) && !cx.is_starting()
    }

    /// Sends the messages of a read to replicas.
    pub(crate) fn send_queries(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        deadline: Time,
        target: &Target,
        queries: Vec<ReplicaQuery>,
    ) {
        let now = cx.now;
        let trace = self.requests.get(&id).and_then(|c| c.request_cx.trace);
        let requirements = self.read_state(id).map(|read| &read.requirements);
        let strict = requirements.is_some_and(ReadRequirements::is_strict);
        let session = requirements.and_then(|requirements| requirements.session.as_deref());
        let seen = session.map_or_else(DotSet::new, |session| session.shown.clone());
        for query in queries {
            let mut known_dots = query.hinted_dots;
            known_dots.join(&seen);
            let request = ReplicaRequest::Read(Read {
                vnode: target.vnode,
                bucket: target.id,
                key: target.key_bytes(),
                digest_only: query.digest_only,
                strict,
                hinted: query.in_place_of.is_some(),
                known_dots: if known_dots.is_empty() {
                    Bytes::new()
                } else {
                    known_dots.encode()
                },
            });
            let message_id = match query.repeats {
                0 => id,
                repeats => {
                    cx.emit(Event::AskedAgain);
                    let message_id = cx.fresh_id();
                    self.follow_ups.insert(message_id, (id, repeats));
                    message_id
                }
            };
            if query.node == cx.config.me {
                cx.enqueue(Local::Ask(message_id, request));
            } else if cx.is_up(query.node) {
                cx.note_asked(query.node, message_id, RpcKind::Read);
                let header = Header {
                    layout_version: cx.layouts.reading().version(),
                    trace,
                    ..cx.header(deadline)
                };
                cx.send(query.node, Message::Replica(message_id, header, request));
            } else if let Some(state) = self.requests.get_mut(&id) {
                if let RequestKind::Read(read) = &mut state.kind {
                    read.on_disconnect(query.node);
                }
                if let Some(log) = &mut state.request_cx.explain_log {
                    log.lost(now, query.node);
                }
            }
        }
    }

    /// Enough replicas have replied to a read. Repairs stale replicas. Then it answers the client,
    /// or continues with the write that waited for the read.
    pub(crate) fn on_read_quorum(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let slow_log_entry = self.slow_log_entry(cx, &state);
        let RequestKind::Read(read) = state.kind else {
            return;
        };
        let mut request_cx = state.request_cx;
        if read.hedge_won() {
            cx.emit(Event::HedgeWon);
        }
        if read.escalated_for_session() {
            cx.emit(Event::ReadForSession);
        }
        let mut outcome = read.outcome();
        if !outcome.repairs.is_empty() {
            cx.emit(Event::DigestMismatch);
        }
        let now_ms = cx.replica.wall_clock().now_ms;
        let replicas_agree = outcome.repairs.is_empty();
        for (node, missing) in std::mem::take(&mut outcome.repairs) {
            let target = &read.target;
            let merge = Merge::new(
                target.vnode,
                target.id,
                target.key_bytes(),
                missing.encode(),
            );
            let is_grouped = target.policy.grouping != quorate_crdt::Grouping::None;
            let sent = self.send_read_repair(cx, node, merge, is_grouped, request_cx.trace);
            if let Some(log) = request_cx.explain_log.as_mut().filter(|_| sent) {
                log.repaired(cx.now, node, &missing);
            }
        }
        let session = read.requirements.session.as_deref();
        let rules = read.target.policy.rules();
        let log = request_cx.explain_log.as_mut();
        if let Some(log) = log.filter(|_| rules.properties().has_siblings) {
            log.read_siblings(&outcome.record, now_ms);
        }
        if outcome.record.expired(now_ms).next().is_some() {
            cx.emit(Event::ExpiredHidden);
        }
        if let Some(of) = read.purpose.parent_write() {
            let record = outcome.record.into_owned();
            let read = KeyRead {
                of,
                read: id,
                found: Ok(KeyReadResult {
                    record,
                    replicas_agree,
                    has_primary: read.has_primary(),
                    hint_holders: read.hint_holders().collect(),
                }),
                log: request_cx.explain_log,
            };
            return self.end_subrequest(cx, Subrequest::KeyRead(read));
        }
        if let Some(session) = session {
            outcome.record = Cow::Owned(session.without_removed(&outcome.record));
        }
        let shown = self.answer_to_read(cx, &read, &outcome.record, now_ms);
        let mut answer = shown.map_or_else(Answer::Refused, Answer::from);
        slow_log_entry.report(&answer, cx);
        if let Some(session) = session.filter(|_| !matches!(answer, Answer::Refused(_))) {
            let session = read.session_after(session, &outcome.record, now_ms);
            let options = &read.requirements.options;
            answer = self.wrap_in_session(cx, &read.target, options, &session, &answer);
        }
        self.send_answer(cx, request_cx, answer);
    }

    /// Sends the answer of a request, with the explanation if the client asked for one.
    pub(crate) fn send_answer(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        answer: Answer,
    ) {
        let answer = match (request_cx.explain_log, answer) {
            (None, answer) => answer,
            // This answer comes from another coordinator, which has already added its explanation.
            (Some(_), answer @ Answer::Explained(_)) => answer,
            (Some(log), answer) => {
                cx.emit(Event::Explained);
                let explanation = log.finish(cx.now, |node| cx.is_up(node));
                Answer::Explained(Explained::new(&answer, explanation))
            }
        };
        cx.answer(request_cx.reply_to, answer);
    }

    /// Ends a write if it has enough acknowledgements, or can never get them.
    pub(crate) fn advance_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state(id) else {
            return;
        };
        // If the answer shows the values of the key, it waits until this node's own copy is
        // acknowledged. Otherwise this node could lose a value that a client has already seen. If
        // the own copy has failed, the answer shows no values.
        let me = cx.config.me;
        let shows_values = write.requirements.return_body && !write.has_failed(me);
        let waits_for_own_copy = shows_values && write.stores_copy && !write.has_acknowledged(me);
        let mut targets = write.keys.iter().map(|key| &key.target);
        let is_dropped = targets.any(|t| cx.buckets.reject_stale(t.id, t.vnode.set).is_some());
        let state = if write.is_local_read && write.has_acknowledged(me) {
            QuorumState::Reached
        } else {
            write.quorum_state()
        };
        let answer = match (state, write.is_written()) {
            (QuorumState::Unreachable, _) => {
                let answer = write.quorum_failure(QuorumFailure::Unreachable);
                return self.finish(cx, id, answer);
            }
            (QuorumState::Reached, _) if is_dropped => {
                let answer = write.dropped_bucket_answer();
                return self.finish(cx, id, answer);
            }
            (QuorumState::Reached, true) if !waits_for_own_copy => {
                self.answer_to_write(cx, write, shows_values)
            }
            (QuorumState::Pending, _)
                if write.prefers_primaries && write.fallbacks.nodes().next().is_some() =>
            {
                let until = self.requests[&id]
                    .request_cx
                    .began
                    .after(PRIMARIES_TIME_MAX);
                self.timers.insert((until, id, Timer::Escalation));
                return;
            }
            _ => return,
        };
        self.finish(cx, id, answer);
    }

    /// Removes a request, its timers, its scans and its reads. Sends no answer.
    pub(crate) fn remove_request(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
    ) -> Option<RequestState> {
        let mut state = self.requests.remove(&id)?;
        if !self.follow_ups.is_empty() {
            self.follow_ups.retain(|_, (of, _)| *of != id);
        }
        self.bytes_in_flight -= state.kind.bytes();
        self.ownerships
            .on_request_ended(id, &state.request_cx, &state.kind);
        if let RequestKind::Write(write) = &state.kind {
            self.hint_writes -= write.hints_outstanding();
            if state.request_cx.ownership.is_some() {
                let until = state.request_cx.began.after(PRIMARIES_TIME_MAX);
                self.timers.remove(&(until, id, Timer::Escalation));
            }
            if let Some(at) = write.resend_at {
                self.timers.remove(&(at, id, Timer::Resend));
            }
        }
        self.timers
            .remove(&(state.request_cx.deadline, id, Timer::Deadline));
        let limits = &cx.config.limits;
        let list_escalates_at = state.request_cx.began.after(limits.list_escalation_timeout);
        let timer = match &state.kind {
            RequestKind::Read(read) => read.timer,
            RequestKind::Forward(forward) => forward.timer,
            RequestKind::List(_) => Some((list_escalates_at, Timer::Escalation)),
            RequestKind::Write(write) => write.relays_due.map(|at| (at, Timer::Relay)),
            RequestKind::PreRead(_)
            | RequestKind::Consensus(_)
            | RequestKind::Waiting(_)
            | RequestKind::Change(_)
            | RequestKind::Status(_)
            | RequestKind::Repair(_)
            | RequestKind::Apply => None,
        };
        if let Some((at, timer)) = timer {
            self.timers.remove(&(at, id, timer));
        }
        if let Some(at) = state.kind.reconnect_deadline() {
            self.timers.remove(&(at, id, Timer::Reconnect));
        }
        let reads: Vec<RequestId> = match &mut state.kind {
            RequestKind::List(list) => {
                self.forget_scans(cx, list.take_scans());
                Vec::new()
            }
            RequestKind::PreRead(state) => state.reads().collect(),
            RequestKind::Consensus(state) => state.reads().collect(),
            _ => Vec::new(),
        };
        for read in reads {
            self.remove_request(cx, read);
        }
        Some(state)
    }

    /// Ends a request with this answer. The answer goes to the client. If the request is only a
    /// part of another request, the answer goes to the other request instead.
    pub(crate) fn finish(&mut self, cx: &mut NodeContext, id: RequestId, mut answer: Answer) {
        if let Some(state) = self.remove_request(cx, id) {
            self.add_unresponsive_regions(cx, &state.kind, &mut answer);
            if let RequestKind::Read(read) = &state.kind
                && let Some(of) = read.purpose.parent_write()
            {
                let read = KeyRead {
                    of,
                    read: id,
                    found: Err(answer),
                    log: state.request_cx.explain_log,
                };
                return self.end_subrequest(cx, Subrequest::KeyRead(read));
            }
            if let RequestKind::List(list) = &state.kind
                && let Some(request) = &list.change
            {
                let check = BucketCheck {
                    request_cx: state.request_cx,
                    request: request.clone(),
                    found: answer,
                };
                return self.end_subrequest(cx, Subrequest::BucketCheck(Box::new(check)));
            }
            self.slow_log_entry(cx, &state).report(&answer, cx);
            if matches!(answer, Answer::QuorumTimeout(QuorumTimeout { .. })) {
                cx.emit(Event::QuorumTimeout);
            }
            self.send_answer(cx, state.request_cx, answer);
        }
    }

    /// Removes the next timer and returns it, if it is due.
    pub(crate) fn next_timer(&mut self, cx: &mut NodeContext) -> Option<(RequestId, Timer)> {
        let due = self.timers.first().filter(|(at, ..)| *at <= cx.now);
        due.is_some()
            .then(|| self.timers.pop_first())?
            .map(|(_, id, timer)| (id, timer))
    }

    /// Ends the reads and writes whose clients are gone, without an answer. Other nodes that
    /// coordinate them end them too. Changes of buckets and of the cluster go on.
    pub(crate) fn abandon(&mut self, cx: &mut NodeContext, is_gone: impl Fn(ReplyTo) -> bool) {
        let may_end = |state: &RequestState| match &state.kind {
            RequestKind::Write(_)
            | RequestKind::Forward(_)
            | RequestKind::PreRead(_)
            | RequestKind::Consensus(_)
            | RequestKind::Waiting(_) => true,
            // The reads before a write end with it.
            RequestKind::Read(read) => read.purpose.parent_write().is_none(),
            RequestKind::List(list) => list.change.is_none(),
            RequestKind::Change(_)
            | RequestKind::Status(_)
            | RequestKind::Repair(_)
            | RequestKind::Apply => false,
        };
        let requests = self.requests.iter();
        let abandoned =
            requests.filter(|(_, state)| is_gone(state.request_cx.reply_to) && may_end(state));
        let abandoned: Vec<RequestId> = abandoned.map(|(id, _)| *id).collect();
        let mut forwarded: BTreeMap<NodeId, Vec<RequestId>> = BTreeMap::new();
        for id in abandoned {
            if let Some(forward) = self.forward_state(id) {
                for node in forward.coordinators() {
                    forwarded.entry(node).or_default().push(id);
                    if let Some(peer) = cx.peers.get_mut(&node) {
                        let (kind, limits) = (forward.rpc_kind(), &cx.config.limits);
                        peer.stats.abandoned(cx.now, id, kind, limits);
                    }
                }
            }
            self.remove_request(cx, id);
        }
        for (node, ids) in forwarded {
            cx.send(node, Message::Abandon(ids));
        }
    }

    /// Handles a timer that was due.
    pub(crate) fn on_timer(&mut self, cx: &mut NodeContext, id: RequestId, timer: Timer) {
        let now = cx.now;
        if timer == Timer::Escalation && self.postpones_escalation(cx, id) {
            return;
        }
        if timer == Timer::Repair {
            return self.send_waiting_repair(cx, id);
        }
        if timer == Timer::Reservation {
            return self.end_reservation(cx, id);
        }
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        match (timer, &mut state.kind) {
            (Timer::Deadline, RequestKind::Write(write)) => {
                let answer = write.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Deadline, RequestKind::Waiting(_)) => {
                self.finish(cx, id, WaitingRequest::timeout())
            }
            // Its reads have the same deadline, and say which replicas have not answered.
            (Timer::Deadline, RequestKind::PreRead(_)) => {}
            (Timer::Deadline, RequestKind::Consensus(state)) => {
                let answer = state.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Deadline, RequestKind::Read(read)) => {
                let answer = read.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Deadline, RequestKind::Change(change)) => {
                let answer = change.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Deadline, RequestKind::Status(_)) => self.finish_status(cx, id),
            (Timer::Deadline, RequestKind::Repair(_)) => self.finish_repair(cx, id),
            // `membership` answers this request.
            (Timer::Deadline, RequestKind::Apply) => {}
            (Timer::Deadline, RequestKind::Forward(forward)) => {
                let answer = forward.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Deadline, RequestKind::List(list)) => {
                let answer = list.quorum_failure(QuorumFailure::TimedOut);
                self.finish(cx, id, answer);
            }
            (Timer::Escalation, RequestKind::Write(write)) => {
                write.prefers_primaries = false;
                self.advance_write(cx, id);
            }
            (Timer::Escalation, RequestKind::List(_)) => self.escalate_list(cx, id),
            (Timer::Escalation, RequestKind::Read(read)) => {
                let queries = read.escalate(now);
                if let Some(log) = &mut state.request_cx.explain_log {
                    log.queried(now, &queries);
                }
                if !queries.is_empty() {
                    cx.emit(Event::ReadEscalated);
                }
                let (deadline, target) = (state.request_cx.deadline, read.target.clone());
                self.send_queries(cx, id, deadline, &target, queries);
                self.advance_read(cx, id);
            }
            (Timer::Reconnect, RequestKind::Read(read)) => {
                let answer = read.quorum_failure(QuorumFailure::Unreachable);
                self.on_reconnect_timeout(cx, id, answer);
            }
            (Timer::Reconnect, RequestKind::Forward(forward)) => {
                let answer = forward.quorum_failure(QuorumFailure::Unreachable);
                self.on_reconnect_timeout(cx, id, answer);
            }
            (Timer::Hedge, RequestKind::Read(_)) => self.on_hedge(cx, id),
            (Timer::Hedge, RequestKind::Forward(_)) => self.hedge_forward(cx, id),
            (Timer::Relay, RequestKind::Write(_)) => self.bypass_relays(cx, id),
            (Timer::Resend, RequestKind::Write(_)) => self.resend_write(cx, id),
            (
                Timer::Hedge
                | Timer::Escalation
                | Timer::Relay
                | Timer::Resend
                | Timer::Reconnect
                | Timer::Repair
                | Timer::Reservation,
                _,
            ) => {}
        }
    }
}
