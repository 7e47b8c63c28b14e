//! Handles replicas that reject a write or disconnect: retries, or falls back to a hint. Merges are
//! idempotent, so a duplicate is harmless.

use std::time::Duration;

use quorate_causal::DotSet;
use quorate_protocol::{QuorumFailureCause, Rejection, RequestId, Route};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::context::NodeContext;
use crate::coordinator::write::messages::send_to_primary;
use crate::coordinator::write::sloppy::needs_hint;
use crate::coordinator::{ATTEMPTS_MAX, Coordinator, Timer};

/// The retry delay for a write to a replica that is bootstrapping or reports a layout mismatch.
const RESEND_PAUSE: Duration = Duration::from_millis(200);
/// The number of attempts without a delay, per primary that reports a layout mismatch. A node
/// accepts a newer layout only after its cleanup, so exchanging layouts may not resolve the
/// mismatch.
pub(crate) const IMMEDIATE_ATTEMPTS_MAX: u32 = 4;

impl Coordinator {
    /// Handles a node's rejection of a write.
    pub(super) fn on_write_rejected(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        from: NodeId,
        rejection: &Rejection,
    ) {
        let Some(write) = self.write_state_mut(id) else {
            return;
        };
        let is_primary = !write.fallbacks.contains(from);
        match rejection {
            // The write is retried once the nodes have exchanged their layouts. If that does not
            // help, the retries slow down, and a fallback stores a hint meanwhile.
            Rejection::LayoutMismatch { .. } if is_primary => {
                write.on_wrong_layout(from);
                if write.has_exhausted_attempts(from, IMMEDIATE_ATTEMPTS_MAX) {
                    self.resend_write_later(cx, id, from);
                    self.request_hint(cx, id, from);
                }
                return cx.on_wrong_layout(from);
            }
            Rejection::Recovering(_)
                if is_primary
                    && write.prefers_primaries
                    && cx.is_new_on(write.target.vnode, from) =>
            {
                return self.resend_write_later(cx, id, from);
            }
            // Retry later, because a replica that is being rebuilt must verify the resent chunks of
            // operation ids before it accepts them.
            Rejection::Recovering(_) if is_primary && write.has_resent_chunks(from) => {
                return self.resend_write_later(cx, id, from);
            }
            Rejection::HintsFull { .. } => cx.emit(Event::HintRejected),
            _ => {}
        }
        write.rejected_for = write
            .rejected_for
            .max(Some(QuorumFailureCause::from_rejection(rejection)));
        self.mark_write_failed(id, from);
        if needs_hint(rejection) {
            self.request_hint(cx, id, from);
        }
    }

    /// Handles the loss of a node, which may be a primary, fallback or relay of the write.
    pub(crate) fn on_write_replica_lost(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        node: NodeId,
    ) {
        let Some(write) = self.write_state(id) else {
            return;
        };
        let relayed = write.relays.relayed_by(node).collect();
        // A replica that has left with a retired layout still confirms its permission (rule R19).
        let may_still_confirm = write.target.token_for(node).is_some()
            && write.was_sent_to(node)
            && cx.layouts.node(node).is_none();
        if !write.has_acknowledged(node) && !may_still_confirm {
            self.mark_write_failed(id, node);
            self.request_hint(cx, id, node);
        }
        self.send_directly(cx, id, relayed);
    }

    /// Sends a write to one primary after the fan-out: as a retry, past a failed relay, or because
    /// a new layout has added the node.
    pub(crate) fn send_write_to(&mut self, cx: &mut NodeContext, id: RequestId, node: NodeId) {
        self.send_missing_items(cx, id, node, &DotSet::new());
    }

    /// Like [`Coordinator::send_write_to`], but omits the trimmed items already `present` on
    /// `node`.
    pub(super) fn send_missing_items(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        node: NodeId,
        present: &DotSet,
    ) {
        let Some((request_cx, write)) = self.write_request_mut(id) else {
            return;
        };
        if !write.is_written() {
            return;
        }
        let is_exhausted = write.has_exhausted_attempts(node, ATTEMPTS_MAX);
        write.mark_sent(node);
        let merge = write.to_untrimmed_merge(Route::default(), present);
        let mut changes = merge.changes.iter();
        if changes.any(|change| cx.has_purged_or_lost(merge.vnode, change)) {
            // The value was deleted meanwhile. A retry or a hint would resurrect it.
            self.mark_write_failed(id, node);
        } else if is_exhausted || !cx.is_up(node) {
            self.mark_write_failed(id, node);
            self.request_hint(cx, id, node);
        } else {
            let promotions = write.promotions(node);
            let message_id = if promotions == 0 { id } else { cx.fresh_id() };
            send_to_primary(cx, message_id, request_cx, &write.target, node, merge);
            if promotions > 0 {
                self.follow_ups.insert(message_id, (id, promotions));
            }
        }
    }

    /// Schedules a retry for a replica that needs time to accept a write. For example, a
    /// bootstrapping replica must first check the values of the write's pre-read that it has not
    /// copied yet.
    fn resend_write_later(&mut self, cx: &NodeContext, id: RequestId, node: NodeId) {
        if let Some(write) = self.write_state_mut(id) {
            write.on_wrong_layout(node);
            let at = *write.resend_at.get_or_insert(cx.now.after(RESEND_PAUSE));
            self.timers.insert((at, id, Timer::Resend));
        }
    }

    /// Retries a write on the replicas that rejected it temporarily.
    pub(crate) fn resend_write(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(write) = self.write_state_mut(id) else {
            return;
        };
        write.resend_at = None;
        let mut rejected = cx.primaries(write.target.vnode);
        rejected.retain(|node| write.had_wrong_layout(*node));
        for node in rejected {
            self.send_write_to(cx, id, node);
        }
        self.advance_write(cx, id);
    }
}
