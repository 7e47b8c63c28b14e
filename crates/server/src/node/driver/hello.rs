//! Begins each connection between two nodes with a [`Hello`] in both directions, by which a node
//! detects that it was reverted to a snapshot (rule R20).
//!
//! *Invariant:* a node sends no data before it has checked its peer's hello. On an outbound
//! connection, it waits for the hello. On an inbound one, it rejects requests that overtake it.

use quorate_node::Input;
use quorate_protocol::{Hello, Message};
use quorate_storage::FeatureLevel;
use quorate_transport::Sender;

use super::membership::send_revocations;
use super::{Driver, Stop};
use crate::node::event::{ConnectionId, Direction};

const REVERTED: &str = "node was reverted to a snapshot";

impl Driver<'_> {
    pub(super) fn on_connection(&mut self, id: ConnectionId, direction: Direction, sender: Sender) {
        // Ignore a peer that was revoked since the handshake. The endpoint closes its connection.
        if sender.peer_name().is_revoked(self.removal.revocations()) {
            return;
        }
        if let Err(reason) = self.removal.revoke_earlier_generations(sender.peer_name()) {
            return sender.close(&reason);
        }
        self.execute_removal_actions();
        send_revocations(&self.removal, &sender);
        let node = direction.node();
        if node.is_some() && self.node.has_reverted() {
            return sender.close(REVERTED);
        }
        let knows_hello = sender.feature_level() >= Some(FeatureLevel::SECOND.number);
        self.peers.open(self.clock.now(), id, direction, sender);
        self.execute_peer_actions();
        match node {
            Some(node) if knows_hello => self.send_frame(id, self.node.hello_for(node).encode()),
            Some(_) => self.use_connection(id),
            None if self.pending.is_draining() => self.send_frame(id, Message::STOPPING.encode()),
            None => {}
        }
        if self.is_starting {
            self.update_readiness();
        }
    }

    pub(super) fn on_hello(&mut self, id: ConnectionId, hello: Hello) {
        let Some(node) = self.peers.get(id).and_then(|link| link.direction.node()) else {
            return self.close_for_violation(id, "unexpected hello on a client connection");
        };
        self.handle_input(Input::Hello(node, hello));
        if !self.node.has_reverted() {
            return self.use_connection(id);
        }
        self.peers.close_nodes(self.clock.now(), REVERTED);
        self.execute_peer_actions();
        self.stop.get_or_insert(Stop::Reopen);
    }

    fn use_connection(&mut self, id: ConnectionId) {
        let is_in_roster = |node| self.roster.names().contains_key(&node);
        match self.peers.on_hello(self.clock.now(), id, is_in_roster) {
            Ok(()) => self.execute_peer_actions(),
            Err(violation) => self.close_for_violation(id, violation),
        }
    }
}
