//! Begins a quorum write: checks that it can succeed, and passes it to the local replica.

use quorate_causal::Record;
use quorate_protocol::{Header, Merge, Message, Refusal, ReplicaRequest, RequestId, Route};

use crate::api::{Event, Output, Overwrite};
use crate::cluster::latency::RpcKind;
use crate::cluster::quorum::{QuorumFailure, QuorumState, ReplicaNode};
use crate::cluster::target::Target;
use crate::context::{Local, NodeContext, remaining_ms};
use crate::coordinator::requirements::WriteRequirements;
use crate::coordinator::write::plan::{PlannedKey, WritePlan};
use crate::coordinator::write::relay;
use crate::coordinator::write::sloppy::PRIMARIES_TIME_MAX;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, RequestContext, RequestKind, Timer};
use crate::replica::{VnodeWrite, Written};

impl Coordinator {
    /// Refuses a write whose quorums the reachable nodes cannot meet.
    pub(crate) fn check_writable(
        &self,
        cx: &NodeContext,
        target: &Target,
        requirements: &WriteRequirements,
    ) -> Result<(), Refusal> {
        cx.check_reachable(&requirements.pw)?;
        for needed in [&requirements.w, &requirements.dw] {
            if requirements.sloppy {
                cx.check_reachable_sloppy(target, needed)?;
            } else {
                cx.check_reachable(needed)?;
            }
        }
        Ok(())
    }

    /// Begins a write. This node's own replica makes it first, because only a replica can create
    /// dots. [`Coordinator::replicate`] then sends it to the others.
    pub(crate) fn write(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        write_plan: WritePlan,
    ) -> Result<(), Refusal> {
        let requirements = write_plan.requirements()?;
        let target = write_plan.target().clone();
        for PlannedKey { target, .. } in &write_plan.keys {
            if let Some(refusal) = cx.buckets.reject_stale(target.id, target.vnode.set) {
                return Err(refusal);
            }
        }
        let primaries = self.unreachable_primaries(cx, &target);
        let is_local_read = primaries.is_none() && write_plan.only_reads();
        if !is_local_read {
            self.check_writable(cx, &target, &requirements)?;
        }
        check_room_and_clock(cx, &write_plan, &requirements)?;
        // This comes after all checks, because a refused write must not create its bucket.
        for key in write_plan.keys.iter().filter(|key| key.plan.write.adds()) {
            cx.use_bucket(&key.target, &request_cx.principals)?;
        }
        let mut state = WriteState::new(&write_plan, requirements);
        state.prefers_primaries = request_cx.ownership.is_some();
        state.is_local_read = is_local_read;
        let write = VnodeWrite {
            hint_for: primaries
                .as_ref()
                .map(|primaries| primaries.iter().map(|replica| replica.node).collect()),
            ..vnode_write(cx, write_plan, &state.requirements)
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
                if let Some(log) = &mut request_cx.explain_log {
                    log.add_fallback(&cx.layouts, me.node, place.node);
                }
                self.hint_writes += 1;
            }
        }
        let id = self.start(cx, request_cx, RequestKind::Write(state));
        cx.enqueue(Local::Write(id, write));
        Ok(())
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
}

/// Refuses a write for which the replicas have no room, or which needs a right clock.
pub(crate) fn check_room_and_clock(
    cx: &NodeContext,
    write_plan: &WritePlan,
    requirements: &WriteRequirements,
) -> Result<(), Refusal> {
    for PlannedKey { target, plan, .. } in &write_plan.keys {
        if plan.write.adds() {
            cx.replica.check_room_in(target.id)?;
            cx.check_room_of_others(target, &requirements.pw, false)?;
            cx.check_room_of_others(target, &requirements.w, requirements.sloppy)?;
            cx.check_room_of_others(target, &requirements.dw, requirements.sloppy)?;
        }
        // Check the wall clock here too, because it may have jumped while a quorum was read.
        if plan.rules.properties().stores_time(&plan.write) {
            cx.check_clock()?;
        }
    }
    Ok(())
}

/// The write as this node's own replica gets it.
pub(crate) fn vnode_write(
    cx: &NodeContext,
    write_plan: WritePlan,
    requirements: &WriteRequirements,
) -> VnodeWrite {
    VnodeWrite {
        hint_for: None,
        vnode: write_plan.target().vnode,
        keys: write_plan.keys.into_iter().map(|key| key.plan).collect(),
        session: requirements.session.clone(),
        durable: requirements.durable,
        not_before_ms: requirements.session.as_ref().map_or(0, |session| {
            session.not_before_ms(cx.replica.wall_clock().now_ms)
        }),
        siblings_bytes_max: cx.config.limits.siblings_bytes_max,
        answer_bytes_max: requirements.options.answer_bytes_max,
        tombstones_kept_ms: cx.config.limits.tombstone_gc_interval.as_millis() as u64,
    }
}
