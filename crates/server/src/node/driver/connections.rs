//! The open connections of a node: with other nodes, and with clients.
//!
//! Requests to a peer use the outbound connection. Responses use an inbound connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_node::{Input, SmallMap};
use quorate_protocol::Message;
use quorate_ring::NodeId;
use quorate_transport::{CloseReason, Identity, Sender};

use super::Driver;
use super::warnings::PeerWarning;
use crate::node::event::{ConnectionId, Direction};
use crate::observe::machine_log::{CommonLine, info_or_debug};

/// An open connection.
pub(super) struct Link {
    pub(super) direction: Direction,
    pub(super) sender: Sender,
    pub(super) opened_at: Instant,
    /// The name in the certificate, if the peer is a client.
    pub(super) credential: Option<Arc<str>>,
    /// Whether the peer is a node whose hello has not arrived yet.
    pub(super) awaits_hello: bool,
}

/// All open connections.
///
/// *Invariant:* `dialled` and `accepted` contain only connections in `links`.
#[derive(Default)]
pub(super) struct Connections {
    links: HashMap<ConnectionId, Link>,
    /// The connections that this node dialled and on which the peer's hello has arrived, by peer.
    /// The sans-I/O node considers exactly these peers to be up.
    dialled: SmallMap<NodeId, ConnectionId>,
    /// The connection for responses to each peer: the one that carried the peer's last request, or
    /// the peer's first connection if it has sent no request.
    accepted: SmallMap<NodeId, ConnectionId>,
}

impl Connections {
    pub(super) fn get(&self, id: ConnectionId) -> Option<&Link> {
        self.links.get(&id)
    }

    pub(super) fn set_awaits_hello(&mut self, id: ConnectionId, awaits_hello: bool) {
        if let Some(link) = self.links.get_mut(&id) {
            link.awaits_hello = awaits_hello;
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&ConnectionId, &Link)> {
        self.links.iter()
    }

    /// Returns all connections to or from a node.
    pub(super) fn iter_for_node(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (ConnectionId, &Link)> {
        self.links
            .iter()
            .map(|(id, link)| (*id, link))
            .filter(move |(_, link)| *link.sender.peer() == Identity::Node(node.0))
    }

    /// Whether this node has dialled the peer and is connected with it.
    pub(super) fn is_dialled(&self, node: NodeId) -> bool {
        self.dialled.contains_key(&node)
    }

    /// The connection for requests to the peer.
    pub(super) fn dialled(&self, node: NodeId) -> Option<ConnectionId> {
        self.dialled.get(&node).copied()
    }

    /// The connection for responses to the peer.
    pub(super) fn accepted(&self, node: NodeId) -> Option<ConnectionId> {
        self.accepted.get(&node).copied()
    }

    /// The connections that this node dialled, with their peers.
    pub(super) fn all_dialled(&self) -> impl Iterator<Item = (NodeId, ConnectionId)> {
        self.dialled.iter().map(|(node, id)| (*node, *id))
    }

    /// Returns the number of peer connections and of client connections.
    pub(super) fn counts(&self) -> (usize, usize) {
        let clients = self.clients().count();
        (self.links.len() - clients, clients)
    }

    /// The connections with clients.
    pub(super) fn clients(&self) -> impl Iterator<Item = ConnectionId> {
        self.links
            .iter()
            .filter(|(_, link)| is_client(&link.direction))
            .map(|(id, _)| *id)
    }

    /// The connections with other nodes.
    pub(super) fn peers(&self) -> impl Iterator<Item = ConnectionId> {
        self.links
            .iter()
            .filter(|(_, link)| !is_client(&link.direction))
            .map(|(id, _)| *id)
    }

    /// Whether this is a connection with a client.
    pub(super) fn is_client(&self, id: ConnectionId) -> bool {
        self.get(id).is_some_and(|link| is_client(&link.direction))
    }

    /// Sends further responses to the peer on the given connection, which must be open.
    pub(super) fn respond_on(&mut self, node: NodeId, id: ConnectionId) {
        self.accepted.insert(node, id);
    }

    /// Sends further requests to the peer on the given connection, which must be open. Returns true
    /// if it replaces an older one.
    fn request_on(&mut self, node: NodeId, id: ConnectionId) -> bool {
        let replaced = self.dialled.insert(node, id);
        replaced.and_then(|old| self.links.remove(&old)).is_some()
    }

    fn insert(&mut self, id: ConnectionId, direction: Direction, sender: Sender) {
        let mut credential = None;
        match &direction {
            Direction::Dialled(_) => {}
            // Accept a node even if it is in no layout: it may be about to join, or have hints to
            // deliver.
            //
            // Keep sending responses on the peer's older connection, if there is one. The new
            // connection may be a short-lived one for discovery.
            Direction::Accepted(Identity::Node(node)) => {
                self.accepted.entry(NodeId(*node)).or_insert(id);
            }
            Direction::Accepted(Identity::Client(name)) => credential = Some(name.as_str().into()),
        }
        self.links.insert(
            id,
            Link {
                direction,
                sender,
                opened_at: Instant::now(),
                credential,
                awaits_hello: false,
            },
        );
    }

    /// Removes a connection, and returns its direction. Returns `None` if it was already removed,
    /// or if it was dialled and never used.
    fn remove(&mut self, id: ConnectionId) -> Option<Direction> {
        let direction = self.links.remove(&id)?.direction;
        match &direction {
            Direction::Dialled(node) => {
                if self.dialled(*node) != Some(id) {
                    return None;
                }
                self.dialled.remove(node);
            }
            Direction::Accepted(Identity::Node(node)) => {
                let node = NodeId(*node);
                if self.accepted.get(&node) == Some(&id) {
                    self.accepted.remove(&node);
                    // Send further responses on the newest remaining connection. This may be the
                    // wrong one if an abandoned dial finished its handshake late, but the peer's
                    // next request corrects the choice.
                    let rest = self
                        .links
                        .iter()
                        .filter(|(_, link)| link.direction == direction);
                    if let Some(newest) = rest.map(|(id, _)| *id).max() {
                        self.accepted.insert(node, newest);
                    }
                }
            }
            Direction::Accepted(Identity::Client(_)) => {}
        }
        Some(direction)
    }

    /// Closes all connections, and waits up to `timeout` for the peers to receive the queued data.
    pub(super) async fn finish(self, timeout: Duration) {
        let mut finishing = tokio::task::JoinSet::new();
        for link in self.links.into_values() {
            finishing.spawn(async move { link.sender.finish(timeout).await });
        }
        finishing.join_all().await;
    }
}

fn is_client(direction: &Direction) -> bool {
    matches!(direction, Direction::Accepted(Identity::Client(_)))
}

impl Driver {
    pub(super) fn on_connection(&mut self, id: ConnectionId, direction: Direction, sender: Sender) {
        // Ignore a peer that was revoked since the handshake. The endpoint closes its connection.
        if sender.peer_name().is_revoked(self.removal.revocations()) {
            return;
        }
        if let Err(reason) = self.removal.revoke_earlier_generations(sender.peer_name()) {
            return sender.close(&reason);
        }
        self.execute_removal_actions();
        self.send_revocations(&sender);
        let peer = sender.peer().clone();
        self.connections.insert(id, direction, sender);
        match peer {
            Identity::Node(node) => self.greet(id, NodeId(node)),
            Identity::Client(_) if self.stop_deadline.is_some() => {
                let _ = self.send_frame(id, Message::STOPPING.encode());
            }
            Identity::Client(_) => {}
        }
        if self.is_starting {
            self.update_readiness();
        }
    }

    /// Starts sending requests on a connection, if this node has dialled it.
    pub(super) fn use_if_dialled(&mut self, id: ConnectionId) {
        let Some(link) = self.connections.get(id) else {
            return;
        };
        let Direction::Dialled(node) = link.direction else {
            return;
        };
        if self.connections.dialled(node) == Some(id) {
            return self.close_for_violation(id, "unexpected second hello");
        }
        // Close the connection if the node was removed from the roster during the dial.
        if !self.peers.contains_key(&node) {
            return self.close_connection(id, "node removed from layout");
        }
        let address = link.sender.remote_address();
        if self.connections.request_on(node, id) {
            self.relayed.cancel_stale(Some(node));
            self.handle_input(Input::Down(node));
        }
        info_or_debug!(
            self.claim_log_line(CommonLine::Up(node)),
            node = self.config.name,
            peer = self.peers.get(&node),
            %address,
            "up"
        );
        self.same_host.locate(node);
        self.node.set_same_host_peers(self.same_host.report());
        self.handle_input(Input::Up(node));
        self.update_readiness();
    }

    /// Removes a connection that was closed, or that this node has abandoned.
    pub(super) fn remove_connection(&mut self, id: ConnectionId, reason: &dyn std::fmt::Display) {
        let Some(direction) = self.connections.remove(id) else {
            return;
        };
        self.processes.remove(id);
        match direction {
            Direction::Dialled(node) => {
                self.probe_connections(node, Instant::now());
                self.relayed.cancel_stale(Some(node));
                // Rebuild the roster, because the node's address may have changed.
                self.is_roster_stale = true;
                // Colocated nodes stop together, and would report each other.
                let is_expected = self.is_stopping && self.config.machine_log.is_colocated(node);
                info_or_debug!(
                    !is_expected && self.claim_log_line(CommonLine::Down(node, reason.to_string())),
                    node = self.config.name,
                    peer = self.peers.get(&node),
                    %reason,
                    "down"
                );
                self.handle_input(Input::Down(node));
                self.update_readiness();
            }
            Direction::Accepted(Identity::Node(_)) => {}
            Direction::Accepted(Identity::Client(_)) => {
                let callers = self.pending.remove_client(id, |_| true);
                if !callers.is_empty() {
                    self.handle_input(Input::ClientsGone(callers));
                }
            }
        }
    }

    /// Closes the connection of a peer that violated the protocol. Other connections are not
    /// affected.
    pub(super) fn close_for_violation(&mut self, id: ConnectionId, violation: &str) {
        let Some(link) = self.connections.get(id) else {
            return;
        };
        let sender = link.sender.clone();
        let peer = sender.peer().to_string();
        if self
            .warnings
            .should_log(PeerWarning::ProtocolViolation, &peer)
        {
            let address = sender.remote_address();
            tracing::warn!(
                peer,
                %address,
                reason = quorate_access::audit::bounded(violation),
                "closed peer connection: protocol violation"
            );
        }
        self.close_connection(id, violation);
    }

    /// Handles a process pause (suspension or CPU starvation) longer than the peer timeout.
    /// Monitored peers already consider their connections lost, although they still look open here,
    /// so the node closes and redials them before sending requests. The sans-I/O node then probes
    /// its idle peers.
    pub(super) fn on_process_stall(&mut self, stopped: Duration) {
        let node = &self.config.name;
        tracing::warn!(
            node,
            ?stopped,
            "process paused for longer than the peer timeout; reconnecting"
        );
        for node in self.node.monitored().clone() {
            if let Some(id) = self.connections.dialled(node) {
                self.close_connection(id, "node was suspended");
            }
        }
    }

    /// Closes and removes a connection, and sends the reason to the peer.
    pub(super) fn close_connection(&mut self, id: ConnectionId, reason: &str) {
        if let Some(link) = self.connections.get(id) {
            link.sender.close(reason);
        }
        self.remove_connection(id, &CloseReason::Local(reason.to_owned()));
    }
}
