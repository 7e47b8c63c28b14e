//! The nodes that this node dials: the nodes of the live layouts, running nodes that are in no
//! layout and, for a while, nodes that have left the layouts.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_gossip::Member;
use quorate_node::{Node, SmallMap, Time};
use quorate_protocol::{LiveLayouts, NonMember};
use quorate_ring::{NodeId, NodeSpec};

use crate::host::same_host::SameHostDetector;
use crate::node::environment::Environment;
use crate::node::peers::address_book::AddressBook;
use crate::node::peers::gossip::{self, LocalGossipState};
use crate::node::peers::table::PeerTable;
use crate::node::peers::tasks::PeerChannels;
use crate::node::removal::Removal;
use crate::observe::machine_log::{CommonLine, info_or_debug};

/// How long to keep connections to nodes that left the layout, so that they can complete forwarded
/// requests. Also applies to nodes that may be about to join.
const EXTRA_PEER_TIME: Duration = Duration::from_secs(30);

pub(super) struct Roster {
    channels: PeerChannels,
    names: SmallMap<NodeId, String>,
    /// Nodes outside all layouts that are dialled nevertheless, until the given time. They have
    /// just left, or may be about to join.
    extra_peers: SmallMap<NodeId, (NodeSpec, Time)>,
    /// The other nodes of the cluster according to gossip, including nodes in no layout.
    gossip_members: Vec<Member>,
    /// Whether the layouts, the gossip members or the connections have changed.
    is_stale: bool,
    same_host: SameHostDetector,
}

impl Roster {
    pub(super) fn new(env: &Environment<'_>, node: &Node, channels: PeerChannels) -> Self {
        Roster {
            channels,
            names: SmallMap::new(),
            extra_peers: SmallMap::new(),
            gossip_members: Vec::new(),
            is_stale: false,
            same_host: SameHostDetector::new(node.layouts().newest().cluster(), env.checked.id),
        }
    }

    pub(super) fn names(&self) -> &SmallMap<NodeId, String> {
        &self.names
    }

    /// The nodes with the addresses at which they are dialled.
    pub(super) fn dialled(&self) -> Vec<NodeSpec> {
        self.channels.roster.borrow().clone()
    }

    /// The other nodes of the live layouts, with their names.
    pub(super) fn members(&self, layouts: &LiveLayouts) -> impl Iterator<Item = (NodeId, &str)> {
        self.names
            .iter()
            .filter(|(node, _)| layouts.node(**node).is_some())
            .map(|(node, name)| (*node, name.as_str()))
    }

    pub(super) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    pub(super) fn is_stale(&self, now: Time) -> bool {
        self.is_stale || self.extra_peers.values().any(|(_, until)| *until <= now)
    }

    pub(super) fn set_gossip_members(&mut self, members: Vec<Member>) {
        self.gossip_members = members;
        self.is_stale = true;
    }

    /// Dials nodes that may be about to join.
    pub(super) fn add_extra_peers(&mut self, now: Time, nodes: Vec<NodeSpec>) {
        for spec in nodes {
            self.extra_peers
                .insert(spec.id, (spec, now.after(EXTRA_PEER_TIME)));
        }
        self.is_stale = true;
    }

    /// Logs that a peer is up, and returns the peers on this host.
    pub(super) fn on_up(
        &mut self,
        env: &Environment<'_>,
        node: NodeId,
        address: SocketAddr,
    ) -> Option<Vec<u64>> {
        info_or_debug!(
            env.claim_log_line(CommonLine::Up(node)),
            node = env.config.name,
            peer = self.names.get(&node),
            %address,
            "up"
        );
        self.same_host.locate(node);
        self.same_host.report()
    }

    pub(super) fn on_down(
        &mut self,
        env: &Environment<'_>,
        node: NodeId,
        reason: &str,
        is_stopping: bool,
    ) {
        // The node's address may have changed.
        self.is_stale = true;
        // Colocated nodes stop together, and would report each other.
        let is_expected = is_stopping && env.log.is_colocated(node);
        info_or_debug!(
            !is_expected && env.claim_log_line(CommonLine::Down(node, reason.to_owned())),
            node = env.config.name,
            peer = self.names.get(&node),
            %reason,
            "down"
        );
    }

    /// Returns the next roster, and closes the connections that it does not have.
    pub(super) fn rebuild(
        &mut self,
        env: &Environment<'_>,
        now: Time,
        layouts: &LiveLayouts,
        book: &AddressBook,
        peers: &mut PeerTable,
    ) -> SmallMap<NodeId, NodeSpec> {
        self.is_stale = false;
        let mut all: SmallMap<NodeId, NodeSpec> = SmallMap::new();
        for layout in layouts.all() {
            all.extend(layout.nodes().iter().map(|spec| (spec.id, spec.clone())));
        }
        all.remove(&env.checked.id);
        for (_, spec) in all.iter_mut() {
            if let Some(address) = book.address_of(spec.id) {
                address.clone_into(&mut spec.quic);
            }
        }
        let announced = match &env.config.advertise {
            Some(advertised) if !book.is_enforced() => advertised,
            _ => book.own_address(),
        };
        self.channels.local_info.send_replace(LocalGossipState {
            layout: layouts.newest().version(),
            quic: announced.to_owned(),
        });
        let members: Vec<NodeSpec> = all.values().cloned().collect();
        self.channels.layout_members.send_if_modified(|known| {
            let has_changed = *known != members;
            *known = members;
            has_changed
        });
        let before = self.dialled();
        let connected = |node| {
            let spec = &before[before.binary_search_by_key(&node, |spec| spec.id).ok()?];
            peers.is_up(node).then(|| spec.quic.clone())
        };
        let keeps_addresses = book.is_authoritative();
        gossip::update_roster(&mut all, &self.gossip_members, keeps_addresses, connected);
        for spec in &before {
            if !all.contains_key(&spec.id) && !self.extra_peers.contains_key(&spec.id) {
                self.extra_peers
                    .insert(spec.id, (spec.clone(), now.after(EXTRA_PEER_TIME)));
            }
        }
        self.extra_peers
            .retain(|node, (_, until)| *until > now && !all.contains_key(node));
        let extra_peers = self.extra_peers.values().map(|(spec, _)| spec.clone());
        all.extend(extra_peers.map(|spec| (spec.id, spec)));
        for spec in &before {
            if all.get(&spec.id).is_none_or(|next| next.quic != spec.quic) {
                peers.close_dialled(now, spec.id, "node removed from layout or address changed");
            }
        }
        all
    }

    /// Starts dialling the result of [`Roster::rebuild`], and returns the peers on this host.
    pub(super) fn publish(
        &mut self,
        env: &Environment<'_>,
        all: SmallMap<NodeId, NodeSpec>,
    ) -> Option<Vec<u64>> {
        self.names = all
            .values()
            .map(|spec| (spec.id, spec.name.clone()))
            .collect();
        self.same_host.retain(|node| all.contains_key(node));
        let roster: Vec<NodeSpec> = all.into_iter().map(|(_, spec)| spec).collect();
        if roster != *self.channels.roster.borrow() {
            env.metrics.add_peers(self.names.values());
            self.channels.roster.send_replace(roster);
        }
        self.same_host.report()
    }

    /// Returns the nodes outside the layouts that still have access: running nodes, and former
    /// members that were not revoked.
    pub(super) fn non_members(
        &self,
        layouts: &LiveLayouts,
        removal: &Removal,
        peers: &PeerTable,
    ) -> Vec<NonMember> {
        let revoked = removal.revocations();
        let has_left =
            |node| removal.generation_after_removal(node, layouts) > Some(revoked.node(node));
        // Hide revoked nodes, which gossip keeps reporting for a while.
        let is_hidden = |node: NodeId| {
            let is_revoked = revoked.node(node) > 0 && !peers.is_up(node);
            layouts.node(node).is_some() || is_revoked
        };
        let mut all = gossip::non_members(&self.gossip_members, is_hidden, has_left);
        for spec in removal.past_members() {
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
