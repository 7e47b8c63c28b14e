//! Keeps the [`AddressBook`] current, and handles an operator's requests about addresses.

use std::collections::BTreeMap;

use quorate_access::audit::Actor;
use quorate_protocol::{
    AddressChange, AddressMessage, AddressStatus, DescribeResponse, LifecycleState, Rejection,
    Request,
};
use quorate_ring::NodeId;
use quorate_transport::Identity;

use super::Driver;
use crate::node::event::ConnectionId;
use crate::node::peers::address_book::{AddressBook, AddressSources};
use crate::node::removal::DecommissionState;

const MOVE_ACTION: &str = "node.move";

impl Driver {
    pub(super) fn build_address_book(&self) -> AddressBook {
        // A node that has left may have moved since its files were written.
        let has_left = !matches!(self.removal.state(), DecommissionState::Enrolled);
        let mut past_members = self.removal.past_members();
        let former = past_members.find(|spec| has_left && spec.id == self.config.id);
        AddressBook::new(&AddressSources {
            layouts: self.node.layouts(),
            own: former.unwrap_or(&self.config.own),
            change: self.address_change.as_ref(),
            is_waiting: self.node.state() == LifecycleState::Waiting,
        })
    }

    /// Makes a new address book known to the other tasks.
    pub(super) fn publish_address_book(&self, book: &AddressBook) {
        if *self.config.address_book.borrow() == *book {
            return;
        }
        let before = self.config.address_book.send_replace(book.clone());
        if book.is_enforced()
            && !before.is_enforced()
            && let Some(advertise) = &self.config.advertise
            && advertise != book.own_address()
        {
            tracing::warn!(
                node = self.config.name,
                advertise,
                address = book.own_address(),
                "ignoring `advertise` at this feature level; use `quorate cluster move`"
            );
        }
    }

    /// Applies changes of the node's state that no event announces. Call this once a second.
    pub(super) fn check_addresses(&mut self) {
        self.is_roster_stale |= self.build_address_book() != *self.config.address_book.borrow();
        if self.config.dialback.own_refusal().is_some() {
            self.update_readiness();
        }
    }

    /// Rejects a client's request for its routing layout if this process may be a copy. The layout
    /// would lead the client to the original cluster.
    pub(super) fn check_own_address(&self, request: &Request) -> Result<(), Rejection> {
        if matches!(request, Request::Describe)
            && let Some(refusal) = self.config.dialback.own_refusal()
        {
            return Err(Rejection::Recovering(refusal));
        }
        Ok(())
    }

    /// Gives a client the current addresses. Until a move is complete, the layout for reads has
    /// the old ones, where the original of a copied cluster may still run.
    pub(super) fn update_described_addresses(&self, description: &mut DescribeResponse) {
        let book = self.config.address_book.borrow();
        let layout = self.node.described_layout();
        let moved = layout.with_addresses(|node| book.address_of(node));
        if let Some(moved) = moved {
            let json = serde_json::to_vec(&moved).expect("a layout is serializable");
            description.layout = json.into();
        }
    }

    pub(super) fn on_address_message(&mut self, id: ConnectionId, message: AddressMessage) {
        let Some(sender) = self.connections.get(id).map(|link| link.sender.clone()) else {
            return;
        };
        let (name, change) = match (sender.peer(), message) {
            (Identity::Client(name), AddressMessage::Show) => (name, None),
            (Identity::Client(name), AddressMessage::Move(change)) => (name, Some(change)),
            _ => return self.close_for_violation(id, "unexpected address message"),
        };
        let actor = Actor::quic(name, sender.remote_address());
        let generation = sender.peer_name().generation;
        if let Err(rejection) = self.config.access.check_operator(name, generation) {
            actor.authorization_failed(MOVE_ACTION, &rejection);
            let _ = self.send_frame(id, AddressMessage::Refused(rejection.to_string()).encode());
            return;
        }
        if let Some(change) = change {
            self.begin_move(change);
            actor.begin_action(MOVE_ACTION).finish_action(None::<&str>);
        }
        let status = AddressMessage::Status(self.address_status());
        let _ = self.send_frame(id, status.encode());
    }

    /// Uses the new addresses, so that the nodes can connect and vote on the layout with them.
    fn begin_move(&mut self, change: AddressChange) {
        self.address_change = Some(change);
        // The operator has just reached this process at the node's address.
        self.config.dialback.confirm_own_address();
        self.refresh_roster();
    }

    fn address_status(&self) -> AddressStatus {
        let mut peers: BTreeMap<NodeId, String> = BTreeMap::new();
        let mut has_unmoved_peers = false;
        for dialled in self.config.roster.borrow().iter() {
            let connection = self.connections.dialled(dialled.id);
            let link = connection.and_then(|id| self.connections.get(id));
            let (Some(link), Some(member)) = (link, self.node.layouts().node(dialled.id)) else {
                continue;
            };
            if dialled.quic == member.quic {
                has_unmoved_peers = true;
                peers.insert(dialled.id, link.sender.remote_address().to_string());
            } else {
                peers.insert(dialled.id, dialled.quic.clone());
            }
        }
        AddressStatus {
            run: self.run_id,
            advertised: self.config.advertise.clone(),
            peers,
            has_unmoved_peers,
        }
    }
}
