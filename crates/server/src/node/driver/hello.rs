//! Begins each connection between two nodes with a [`Hello`] in both directions, by which a node
//! detects that it was reverted to a snapshot (rule R20).
//!
//! *Invariant:* a node sends no data before it has checked its peer's hello. On an outbound
//! connection, it waits for the hello. On an inbound one, it rejects requests that overtake it.

use std::time::Instant;

use quorate_node::Input;
use quorate_protocol::Hello;
use quorate_ring::NodeId;
use quorate_storage::FeatureLevel;
use quorate_transport::Identity;

use super::Driver;
use crate::node::event::ConnectionId;

const REVERTED: &str = "node was reverted to a snapshot";

impl Driver {
    /// Sends the hello on a new connection with another node.
    pub(super) fn greet(&mut self, id: ConnectionId, node: NodeId) {
        if self.node.has_reverted() {
            return self.close_connection(id, REVERTED);
        }
        // The peer may have restarted, or abandoned its older connections during a partition. It
        // may also fail before its hello arrives.
        self.probe_connections(node, Instant::now());
        let level = self
            .connections
            .get(id)
            .and_then(|link| link.sender.feature_level());
        if level < Some(FeatureLevel::SECOND.number) {
            // The peer's version knows no hello.
            return self.use_if_dialled(id);
        }
        self.connections.set_awaits_hello(id, true);
        let _ = self.send_frame(id, self.node.hello_for(node).encode());
    }

    pub(super) fn on_hello(&mut self, id: ConnectionId, hello: Hello) {
        let peer = self.connections.get(id).map(|link| link.sender.peer());
        let Some(&Identity::Node(node)) = peer else {
            return self.close_for_violation(id, "unexpected hello on a client connection");
        };
        self.connections.set_awaits_hello(id, false);
        self.handle_input(Input::Hello(NodeId(node), hello));
        if !self.node.has_reverted() {
            return self.use_if_dialled(id);
        }
        let peers: Vec<_> = self.connections.peers().collect();
        for id in peers {
            self.close_connection(id, REVERTED);
        }
        self.reopen();
    }
}
