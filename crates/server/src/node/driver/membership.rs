//! Applies changes of the membership: rebuilds the roster, passes events to [`Removal`], and
//! executes its actions.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use quorate_access::audit;
use quorate_node::{Node, Output};
use quorate_protocol::{
    Header, LifecycleState, LiveLayouts, Message, Rejection, Request, RequestId, Response,
    Revocations,
};
use quorate_transport::{Identity, Sender, Timers};

use super::Driver;
use crate::config::Network;
use crate::node::environment::Environment;
use crate::node::peers::table::PeerTable;
use crate::node::removal::{Action, DecommissionState, LocalStatus, Removal};
use crate::node::requests::Responder;
use crate::node::revocations::{saved_notices, saved_revocations};
use crate::observe::machine_log::{CommonLine, info_or_debug};

impl Driver<'_> {
    pub(super) fn refresh_roster(&mut self) {
        let env = self.env;
        let layouts = self.node.layouts();
        update_timers(env, layouts, &mut self.peers);
        let book = self.addresses.refresh(env, &self.node, &self.removal);
        let next = self
            .roster
            .rebuild(env, self.clock.now(), layouts, &book, &mut self.peers);
        // Log the closed connections while the roster still has their names.
        self.execute_peer_actions();
        self.node
            .set_same_host_peers(self.roster.publish(env, next));
        self.check_decommission();
        self.update_readiness();
    }

    /// Advances the decommission state machine. Call this after a roster change or a revocation
    /// notice, once a second, and while stopping.
    pub(super) fn check_decommission(&mut self) {
        let notices = self.env.endpoint.take_revocation_notices();
        self.removal.on_notices(&notices);
        let layouts = self.node.layouts();
        self.removal
            .on_layouts(layouts, || self.node.layout_history());
        self.execute_removal_actions();
        let status = LocalStatus {
            certificate: self.env.endpoint.credentials().name().clone(),
            is_starting: self.is_starting,
            is_stopping: self.stop.is_some(),
            has_requests: self.node.in_flight() + self.node.parked() > 0
                || self.pending.admission().has_queued(),
            has_hints: !self.node.pending_hints().is_empty(),
        };
        self.removal
            .advance(Instant::now(), &status, self.node.layouts());
        let is_removed = matches!(self.removal.state(), DecommissionState::Removed(_));
        self.env.handle.access.set_node_removed(is_removed);
        self.execute_removal_actions();
    }

    /// Handles an operator's revoke request.
    pub(super) fn on_revoke(&mut self, response_to: Responder, revoked: &Revocations) {
        let result = self.removal.revoke(revoked, known_layouts(&self.node));
        // This may close the caller's connection, which would drop a pending request.
        self.execute_removal_actions();
        let caller = self.pending.add_uncounted(response_to);
        self.removal
            .retain_callers(|caller| self.pending.contains(caller));
        self.removal.respond_when_saved(caller, result);
        self.execute_removal_actions();
    }

    pub(super) fn on_revocations_saved(&mut self, result: &Result<(), String>) {
        if let (Err(error), false) = (result, self.removal.has_save_failed()) {
            tracing::warn!(node = self.env.config.name, "{error}; retrying");
        }
        self.removal.on_saved(result);
        self.execute_removal_actions();
    }

    pub(super) fn execute_removal_actions(&mut self) {
        for action in self.removal.take_actions() {
            match action {
                Action::Enforce(new) => self.enforce_revocations(&new),
                Action::RequestList(node) => {
                    // A peer that is not connected needs no request, because each new connection
                    // starts with the full revocation list.
                    if let Some(id) = self.peers.dialled(node) {
                        self.send_frame(id, encode_request(Request::Revocations));
                    }
                }
                Action::RequestRevocation(own) => {
                    let frame = encode_request(Request::Revoke(Box::new(own)));
                    let connections: Vec<_> = self.peers.all_dialled().collect();
                    for (_, id) in connections {
                        self.send_frame(id, frame.clone());
                    }
                }
                Action::Respond(caller, result) => {
                    let response = match result {
                        Ok(new) => Response::Revocations(Box::new(new)),
                        Err(reason) => Response::Rejected(Rejection::InvalidArgument(reason)),
                    };
                    self.outputs.push(Output::Response(caller, response));
                }
                Action::ReportState { reconnect } => {
                    log_state(&self.env.config.name, self.removal.state());
                    if reconnect {
                        self.peers.close_nodes(self.clock.now(), "node re-enrolled");
                        self.execute_peer_actions();
                    }
                    self.update_readiness();
                }
            }
        }
    }

    fn enforce_revocations(&mut self, new: &Revocations) {
        let Some(for_nodes) = encode_announcement(new.clone()) else {
            return;
        };
        let for_clients = encode_announcement(new.node_revocations());
        tracing::info!(
            target: audit::TARGET,
            node = self.env.config.name,
            action = "revocation.add",
            resource = audit::bounded(new),
            outcome = "ok",
            "revocation recorded"
        );
        self.env.endpoint.revoke(new);
        self.env.handle.access.revoke(new);
        let links: Vec<_> = self
            .peers
            .iter()
            .map(|(id, link)| {
                (
                    id,
                    link.sender.peer_name().is_revoked(new),
                    link.direction.node(),
                )
            })
            .collect();
        for (id, is_revoked, node) in links {
            if is_revoked {
                // Removing the connection also discards the frames that have already arrived on it.
                self.peers
                    .remove(self.clock.now(), id, &"certificate was revoked");
                self.execute_peer_actions();
            } else if node.is_some() {
                self.send_frame(id, for_nodes.clone());
            } else if let Some(frame) = &for_clients {
                self.send_frame(id, frame.clone());
            }
        }
    }
}

/// Selects the LAN or WAN timers for the live layouts. The endpoint keeps the same timers as the
/// failure detector.
fn update_timers(env: &Environment<'_>, layouts: &LiveLayouts, peers: &mut PeerTable) {
    let auto = Network::auto(&env.checked.own, layouts.all());
    let (timers, network) = match env.config.network.unwrap_or(auto) {
        Network::Lan => (Timers::LAN, "lan"),
        Network::Wan => (Timers::WAN, "wan"),
    };
    if timers != peers.timers() {
        peers.set_timers(timers);
        env.endpoint.set_timers(timers);
        info_or_debug!(
            env.claim_log_line(CommonLine::Timeouts(network)),
            node = env.config.name,
            "using {network} timeouts"
        );
    }
}

/// Loads and enforces the saved revocations. Call this before the endpoint's first connection.
pub(super) fn load_revocations(env: &Environment<'_>) -> Removal {
    let saved = saved_revocations(&env.config.data_dir);
    env.endpoint.revoke(&saved);
    env.handle.access.revoke(&saved);
    Removal::new(&saved, &saved_notices(&env.config.data_dir))
}

/// Encodes the frame that announces revocations, or returns `None` if there are none.
fn encode_announcement(revoked: Revocations) -> Option<Bytes> {
    if revoked.is_empty() {
        return None;
    }
    let response = Response::Revocations(Box::new(revoked));
    Some(Message::Response(RequestId(0), response).encode())
}

fn encode_request(request: Request) -> Bytes {
    Message::Request(RequestId(0), Header::default(), request).encode()
}

/// Returns the live layouts, unless the node is still waiting to learn them from its peers.
pub(super) fn known_layouts(node: &Node) -> Option<&LiveLayouts> {
    (node.state() != LifecycleState::Waiting).then(|| node.layouts())
}

/// Sends the revocation list to a peer. Clients receive only the revoked nodes.
pub(super) fn send_revocations(removal: &Removal, sender: &Sender) {
    let revoked = match sender.peer() {
        Identity::Client(_) => removal.revocations().node_revocations(),
        Identity::Node(_) => removal.revocations().clone(),
    };
    if let Some(frame) = encode_announcement(revoked) {
        // Ignore send errors, because the connection may have closed.
        let _ = sender.send(frame);
    }
}

/// The names and addresses of the revoked nodes that have recently tried to connect.
pub(super) fn revoked_peers(env: &Environment<'_>, removal: &Removal) -> BTreeMap<String, String> {
    let mut peers = BTreeMap::new();
    for (id, address) in env.endpoint.revoked_peers() {
        let name = match removal.past_members().find(|spec| spec.id.0 == id) {
            Some(spec) => spec.name.clone(),
            None => Identity::Node(id).to_string(),
        };
        peers.insert(name, address.to_string());
    }
    peers
}

fn log_state(node: &str, state: &DecommissionState) {
    match state {
        DecommissionState::Enrolled => tracing::info!(node, "node re-enrolled"),
        DecommissionState::Forwarding { .. } => tracing::info!(node, "node has left the cluster"),
        DecommissionState::Draining { .. } => {
            tracing::info!(
                node,
                "delivering remaining hints before certificate revocation"
            );
        }
        DecommissionState::Removed(reason) => tracing::warn!(node, "{reason}"),
    }
}
