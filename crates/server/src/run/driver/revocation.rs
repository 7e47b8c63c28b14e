//! Replicates the revocation list, and revokes nodes that were declared dead (decision 60).
//!
//! A node sends its whole list first on each connection, and then each addition. Clients get only
//! the revoked nodes. The endpoint holds the list and enforces it.
//!
//! *Invariant:* a node adopts announcements only from live members, and only revocations that
//! belong to a layout it knows. When its layouts change, it requests the ignored ones again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_access::audit;
use quorate_node::{Caller, Output, SmallMap};
use quorate_protocol::{
    Header, LifecycleState, Message, NonMember, Rejection, Request, RequestId, Response,
    RevocationNotice, Revocations,
};
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{Identity, PeerName, Sender};
use tokio::task::JoinSet;

use super::Driver;
use super::requests::Responder;
use crate::run::event::ConnectionId;
use crate::run::peers::gossip;
use crate::run::revocations::{
    check_capacity, limit_to_layout_version, save, saved_notices, saved_revocations, validate,
};

/// The driver's state for the revocation list.
#[derive(Default)]
pub(super) struct RevocationState {
    /// Notices from members that this node is revoked, as last copied from the endpoint.
    notices: Vec<RevocationNotice>,
    /// Whether the revocation list or the notices have changed since the last save began.
    needs_save: bool,
    /// The save in progress, if any.
    pub(super) save_task: JoinSet<Result<(), String>>,
    has_save_failed: bool,
    /// The revoke requests that are waiting for a save, each with the revocations that it added.
    unconfirmed: Vec<(Caller, Revocations)>,
    /// The peers that announced revocations which this node has not adopted yet.
    ignored_peers: BTreeSet<NodeId>,
    /// The latest layout version and the live members when they were last checked.
    trusted: (u64, BTreeSet<u64>),
    /// The current layout's version when the layout history was last read.
    history_version: u64,
    /// The nodes of all layouts in the history, each with the certificate generation that follows
    /// its last layout.
    past_members: SmallMap<NodeId, (NodeSpec, u64)>,
}

impl RevocationState {
    /// Whether a save is due or in progress.
    pub(super) fn is_saving(&self) -> bool {
        self.needs_save || !self.save_task.is_empty()
    }
}

/// Encodes the frame that announces revocations, or returns `None` if there are none.
fn encode_announcement(revoked: Revocations) -> Option<Bytes> {
    if revoked.is_empty() {
        return None;
    }
    let response = Response::Revocations(Box::new(revoked));
    Some(Message::Response(RequestId(0), response).encode())
}

impl Driver {
    /// Loads the saved revocations. Call this before the endpoint accepts its first connection.
    pub(super) fn load_revocations(&mut self) {
        let saved = saved_revocations(&self.config.data_dir);
        self.config.endpoint.revoke(&saved);
        self.config.access.revoke(&saved);
        self.revocation.notices = saved_notices(&self.config.data_dir);
        self.config
            .endpoint
            .restore_revocation_notices(&self.revocation.notices);
    }

    /// Schedules a save if a member has newly rejected this node as revoked.
    pub(super) fn save_new_notices(&mut self) {
        let notices = self.config.endpoint.revocation_notices();
        if notices != self.revocation.notices {
            self.revocation.notices = notices;
            self.revocation.needs_save = true;
        }
    }

    /// The names and addresses of the revoked nodes that have recently tried to connect.
    pub(super) fn revoked_peers(&self) -> BTreeMap<String, String> {
        let mut peers = BTreeMap::new();
        for (id, address) in self.config.endpoint.revoked_peers() {
            let name = match self.revocation.past_members.get(&NodeId(id)) {
                Some((spec, _)) => spec.name.clone(),
                None => Identity::Node(id).to_string(),
            };
            peers.insert(name, address.to_string());
        }
        peers
    }

    /// Revokes all generations of a client certificate below the one presented. Otherwise a
    /// certificate issued with too high a generation would escape the next revocation. Fails if the
    /// generation is far above the known one.
    pub(super) fn revoke_earlier_generations(&mut self, peer: &PeerName) -> Result<(), String> {
        if let Identity::Client(name) = &peer.identity {
            let mut earlier = Revocations::default();
            earlier.revoke_client(name, peer.generation);
            self.try_revoke(&earlier).map_err(|_| {
                format!(
                    "invalid generation in certificate '{name}': got {}, expected {}; \
                     reissue it with `quorate certificates issue`",
                    peer.generation,
                    self.config.endpoint.revocations().client(name)
                )
            })?;
        }
        Ok(())
    }

    /// Sends the revocation list to a peer. Clients receive only the revoked nodes.
    pub(super) fn send_revocations(&self, sender: &Sender) {
        let all = self.config.endpoint.revocations();
        let revoked = if matches!(sender.peer(), Identity::Client(_)) {
            all.node_revocations()
        } else {
            Revocations::clone(&all)
        };
        if let Some(frame) = encode_announcement(revoked) {
            // Ignore send errors, because the connection may have closed.
            let _ = sender.send(frame);
        }
    }

    fn is_live_member(&self, node: NodeId) -> bool {
        self.is_member(node) && !self.node.layouts().is_dead(node)
    }

    /// Handles the revocations that another node has announced.
    pub(super) fn on_announcement(&mut self, from: NodeId, revoked: &Revocations) {
        if self.is_live_member(from) {
            self.adopt_revocations(&limit_to_layout_version(revoked, self.layout_version()));
        }
        let known = self.config.endpoint.revocations();
        if !revoked.without(&known).is_empty() {
            self.revocation.ignored_peers.insert(from);
        }
    }

    /// After a layout change, updates the endpoint's live members and re-requests ignored
    /// announcements.
    pub(super) fn sync_revocation_sources(&mut self) {
        let nodes = self.node.layouts().all().flat_map(|layout| layout.nodes());
        let live = nodes.filter(|node| self.is_live_member(node.id));
        let members: BTreeSet<_> = live.map(|node| node.id.0).collect();
        let trusted = (self.layout_version(), members);
        if trusted == self.revocation.trusted {
            return;
        }
        self.config.endpoint.set_members(trusted.1.clone());
        self.revocation.trusted = trusted;
        let request = Message::Request(RequestId(0), Header::default(), Request::Revocations);
        let frame = request.encode();
        for node in std::mem::take(&mut self.revocation.ignored_peers) {
            // A peer that is not connected needs no request, because each new connection starts
            // with the full revocation list.
            if let Some(id) = self.connections.dialled(node) {
                let _ = self.send_frame(id, frame.clone());
            }
        }
    }

    /// Enforces and announces the revocations that are new to this node, and schedules a save.
    fn adopt_revocations(&mut self, revoked: &Revocations) {
        let new = revoked.without(&self.config.endpoint.revocations());
        let Some(for_nodes) = encode_announcement(new.clone()) else {
            return;
        };
        let for_clients = encode_announcement(new.node_revocations());
        tracing::info!(
            target: audit::TARGET,
            node = self.config.name,
            action = "revocation.add",
            resource = audit::bounded(&new),
            outcome = "ok",
            "revocation recorded"
        );
        self.config.endpoint.revoke(&new);
        self.config.access.revoke(&new);
        self.revocation.needs_save = true;
        let links: Vec<(ConnectionId, bool)> = self
            .connections
            .iter()
            .map(|(id, link)| (*id, link.sender.peer_name().is_revoked(&new)))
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

    /// Starts saving the revocation list if it has changed. The save runs on another thread,
    /// because the disk may hang.
    pub(super) fn start_saving_revocations(&mut self) {
        let state = &mut self.revocation;
        if state.needs_save && state.save_task.is_empty() {
            state.needs_save = false;
            let dir = self.config.data_dir.clone();
            let all = self.config.endpoint.revocations();
            let notices = state.notices.clone();
            state
                .save_task
                .spawn_blocking(move || save(&dir, &all, &notices));
        }
    }

    /// Responds to the revoke requests that are waiting for a save, unless the list has changed
    /// meanwhile and needs another save.
    pub(super) fn on_revocations_saved(&mut self, result: &Result<(), String>) {
        if let (Err(error), false) = (result, self.revocation.has_save_failed) {
            tracing::warn!(node = self.config.name, "{error}; retrying");
        }
        self.revocation.has_save_failed = result.is_err();
        if self.revocation.needs_save {
            return;
        }
        for (caller, new) in std::mem::take(&mut self.revocation.unconfirmed) {
            let response = match result {
                Ok(()) => Response::Revocations(Box::new(new)),
                Err(reason) => Response::Rejected(Rejection::InvalidArgument(reason.clone())),
            };
            self.outputs.push(Output::Response(caller, response));
        }
    }

    pub(super) fn retry_saving_revocations(&mut self) {
        let state = &mut self.revocation;
        state.needs_save |= state.has_save_failed && state.save_task.is_empty();
    }

    /// Validates revocations against this node's layouts, and adopts them if they are valid.
    fn try_revoke(&mut self, new: &Revocations) -> Result<(), String> {
        let knows_layout = self.node.state() != LifecycleState::Waiting;
        let layouts = knows_layout.then(|| self.node.layouts());
        validate(new, &self.config.endpoint.revocations(), layouts)?;
        self.adopt_revocations(new);
        Ok(())
    }

    /// Handles an operator's revoke request. The confirmation waits until the revocation list is on
    /// disk.
    pub(super) fn on_revoke(&mut self, response_to: Responder, revoked: &Revocations) {
        let known = self.config.endpoint.revocations();
        let new = revoked.without(&known);
        if let Err(reason) = check_capacity(&new, &known).and_then(|()| self.try_revoke(&new)) {
            return self.respond_now(
                response_to,
                Response::Rejected(Rejection::InvalidArgument(reason)),
            );
        }
        self.retry_saving_revocations();
        if !self.revocation.is_saving() {
            return self.respond_now(response_to, Response::Revocations(Box::new(new)));
        }
        let caller = self.add_uncounted_request(response_to);
        let waiting = &mut self.revocation.unconfirmed;
        waiting.retain(|(caller, _)| self.pending.contains(*caller));
        waiting.push((caller, new));
    }

    pub(super) fn list_revocations(&mut self, response_to: Responder) {
        let all = Revocations::clone(&self.config.endpoint.revocations());
        self.respond_now(response_to, Response::Revocations(Box::new(all)));
    }

    /// Responds to a request directly, without passing it to the sans-I/O node.
    pub(super) fn respond_now(&mut self, response_to: Responder, response: Response) {
        let caller = self.add_uncounted_request(response_to);
        self.outputs.push(Output::Response(caller, response));
    }

    /// Handles the revocation request of a node that has left and delivered its hints. That node
    /// retries until it is rejected as revoked, because this node may not know yet that the old
    /// layout has retired.
    pub(super) fn on_departure_revocation(&mut self, node: NodeId, revoked: &Revocations) {
        let mut own = Revocations::default();
        own.revoke_node(node, revoked.node(node));
        // Either node's layout history may have gaps, so use the higher generation.
        own.revoke_node(node, self.generation_after_removal(node).unwrap_or(0));
        let _ = self.try_revoke(&own);
    }

    /// After a layout has retired, records the past members, and revokes the dead ones.
    pub(super) fn apply_layout_history(&mut self) {
        let current_version = self.node.layouts().current.version();
        if current_version == self.revocation.history_version {
            return;
        }
        let Some(history) = self.node.layout_history() else {
            return;
        };
        self.revocation.history_version = current_version;
        let mut dead = Revocations::default();
        for past in history
            .into_iter()
            .filter(|past| past.version <= current_version)
        {
            for node in past.dead {
                dead.revoke_node(node, Revocations::first_generation_for_layout(past.version));
            }
            let next = Revocations::first_generation_for_layout(past.version + 1);
            for spec in past.nodes {
                self.revocation.past_members.insert(spec.id, (spec, next));
            }
        }
        self.adopt_revocations(&dead);
    }

    /// For a former member, returns the generation below which its certificates must be revoked.
    pub(super) fn generation_after_removal(&self, node: NodeId) -> Option<u64> {
        if self.is_member(node) {
            return None;
        }
        Some(self.revocation.past_members.get(&node)?.1)
    }

    /// Returns the nodes outside the layouts that still have access: running nodes, and former
    /// members that were not revoked.
    pub(super) fn non_members(&self) -> Vec<NonMember> {
        let revoked = self.config.endpoint.revocations();
        let has_left =
            |node: NodeId| self.generation_after_removal(node) > Some(revoked.node(node));
        // Hide revoked nodes, which gossip keeps reporting for a while.
        let is_hidden = |node: NodeId| {
            let is_revoked = revoked.node(node) > 0 && !self.connections.is_dialled(node);
            self.is_member(node) || is_revoked
        };
        let mut all = gossip::non_members(&self.gossip_members, is_hidden, has_left);
        for (spec, _) in self.revocation.past_members.values() {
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
