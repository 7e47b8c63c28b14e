//! The open connections of a node, and which peers are up, as a sans-I/O state machine.
//!
//! Requests to a peer use the outbound connection. Responses use an inbound connection. A peer is
//! up from the hello on its outbound connection, until that is closed or silent (`liveness`).
//!
//! *Invariant:* for each peer, [`Action::Up`] alternates with [`Action::Down`] or
//! [`Action::Replaced`].

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use quorate_node::{SmallMap, Time};
use quorate_protocol::{Message, RequestId};
use quorate_ring::NodeId;
use quorate_transport::{CloseReason, Identity, Sender, Timers};
use rustc_hash::FxHashMap;

use crate::node::event::{ConnectionId, Direction};

mod liveness;
#[cfg(test)]
mod tests;

use liveness::{Expectation, PathStats, Trackers, track};

/// What the driver must do after an input, before it passes anything else to the sans-I/O node.
pub(crate) enum Action<S = Sender> {
    /// Send a keep-alive.
    Ping(S),
    /// Close the connection, and send this reason to the peer.
    Close(S, String),
    /// The peer takes requests on this connection.
    Up(NodeId, S),
    /// The peer is down for this reason. Its outstanding requests are lost.
    Down(NodeId, String),
    /// The peer's outstanding requests are lost, because a new connection replaces theirs.
    Replaced(NodeId),
    /// An inbound connection from a node has ended.
    InboundLost(ConnectionId),
    /// A client's connection has ended.
    ClientLost(ConnectionId),
}

/// An open connection.
pub(crate) struct Link<S = Sender> {
    pub(crate) direction: Direction,
    pub(crate) sender: S,
    pub(crate) opened_at: Time,
    /// The name in the certificate, if the peer is a client.
    pub(crate) credential: Option<Arc<str>>,
    /// Whether the peer is a node whose hello has not arrived yet.
    pub(crate) awaits_hello: bool,
}

/// All open connections, and their failure detector. It only reads the statistics of a sender `S`.
///
/// *Invariant:* `dialled` and `accepted` contain only connections in `links`.
pub(crate) struct PeerTable<S = Sender> {
    links: FxHashMap<ConnectionId, Link<S>>,
    /// The outbound connections of the peers that are up.
    dialled: SmallMap<NodeId, ConnectionId>,
    /// The connection for responses to each peer: the one that carried the peer's last request, or
    /// the peer's first connection if it has sent no request.
    accepted: SmallMap<NodeId, ConnectionId>,
    trackers: Trackers,
    timers: Timers,
    /// When the next keep-alives are due.
    ping_at: Time,
    actions: Vec<Action<S>>,
}

impl<S: PathStats> PeerTable<S> {
    pub(crate) fn new() -> Self {
        PeerTable {
            links: FxHashMap::default(),
            dialled: SmallMap::new(),
            accepted: SmallMap::new(),
            trackers: Trackers::default(),
            timers: Timers::LAN,
            ping_at: Time::default(),
            actions: Vec::new(),
        }
    }

    pub(crate) fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    /// Returns the actions that the inputs since the last call have caused, in order.
    pub(crate) fn take_actions(&mut self) -> Vec<Action<S>> {
        std::mem::take(&mut self.actions)
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&Link<S>> {
        self.links.get(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ConnectionId, &Link<S>)> {
        self.links.iter().map(|(id, link)| (*id, link))
    }

    /// The connections with clients.
    pub(crate) fn clients(&self) -> impl Iterator<Item = ConnectionId> {
        self.iter()
            .filter(|(_, link)| link.direction.node().is_none())
            .map(|(id, _)| id)
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.dialled.contains_key(&node)
    }

    /// The connection for requests to the peer.
    pub(crate) fn dialled(&self, node: NodeId) -> Option<ConnectionId> {
        self.dialled.get(&node).copied()
    }

    pub(crate) fn dialled_link(&self, node: NodeId) -> Option<&Link<S>> {
        self.get(self.dialled(node)?)
    }

    /// The peers that are up, with their connections for requests.
    pub(crate) fn all_dialled(&self) -> impl Iterator<Item = (NodeId, ConnectionId)> {
        self.dialled.iter().map(|(node, id)| (*node, *id))
    }

    /// The connection for responses to the peer.
    pub(crate) fn accepted(&self, node: NodeId) -> Option<ConnectionId> {
        self.accepted.get(&node).copied()
    }

    /// Sends further responses to the peer on the given connection, which must be open.
    pub(crate) fn respond_on(&mut self, node: NodeId, id: ConnectionId) {
        self.accepted.insert(node, id);
    }

    // ---- Opening and closing ----

    pub(crate) fn open(&mut self, now: Time, id: ConnectionId, direction: Direction, sender: S) {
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
        let node = direction.node();
        let link = Link {
            direction,
            sender,
            opened_at: now,
            credential,
            awaits_hello: node.is_some(),
        };
        self.links.insert(id, link);
        // The peer may have restarted, or abandoned its older connections during a partition. It
        // may also fail before its hello arrives.
        if let Some(node) = node {
            self.probe(now, node);
        }
    }

    /// Starts using a connection with a node. An error is the peer's protocol violation.
    pub(crate) fn on_hello(
        &mut self,
        now: Time,
        id: ConnectionId,
        is_in_roster: impl FnOnce(NodeId) -> bool,
    ) -> Result<(), &'static str> {
        let Some(link) = self.links.get_mut(&id) else {
            return Ok(());
        };
        link.awaits_hello = false;
        let Direction::Dialled(node) = link.direction else {
            return Ok(());
        };
        let sender = link.sender.clone();
        if self.dialled(node) == Some(id) {
            return Err("unexpected second hello");
        }
        // The node may have been removed from the roster during the dial.
        if !is_in_roster(node) {
            self.close(now, id, "node removed from layout");
            return Ok(());
        }
        if let Some(older) = self.dialled.insert(node, id) {
            self.links.remove(&older);
            self.actions.push(Action::Replaced(node));
        }
        self.actions.push(Action::Up(node, sender));
        Ok(())
    }

    /// Removes a connection that is closed, unless it was already removed.
    pub(crate) fn remove(&mut self, now: Time, id: ConnectionId, reason: &dyn Display) {
        let Some(Link { direction, .. }) = self.links.remove(&id) else {
            return;
        };
        match direction {
            Direction::Dialled(node) if self.dialled(node) == Some(id) => {
                self.dialled.remove(&node);
                self.probe(now, node);
                self.actions.push(Action::Down(node, reason.to_string()));
            }
            Direction::Dialled(_) => {}
            Direction::Accepted(Identity::Node(node)) => {
                let node = NodeId(node);
                if self.accepted(node) == Some(id) {
                    self.accepted.remove(&node);
                    // Send further responses on the newest remaining connection. This may be the
                    // wrong one if an abandoned dial finished its handshake late, but the peer's
                    // next request corrects the choice.
                    let rest = self.iter().filter(|(_, link)| link.direction == direction);
                    if let Some(newest) = rest.map(|(id, _)| id).max() {
                        self.accepted.insert(node, newest);
                    }
                }
                self.actions.push(Action::InboundLost(id));
            }
            Direction::Accepted(Identity::Client(_)) => self.actions.push(Action::ClientLost(id)),
        }
    }

    /// Closes and removes a connection.
    pub(crate) fn close(&mut self, now: Time, id: ConnectionId, reason: &str) {
        if let Some(link) = self.links.get(&id) {
            let sender = link.sender.clone();
            self.actions.push(Action::Close(sender, reason.to_owned()));
            self.remove(now, id, &CloseReason::Local(reason.to_owned()));
        }
    }

    /// Closes the connection for requests to a peer, if it is up.
    pub(crate) fn close_dialled(&mut self, now: Time, node: NodeId, reason: &str) {
        if let Some(id) = self.dialled(node) {
            self.close(now, id, reason);
        }
    }

    /// Closes all connections with nodes.
    pub(crate) fn close_nodes(&mut self, now: Time, reason: &str) {
        let links = self
            .iter()
            .filter(|(_, link)| link.direction.node().is_some());
        for id in links.map(|(id, _)| id).collect::<Vec<_>>() {
            self.close(now, id, reason);
        }
    }

    pub(crate) fn into_senders(self) -> impl Iterator<Item = S> {
        self.links.into_values().map(|link| link.sender)
    }

    // ---- Failure detection ----

    pub(crate) fn timers(&self) -> Timers {
        self.timers
    }

    /// The timers apply to open connections from the next check.
    pub(crate) fn set_timers(&mut self, timers: Timers) {
        self.timers = timers;
    }

    /// How long this node can be silent before every peer that is waiting for it has timed out.
    pub(crate) fn max_tolerated_silence(&self) -> Duration {
        self.timers.max_idle + self.timers.keep_alive
    }

    /// Tracks the connection to an idle peer until it responds to `message`, or until it receives
    /// the message if no response is expected.
    pub(crate) fn on_send(
        &mut self,
        now: Time,
        to: NodeId,
        message: &Message,
        monitored: &BTreeSet<NodeId>,
        default_timeout: Duration,
    ) {
        let Some(expected) = Expectation::of(message, default_timeout) else {
            return;
        };
        for node in expected.behind_relay.iter().chain([&to]) {
            if !monitored.contains(node)
                && let Some(id) = self.dialled(*node)
            {
                let tracker = track(&mut self.trackers, now, id, &self.links[&id].sender);
                if let Some(request) = expected.response {
                    tracker.await_response(request, now.after(expected.timeout));
                }
            }
        }
    }

    pub(crate) fn on_response(&mut self, id: ConnectionId, request: RequestId) {
        if let Some(tracker) = self.trackers.get_mut(&id) {
            tracker.on_response(request);
        }
    }

    /// Restarts a connection's timeout when frames arrive, without waiting for the next check.
    pub(crate) fn on_frames(&mut self, now: Time, id: ConnectionId) {
        if let Some(tracker) = self.trackers.get_mut(&id)
            && let Some(link) = self.links.get(&id)
        {
            tracker.try_advance_packet_count(now, &link.sender);
        }
    }

    /// Probes all connections with a node. Their timeouts start at `since`.
    pub(crate) fn probe(&mut self, since: Time, node: NodeId) {
        for (id, link) in &self.links {
            if link.direction.node() == Some(node) {
                let since = since.max(link.opened_at);
                track(&mut self.trackers, since, *id, &link.sender);
                self.actions.push(Action::Ping(link.sender.clone()));
            }
        }
    }

    /// Sends the keep-alives that are due, and closes the connections whose peers are silent.
    /// Returns when the next check is due. `late` is how long ago this one was due.
    pub(crate) fn check(
        &mut self,
        now: Time,
        late: Duration,
        monitored: &BTreeSet<NodeId>,
    ) -> Time {
        let timers = self.timers;
        let is_ping_due = self.ping_at <= now;
        if is_ping_due {
            self.ping_at = now.after(timers.keep_alive);
        }
        for id in monitored.iter().filter_map(|node| self.dialled.get(node)) {
            track(&mut self.trackers, now, *id, &self.links[id].sender);
        }
        let mut check_at = self.ping_at;
        let mut overdue = Vec::new();
        let mut silent = Vec::new();
        self.trackers.retain(|id, tracker| {
            let Some(link) = self.links.get(id) else {
                return false;
            };
            let peer = match link.direction {
                Direction::Dialled(node) => Some(node),
                Direction::Accepted(_) => None,
            };
            let timeout_at = tracker.update(now, late, &link.sender, timers);
            if tracker.is_idle() && !peer.is_some_and(|node| monitored.contains(&node)) {
                return false;
            }
            if timeout_at <= now {
                silent.push((*id, link.sender.clone()));
                return false;
            }
            check_at = check_at.min(timeout_at);
            if is_ping_due {
                self.actions.push(Action::Ping(link.sender.clone()));
                overdue.extend(peer.zip(tracker.try_mark_overdue(now, timers)));
            }
            true
        });
        // Make the peer's inbound connection time out together with the outbound one. A peer that
        // merely stalled then finds its connection closed, and knows that it may have missed writes
        // (rule R17).
        for (node, since) in overdue {
            self.probe(since, node);
        }
        for (id, sender) in silent {
            let reason = CloseReason::Silent;
            self.actions.push(Action::Close(sender, reason.to_string()));
            self.remove(now, id, &reason);
        }
        check_at
    }

    /// Handles a process pause longer than [`PeerTable::max_tolerated_silence`]. Monitored peers
    /// already consider their connections lost, although they still look open here, so the node
    /// closes and redials them before sending requests. The sans-I/O node then probes its idle
    /// peers.
    pub(crate) fn on_process_stall(&mut self, now: Time, monitored: &BTreeSet<NodeId>) {
        for node in monitored {
            self.close_dialled(now, *node, "node was suspended");
        }
    }
}
