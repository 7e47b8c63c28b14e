//! Resends a write after the fan-out: to a new replica, past a failed relay, or to a replica that
//! rejected it temporarily. Merges are idempotent, so a duplicate is harmless.

use std::time::Duration;

use quorate_protocol::{Header, Merge, Message, ReplicaRequest, RequestId, Route};
use quorate_ring::NodeId;

use crate::cluster::latency::RpcKind;
use crate::context::{Local, NodeContext, remaining_ms};
use crate::coordinator::{ATTEMPTS_MAX, Coordinator, RequestKind, Timer};

/// The pause before a write is sent again to a replica that is being bootstrapped.
const RESEND_PAUSE: Duration = Duration::from_millis(200);

impl Coordinator {
    /// Sends a write to one more replica, or to the same one again. This node's own replica must
    /// have made the write already.
    pub(crate) fn send_write_to(&mut self, cx: &mut NodeContext, id: RequestId, node: NodeId) {
        let now = cx.now;
        let (me, version) = (cx.config.me, cx.layouts.version());
        let is_up = cx.is_up(node);
        let Some(state) = self.requests.get_mut(&id) else {
            return;
        };
        let (deadline, trace) = (state.request_cx.deadline, state.request_cx.trace);
        let RequestKind::Write(write) = &mut state.kind else {
            return;
        };
        let Some(changes) = write.changes() else {
            return;
        };
        let is_too_often = write.has_exhausted_attempts(node, ATTEMPTS_MAX);
        write.mark_sent(node);
        let vnode = write.target.vnode;
        let mut all = changes.iter();
        if all.any(|change| cx.is_gone_here(vnode, change)) {
            // Do not ask for a hint. It would bring the value back as well.
            return self.mark_write_failed(id, node);
        }
        if !is_up || is_too_often {
            self.mark_write_failed(id, node);
            return self.request_hint(cx, id, node);
        }
        let request = ReplicaRequest::Merge(Merge {
            vnode,
            changes,
            durable: write.requirements.durable,
            hint_for: None,
            route: Route::default(),
        });
        if node == me {
            return cx.enqueue(Local::Ask(id, request));
        }
        if let Some(peer) = cx.peers.get_mut(&node) {
            peer.stats.asked(now, id, RpcKind::Write);
        }
        let header = Header {
            layout_version: version,
            timeout_ms: remaining_ms(now, deadline),
            trace,
            ..Header::default()
        };
        cx.send(node, Message::Replica(id, header, request));
    }

    /// A replica that is being bootstrapped has refused a write. The write has read first, and
    /// contains values that the replica is about to copy. The replica checks them, and then accepts
    /// the same write.
    pub(crate) fn resend_write_later(&mut self, cx: &NodeContext, id: RequestId, node: NodeId) {
        if let Some(write) = self.write_state_mut(id) {
            write.on_wrong_layout(node);
            let at = *write.resend_at.get_or_insert(cx.now.after(RESEND_PAUSE));
            self.timers.insert((at, id, Timer::Resend));
        }
    }

    /// Sends a write again to the replicas that have refused it for now.
    pub(crate) fn resend_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state_mut(id) else {
            return;
        };
        write.resend_at = None;
        let mut refused = cx.primaries(write.target.vnode);
        refused.retain(|node| write.had_wrong_layout(*node));
        for node in refused {
            self.send_write_to(cx, id, node);
        }
        self.advance_write(cx, id);
    }
}
