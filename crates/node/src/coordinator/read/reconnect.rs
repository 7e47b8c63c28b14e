//! A grace period for reads that have lost the connections to their replicas.
//!
//! Suppose that a node was stopped for a while, for example by a debugger, or because its virtual
//! machine moved. Its peers have closed their connections in the meantime, so it loses all of them
//! when it wakes. About 50 ms later, it has new ones. A read that it accepts in between would fail,
//! although all nodes are healthy. So the read waits for a node to reconnect, and asks it again.
//!
//! Only reads wait, because they change nothing and can be sent twice. If a write has lost its
//! replicas, its outcome is unknown, and the client is told so at once.

use quorate_protocol::RequestId;
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::{QuorumFailure, QuorumState};
use crate::context::NodeContext;
use crate::coordinator::{Coordinator, RequestKind, Timer};
use crate::time::Time;

impl RequestKind {
    /// Until when the request waits for a lost node to reconnect, if it waits.
    pub(crate) fn reconnect_deadline(&self) -> Option<Time> {
        match self {
            RequestKind::Read(read) => read.reconnect_deadline,
            RequestKind::Forward(forward) => forward.reconnect_deadline,
            _ => None,
        }
    }
}

impl Coordinator {
    /// Whether a request that cannot go on waits for a lost node to reconnect. The waiting time
    /// begins when a request needs it for the first time, and is not extended.
    pub(crate) fn awaits_reconnect(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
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
            // The timer may be later than the deadline of the request. The end of the request
            // removes it.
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
            Some(RequestKind::Forward(forward)) if forward.at().is_none() => {
                forward.quorum_failure(QuorumFailure::Unreachable)
            }
            _ => return,
        };
        self.finish(cx, id, response);
    }

    /// A node is reachable again. Reads that still need replies ask it. Forwarded requests that
    /// wait for a candidate look for one again.
    pub(crate) fn on_reconnect(&mut self, cx: &mut NodeContext, node: NodeId) {
        let waits =
            |kind: &RequestKind| matches!(kind, RequestKind::Read(_) | RequestKind::Forward(_));
        let waiting = self.requests.iter().filter(|(_, c)| waits(&c.kind));
        let ids: Vec<RequestId> = waiting.map(|(id, _)| *id).collect();
        for id in ids {
            match self.requests.get_mut(&id).map(|c| &mut c.kind) {
                Some(RequestKind::Read(read)) => {
                    let waited = read.quorum_state() == QuorumState::Unreachable;
                    read.on_reconnect(node);
                    if waited {
                        cx.emit(Event::ReadResumedAfterReconnect);
                    }
                    self.advance_read(cx, id);
                }
                Some(RequestKind::Forward(forward)) => {
                    let waited = forward.on_reconnect(node);
                    if waited && self.send_to_next_coordinator(cx, id) {
                        cx.emit(Event::ReadResumedAfterReconnect);
                    }
                }
                _ => {}
            }
        }
    }
}
