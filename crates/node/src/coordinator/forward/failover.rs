//! Request forwarding with failover: tries candidate coordinators in order.

use quorate_protocol::{Header, Message, Rejection, RequestId, Response};
use quorate_ring::NodeId;

use crate::api::Event;
use crate::cluster::quorum::{PerReplica, QuorumFailure};
use crate::context::{LocalMessage, NodeContext, remaining_ms};
use crate::coordinator::destination::RoutingConstraints;
use crate::coordinator::explain::ExplainLog;
use crate::coordinator::forward::state::{ForwardAction, ForwardState};
use crate::coordinator::key_request::KeyRequest;
use crate::coordinator::paths::failover_candidates;
use crate::coordinator::waiting::Stage;
use crate::coordinator::{Coordinator, RequestKind};

impl Coordinator {
    /// Forwards a request to the first of these nodes that accepts it.
    pub(crate) fn forward(
        &mut self,
        cx: &mut NodeContext,
        req: Box<KeyRequest>,
        routing: RoutingConstraints,
        candidates: PerReplica<NodeId>,
    ) -> Result<(), Rejection> {
        // Bucket properties determine the replicas and the write owner, but only cluster members
        // are notified of new buckets. A non-member must therefore fetch the bucket table.
        if !cx.buckets.has_name_for(req.target.id)
            && cx.layouts.node(cx.config.me).is_none()
            && let Some(member) = candidates.first()
        {
            cx.retry_bucket_table(*member);
        }
        let mut request_cx = req.request_cx;
        let mut state = ForwardState::new(req.header, req.request, routing, candidates);
        let request = &state.request;
        if request.wants_explanation()
            && let Some((bucket, key)) = request.target()
        {
            // Start a local explanation in case no other node responds. A response from another
            // node contains its own explanation.
            let target = cx.target(bucket, key);
            request_cx.explain_log = Some(Box::new(ExplainLog::for_request(
                cx,
                request_cx.began,
                &target,
                request,
            )));
        }
        cx.emit(Event::Forwarded);
        state.header.layout_version = cx.layouts.version();
        state.header.forwarded = true;
        let is_read = !request.is_write();
        let id = self.start(cx, request_cx, RequestKind::Forward(Box::new(state)));
        if is_read {
            self.hedging.deposit(&cx.config.limits);
        }
        self.try_next_coordinator(cx, id);
        Ok(())
    }

    /// Sends a forwarded request to its next candidate. Returns whether there was one.
    pub(crate) fn try_next_coordinator(&mut self, cx: &mut NodeContext, id: RequestId) -> bool {
        let now = cx.now;
        let Some(state) = self.requests.get_mut(&id) else {
            return false;
        };
        let RequestKind::Forward(forward) = &mut state.kind else {
            return false;
        };
        while let Some(node) =
            forward.next_candidate(|state| failover_candidates(cx, &state.request, state.routing))
        {
            if node == cx.config.me {
                // Check whether this node should decline to propose the request before it
                // coordinates it, because the request cannot fail over afterwards.
                if forward.may_decline()
                    && let Some((bucket, key)) = forward.request.target()
                    && let Err(rejection @ (Rejection::Recovering(_) | Rejection::ClockSkew(_))) =
                        cx.check_should_propose(cx.target(bucket, key).vnode)
                {
                    forward.on_response(node, Response::Rejected(rejection));
                    continue;
                }
                self.coordinate_locally_after_failover(cx, id);
                return true;
            }
            let peer = cx.peers.get_mut(&node);
            if let Some(peer) = peer.filter(|peer| peer.up && peer.stopping_until <= now) {
                forward.sent_at = now;
                peer.stats.on_request(now, id, forward.rpc_kind());
                let header = Header {
                    timeout_ms: remaining_ms(now, state.request_cx.deadline),
                    ..forward.header.clone()
                };
                let message = Message::Request(id, header, forward.request.clone());
                cx.send(node, message);
                if let Some(log) = &mut state.request_cx.explain_log {
                    log.record_forward(now, node);
                }
                self.set_forward_timer(cx, id);
                return true;
            }
            forward.mark_unreachable(node);
        }
        if forward.has_other_layout.is_none() && forward.begin_last_resort() {
            // Use a new id, so that a duplicate of an earlier rejection is not mistaken for the
            // node's new response.
            let state = self.remove_request(cx, id).expect("the request exists");
            let id = self.start(cx, state.request_cx, state.kind);
            return self.try_next_coordinator(cx, id);
        }
        self.on_no_candidate(cx, id);
        false
    }

    /// Handles a request that has exhausted its candidates. It waits for a newer layout or a
    /// reconnect if that may help, and fails otherwise.
    fn on_no_candidate(&mut self, cx: &mut NodeContext, id: RequestId) {
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        let rejection = forward.rejection.take().map(|response| *response);
        let is_wrong_layout = matches!(
            rejection,
            Some(Response::Rejected(Rejection::LayoutMismatch { .. }))
        );
        // If a candidate reported a different layout, wait for that layout, because it may contain
        // reachable replicas.
        if let Some(node) = forward.has_other_layout
            && (is_wrong_layout || cx.is_up(node))
        {
            forward.wrong_layout = true;
            return cx.on_wrong_layout(node);
        }
        if let Some(response) = rejection {
            return self.finish(cx, id, response);
        }
        if forward.may_wait_for_reconnect() {
            let response = forward.quorum_failure(QuorumFailure::Unreachable);
            if !self.try_wait_for_reconnect(cx, id) {
                self.finish(cx, id, response);
            }
            return;
        }
        let rejection = match forward.request.target() {
            Some((bucket, key)) => {
                let target = cx.target(bucket, key);
                forward.routing.locality.no_replica_reachable(cx, &target)
            }
            None => Rejection::NO_NODE,
        };
        self.finish(cx, id, Response::Rejected(rejection));
    }

    /// Coordinates a request locally after all better candidates rejected it or disconnected.
    pub(crate) fn coordinate_locally_after_failover(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
    ) {
        let Some(state) = self.remove_request(cx, id) else {
            return;
        };
        let RequestKind::Forward(forward) = state.kind else {
            return;
        };
        let header = forward.header;
        let request = forward.request;
        let id = self.wait_in_stage(cx, state.request_cx, header, request, Stage::Forwarding);
        cx.enqueue(LocalMessage::Resume(id));
    }

    /// Handles the response to a forwarded request.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut NodeContext,
        from: NodeId,
        id: RequestId,
        response: Response,
    ) {
        let now = cx.now;
        if let Some(peer) = cx.peers.get_mut(&from) {
            let inner = match &response {
                Response::Explained(explained) => explained.response().ok(),
                _ => None,
            };
            let rejection = match inner.as_ref().unwrap_or(&response) {
                Response::Rejected(rejection) => Some(rejection),
                _ => None,
            };
            peer.stats.on_response(now, id, rejection);
        }
        let Some(forward) = self.forward_state_mut(id) else {
            return;
        };
        if forward.is_coordinated_by(from) {
            let is_hedge_response = forward.is_hedge_winner(from);
            let action = forward.on_response(from, response);
            if is_hedge_response && matches!(action, ForwardAction::Respond(_)) {
                cx.emit(Event::HedgeWon);
            }
            self.log_reply(cx, id, from, "response");
            self.advance_forward(cx, id, action);
        }
    }

    /// Carries out the next action for a forwarded request.
    pub(crate) fn advance_forward(
        &mut self,
        cx: &mut NodeContext,
        id: RequestId,
        action: ForwardAction,
    ) {
        match action {
            ForwardAction::Respond(response) => self.finish(cx, id, response),
            ForwardAction::KeepWaiting => {}
            ForwardAction::TryNext => {
                if self.try_next_coordinator(cx, id) {
                    cx.emit(Event::ForwardRetried);
                }
            }
        }
    }

    /// Fails over the requests that were forwarded to a node that went down.
    pub(crate) fn on_coordinator_lost(&mut self, cx: &mut NodeContext, node: NodeId) {
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            if let Some(forward) = self.forward_state_mut(id)
                && forward.is_coordinated_by(node)
            {
                let action = forward.on_disconnect(node);
                self.advance_forward(cx, id, action);
            }
        }
    }
}
