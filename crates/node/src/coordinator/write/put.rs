//! The quorum write (Dynamo, sections 4.5 and 4.6), in the order in which it runs:
//!
//! 1. Check that enough nodes of the key's preference list are reachable.
//! 2. Write to the local replica, which creates the new version.
//! 3. Fan the resulting delta out to the other primaries.
//! 4. Wait for W acknowledgements, and respond.
//! 5. For each primary that fails meanwhile, store a hint on a fallback.
//!
//! Deletes, CRDT updates, batches and owner-serialized writes take the same steps. A consensus
//! write joins at step 4 once it is chosen.

use quorate_protocol::{Rejection, ReplicaReply, RequestId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::context::{LocalMessage, NodeContext};
use crate::coordinator::write::checks::{check_generation, check_space_and_clock, check_writable};
use crate::coordinator::write::events::report_local_write;
use crate::coordinator::write::messages::{send_hint, send_to_primary};
use crate::coordinator::write::plan::{ReadRule, WritePlan};
use crate::coordinator::write::relay::RelayAssignments;
use crate::coordinator::write::sloppy::next_fallback;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::replica::WriteResult;

impl Coordinator {
    /// Starts a write, after the quorum reads that `read_rule` calls for. Most puts need none.
    pub(crate) fn begin_write(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        mut plan: WritePlan,
        read_rule: ReadRule,
    ) -> Result<(), Rejection> {
        let has_reads = plan.schedule_reads(cx, read_rule);
        request_cx.explain(|log| log.record_plan(&plan, has_reads));
        if has_reads {
            self.begin_pre_read(cx, request_cx, plan)
        } else {
            self.write_locally(cx, request_cx, plan)
        }
    }

    /// Steps 1 and 2. The local replica's result arrives in [`Coordinator::replicate`].
    pub(super) fn write_locally(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        plan: WritePlan,
    ) -> Result<(), Rejection> {
        let mut write = Box::new(WriteState::new(&plan, plan.requirements()?));
        let is_primary = write
            .primaries()
            .iter()
            .any(|primary| primary.node == cx.config.me);
        if !is_primary && !plan.has_only_plain_puts {
            // This node has lost its replica during the pre-read.
            let version = cx.layouts.version();
            return Err(Rejection::LayoutMismatch { version });
        }
        write.is_local_read = plan.only_reads();
        write.prefers_primaries = request_cx.ownership.is_some();

        check_generation(cx, &plan)?;
        if !write.is_local_read {
            check_writable(cx, &write.target, &write.requirements)?;
        }
        check_space_and_clock(cx, &plan, &write.requirements)?;
        // Do this after the checks, because a rejected write must not create its bucket.
        for key in plan.keys.iter().filter(|key| key.plan.write.adds()) {
            cx.use_bucket(&key.target, &request_cx.principals)?;
        }

        let mut local = plan.into_vnode_write(cx, &write.requirements);
        if !is_primary {
            local.hint_for = Some(self.act_as_fallback(cx, &mut request_cx, &mut write));
        }
        let id = self.start(cx, request_cx, RequestKind::Write(write));
        cx.enqueue(LocalMessage::Write(id, local));
        Ok(())
    }

    /// Step 3. The local replica has applied the write, with one result per key.
    pub(crate) fn replicate(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        results: Vec<WriteResult>,
    ) {
        let log_config = self.request_log;
        let Some((request_cx, write)) = self.write_request_mut(id) else {
            return;
        };
        request_cx.original = None;
        report_local_write(cx, log_config, write, &results);
        request_cx.explain(|log| log.record_local_write(cx, &write.target, &results[0]));
        write.mark_written(results, cx.replica.wall_clock().now_ms);
        write.mark_sent(cx.config.me);
        if !write.is_local_read {
            let unreachable = Self::fan_out(cx, id, request_cx, write);
            request_cx.explain(|log| log.record_fan_out(cx, write));
            for primary in unreachable {
                self.request_hint(cx, id, primary);
            }
            self.set_relay_timer(cx, id);
        }
        self.advance_write(cx, id);
    }

    /// Sends the delta to the other primaries. Returns those that are unreachable.
    fn fan_out(
        cx: &mut NodeContext,
        id: RequestId,
        request_cx: &RequestContext,
        write: &mut WriteState,
    ) -> Vec<NodeId> {
        let me = cx.config.me;
        let vnode = write.target.vnode;
        let placement = write.target.policy.placement.clone();
        let primaries = placement.primaries(vnode.partition).iter();
        let is_lag_probe = cx.begin_lag_probe(id, vnode);
        write.relays = RelayAssignments::for_target(cx, &write.target);

        let mut unreachable = Vec::new();
        for node in primaries
            .map(|primary| primary.node)
            .filter(|node| *node != me)
        {
            let route = write.add_recipient(node, is_lag_probe);
            if write.relays.relay_of(node).is_some() {
                continue;
            }
            if cx.is_up(node) {
                send_to_primary(
                    cx,
                    id,
                    request_cx,
                    &write.target,
                    node,
                    write.to_merge(route),
                );
            } else {
                write.mark_failed(node);
                unreachable.push(node);
            }
        }
        write.mark_dead_as_failed();
        unreachable
    }

    /// Step 4. Counts the reply of a primary or fallback, which may be this node. `promotions`
    /// identifies the role in which it was asked.
    pub(crate) fn on_write_reply(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        reply: ReplicaReply,
        promotions: u32,
    ) {
        let is_outdated = self
            .write_state(id)
            .is_some_and(|write| promotions < write.promotions(from));
        match reply {
            ReplicaReply::Merged { .. } if is_outdated => {
                self.update_acks(id, |write| write.mark_acknowledged_earlier(from));
            }
            _ if is_outdated => {}
            ReplicaReply::Merged { synced } => {
                self.update_acks(id, |write| write.mark_acknowledged(from, synced));
            }
            ReplicaReply::Rejected(rejection) => self.on_write_rejected(cx, id, from, &rejection),
            _ => self.mark_write_failed(id, from),
        }
        self.advance_write(cx, id);
    }

    /// Responds to the client once the write has reached its quorums, or can no longer reach them.
    pub(crate) fn advance_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let me = cx.config.me;
        let Some(write) = self.write_state(id) else {
            return;
        };
        let response = match write.quorum_state(me) {
            QuorumState::Reached if write.is_stale(&cx.buckets) => write.dropped_bucket_response(),
            QuorumState::Reached if write.awaits_local_copy(me) => return,
            QuorumState::Reached => self.build_write_response(cx, write, write.returns_values(me)),
            QuorumState::Unreachable if !write.withheld_hints.is_empty() => {
                return self.release_hints(cx, id);
            }
            QuorumState::Unreachable => write.quorum_failure(QuorumFailure::Unreachable),
            QuorumState::Pending if write.defers_fallbacks() => return self.set_fallback_timer(id),
            QuorumState::Pending => return,
        };
        self.finish(cx, id, response);
    }

    /// Step 5. Sends a hint to the next fallback, because the primary or fallback `failed` cannot
    /// store the write now. `handoff` delivers the hint when the primary is back.
    pub(super) fn request_hint(&mut self, cx: &mut NodeContext, id: RequestId, failed: NodeId) {
        if !self.try_withhold_hint(cx, id, failed) {
            self.store_hint_for(cx, id, failed);
        }
    }

    pub(super) fn store_hint_for(&mut self, cx: &mut NodeContext, id: RequestId, failed: NodeId) {
        let is_at_limit = self.hint_writes >= cx.config.limits.hint_writes_max;
        let Some((request_cx, write)) = self.write_request_mut(id) else {
            return;
        };
        let Some(hint) = next_fallback(cx, write, failed) else {
            return;
        };
        if is_at_limit {
            cx.emit(Event::HintSkipped);
        } else if write.is_written() {
            cx.emit(Event::HintRequested);
            write.add_fallback(hint.fallback, hint.primary);
            send_hint(cx, id, request_cx, write, hint);
            self.hint_writes += 1;
        }
    }
}
