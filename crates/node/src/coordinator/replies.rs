//! Handles what arrives for a request: the write that this node's own replica has made, the replies
//! of other replicas, and the answer to a forwarded request. Also handles the loss of nodes.
//!
//! The replies of replicas arrive in `node::messages`.

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, DotSet, Record};
use quorate_protocol::{
    Answer, Header, Merge, Message, Refusal, ReplicaReply, ReplicaRequest, RequestId, Route,
};
use quorate_ring::NodeId;

use crate::api::{Event, Output, Overwrite};
use crate::cluster::latency::RpcKind;
use crate::context::{NodeContext, remaining_ms};
use crate::coordinator::forward::state::ForwardAction;
use crate::coordinator::request_log::reply_label;
use crate::coordinator::write::relay;
use crate::coordinator::{Coordinator, RequestKind};
use crate::replica::{VnodeWrite, Written};

impl Coordinator {
    /// Whether there is no memory for the replies of this write. A small request may have large
    /// replies, and many writes may have been accepted before the first one was made.
    pub(crate) fn lacks_room_for_replies(&self, cx: &NodeContext, write: &VnodeWrite) -> bool {
        let has_replies = write
            .keys
            .iter()
            .any(|key| key.rules.properties().runs_commands(&key.write.action));
        has_replies && self.bytes_in_flight > cx.config.limits.requests_bytes_max
    }

    /// Counts the memory for the replies of a write, which wait for its quorum.
    pub(crate) fn count_replies(&mut self, id: RequestId, written: &[Written]) {
        let bytes: usize = written.iter().map(|key| key.replies.len()).sum();
        if let Some(write) = self.write_state_mut(id) {
            write.bytes += bytes;
            self.bytes_in_flight += bytes;
        }
    }

    /// This node's own replica has made the write. Sends it to the other replicas.
    pub(crate) fn replicate(&mut self, cx: &mut NodeContext, id: RequestId, written: Vec<Written>) {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let (deadline, trace) = (state.request_cx.deadline, state.request_cx.trace);
        let RequestKind::Write(write) = &mut state.kind else {
            return;
        };
        if write.is_conditional {
            cx.emit(Event::ConditionHeld);
        }
        // From time to time, a write is a trial, which measures how long other regions take. All
        // replicas acknowledge it.
        let is_lag_probe = !write.is_local_read && cx.begin_lag_probe(id, write.target.vnode);
        // For the explanation, if the client asked for one. Of several keys, it shows the first.
        let log = &mut state.request_cx.explain_log;
        let delta = log
            .as_ref()
            .and_then(|_| Record::decode(&written[0].delta).ok());
        let mut log = log.as_mut().zip(delta.as_ref());
        if let Some((log, delta)) = &mut log {
            log.sent(now, cx.config.me, delta);
            if write.target.policy.values.has_siblings {
                log.put_siblings(&written[0].record, delta);
            }
        }
        for (key, written) in write.keys.iter().zip(&written) {
            let is_put = !written.stored.is_empty() && key.target.policy.values.has_siblings;
            if is_put && written.record.live().len() > 1 {
                cx.emit(Event::Siblings);
            }
            if self.request_log.overwrites && is_put {
                let change = Record::decode(&written.delta).expect("it was just encoded");
                cx.output(Output::Overwrite(Overwrite {
                    by: change.live().to_vec(),
                    replaced: written.overwritten.clone(),
                }));
            }
        }
        write.mark_written(written, cx.replica.wall_clock().now_ms);
        if write.is_local_read {
            write.mark_sent(cx.config.me);
            return self.advance_write(cx, id);
        }
        let merge = Merge {
            vnode: write.target.vnode,
            changes: write.changes().expect("the write was just made"),
            durable: write.requirements.durable,
            hint_for: None,
            route: Route::default(),
        };
        let policy = write.target.policy.clone();
        let replicas = policy.placement.primaries(merge.vnode.partition);
        let (peers, limits) = (&cx.peers, &cx.config.limits);
        let mut relays = relay::choose(
            replicas,
            cx.config.me,
            policy.placement.region(),
            |node| peers.get(&node).is_some_and(|peer| peer.up),
            |node| cx.health.avoids(node) || peers[&node].stats.is_unresponsive(now, limits),
        );
        for (relay, others) in &relays {
            for node in others {
                write.mark_relayed(*node, *relay);
            }
        }
        let mut unreachable = Vec::new();
        let me = cx.config.me;
        write.mark_sent(me);
        for replica in replicas.iter().filter(|s| s.node != me) {
            // The replicas behind a relay answer only if the relay is asked to answer.
            let mut receivers = relays.get(&replica.node).into_iter().flatten();
            let is_awaited = write.requirements.needs_ack_from(replica.node)
                || receivers.any(|node| write.requirements.needs_ack_from(*node));
            if is_awaited {
                write.mark_sent(replica.node);
            } else {
                write.mark_sent_without_ack(replica.node);
            }
            if let Some(relay) = write.relay_of(replica.node) {
                if let Some((log, delta)) = &mut log {
                    log.sent_through(now, replica.node, relay, delta);
                }
                continue;
            }
            let peer = cx.peers.get_mut(&replica.node);
            if let Some(peer) = peer.filter(|peer| peer.up) {
                if is_awaited {
                    peer.stats.asked(now, id, RpcKind::Write);
                }
                let merge = Merge {
                    route: Route {
                        may_wait: !is_awaited,
                        quiet: !is_awaited && !is_lag_probe,
                        pass_on: relays.remove(&replica.node).unwrap_or_default(),
                        coordinator: None,
                    },
                    ..merge.clone()
                };
                let header = Header {
                    layout_version: cx.layouts.version(),
                    // A copy for which the write does not wait has no deadline.
                    timeout_ms: if is_awaited {
                        remaining_ms(now, deadline)
                    } else {
                        0
                    },
                    // The ids of a trace are long. So a copy for which the write does not wait
                    // carries them only if the trace is sampled.
                    trace: trace.filter(|trace| is_awaited || trace.is_sampled()),
                    ..Header::default()
                };
                let request = ReplicaRequest::Merge(merge);
                cx.send(replica.node, Message::Replica(id, header, request));
                if let Some((log, delta)) = &mut log {
                    log.sent(now, replica.node, delta);
                }
            } else {
                write.mark_failed(replica.node);
                unreachable.push(replica.node);
                if let Some((log, _)) = &mut log {
                    log.unreachable(now, replica.node);
                }
            }
        }
        let target = write.target.clone();
        write.mark_dead_as_failed(&target);
        for node in unreachable {
            self.request_hint(cx, id, node);
        }
        self.set_relay_timer(cx, id);
        self.advance_write(cx, id);
    }

    /// Another node has answered a request that this one had forwarded to it.
    pub(crate) fn on_answer(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        given: Answer,
    ) {
        let now = cx.now;
        if let Some(peer) = cx.peers.get_mut(&from) {
            let inner = match &given {
                Answer::Explained(explained) => explained.answer().ok(),
                _ => None,
            };
            let refusal = match inner.as_ref().unwrap_or(&given) {
                Answer::Refused(refusal) => Some(refusal),
                _ => None,
            };
            peer.stats.answered(now, id, refusal);
        }
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        if forward.is_at(from) {
            let won = forward.is_won_by(from);
            let step = forward.answered(from, given);
            if won && matches!(step, ForwardAction::Answer(_)) {
                cx.emit(Event::HedgeWon);
            }
            self.log_reply(cx, id, from, "answer");
            self.advance_forward(cx, id, step);
        }
    }

    /// Does the next step of a forwarded request.
    pub(crate) fn advance_forward(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        step: ForwardAction,
    ) {
        match step {
            ForwardAction::Answer(answer) => self.finish(cx, id, answer),
            ForwardAction::KeepWaiting => {}
            ForwardAction::TryNext => {
                if self.send_to_next_coordinator(cx, id) {
                    cx.emit(Event::ForwardedAgain);
                }
            }
        }
    }

    /// If a request failed because too few replicas answered, adds to the answer in which regions
    /// they are missing.
    pub(crate) fn add_unresponsive_regions(
        &self,
        cx: &NodeContext,
        request: &RequestKind,
        answer: &mut Answer,
    ) {
        let Answer::QuorumTimeout(timeout) = answer else {
            return;
        };
        let shortage = match request {
            RequestKind::Write(write) => write.shortage(),
            RequestKind::Read(read) => read.shortage(),
            _ => None,
        };
        let Some(shortage) = shortage else {
            return;
        };
        timeout.regions = cx.by_region(&shortage.members);
        if let RequestKind::Write(write) = request
            && !timeout.timed_out
        {
            // Omit regions without a failed replica, because their replies may be in flight.
            let members = shortage.members.keys();
            let failed = members.filter(|node| write.has_failed(**node));
            let regions = Vec::from_iter(failed.map(|node| cx.region_of(*node)));
            timeout
                .regions
                .retain(|one| regions.contains(&one.region.as_str()));
        }
        if !timeout.regions.is_empty() {
            (timeout.needed, timeout.answered) = (shortage.needed, shortage.answered);
        }
    }

    /// Handles a replica's reply to a request. The replica may be this node itself.
    pub(crate) fn on_reply(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        message_id: RequestId,
        reply: ReplicaReply,
    ) {
        let now = cx.now;
        if let ReplicaReply::NotPassedOn(nodes) = reply {
            return self.send_directly(cx, message_id, nodes);
        }
        let (id, repeats) = match self.follow_ups.remove(&message_id) {
            Some(follow_up) => follow_up,
            None => (self.scans.remove(&message_id).unwrap_or(message_id), 0),
        };
        if let ReplicaReply::Refused(Refusal::BucketChanged(entry)) = &reply {
            self.on_bucket_changed(cx, id, entry);
        }
        if self.repairs.answered(id, from) {
            return;
        }
        cx.on_lag_probe_reply(from, message_id, &reply);
        if let Some(peer) = cx.peers.get_mut(&from) {
            peer.stats.replied(now, message_id, &reply);
        }
        self.log_reply(cx, id, from, reply_label(&reply));
        let Some(state) = self.requests.get_mut(&id) else {
            return; // The request has ended, or this is the reply to a probe.
        };
        if let Some(log) = &mut state.request_cx.explain_log {
            log.replied(now, from, &reply);
        }
        match &mut state.kind {
            RequestKind::Write(write) => {
                match reply {
                    ReplicaReply::Merged { synced } => {
                        let before = write.hints_outstanding();
                        write.mark_acknowledged(from, synced);
                        self.hint_writes -= before - write.hints_outstanding();
                    }
                    ReplicaReply::Refused(Refusal::WrongLayout { .. })
                        if !write.fallbacks.has(from) =>
                    {
                        write.on_wrong_layout(from);
                        cx.on_wrong_layout(from);
                    }
                    ReplicaReply::Refused(Refusal::Recovering(_))
                        if write.prefers_primaries
                            && !write.fallbacks.has(from)
                            && cx.is_new_on(write.target.vnode, from) =>
                    {
                        self.resend_write_later(cx, id, from);
                    }
                    ReplicaReply::Refused(refusal) => {
                        self.on_write_refused(cx, id, from, Some(&refusal));
                    }
                    _ => self.on_write_refused(cx, id, from, None),
                }
                self.advance_write(cx, id);
            }
            RequestKind::Read(read) => {
                match reply {
                    ReplicaReply::Digest(digest) => read.on_digest(from, Digest(digest)),
                    ReplicaReply::Record(bytes) => match decode_reply(&bytes) {
                        Ok(record) => read.on_record(from, record, DotSet::new(), repeats),
                        Err(_) => read.lost(from),
                    },
                    ReplicaReply::Incomplete { record, removed } => {
                        match decode_reply(&record).and_then(|r| Ok((r, DotSet::decode(&removed)?)))
                        {
                            Ok((record, removed)) => read.on_record(from, record, removed, repeats),
                            Err(_) => read.lost(from),
                        }
                    }
                    // The read starts again once this node knows the layouts of the other node.
                    ReplicaReply::Refused(Refusal::WrongLayout { .. }) => {
                        read.on_disconnect(from);
                        cx.on_wrong_layout(from);
                    }
                    ReplicaReply::Refused(refusal) => {
                        read.refusal = Some(refusal);
                        read.lost(from);
                    }
                    _ => read.lost(from),
                }
                self.advance_read(cx, id);
            }
            RequestKind::Change(_) => self.on_change_reply(cx, from, id, reply),
            RequestKind::List(_) => {
                if let ReplicaReply::Refused(Refusal::WrongLayout { .. }) = reply {
                    cx.on_wrong_layout(from);
                }
                self.on_scanned(cx, id, message_id, Some(reply));
            }
            RequestKind::Status(status) => {
                match reply {
                    ReplicaReply::Status(reported) => status.on_status(from, *reported),
                    _ => status.lost(from),
                }
                self.advance_status(cx, id);
            }
            // `membership` gets the replies about layouts.
            RequestKind::Apply
            | RequestKind::Forward(_)
            | RequestKind::Repair(_)
            | RequestKind::PreRead(_)
            | RequestKind::Consensus(_)
            | RequestKind::Waiting(_) => {}
        }
    }

    /// A node went down. Sends the requests that were forwarded to it elsewhere.
    pub(crate) fn on_coordinator_lost(&mut self, cx: &mut NodeContext, node: NodeId) {
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            if let Some(forward) = self.forward_state_mut(id)
                && forward.is_at(node)
            {
                let step = forward.lost(node);
                self.advance_forward(cx, id, step);
            }
        }
    }

    /// A node cannot be used as a replica for now. Requests that were forwarded to it go on.
    pub(crate) fn on_replica_lost(&mut self, cx: &mut NodeContext, node: NodeId) {
        let now = cx.now;
        self.repairs.forget(node);
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            let Some(state) = self.requests.get_mut(&id) else {
                continue;
            };
            if let Some(log) = &mut state.request_cx.explain_log {
                log.lost(now, node);
            }
            match &mut state.kind {
                RequestKind::Write(write) => {
                    let lacks_write = !write.has_acknowledged(node);
                    let relayed = write.relayed_by(node);
                    self.mark_write_failed(id, node);
                    if lacks_write {
                        self.request_hint(cx, id, node);
                    }
                    self.send_directly(cx, id, relayed);
                }
                RequestKind::Read(read) => {
                    if read.awaits(node) {
                        read.on_disconnect(node);
                        self.advance_read(cx, id);
                    }
                }
                RequestKind::Change(change) => {
                    change.lost(node);
                    self.advance_change(cx, id);
                }
                RequestKind::List(list) => {
                    for scan in list.scans_at(node) {
                        self.on_scanned(cx, id, scan, None);
                    }
                }
                // The maintenance requests of a repair report this themselves.
                RequestKind::Repair(_) => {}
                RequestKind::Status(status) => {
                    status.lost(node);
                    self.advance_status(cx, id);
                }
                // The reads before a write notice the loss themselves.
                RequestKind::Apply
                | RequestKind::Forward(_)
                | RequestKind::PreRead(_)
                | RequestKind::Consensus(_)
                | RequestKind::Waiting(_) => {}
            }
        }
    }
}

/// Decodes the record in a replica's reply. No bytes mean an empty record.
pub(crate) fn decode_reply(bytes: &Bytes) -> Result<Record, DecodeError> {
    if bytes.is_empty() {
        Ok(Record::new())
    } else {
        Record::decode(bytes)
    }
}
