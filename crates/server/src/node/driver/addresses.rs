//! Keeps the [`AddressBook`] current, and tells operators and clients the addresses.

use std::collections::BTreeMap;

use quorate_node::Node;
use quorate_protocol::{
    AddressChange, AddressStatus, DescribeResponse, LifecycleState, LiveLayouts, Rejection, Request,
};
use quorate_ring::{Layout, NodeId, NodeSpec};
use tokio::sync::watch;

use crate::node::environment::Environment;
use crate::node::peers::address_book::{AddressBook, AddressSources};
use crate::node::peers::dialback::Dialback;
use crate::node::peers::table::PeerTable;
use crate::node::peers::tasks::PeerChannels;
use crate::node::removal::{DecommissionState, Removal};

pub(super) struct Addresses {
    book: watch::Sender<AddressBook>,
    dialback: Dialback,
    /// The latest move that an operator has sent. It is not stored: if the node restarts before a
    /// layout has the new addresses, the operator repeats the command.
    change: Option<AddressChange>,
    /// Distinguishes this process from copies of the node.
    run_id: u64,
}

impl Addresses {
    pub(super) fn new(channels: &PeerChannels) -> Self {
        Addresses {
            book: channels.address_book.clone(),
            dialback: channels.dialback.clone(),
            change: None,
            run_id: rand::random(),
        }
    }

    pub(super) fn book(&self) -> watch::Ref<'_, AddressBook> {
        self.book.borrow()
    }

    /// Why this process is not regarded as its node, if it is not.
    pub(super) fn own_refusal(&self) -> Option<String> {
        self.dialback.own_refusal()
    }

    fn build_book(&self, env: &Environment<'_>, node: &Node, removal: &Removal) -> AddressBook {
        // A node that has left may have moved since its files were written.
        let has_left = !matches!(removal.state(), DecommissionState::Enrolled);
        let mut past_members = removal.past_members();
        let former = past_members.find(|spec| has_left && spec.id == env.checked.id);
        AddressBook::new(&AddressSources {
            layouts: node.layouts(),
            own: former.unwrap_or(&env.checked.own),
            change: self.change.as_ref(),
            is_waiting: node.state() == LifecycleState::Waiting,
        })
    }

    /// Whether the node's state has changed the book, which no event announces.
    pub(super) fn is_stale(&self, env: &Environment<'_>, node: &Node, removal: &Removal) -> bool {
        self.build_book(env, node, removal) != *self.book()
    }

    /// Rebuilds the book, and makes it known to the other tasks.
    pub(super) fn refresh(
        &self,
        env: &Environment<'_>,
        node: &Node,
        removal: &Removal,
    ) -> AddressBook {
        let book = self.build_book(env, node, removal);
        if *self.book() == book {
            return book;
        }
        let before = self.book.send_replace(book.clone());
        if book.is_enforced()
            && !before.is_enforced()
            && let Some(advertise) = &env.config.advertise
            && advertise != book.own_address()
        {
            tracing::warn!(
                node = env.config.name,
                advertise,
                address = book.own_address(),
                "ignoring `advertise` at this feature level; use `quorate cluster move`"
            );
        }
        book
    }

    /// Rejects a client's request for its routing layout if this process may be a copy. The layout
    /// would lead the client to the original cluster.
    pub(super) fn check_own_address(&self, request: &Request) -> Result<(), Rejection> {
        if matches!(request, Request::Describe)
            && let Some(refusal) = self.own_refusal()
        {
            return Err(Rejection::Recovering(refusal));
        }
        Ok(())
    }

    /// Gives a client the current addresses. Until a move is complete, the layout for reads has
    /// the old ones, where the original of a copied cluster may still run.
    pub(super) fn update_description(&self, description: &mut DescribeResponse, layout: &Layout) {
        let book = self.book();
        let moved = layout.with_addresses(|node| book.address_of(node));
        if let Some(moved) = moved {
            let json = serde_json::to_vec(&moved).expect("a layout is serializable");
            description.layout = json.into();
        }
    }

    /// Uses the new addresses, so that the nodes can connect and vote on the layout with them.
    pub(super) fn begin_move(&mut self, change: AddressChange) {
        self.change = Some(change);
        // The operator has just reached this process at the node's address.
        self.dialback.confirm_own_address();
    }

    pub(super) fn status(
        &self,
        env: &Environment<'_>,
        roster: &[NodeSpec],
        layouts: &LiveLayouts,
        table: &PeerTable,
    ) -> AddressStatus {
        let mut peers: BTreeMap<NodeId, String> = BTreeMap::new();
        let mut has_unmoved_peers = false;
        for dialled in roster {
            let link = table.dialled_link(dialled.id);
            let (Some(link), Some(member)) = (link, layouts.node(dialled.id)) else {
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
            advertised: env.config.advertise.clone(),
            peers,
            has_unmoved_peers,
        }
    }
}
