//! Request timers: deadlines, hedges, escalations and retries.

use quorate_protocol::RequestId;

use crate::api::Event;
use crate::cluster::quorum::QuorumFailure;
use crate::context::NodeContext;
use crate::coordinator::waiting::WaitingRequest;
use crate::coordinator::{Coordinator, RequestKind, Timer};

impl Coordinator {
    /// Removes the next timer and returns it, if it is due.
    pub(crate) fn next_timer(&mut self, cx: &mut NodeContext) -> Option<(RequestId, Timer)> {
        let due = self.timers.first().filter(|(at, ..)| *at <= cx.now);
        due.is_some()
            .then(|| self.timers.pop_first())?
            .map(|(_, id, timer)| (id, timer))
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
