//! Request timers: deadlines, hedges, escalations and retries.

use quorate_protocol::RequestId;

use crate::cluster::quorum::QuorumFailure;
use crate::context::NodeContext;
use crate::coordinator::waiting::WaitingRequest;
use crate::coordinator::write::sloppy::{PRIMARIES_TIME_MAX, withheld_hints_due_at};
use crate::coordinator::{Coordinator, RequestKind, RequestState, Timer};
use crate::time::Time;

impl Coordinator {
    /// Removes the next timer and returns it, if it is due.
    pub(crate) fn pop_due_timer(&mut self, cx: &mut NodeContext) -> Option<(RequestId, Timer)> {
        let &(due_at, id, timer) = self.timers.first()?;
        if due_at > cx.now {
            return None;
        }
        self.timers.pop_first();
        Some((id, timer))
    }

    /// Handles a timer that has fired.
    pub(crate) fn on_timer(&mut self, cx: &mut NodeContext, id: RequestId, timer: Timer) {
        let kind = self.requests.get_mut(&id).map(|state| &mut state.kind);
        match (timer, kind) {
            (Timer::Deadline, _) => self.on_deadline(cx, id),
            (Timer::Repair, _) => self.send_waiting_repair(cx, id),
            (Timer::Reservation, _) => self.end_reservation(cx, id),
            (Timer::Relay, _) => self.bypass_relays(cx, id),
            (Timer::Hints, _) => self.release_hints(cx, id),
            (Timer::Resend, _) => self.resend_write(cx, id),
            (Timer::Reconnect, _) => self.on_reconnect_timeout(cx, id),
            (Timer::Hedge, Some(RequestKind::Read(_))) => self.on_hedge(cx, id),
            (Timer::Hedge, Some(RequestKind::Forward(_))) => self.hedge_forward(cx, id),
            (Timer::Escalation, Some(RequestKind::Read(_))) => self.escalate_read(cx, id),
            (Timer::Escalation, Some(RequestKind::Forward(_))) => {
                self.coordinate_locally_after_failover(cx, id)
            }
            (Timer::Escalation, Some(RequestKind::List(_))) => self.escalate_list(cx, id),
            (Timer::Escalation, Some(RequestKind::Write(write))) => {
                write.prefers_primaries = false;
                self.advance_write(cx, id);
            }
            (Timer::Hedge | Timer::Escalation, _) => {}
        }
    }

    fn on_deadline(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(state) = self.requests.get(&id) else {
            return;
        };
        let failure = QuorumFailure::TimedOut;
        let response = match &state.kind {
            RequestKind::Write(write) => write.quorum_failure(failure),
            RequestKind::Read(read) => read.quorum_failure(failure),
            RequestKind::Consensus(consensus) => {
                let votes = self.proposers.votes(consensus.vnode());
                let response = consensus.quorum_failure(failure, votes.len() as u32);
                self.log_votes(cx, id, votes);
                response
            }
            RequestKind::Forward(forward) => forward.quorum_failure(failure),
            RequestKind::Change(change) => change.quorum_failure(failure),
            RequestKind::List(list) => list.quorum_failure(failure),
            RequestKind::Waiting(_) => WaitingRequest::timeout_response(),
            RequestKind::BucketList(_) => return self.finish_bucket_list(cx, id),
            RequestKind::Status(_) => return self.finish_status(cx, id),
            RequestKind::Repair(_) => return self.finish_repair(cx, id),
            // The pre-reads have the same deadline, and report which replicas did not reply.
            RequestKind::PreRead(_) => return,
            // `membership` responds to this request.
            RequestKind::Apply => return,
        };
        self.finish(cx, id, response);
    }

    /// Cancels all timers of a request that has ended.
    pub(crate) fn cancel_timers(&mut self, cx: &NodeContext, id: RequestId, state: &RequestState) {
        let mut cancel = |timer: Option<(Time, Timer)>| {
            if let Some((at, timer)) = timer {
                self.timers.remove(&(at, id, timer));
            }
        };
        let request_cx = &state.request_cx;
        let kind = &state.kind;
        let escalation = |delay| (request_cx.began.after(delay), Timer::Escalation);
        cancel(Some((request_cx.deadline, Timer::Deadline)));
        cancel(kind.reconnect_deadline().map(|at| (at, Timer::Reconnect)));
        match kind {
            RequestKind::Write(write) => {
                cancel(request_cx.ownership.map(|_| escalation(PRIMARIES_TIME_MAX)));
                if write.omitted_items() > 0 {
                    cancel(Some((withheld_hints_due_at(request_cx), Timer::Hints)));
                }
                cancel(write.resend_at.map(|at| (at, Timer::Resend)));
                cancel(write.relays.overdue_at().map(|at| (at, Timer::Relay)));
            }
            RequestKind::Read(read) => cancel(read.timer),
            RequestKind::Forward(forward) => cancel(forward.timer),
            RequestKind::List(_) => {
                cancel(Some(escalation(cx.config.limits.list_escalation_timeout)));
            }
            RequestKind::PreRead(_)
            | RequestKind::Consensus(_)
            | RequestKind::Waiting(_)
            | RequestKind::Change(_)
            | RequestKind::BucketList(_)
            | RequestKind::Status(_)
            | RequestKind::Repair(_)
            | RequestKind::Apply => {}
        }
    }
}
