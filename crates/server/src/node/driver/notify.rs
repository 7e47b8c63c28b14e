//! Serves long polls from this node's notification backlogs, and forwards the long polls of its
//! HTTP and Redis clients to other nodes.

use std::collections::HashMap;

use quorate_node::{Caller, Node, Output, Time};
use quorate_notify::BacklogTable;
use quorate_protocol::{Header, Message, NotifyAction, Principal, Rejection, RequestId, Response};
use quorate_ring::NodeId;
use tokio::sync::oneshot;

use super::clock::uptime;
use crate::node::environment::Environment;

/// The state of watches and pub/sub on this node.
pub(super) struct Notifications {
    backlogs: BacklogTable<Caller>,
    /// The requests that this node has forwarded to peers on behalf of its frontends.
    forwarded: HashMap<RequestId, (NodeId, oneshot::Sender<Response>)>,
    forwarded_total: u64,
}

impl Notifications {
    pub(super) fn new(env: &Environment<'_>) -> Self {
        Notifications {
            backlogs: BacklogTable::new(rand::random(), env.config.notify_backlog_bytes),
            forwarded: HashMap::new(),
            forwarded_total: 0,
        }
    }

    /// Registers a forwarded request, and returns its id. Ids count down from `u64::MAX`, because
    /// the sans-I/O node uses the lower half of the id range.
    pub(super) fn add_forwarded(
        &mut self,
        node: NodeId,
        response_to: oneshot::Sender<Response>,
    ) -> RequestId {
        self.forwarded_total += 1;
        let id = RequestId(u64::MAX - self.forwarded_total);
        self.forwarded.insert(id, (node, response_to));
        id
    }

    /// Delivers a response to the frontend that is waiting for it. Any other message is returned
    /// unchanged.
    pub(super) fn take_response(&mut self, message: Message) -> Option<Message> {
        match message {
            Message::Response(id, response) if id.0 >= u64::MAX - self.forwarded_total => {
                let (_, response_to) = self.forwarded.remove(&id)?;
                // Ignore send errors, because the frontend may have stopped waiting.
                let _ = response_to.send(response);
                None
            }
            message => Some(message),
        }
    }

    /// Cancels the requests that were forwarded on a lost connection.
    pub(super) fn cancel_forwarded(&mut self, lost: NodeId) {
        self.forwarded.retain(|_, (node, _)| *node != lost);
    }

    /// Forgets abandoned requests, and updates the metrics. Call this once a second.
    pub(super) fn sweep(&mut self, env: &Environment<'_>) {
        self.forwarded
            .retain(|_, (_, response_to)| !response_to.is_closed());
        env.metrics.notify.update(&self.backlogs.stats());
    }

    /// Handles a request for this node's backlogs.
    pub(super) fn submit(
        &mut self,
        env: &Environment<'_>,
        now: Time,
        caller: Caller,
        header: &Header,
        action: NotifyAction,
    ) {
        let payer = Principal::quota_owner(&header.principals);
        let is_exhausted = self
            .backlogs
            .submit_with_credential(uptime(now), payer, caller, action);
        if is_exhausted && let Some(payer) = payer {
            env.record_limit_hit(payer, "notification backlogs");
        }
    }

    pub(super) fn on_changed(&mut self, now: Time, bucket: &str, key: String) {
        self.backlogs.record_change(uptime(now), bucket, key);
    }

    /// Queues the responses to long polls, and tells the sans-I/O node which buckets have
    /// listeners.
    pub(super) fn respond(
        &mut self,
        env: &Environment<'_>,
        now: Time,
        is_stopping: bool,
        node: &mut Node,
        outputs: &mut Vec<Output>,
    ) {
        let layout = node.described_layout();
        // Close the backlogs if this node is not in the layout, because listeners poll only its
        // nodes.
        let is_outside_layout = layout.node(env.checked.id).is_none();
        self.backlogs.set_closed(is_stopping || is_outside_layout);
        let responses = self
            .backlogs
            .take_responses(uptime(now), layout.version(), |b| node.generation_of(b));
        for (caller, response) in responses {
            if response == Response::Rejected(Rejection::Overloaded) {
                env.metrics.notify_rejections.notify_rejected.inc();
            }
            outputs.push(Output::Response(caller, response));
        }
        if let Some(buckets) = self.backlogs.take_watched_buckets() {
            node.listen_to(buckets);
        }
    }

    /// Whether the subscribers of a stopping node have polled their last messages.
    pub(super) fn is_drained(&self) -> bool {
        self.backlogs.is_drained()
    }
}
