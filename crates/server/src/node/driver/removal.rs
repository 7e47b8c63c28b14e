//! Passes events to [`Removal`], and executes its actions.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use quorate_access::audit;
use quorate_node::{Node, Output};
use quorate_protocol::{
    Header, LifecycleState, LiveLayouts, Message, NonMember, Rejection, Request, RequestId,
    Response, Revocations,
};
use quorate_ring::NodeId;
use quorate_transport::{Identity, Sender};

use super::requests::Responder;
use super::{Driver, DriverConfig};
use crate::node::event::ConnectionId;
use crate::node::peers::gossip;
use crate::node::removal::{Action, DecommissionState, LocalStatus, Removal};
use crate::node::revocations::{save, saved_notices, saved_revocations};

/// Loads and enforces the saved revocations. Call this before the endpoint's first connection.
pub(super) fn load(config: &DriverConfig) -> Removal {
    let saved = saved_revocations(&config.data_dir);
    config.endpoint.revoke(&saved);
    config.access.revoke(&saved);
    Removal::new(&saved, &saved_notices(&config.data_dir))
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
fn known_layouts(node: &Node) -> Option<&LiveLayouts> {
    (node.state() != LifecycleState::Waiting).then(|| node.layouts())
}

impl Driver {
    /// Advances the decommission state machine. Call this after a roster change or a revocation
    /// notice, once a second, and while stopping.
    pub(super) fn check_decommission(&mut self) {
        let notices = self.config.endpoint.take_revocation_notices();
        self.removal.on_notices(&notices);
        let layouts = self.node.layouts();
        self.removal
            .on_layouts(layouts, || self.node.layout_history());
        self.execute_removal_actions();
        let status = LocalStatus {
            certificate: self.config.endpoint.credentials().name().clone(),
            is_starting: self.is_starting,
            is_stopping: self.is_stopping,
            has_requests: self.node.in_flight() + self.node.parked() > 0
                || self.pending.admission.has_queued(),
            has_hints: !self.node.pending_hints().is_empty(),
        };
        self.removal
            .advance(Instant::now(), &status, self.node.layouts());
        let is_removed = matches!(self.removal.state(), DecommissionState::Removed(_));
        self.config.access.set_node_removed(is_removed);
        self.execute_removal_actions();
    }

    /// Handles an operator's revoke request.
    pub(super) fn on_revoke(&mut self, response_to: Responder, revoked: &Revocations) {
        let result = self.removal.revoke(revoked, known_layouts(&self.node));
        // This may close the caller's connection, which would drop a pending request.
        self.execute_removal_actions();
        let caller = self.add_uncounted_request(response_to);
        self.removal
            .retain_callers(|caller| self.pending.contains(caller));
        self.removal.respond_when_saved(caller, result);
        self.execute_removal_actions();
    }

    /// Handles a node's request for its own revocation.
    pub(super) fn on_departure_request(&mut self, node: NodeId, revoked: &Revocations) {
        let layouts = known_layouts(&self.node);
        self.removal.on_departure_request(node, revoked, layouts);
        self.execute_removal_actions();
    }

    pub(super) fn on_revocations_saved(&mut self, result: &Result<(), String>) {
        if let (Err(error), false) = (result, self.removal.has_save_failed()) {
            tracing::warn!(node = self.config.name, "{error}; retrying");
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
                    if let Some(id) = self.connections.dialled(node) {
                        let _ = self.send_frame(id, encode_request(Request::Revocations));
                    }
                }
                Action::RequestRevocation(own) => {
                    let frame = encode_request(Request::Revoke(Box::new(own)));
                    let connections: Vec<_> = self.connections.all_dialled().collect();
                    for (_, id) in connections {
                        let _ = self.send_frame(id, frame.clone());
                    }
                }
                Action::Respond(caller, result) => {
                    let response = match result {
                        Ok(new) => Response::Revocations(Box::new(new)),
                        Err(reason) => Response::Rejected(Rejection::InvalidArgument(reason)),
                    };
                    self.outputs.push(Output::Response(caller, response));
                }
                Action::ReportState { reconnect } => self.report_decommission_state(reconnect),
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
            node = self.config.name,
            action = "revocation.add",
            resource = audit::bounded(new),
            outcome = "ok",
            "revocation recorded"
        );
        self.config.endpoint.revoke(new);
        self.config.access.revoke(new);
        let links: Vec<(ConnectionId, bool)> = self
            .connections
            .iter()
            .map(|(id, link)| (*id, link.sender.peer_name().is_revoked(new)))
            .collect();
        for (id, is_revoked) in links {
            if is_revoked {
                // Removing the connection also discards the frames that have already arrived on it.
                self.remove_connection(id, &"certificate was revoked");
            } else if !self.connections.is_client(id) {
                let _ = self.send_frame(id, for_nodes.clone());
            } else if let Some(frame) = &for_clients {
                let _ = self.send_frame(id, frame.clone());
            }
        }
    }

    fn report_decommission_state(&mut self, reconnect: bool) {
        let node = &self.config.name;
        match self.removal.state() {
            DecommissionState::Enrolled => tracing::info!(node, "node re-enrolled"),
            DecommissionState::Forwarding { .. } => {
                tracing::info!(node, "node has left the cluster")
            }
            DecommissionState::Draining { .. } => {
                tracing::info!(
                    node,
                    "delivering remaining hints before certificate revocation"
                );
            }
            DecommissionState::Removed(reason) => tracing::warn!(node, "{reason}"),
        }
        if reconnect {
            let peers: Vec<_> = self
                .connections
                .iter()
                .map(|(id, _)| *id)
                .filter(|id| !self.connections.is_client(*id))
                .collect();
            for id in peers {
                self.close_connection(id, "node re-enrolled");
            }
        }
        self.update_readiness();
    }

    /// Starts saving the revocation list if it has changed. The save runs on another thread,
    /// because the disk may hang.
    pub(super) fn start_saving_revocations(&mut self) {
        if let Some((list, notices)) = self.removal.start_save() {
            let dir = self.config.data_dir.clone();
            self.save_task
                .spawn_blocking(move || save(&dir, &list, &notices));
        }
    }

    /// Sends the revocation list to a peer. Clients receive only the revoked nodes.
    pub(super) fn send_revocations(&self, sender: &Sender) {
        let all = self.removal.revocations();
        let revoked = if matches!(sender.peer(), Identity::Client(_)) {
            all.node_revocations()
        } else {
            all.clone()
        };
        if let Some(frame) = encode_announcement(revoked) {
            // Ignore send errors, because the connection may have closed.
            let _ = sender.send(frame);
        }
    }

    pub(super) fn list_revocations(&mut self, response_to: Responder) {
        let all = self.removal.revocations().clone();
        self.respond_now(response_to, Response::Revocations(Box::new(all)));
    }

    /// Responds to a request directly, without passing it to the sans-I/O node.
    pub(super) fn respond_now(&mut self, response_to: Responder, response: Response) {
        let caller = self.add_uncounted_request(response_to);
        self.outputs.push(Output::Response(caller, response));
    }

    /// The names and addresses of the revoked nodes that have recently tried to connect.
    pub(super) fn revoked_peers(&self) -> BTreeMap<String, String> {
        let mut peers = BTreeMap::new();
        for (id, address) in self.config.endpoint.revoked_peers() {
            let name = match self.removal.past_members().find(|spec| spec.id.0 == id) {
                Some(spec) => spec.name.clone(),
                None => Identity::Node(id).to_string(),
            };
            peers.insert(name, address.to_string());
        }
        peers
    }

    /// Returns the nodes outside the layouts that still have access: running nodes, and former
    /// members that were not revoked.
    pub(super) fn non_members(&self) -> Vec<NonMember> {
        let revoked = self.removal.revocations();
        let layouts = self.node.layouts();
        let has_left =
            |node| self.removal.generation_after_removal(node, layouts) > Some(revoked.node(node));
        // Hide revoked nodes, which gossip keeps reporting for a while.
        let is_hidden = |node: NodeId| {
            let is_revoked = revoked.node(node) > 0 && !self.connections.is_dialled(node);
            self.is_member(node) || is_revoked
        };
        let mut all = gossip::non_members(&self.gossip_members, is_hidden, has_left);
        for spec in self.removal.past_members() {
            if has_left(spec.id) && all.iter().all(|node| node.id != spec.id) {
                all.push(NonMember {
                    id: spec.id,
                    name: spec.name.clone(),
                    quic: spec.quic.clone(),
                    http: spec.http.clone(),
                    has_left: true,
                    is_duplicate: false,
                });
            }
        }
        all
    }
}
