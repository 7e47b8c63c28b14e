//! Replicates the revocation list, and revokes nodes that were declared dead (decision 60).
//!
//! A node sends its whole list first on each connection, and then each addition. Clients get only
//! the revoked nodes. The endpoint holds the list and enforces it.

use bytes::Bytes;
use quorate_node::{Output, SmallMap};
use quorate_protocol::{
    Answer, LifecycleState, Message, NonMember, Refusal, RequestId, Revocations,
};
use quorate_ring::{NodeId, NodeSpec};
use quorate_transport::{Identity, Sender};

use super::Driver;
use super::requests::AnswerTo;
use crate::run::event::ConnectionId;
use crate::run::peers::gossip;
use crate::run::revocations::{check_room, save, saved_revocations, validate};

/// The driver's state for the revocation list.
#[derive(Default)]
pub(super) struct RevocationState {
    /// Why the file is outdated, if it is.
    save_error: Option<String>,
    /// The version of the layout in force when the history was last read.
    history_version: u64,
    /// The nodes of all remembered layouts, each with the enrollment that follows its last layout.
    past_members: SmallMap<NodeId, (NodeSpec, u64)>,
}

/// The frame that announces revocations. `None` if there are none.
fn announcement(revoked: Revocations) -> Option<Bytes> {
    if revoked.is_empty() {
        return None;
    }
    let answer = Answer::Revocations(Box::new(revoked));
    Some(Message::Answer(RequestId(0), answer).encode())
}

impl Driver {
    /// Call this before the endpoint accepts its first connection.
    pub(super) fn load_revocations(&mut self) {
        let saved = saved_revocations(&self.config.data_dir);
        self.config.endpoint.revoke(&saved);
        self.config.access.revoke(&saved);
    }

    /// Sends the list on a new connection. Returns false if its peer was revoked since the
    /// handshake. The endpoint closes the connection then.
    pub(super) fn greet(&mut self, sender: &Sender, is_client: bool) -> bool {
        let all = self.config.endpoint.revocations();
        if sender.peer_name().is_revoked(&all) {
            return false;
        }
        // A client's enrollment supersedes its earlier ones. Otherwise a number that an operator
        // has chosen too high would escape the next revocation.
        if let Identity::Client(name) = sender.peer() {
            let mut earlier = Revocations::default();
            earlier.revoke_client(name, sender.peer_name().enrollment);
            self.adopt_revocations(&earlier);
        }
        let revoked = if is_client {
            all.of_nodes()
        } else {
            Revocations::clone(&all)
        };
        if let Some(frame) = announcement(revoked) {
            // The connection may have ended.
            let _ = sender.send(frame);
        }
        true
    }

    /// Enforces, saves and announces the revocations that are new to this node.
    pub(super) fn adopt_revocations(&mut self, revoked: &Revocations) {
        let new = revoked.without(&self.config.endpoint.revocations());
        let Some(for_nodes) = announcement(new.clone()) else {
            return;
        };
        let for_clients = announcement(new.of_nodes());
        tracing::info!(node = self.config.name, what = new.to_string(), "revoked");
        self.config.endpoint.revoke(&new);
        self.config.access.revoke(&new);
        self.save_revocations();
        let links = self.connections.iter();
        let links: Vec<(ConnectionId, bool)> = links
            .map(|(id, link)| (*id, link.sender.peer_name().is_revoked(&new)))
            .collect();
        for (id, is_revoked) in links {
            if is_revoked {
                // This also discards the frames that have already arrived.
                self.remove_connection(id, &"its certificate was revoked");
            } else if !self.connections.is_client(id) {
                let _ = self.send_frame(id, for_nodes.clone());
            } else if let Some(frame) = &for_clients {
                let _ = self.send_frame(id, frame.clone());
            }
        }
    }

    /// Blocks the event loop, because a confirmation must be durable, and revocations are rare.
    fn save_revocations(&mut self) {
        let error = save(&self.config.data_dir, &self.config.endpoint.revocations()).err();
        if let (Some(error), None) = (&error, &self.revocation.save_error) {
            tracing::warn!(node = self.config.name, "{error}; retrying");
        }
        self.revocation.save_error = error;
    }

    pub(super) fn retry_saving_revocations(&mut self) {
        if self.revocation.save_error.is_some() {
            self.save_revocations();
        }
    }

    /// Adopts revocations if they are valid by this node's layouts.
    fn try_revoke(&mut self, new: &Revocations) -> Result<(), String> {
        let knows_layout = self.node.state() != LifecycleState::Waiting;
        let layouts = knows_layout.then(|| self.node.layouts());
        validate(new, &self.config.endpoint.revocations(), layouts)?;
        self.adopt_revocations(new);
        self.revocation.save_error.clone().map_or(Ok(()), Err)
    }

    /// Handles an operator's request.
    pub(super) fn on_revoke(&mut self, answer_to: AnswerTo, revoked: &Revocations) {
        let known = self.config.endpoint.revocations();
        let new = revoked.without(&known);
        let answer = match check_room(&new, &known).and_then(|()| self.try_revoke(&new)) {
            Ok(()) => Answer::Revocations(Box::new(new)),
            Err(why) => Answer::Refused(Refusal::Impossible(why)),
        };
        self.respond_now(answer_to, answer);
    }

    pub(super) fn list_revocations(&mut self, answer_to: AnswerTo) {
        let all = Revocations::clone(&self.config.endpoint.revocations());
        self.respond_now(answer_to, Answer::Revocations(Box::new(all)));
    }

    /// Responds to a request without the core.
    pub(super) fn respond_now(&mut self, answer_to: AnswerTo, answer: Answer) {
        let caller = self.add_uncounted(answer_to);
        self.outputs.push(Output::Answer(caller, answer));
    }

    /// A node has left, and has delivered its hints. It repeats the request until it is rejected,
    /// because this node may not know yet that the old layout has retired.
    pub(super) fn on_departed(&mut self, node: NodeId, revoked: &Revocations) {
        let mut own = Revocations::default();
        own.revoke_node(node, revoked.node(node));
        let _ = self.try_revoke(&own);
    }

    /// Reads the layout history after a layout has retired, and revokes its dead nodes.
    pub(super) fn revoke_dead_nodes(&mut self) {
        let in_force = self.node.layouts().current.version();
        if in_force == self.revocation.history_version {
            return;
        }
        let Some(history) = self.node.layout_history() else {
            return;
        };
        self.revocation.history_version = in_force;
        let mut dead = Revocations::default();
        for past in history.into_iter().filter(|past| past.version <= in_force) {
            for node in past.dead {
                dead.revoke_node(node, Revocations::enrollment_at(past.version));
            }
            let next = Revocations::enrollment_at(past.version + 1);
            for spec in past.nodes {
                self.revocation.past_members.insert(spec.id, (spec, next));
            }
        }
        self.adopt_revocations(&dead);
    }

    /// If a node was a member and is none now: the enrollment below which it is to be revoked.
    pub(super) fn enrollment_after_removal(&self, node: NodeId) -> Option<u64> {
        if self.is_member(node) {
            return None;
        }
        Some(self.revocation.past_members.get(&node)?.1)
    }

    /// The nodes outside the layouts that have access: those that run, and those that have left
    /// without a revocation.
    pub(super) fn non_members(&self) -> Vec<NonMember> {
        let revoked = self.config.endpoint.revocations();
        let has_left =
            |node: NodeId| self.enrollment_after_removal(node) > Some(revoked.node(node));
        // Gossip remembers a revoked node for a while.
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
                    is_copy: false,
                });
            }
        }
        all
    }
}
