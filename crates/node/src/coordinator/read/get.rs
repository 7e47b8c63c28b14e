//! The quorum read, in the order in which it runs: rank the replicas, query R of them, merge their
//! replies, repair stale replicas, and respond.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, DotSet, Record};
use quorate_protocol::{
    Header, Message, ReadRequest, Rejection, ReplicaReply, ReplicaRequest, RequestId, Response,
};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{QuorumFailure, QuorumSpec, QuorumState};
use crate::cluster::target::KeyTarget;
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::read::state::{ReadPurpose, ReadState, ReplicaQuery};
use crate::coordinator::requirements::ReadRequirements;
use crate::coordinator::{
    Coordinator, KeyRead, KeyReadResult, RequestContext, RequestKind, Subrequest,
};
use crate::replica::read::LocalCopy;
use crate::replica::read::cached::SpeculativeReplies;
use crate::replica::rows::KeyRef;
use crate::replica::write::change::check_response_bytes;

impl Coordinator {
    /// Starts a quorum read of a key.
    pub(crate) fn begin_read(
        &mut self,
        cx: &mut NodeContext,
        request_cx: RequestContext,
        target: KeyTarget,
        requirements: ReadRequirements,
        purpose: ReadPurpose,
    ) -> Result<RequestId, Rejection> {
        let placement = &target.policy.placement;
        let replicas = placement.readers(target.vnode.partition);
        placement.check_readable(&target.bucket)?;
        check_readable(cx, &target, &requirements)?;
        // This node comes first, because reading its own record costs no message.
        let peers = cx.rank_replicas(replicas, RpcKind::Read);
        let candidates = std::iter::once(cx.config.me).chain(peers);
        // The pre-read of an exclusive write prefers primaries, because a fallback lacks the
        // previous owner's writes.
        let needs_primaries =
            request_cx.ownership.is_some() && cx.check_reachable(&requirements.r).is_ok();
        let sloppy = requirements.sloppy && !needs_primaries;
        let mut state = Box::new(ReadState::new(target, requirements, candidates, purpose));
        if sloppy {
            allow_fallbacks(cx, &mut state);
        }
        // Session guarantees and query traces need full records, so they skip the cache shortcuts.
        if state.requirements.session.is_none() && request_cx.explain_log.is_none() {
            state.speculative = speculative_replies(cx, &state);
            state.local_copy = load_local_copy(cx, &state);
        }
        let id = self.start(cx, request_cx, RequestKind::Read(state));
        self.advance_read(cx, id);
        self.arm_hedge_and_probe(cx, id);
        Ok(id)
    }

    /// Sends the queries that a read currently needs, and completes the read if it has an outcome.
    pub(crate) fn advance_read(&mut self, cx: &mut NodeContext, id: RequestId) {
        let now = cx.now;
        let state = loop {
            let Some((request_cx, read)) = self.read_request_mut(id) else {
                return;
            };
            // Discard the cached result of a pre-read if the local replica is incomplete. The write
            // then needs the values from the other replicas.
            if read.purpose.parent_write().is_some() && !cx.has_readable_replica(read.target.vnode)
            {
                read.speculative = None;
            }
            let queries = read.next_queries(now);
            if queries.is_empty() {
                break read.quorum_state();
            }
            let fallbacks = queries
                .iter()
                .filter_map(|query| Some((query.node, query.in_place_of?)));
            for (fallback, primary) in fallbacks {
                cx.emit(Event::FallbackRead);
                request_cx.explain(|log| log.add_fallback(&cx.layouts, fallback, primary));
            }
            request_cx.explain(|log| log.record_queries(now, &queries));
            self.send_queries(cx, id, queries);
        };
        match state {
            QuorumState::Pending => {}
            QuorumState::Unreachable => self.on_read_unreachable(cx, id),
            QuorumState::Reached => self.on_read_quorum(cx, id),
        }
    }

    /// Handles a read whose replicas cannot meet its quorum. It fails unless fallbacks, a newer
    /// bucket generation or a reconnect can help.
    fn on_read_unreachable(&mut self, cx: &mut NodeContext, id: RequestId) {
        let replaces_recovering = self.may_replace_recovering_primary(cx, id);
        let Some(read) = self.read_state_mut(id) else {
            return;
        };
        if read.should_enable_fallbacks(replaces_recovering) {
            allow_fallbacks(cx, read);
            return self.advance_read(cx, id);
        }
        let response = read.quorum_failure(QuorumFailure::Unreachable);
        if !self.try_handle_newer_generation(cx, id) && !self.try_wait_for_reconnect(cx, id) {
            self.finish(cx, id, response);
        }
    }

    /// Whether a fallback may replace a recovering primary in a pre-read. Recovery can take hours,
    /// during which one complete primary suffices for plain additions. Exclusive writes and
    /// removals are rejected instead, as are all writes on a newly started coordinator, which will
    /// soon reach more primaries.
    fn may_replace_recovering_primary(&self, cx: &NodeContext, id: RequestId) -> bool {
        let rejected = self.read_state(id).filter(|read| read.rejection.is_some());
        let write = rejected.and_then(|read| self.pre_read_state(read.purpose.parent_write()?));
        let keys = write.map(|write| &write.write_plan.keys);
        keys.is_some_and(|keys| keys.iter().all(|key| !key.plan.needs_primary)) && !cx.is_starting()
    }

    /// Sends a read's queries to replicas.
    pub(crate) fn send_queries(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        queries: Vec<ReplicaQuery>,
    ) {
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let RequestKind::Read(read) = &mut state.kind else {
            return;
        };
        let request_cx = &mut state.request_cx;
        let key = read.target.key_bytes();
        let strict = read.requirements.is_strict();
        let checksum = read.local_copy.as_ref().map(|copy| copy.checksum);
        let record_if_ttl = read.is_looking_for_ttl().then_some(true);
        for query in queries {
            let mut known_dots = query.hinted_dots;
            if let Some(session) = &read.requirements.session {
                known_dots.join(&session.shown);
            }
            let request = ReplicaRequest::Read(ReadRequest {
                vnode: read.target.vnode,
                bucket: read.target.id,
                key: key.clone(),
                digest_only: query.digest_only,
                strict,
                hinted: query.in_place_of.is_some(),
                known_dots: if known_dots.is_empty() {
                    Bytes::new()
                } else {
                    known_dots.encode()
                },
                checksum,
                record_if_ttl,
            });
            let message_id = match query.repeats {
                0 => id,
                repeats => {
                    cx.emit(Event::StaleHintChecked);
                    let message_id = cx.fresh_id();
                    self.follow_ups.insert(message_id, (id, repeats));
                    message_id
                }
            };
            if query.node == cx.config.me {
                cx.enqueue(LocalMessage::Request(message_id, request));
            } else if cx.is_up(query.node) {
                cx.record_request(query.node, message_id, RpcKind::Read);
                let header = Header {
                    layout_version: cx.layouts.read_layout().version(),
                    permission: read.target.token_for(query.node),
                    ..request_cx.replica_header(cx)
                };
                cx.send(query.node, Message::Replica(message_id, header, request));
            } else {
                read.on_disconnect(query.node);
                request_cx.explain(|log| log.record_disconnect(cx.now, query.node));
            }
        }
    }

    /// Counts a replica's reply. `repeats` is the repeat count of the query that it responds to.
    pub(crate) fn on_read_reply(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        reply: ReplicaReply,
        repeats: u32,
    ) {
        let Some(read) = self.read_state_mut(id) else {
            return;
        };
        let reply = match (reply, &read.local_copy) {
            (ReplicaReply::SameRecord, Some(copy)) => ReplicaReply::Record(copy.encoded.clone()),
            (reply, _) => reply,
        };
        match reply {
            ReplicaReply::Digest(digest) => read.on_digest(from, Digest(digest)),
            ReplicaReply::Record(bytes) => match decode_reply(&bytes) {
                Ok(record) => read.on_record(from, record, DotSet::new(), repeats),
                Err(_) => read.mark_failed(from),
            },
            ReplicaReply::Incomplete { record, removed } => {
                match decode_reply(&record).and_then(|r| Ok((r, DotSet::decode(&removed)?))) {
                    Ok((record, removed)) => read.on_record(from, record, removed, repeats),
                    Err(_) => read.mark_failed(from),
                }
            }
            // The read restarts once this node has the peer's layouts.
            ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }) => {
                read.on_disconnect(from);
                cx.on_wrong_layout(from);
            }
            ReplicaReply::Rejected(rejection) => {
                read.rejection = Some(rejection);
                read.mark_failed(from);
            }
            _ => read.mark_failed(from),
        }
        self.advance_read(cx, id);
    }

    /// Queries all remaining replicas, because the first ones have not replied in time.
    pub(crate) fn escalate_read(&mut self, cx: &mut NodeContext, id: RequestId) {
        if self.try_postpone_escalation(cx, id) {
            return;
        }
        let Some((request_cx, read)) = self.read_request_mut(id) else {
            return;
        };
        let queries = read.escalate(cx.now);
        request_cx.explain(|log| log.record_queries(cx.now, &queries));
        if !queries.is_empty() {
            cx.emit(Event::ReadEscalated);
        }
        self.send_queries(cx, id, queries);
        self.advance_read(cx, id);
    }

    /// Completes a read that has its quorum: repairs stale replicas, then responds to the client or
    /// resumes the parent write.
    fn on_read_quorum(&mut self, cx: &mut NodeContext, id: RequestId) {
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
            cx.emit(Event::SessionReadEscalated);
        }
        let mut outcome = read.outcome();
        let now_ms = cx.replica.wall_clock().now_ms;
        let replicas_agree = outcome.repairs.is_empty();
        let repairs = std::mem::take(&mut outcome.repairs);
        // A first TTL is repaired only after the write, which the repaired record might reject.
        if !matches!(read.purpose, ReadPurpose::FirstTtl(_)) {
            self.repair_replicas(cx, &mut request_cx, &read.target, repairs);
        }
        let session = read.requirements.session.as_deref();
        let rules = read.target.policy.rules();
        if rules.properties().has_siblings
            && let Some(log) = &mut request_cx.explain_log
        {
            log.explain_read_siblings(&outcome.record, now_ms);
        }
        if outcome.record.expired(now_ms).next().is_some() {
            cx.emit(Event::ExpiredHidden);
        }
        if let Some(parent) = read.purpose.parent_write() {
            let record = outcome.record.into_owned();
            let read = KeyRead {
                parent,
                read: id,
                found: Ok(KeyReadResult {
                    holders: read.primaries_holding(&record),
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
        let key_response = self.build_read_response(cx, &read, &outcome.record, now_ms);
        let mut response = key_response.map_or_else(Response::Rejected, Response::from);
        slow_log_entry.report(&response, cx);
        if let Some(session) = session
            && !matches!(response, Response::Rejected(_))
        {
            let session = read.updated_session(session, &outcome.record, now_ms);
            let options = &read.requirements.options;
            response = self.wrap_in_session(cx, &read.target, options, &session, &response);
        }
        self.send_response(cx, request_cx, response);
    }
}

/// Precomputes a read's result from the record cache, if the read's purpose allows it.
fn speculative_replies(cx: &mut NodeContext, read: &ReadState) -> Option<SpeculativeReplies> {
    let target = &read.target;
    let key = KeyRef::new(target.vnode, target.id, target.key.as_bytes());
    match &read.purpose {
        ReadPurpose::Commands(commands) => {
            let bytes_max = cx.config.limits.value_bytes_max;
            let limit = read.requirements.options.response_bytes_max;
            cx.replica.run_speculative_read(
                key,
                target.policy.rules(),
                commands,
                bytes_max,
                |bytes| check_response_bytes(bytes, limit),
            )
        }
        ReadPurpose::FreshnessCheck(_) => Some(SpeculativeReplies {
            digest: cx.replica.records.cached_digest(key)?,
            result: Ok(Bytes::new()),
        }),
        ReadPurpose::Response
        | ReadPurpose::Write(_)
        | ReadPurpose::Bounds(_)
        | ReadPurpose::FirstTtl(_) => None,
    }
}

/// Loads the local record for the pre-read of a collection. Without it, every replica would have to
/// send all items of the collection.
fn load_local_copy(cx: &mut NodeContext, read: &ReadState) -> Option<LocalCopy> {
    let target = &read.target;
    if !matches!(read.purpose, ReadPurpose::Write(_))
        || !target.policy.values.has_items
        || !cx.has_readable_replica(target.vnode)
    {
        return None;
    }
    let key = KeyRef::new(target.vnode, target.id, target.key.as_bytes());
    cx.replica.local_copy(key)
}

/// Lets reachable fallbacks replace primaries that do not respond to a read.
fn allow_fallbacks(cx: &NodeContext, read: &mut ReadState) {
    let placement = read.target.policy.placement.clone();
    let partition = read.target.vnode.partition;
    let mut fallbacks = placement.fallbacks(partition).to_vec();
    fallbacks.retain(|fallback| cx.is_up(fallback.node));
    // This node comes first, because reading its own hints costs no message.
    fallbacks.sort_by_key(|fallback| fallback.node != cx.config.me);
    read.set_fallbacks(placement.readers(partition), fallbacks);
}

/// Rejects a read whose quorums the reachable nodes cannot meet.
fn check_readable(
    cx: &NodeContext,
    target: &KeyTarget,
    requirements: &ReadRequirements,
) -> Result<(), Rejection> {
    let is_up = |node: NodeId| cx.is_up(node) || node == cx.config.me;
    let is_reachable =
        |quorum: &QuorumSpec| quorum.quorum_state(is_up, |_| false) == QuorumState::Reached;
    if !is_reachable(&requirements.pr) {
        cx.check_reachable(&requirements.pr)?;
    }
    if is_reachable(&requirements.r) {
        Ok(())
    } else if requirements.sloppy {
        cx.check_reachable_sloppy(target, &requirements.r)
    } else {
        cx.check_reachable(&requirements.r)
    }
}

/// Decodes the record in a replica's reply. An empty payload is an empty record.
fn decode_reply(bytes: &Bytes) -> Result<Record, DecodeError> {
    if bytes.is_empty() {
        Ok(Record::new())
    } else {
        Record::decode(bytes)
    }
}
