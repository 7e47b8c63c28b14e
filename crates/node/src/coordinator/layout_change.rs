//! Adapts in-flight requests to a new ring layout during a rebalance. `node::layouts` calls this
//! when the layouts of this node have changed.
//!
//! A write is also sent to the new replicas, and must meet the quorums of the new layouts. Reads
//! and listings restart if reads have switched to another layout. Requests rejected for a layout
//! mismatch are retried, at most [`ATTEMPTS_MAX`] times per node.

use quorate_protocol::{Rejection, RequestId};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::QuorumFailure;
use crate::context::NodeContext;
use crate::coordinator::paths::failover_candidates;
use crate::coordinator::requirements::{QuorumRequirements, write_requirements};
use crate::coordinator::write::retry::IMMEDIATE_ATTEMPTS_MAX;
use crate::coordinator::write::state::WriteState;
use crate::coordinator::{
    ATTEMPTS_MAX, BucketCheck, Coordinator, KeyRead, RequestKind, Subrequest,
};

impl Coordinator {
    /// Adapts in-flight requests to the live layouts. `reads_switched` is true if reads have
    /// switched to another layout.
    pub(crate) fn retarget_requests(&mut self, cx: &mut NodeContext, reads_switched: bool) {
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            match self.requests.get(&id).map(|state| &state.kind) {
                Some(RequestKind::Write(_)) => self.retarget_write(cx, id),
                Some(RequestKind::Read(_)) => self.retarget_read(cx, id, reads_switched),
                Some(RequestKind::Forward(_)) => self.retarget_forward(cx, id),
                Some(RequestKind::Change(_)) => self.retarget_change(cx, id),
                Some(RequestKind::List(_)) if reads_switched => {
                    self.retarget_list(cx, id);
                }
                _ => {}
            }
        }
    }

    /// Recomputes a write's quorums, and sends it to the replicas not yet contacted.
    pub(crate) fn retarget_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state_mut(id) else {
            return;
        };
        // The new replicas do not copy an exclusive write from a node that was declared dead.
        if write.target.permissions.is_some() && cx.layouts.is_dead(cx.config.me) {
            let response = write.quorum_failure(QuorumFailure::Unreachable);
            return self.finish(cx, id, response);
        }
        write.note_current_layout(cx.layouts.current().version());
        let Some(target) = cx.updated_target(&write.target) else {
            return;
        };
        for key in &mut write.keys {
            if let Some(target) = cx.updated_target(&key.target) {
                key.target = target;
            }
        }
        let targets = write.keys.iter().map(|key| &key.target);
        let requirements = write_requirements(
            targets,
            &write.requirements.options,
            write.requirements.session.as_ref(),
        );
        // The write can never meet its quorums in these layouts. Its outcome is unknown, because it
        // may already have been sent.
        let Ok(requirements) = requirements else {
            let response = write.quorum_failure(QuorumFailure::Unreachable);
            return self.finish(cx, id, response);
        };
        let primaries = target.policy.placement.primaries(target.vnode.partition);
        let replicas: Vec<NodeId> = primaries.iter().map(|replica| replica.node).collect();
        write.target = target;
        write.requirements = requirements;
        let is_written = write.is_written();
        self.update_acks(id, WriteState::mark_dead_as_failed);
        if !is_written {
            return; // The fan-out is still to come, and will use the current replicas.
        }
        let mut recipients = Vec::new();
        self.update_acks(id, |write| {
            write.mark_promoted_replicas(&replicas);
            recipients.extend(replicas.iter().filter(|n| !write.was_sent_to(**n)));
        });
        for node in recipients {
            self.send_write_to(cx, id, node);
        }
        self.advance_write(cx, id);
    }

    /// Restarts a read on the current replicas if `reads_switched` is true, because its replies
    /// came from the previous layout.
    fn retarget_read(&mut self, cx: &mut NodeContext, id: RequestId, reads_switched: bool) {
        let Some(read) = self.read_state_mut(id) else {
            return;
        };
        let Some(target) = cx.updated_target(&read.target) else {
            return;
        };
        if !reads_switched {
            read.target = target; // The read continues with the same replicas.
            return;
        }
        let requirements = read.requirements.clone();
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Read(read) = state.kind else {
            return;
        };
        let parent = read.purpose.parent_write();
        let requirements = QuorumRequirements::new(
            &target,
            &requirements.options,
            requirements.session.as_ref(),
        )
        .read();
        let mut request_cx = state.request_cx;
        request_cx.began = cx.now;
        cx.emit(Event::ReadRerouted);
        let restarted = requirements.and_then(|requirements| {
            self.begin_read(
                cx,
                request_cx.clone(),
                target.clone(),
                requirements,
                read.purpose,
            )
        });
        match (restarted, parent) {
            (Ok(read), Some(parent)) => {
                if let Some(state) = self.pre_read_state_mut(parent) {
                    state.replace_read(id, read);
                } else if let Some(state) = self.consensus_state_mut(parent) {
                    state.replace_read(id, read);
                }
            }
            (Ok(_), None) => {}
            (Err(rejection), Some(parent)) => {
                let rejected = quorate_protocol::Response::Rejected(rejection);
                let found = Err(rejected);
                let log = request_cx.explain_log;
                self.end_subrequest(
                    cx,
                    Subrequest::KeyRead(KeyRead {
                        parent,
                        read: id,
                        found,
                        log,
                    }),
                );
            }
            (Err(rejection), None) => {
                let rejected = quorate_protocol::Response::Rejected(rejection);
                self.send_response(cx, request_cx, rejected);
            }
        }
    }

    /// Restarts a listing page.
    fn retarget_list(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::List(list) = state.kind else {
            return;
        };
        let mut request_cx = state.request_cx;
        request_cx.began = cx.now;
        let change = list.change.clone();
        if let Err(rejection) =
            self.begin_list(cx, request_cx.clone(), list.query.list, change.clone())
        {
            let rejected = quorate_protocol::Response::Rejected(rejection);
            match change {
                Some(change) => {
                    let check = BucketCheck {
                        request_cx,
                        request: change,
                        found: rejected,
                    };
                    self.end_subrequest(cx, Subrequest::BucketCheck(Box::new(check)));
                }
                None => self.send_response(cx, request_cx, rejected),
            }
        }
    }

    /// Retries the requests that a node rejected for a layout mismatch. Writes that have exhausted
    /// their immediate attempts are retried by `Timer::Resend` instead.
    pub(crate) fn retry_after_layout_mismatch(&mut self, cx: &mut NodeContext, from: NodeId) {
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            let Some(state) = self.requests.get_mut(&id) else {
                continue;
            };
            match &mut state.kind {
                RequestKind::Write(write)
                    if write.had_wrong_layout(from)
                        && !write.has_exhausted_attempts(from, IMMEDIATE_ATTEMPTS_MAX) =>
                {
                    self.send_write_to(cx, id, from);
                    self.advance_write(cx, id);
                }
                RequestKind::Forward(forward)
                    if forward.wrong_layout && forward.current_coordinator().is_none() =>
                {
                    self.retarget_forward(cx, id);
                }
                RequestKind::Change(change) if change.had_wrong_layout(from) => {
                    self.resend_proposal_to(cx, id, from);
                }
                _ => {}
            }
        }
    }

    /// Retries a forwarded request after a layout mismatch, on the replicas that now serve reads.
    fn retarget_forward(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        if !forward.wrong_layout || forward.current_coordinator().is_some() {
            return;
        }
        let candidates = failover_candidates(cx, &forward.request, forward.routing);
        if forward.try_restart(candidates, ATTEMPTS_MAX) {
            cx.emit(Event::ForwardRetried);
            self.try_next_coordinator(cx, id);
        } else {
            let rejected = Rejection::LayoutMismatch {
                version: cx.layouts.version(),
            };
            self.finish(cx, id, quorate_protocol::Response::Rejected(rejected));
        }
    }
}
