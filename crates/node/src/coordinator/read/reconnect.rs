//! A grace period for reads that have lost the connections to their replicas.
//!
//! When a node is paused, for example by a debugger or a VM migration, its peers close their
//! connections. It loses all of them on resuming, and reconnects about 50 ms later. A read accepted
//! in that window would fail although every node is healthy, so it waits for a reconnect and
//! retries.
//!
//! Only reads wait, because they are idempotent. A write that loses its replicas fails immediately
//! with an unknown outcome.

use quorate_protocol::RequestId;
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::context::NodeContext;
use crate::coordinator::{Coordinator, RequestKind, Timer};
use crate::time::Time;

impl RequestKind {
    /// The end of the request's grace period, if it is waiting for a reconnect.
    pub(crate) fn reconnect_deadline(&self) -> Option<Time> {
        match self {
            RequestKind::Read(read) => read.reconnect_deadline,
            RequestKind::Forward(forward) => forward.reconnect_deadline,
            _ => None,
        }
    }
}

impl Coordinator {
    /// Makes a blocked request wait for a reconnect if it is eligible, and returns whether it now
    /// waits. The grace period starts when first needed, and is never extended.
    pub(crate) fn try_wait_for_reconnect(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return false;
        };
        let (may_wait, reconnect_deadline) = match &mut state.kind {
            RequestKind::Read(read) => {
                (read.may_wait_for_reconnect(), &mut read.reconnect_deadline)
            }
            RequestKind::Forward(forward) => (
                forward.may_wait_for_reconnect(),
                &mut forward.reconnect_deadline,
            ),
            _ => return false,
        };
        let at = *reconnect_deadline.get_or_insert(now.after(cx.config.limits.reconnect_grace));
        let waits = may_wait && at > now;
        if waits {
            // The timer may be set past the request deadline, because completing the request
            // cancels it.
            self.timers.insert((at, id, Timer::Reconnect));
        }
        waits
    }

    /// Fails a request that still cannot make progress at the end of its grace period.
    pub(crate) fn on_reconnect_timeout(&mut self, cx: &mut NodeContext, id: RequestId) {
        let response = match self.requests.get(&id).map(|state| &state.kind) {
            Some(RequestKind::Read(read)) if read.quorum_state() == QuorumState::Unreachable => {
                read.quorum_failure(QuorumFailure::Unreachable)
            }
            Some(RequestKind::Forward(forward)) if forward.current_coordinator().is_none() => {
                forward.quorum_failure(QuorumFailure::Unreachable)
            }
            _ => return,
        };
        self.finish(cx, id, response);
    }

    /// Handles a reconnect: reads that still need replies query the node, and forwarded requests
    /// without a candidate look for one again.
    pub(crate) fn on_reconnect(&mut self, cx: &mut NodeContext, node: NodeId) {
        let ids: Vec<RequestId> = self
            .requests
            .iter()
            .filter(|(_, state)| {
                matches!(state.kind, RequestKind::Read(_) | RequestKind::Forward(_))
            })
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            match self.requests.get_mut(&id).map(|state| &mut state.kind) {
                Some(RequestKind::Read(read)) => {
                    let was_blocked = read.quorum_state() == QuorumState::Unreachable;
                    read.on_reconnect(node);
                    if was_blocked {
                        cx.emit(Event::ReadResumedAfterReconnect);
                    }
                    self.advance_read(cx, id);
                }
                Some(RequestKind::Forward(forward)) => {
                    let was_blocked = forward.on_reconnect(node);
                    if was_blocked && self.try_next_coordinator(cx, id) {
                        cx.emit(Event::ReadResumedAfterReconnect);
                    }
                }
                _ => {}
            }
        }
    }
}
