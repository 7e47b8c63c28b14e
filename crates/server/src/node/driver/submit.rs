//! Takes the requests of this node's clients through admission control to the sans-I/O node, or to
//! the part of the driver that serves them.

use std::time::Duration;

use quorate_gateway::RequestSource;
use quorate_node::{Input, Output, Time};
use quorate_protocol::{Header, Message, NotifyRequest, Rejection, Request, Response};

use super::{Driver, top};
use crate::node::event::FrontendCall;
use crate::node::requests::{Action, IncomingRequest, Responder, try_deduct_queue_time};

const OVERLOADED: Response = Response::Rejected(Rejection::Overloaded);

impl Driver<'_> {
    /// Handles the requests of a frontend's call.
    pub(super) fn submit_call(&mut self, call: FrontendCall) {
        let since = self.clock.time_at(call.since);
        let mut origin = call.origin.unwrap_or_default();
        for item in call.requests {
            let response_to = Responder::Frontend {
                response_to: item.response_to,
                is_own: call.origin.is_none(),
            };
            self.submit_request(response_to, origin, item.header, item.request, since);
            // The frontend's time counts once per call.
            origin.frontend_time = Duration::ZERO;
        }
    }

    /// Handles a client request that has been queued since `since`.
    pub(super) fn submit_request(
        &mut self,
        response_to: Responder,
        origin: RequestSource,
        header: Header,
        request: Request,
        since: Time,
    ) {
        if let Some(rejection) = self.removal.state().rejection(&request) {
            return self.respond_now(response_to, Response::Rejected(rejection));
        }
        match &request {
            Request::Revocations => {
                let all = Box::new(self.removal.revocations().clone());
                return self.respond_now(response_to, Response::Revocations(all));
            }
            Request::Revoke(revoked) => return self.on_revoke(response_to, revoked),
            Request::Top(top) => {
                let pending = &mut self.pending;
                let rejected = top::start_sample(self.env, response_to, *top, &self.peers, pending);
                return self.outputs.extend(rejected);
            }
            _ => {}
        }
        if let Request::Notify(notify) = request {
            return self.on_notify_request(response_to, header, notify);
        }
        if self.pending.is_sweep_due(self.now) {
            self.end_abandoned_requests();
        }
        if !response_to.is_own() {
            self.env.metrics.record_request(&request);
        }
        if let Some(exempt) =
            self.pending
                .submit(self.now, since, response_to, origin, header, request)
        {
            self.start_request(exempt);
        }
    }

    /// Starts and sheds queued requests, until the rest must wait.
    pub(super) fn admit_pending_requests(&mut self) {
        let metrics = &self.env.metrics;
        while let Some(action) = self.pending.poll(self.now) {
            match action {
                Action::Start(incoming, waited) => {
                    let began = self.now;
                    metrics
                        .work
                        .admission_delay_seconds
                        .0
                        .record_duration(waited);
                    self.start_request(incoming);
                    self.pending.spend_budget(self.now.since(began));
                }
                Action::Shed(caller) => {
                    metrics.delays.requests_shed.inc();
                    self.respond(caller, OVERLOADED);
                    self.read_clock();
                }
            }
        }
    }

    /// Passes a request to the sans-I/O node, unless it is too late or needs too much memory.
    fn start_request(&mut self, mut incoming: IncomingRequest) {
        let caller = incoming.caller;
        let read_bytes = self.node.storage().read_bytes_in_use();
        let Ok(reader) = self.pending.prepare(self.now, &mut incoming, read_bytes) else {
            return self.outputs.push(Output::Response(caller, OVERLOADED));
        };
        self.handle_input_when_connected(Input::Request(caller, incoming.header, incoming.request));
        if let Some(reader) = reader {
            let after = self.node.storage().read_bytes_in_use();
            self.pending
                .charge_read(caller, reader, after.saturating_sub(read_bytes));
        }
    }

    /// Resubmits the requests that have waited for a layout computation, unless their clients have
    /// disconnected or they have timed out.
    pub(super) fn release_held_applies(&mut self) {
        for (since, mut input) in self.new_layouts.take_held() {
            let Input::Request(caller, header, _) = &mut input else {
                unreachable!("only requests need a layout job");
            };
            let waited = self.now.since(since);
            if self.pending.contains(*caller) && try_deduct_queue_time(header, waited) {
                self.handle_input_after_layout_job(input);
            } else {
                self.respond(*caller, OVERLOADED);
            }
        }
    }

    /// Cancels the requests of frontend clients that have disconnected.
    pub(super) fn end_abandoned_requests(&mut self) {
        let abandoned = self.pending.cancel_abandoned(self.now);
        if !abandoned.is_empty() {
            self.handle_input(Input::ClientsGone(abandoned));
        }
    }

    /// Handles a watch or pub/sub request from a local frontend, a peer, or a QUIC client.
    pub(super) fn on_notify_request(
        &mut self,
        response_to: Responder,
        header: Header,
        request: NotifyRequest,
    ) {
        let node = request.node;
        let now = self.clock.now();
        match (response_to, self.peers.dialled(node)) {
            (Responder::Frontend { response_to, .. }, Some(connection)) => {
                let id = self.notifications.add_forwarded(node, response_to);
                let message = Message::Request(id, header, Request::Notify(request));
                let timeout = self.node.default_timeout();
                self.peers
                    .on_send(now, node, &message, self.node.monitored(), timeout);
                if let Err(rejection) = self.try_send_frame(connection, message.encode(), None) {
                    let rejected = Message::Response(id, Response::Rejected(rejection));
                    self.notifications.take_response(rejected);
                }
            }
            (response_to, _) if node != self.env.checked.id => {
                self.respond_now(response_to, Response::Rejected(Rejection::NO_NODE));
            }
            (response_to, _) => {
                let caller = self.pending.add_uncounted(response_to);
                self.notifications
                    .submit(self.env, now, caller, &header, request.action);
            }
        }
    }

    /// Responds to a request directly, without passing it to the sans-I/O node.
    fn respond_now(&mut self, response_to: Responder, response: Response) {
        let caller = self.pending.add_uncounted(response_to);
        self.outputs.push(Output::Response(caller, response));
    }
}
