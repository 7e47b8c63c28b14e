//! Connects the lifecycle state machine (`context::lifecycle`) with layout Paxos and anti-entropy.

use quorate_protocol::{
    HandshakeRequest, HandshakeResponse, LifecycleState, MaintenanceReply, ReplicaReply,
};
use quorate_ring::NodeId;

use crate::api::StartCommand;
use crate::context::Waiter;
use crate::node::Node;

impl Node {
    /// The lifecycle state of this node.
    #[must_use]
    pub fn state(&self) -> LifecycleState {
        self.cx.state()
    }

    /// The command that would start this node without an intact peer. `None` unless it is a
    /// [waiting](LifecycleState::Waiting) member of its layout.
    #[must_use]
    pub fn awaited_command(&self) -> Option<StartCommand> {
        self.cx.awaited_command()
    }

    /// Whether this node's lifecycle state is on disk. Once it is, the driver need not repeat
    /// [`Config::is_founder`](crate::Config::is_founder) or a [`StartCommand`] after a crash.
    #[must_use]
    pub fn is_lifecycle_durable(&self) -> bool {
        self.cx.is_lifecycle_durable()
    }

    /// Applies a change that may affect the lifecycle, and performs the resulting transitions.
    /// After a loss of state, all vnodes restart their exchanges.
    pub(crate) fn update_lifecycle(&mut self, change: impl FnOnce(&mut Self)) {
        let losses = self.cx.replica.disk.rollback().losses();
        change(self);
        self.cx.advance_lifecycle();
        if self.cx.replica.disk.rollback().losses() > losses {
            self.anti_entropy.restart_exchanges(&mut self.cx);
            self.anti_entropy
                .schedule_comparisons(&mut self.cx, |_, _| true);
            self.cx.send_handshakes();
        }
    }

    /// Performs the transitions that elapsed time or a new layout allows, and sends any missing
    /// handshakes.
    pub(crate) fn continue_lifecycle(&mut self) {
        self.update_lifecycle(|node| node.cx.send_handshakes());
    }

    /// Responds to a handshake in any lifecycle state. Otherwise nodes that have all lost power
    /// would wait for each other.
    pub(crate) fn on_handshake(&mut self, waiter: Waiter, request: &HandshakeRequest) {
        let Waiter::Peer(from, _) = waiter else {
            return;
        };
        let (mut response, needs_sync) = match self.cx.build_handshake_response(from, request) {
            Ok(prepared) => prepared,
            Err(rejection) => return self.cx.reply(waiter, ReplicaReply::Rejected(rejection)),
        };
        response.promise = self.membership.next_promise(&self.cx).cloned();
        let reply = ReplicaReply::Maintenance(Box::new(MaintenanceReply::Handshake(response)));
        if !needs_sync {
            self.cx.reply(waiter, reply);
        } else if let Some((waiter, reply)) =
            self.cx.replica.disk.reply_when_all_synced(reply, waiter)
        {
            self.cx.reply(waiter, reply);
        }
    }

    pub(crate) fn on_handshake_response(&mut self, from: NodeId, mut response: HandshakeResponse) {
        if let Some(promise) = response.promise.take()
            && self
                .membership
                .adopt_promise(&mut self.cx, promise)
                .is_err()
        {
            return;
        }
        self.update_lifecycle(|node| node.cx.on_handshake_response(from, response));
        self.resume_schema_waiters();
    }
}
