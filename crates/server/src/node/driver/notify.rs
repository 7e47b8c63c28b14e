//! Serves long polls from this node's notification backlogs, and forwards the long polls of its
//! HTTP and Redis clients to other nodes.

use std::collections::HashMap;
use std::time::Duration;

use quorate_node::Output;
use quorate_protocol::{
    Header, Message, NotifyAction, NotifyRequest, POLL_BUCKETS_MAX, Principal, Rejection, Request,
    RequestId, Response,
};
use quorate_ring::NodeId;
use tokio::sync::oneshot;

use super::Driver;
use super::requests::Responder;

/// The notification requests that this node has forwarded to peers on behalf of its frontends.
#[derive(Default)]
pub(super) struct ForwardedRequests {
    requests: HashMap<RequestId, (NodeId, oneshot::Sender<Response>)>,
    count: u64,
}

impl ForwardedRequests {
    /// Registers a request, and returns its id. Ids count down from `u64::MAX`, because the
    /// sans-I/O node uses the lower half of the id range.
    fn insert(&mut self, node: NodeId, response_to: oneshot::Sender<Response>) -> RequestId {
        self.count += 1;
        let id = RequestId(u64::MAX - self.count);
        self.requests.insert(id, (node, response_to));
        id
    }

    /// Delivers a response to the frontend that is waiting for it. Any other message is returned
    /// unchanged.
    pub(super) fn take_response(&mut self, message: Message) -> Option<Message> {
        match message {
            Message::Response(id, response) if id.0 >= u64::MAX - self.count => {
                let (_, response_to) = self.requests.remove(&id)?;
                // Ignore send errors, because the frontend may have stopped waiting.
                let _ = response_to.send(response);
                None
            }
            message => Some(message),
        }
    }

    /// Cancels all abandoned requests, and the requests to `lost`, a node whose connection was
    /// lost.
    pub(super) fn cancel_stale(&mut self, lost: Option<NodeId>) {
        self.requests
            .retain(|_, (node, response_to)| Some(*node) != lost && !response_to.is_closed());
    }
}

impl Driver {
    fn uptime(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Handles a watch or pub/sub request from a local frontend, a peer, or a QUIC client.
    pub(super) fn on_notify_request(
        &mut self,
        response_to: Responder,
        header: Header,
        request: NotifyRequest,
    ) {
        let node = request.node;
        let response_to = match (response_to, self.connections.dialled(node)) {
            (Responder::Frontend { response_to, .. }, Some(connection)) => {
                let id = self.relayed.insert(node, response_to);
                let message = Message::Request(id, header, Request::Notify(request));
                self.track_pending_response(node, &message);
                if let Err(rejection) = self.send_frame(connection, message.encode()) {
                    self.relayed
                        .take_response(Message::Response(id, Response::Rejected(rejection)));
                }
                return;
            }
            (response_to, _) => response_to,
        };
        let caller = self.add_uncounted_request(response_to);
        if node != self.config.id {
            let rejected = Response::Rejected(Rejection::NO_NODE);
            return self.outputs.push(Output::Response(caller, rejected));
        }
        let now = self.uptime();
        let payer = Principal::quota_owner(&header.principals);
        let is_exhausted = self
            .backlogs
            .submit_with_credential(now, payer, caller, request.action);
        if is_exhausted && let Some(payer) = payer {
            self.config
                .throttled_clients
                .record_limit_hit(payer, "notification backlogs");
        }
    }

    /// Removes the buckets that a QUIC client may not read from its long poll. If it may read none
    /// of them, the poll is left unchanged, so that authorization rejects it.
    pub(super) fn retain_readable_buckets(&self, client: &str, request: &mut Request) {
        if let Request::Notify(NotifyRequest { action, .. }) = request
            && let NotifyAction::LongPoll(poll) = action
            && poll.buckets.len() <= POLL_BUCKETS_MAX
        {
            let may_read = |bucket: &String| self.config.access.client_may_read(client, bucket);
            if poll.buckets.iter().any(may_read) {
                poll.buckets.retain(may_read);
            }
        }
    }

    pub(super) fn on_changed(&mut self, bucket: &str, key: String) {
        self.backlogs.record_change(self.uptime(), bucket, key);
    }

    /// Queues the responses to long polls, and tells the sans-I/O node which buckets have
    /// listeners.
    pub(super) fn respond_to_notify_requests(&mut self) {
        let now = self.uptime();
        let node = &mut self.node;
        let layout = node.described_layout();
        // Close the backlogs if this node is not in the layout, because listeners poll only its
        // nodes.
        let is_outside_layout = layout.node(self.config.id).is_none();
        self.backlogs
            .set_closed(self.is_stopping || is_outside_layout);
        let responses = self
            .backlogs
            .take_responses(now, layout.version(), |b| node.generation_of(b));
        for (caller, response) in responses {
            if response == Response::Rejected(Rejection::Overloaded) {
                self.metrics.notify_rejections.notify_rejected.inc();
            }
            self.outputs.push(Output::Response(caller, response));
        }
        if let Some(buckets) = self.backlogs.take_watched_buckets() {
            node.listen_to(buckets);
        }
    }
}
