//! The stages of a validated request before its coordination starts.
//!
//! *Invariant:* a waiting request has had no effect. It counts against the node's limits, and ends
//! when it times out or its client disconnects. Each stage's queue holds only the request id.

use quorate_protocol::{Header, OwnershipId, QuorumTimeout, Request, RequestId, Response};

use crate::context::NodeContext;
use crate::coordinator::{Coordinator, RequestContext, RequestKind};
use crate::time::Time;

/// The stages in the order in which a request passes them. Most requests wait in none. A request
/// returns to an earlier stage only if its coordinator or owner has changed meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// The request is checked against all limits (`validation`).
    Validation,
    /// The request waits for the samples that decide whether the wall clock is right
    /// (`cluster::clocks`). Just after a restart, a write also waits for the reply that lets the
    /// node resume its actor ids (`context::succession`).
    Clock,
    /// The request is forwarded (`forward`), and returns here if the other nodes reject it.
    Forwarding,
    /// A write waits until its rows are in memory (`context::parked`).
    Prefetch,
    /// An exclusive write waits until this node is the write owner (`ownership`).
    Ownership(OwnershipId),
    /// An exclusive request waits for the end of another client's reservation (`reservations`).
    Reservation,
}

/// A validated request that waits in a [`Stage`] before its coordination starts.
pub(crate) struct WaitingRequest {
    pub(crate) stage: Stage,
    pub(crate) header: Header,
    pub(crate) request: Request,
}

impl WaitingRequest {
    /// Builds the response for a request that times out while waiting.
    pub(crate) fn timeout_response() -> Response {
        Response::QuorumTimeout(QuorumTimeout {
            needed: 1,
            responded: 0,
            timed_out: true,
            may_have_written: false,
            regions: Vec::new(),
            rejected_for: None,
        })
    }
}

impl Coordinator {
    /// Queues a request in a stage, and returns the id for [`Coordinator::resume`]. The id is
    /// stable across stages, so it reflects arrival order.
    pub(crate) fn wait_in_stage(
        &mut self,
        cx: &mut NodeContext,
        mut request_cx: RequestContext,
        header: Header,
        request: Request,
        stage: Stage,
    ) -> RequestId {
        let waiting = WaitingRequest {
            stage,
            header,
            request,
        };
        let id = *request_cx.waiting_id.get_or_insert_with(|| cx.fresh_id());
        self.insert(id, request_cx, RequestKind::Waiting(Box::new(waiting)));
        id
    }

    /// Removes and returns the oldest request in [`Stage::Clock`], unless it must keep waiting.
    pub(crate) fn pop_clock_waiter(&mut self, cx: &NodeContext) -> Option<RequestId> {
        if self.clock_waiters.is_empty() || cx.clock_correction.is_pending() || cx.awaits_grant() {
            return None;
        }
        self.clock_waiters.pop_front()
    }

    /// The deadline of an in-flight request.
    pub(crate) fn request_deadline(&self, id: RequestId) -> Option<Time> {
        self.requests
            .get(&id)
            .map(|state| state.request_cx.deadline)
    }
}
