//! The peer list and the readiness of this node.

use std::time::{Duration, Instant};

use quorate_node::SmallMap;
use quorate_ring::{NodeId, NodeSpec};

use super::Driver;
use crate::node::peers::gossip::{self, LocalGossipState};

/// How long to keep connections to nodes that left the layout, so that they can complete forwarded
/// requests. Also applies to nodes that may be about to join.
pub(super) const EXTRA_PEER_TIME: Duration = Duration::from_secs(30);

/// After its start, a node waits up to this long for connections with all other nodes, in both
/// directions, before it reports that it is ready. A client that waited for all nodes of a new
/// cluster can then use all replicas. Nodes that are running connect within tens of milliseconds. A
/// node that is down delays the readiness of the others by this time.
const START_TIME_MAX: Duration = Duration::from_secs(1);

impl Driver {
    /// Builds the roster of nodes to dial: the nodes of the live layouts, running nodes that are in
    /// no layout and, for a while, nodes that have left the layouts.
    pub(super) fn refresh_roster(&mut self) {
        let now = Instant::now();
        self.is_roster_stale = false;
        self.update_timers();
        let mut all: SmallMap<NodeId, NodeSpec> = SmallMap::new();
        for layout in self.node.layouts().all() {
            all.extend(layout.nodes().iter().map(|spec| (spec.id, spec.clone())));
        }
        all.remove(&self.config.id);
        let book = self.build_address_book();
        self.publish_address_book(&book);
        for (_, spec) in all.iter_mut() {
            if let Some(address) = book.address_of(spec.id) {
                address.clone_into(&mut spec.quic);
            }
        }
        let announced = match &self.config.advertise {
            Some(advertised) if !book.is_enforced() => advertised,
            _ => book.own_address(),
        };
        self.config.local_info.send_replace(LocalGossipState {
            layout: self.layout_version(),
            quic: announced.to_owned(),
        });
        let members: Vec<NodeSpec> = all.values().cloned().collect();
        self.config.layout_members.send_if_modified(|known| {
            let has_changed = *known != members;
            *known = members;
            has_changed
        });
        let before = self.config.roster.borrow().clone();
        let connected = |node| {
            let spec = &before[before.binary_search_by_key(&node, |spec| spec.id).ok()?];
            self.connections.is_dialled(node).then(|| spec.quic.clone())
        };
        let keeps_addresses = book.is_authoritative();
        gossip::update_roster(&mut all, &self.gossip_members, keeps_addresses, connected);
        for spec in self.config.roster.borrow().iter() {
            if !all.contains_key(&spec.id) && !self.extra_peers.contains_key(&spec.id) {
                self.extra_peers
                    .insert(spec.id, (spec.clone(), now + EXTRA_PEER_TIME));
            }
        }
        self.extra_peers
            .retain(|node, (_, until)| *until > now && !all.contains_key(node));
        let extra_peers = self.extra_peers.values().map(|(spec, _)| spec.clone());
        all.extend(extra_peers.map(|spec| (spec.id, spec)));
        for stale in before.iter().filter(|spec| {
            all.get(&spec.id)
                .is_none_or(|current| current.quic != spec.quic)
        }) {
            if let Some(id) = self.connections.dialled(stale.id) {
                self.close_connection(id, "node removed from layout or address changed");
            }
        }
        self.peers = all
            .values()
            .map(|spec| (spec.id, spec.name.clone()))
            .collect();
        self.same_host.retain(|node| all.contains_key(node));
        self.node.set_same_host_peers(self.same_host.report());
        let roster: Vec<NodeSpec> = all.into_iter().map(|(_, spec)| spec).collect();
        if roster != before {
            self.metrics.add_peers(self.peers.values());
            self.config.roster.send_replace(roster);
        }
        self.check_decommission();
        self.update_readiness();
    }

    /// Rebuilds the roster if it is marked as stale, or if an entry in `extra_peers` has expired.
    pub(super) fn refresh_stale_roster(&mut self) {
        let now = Instant::now();
        if self.is_roster_stale || self.extra_peers.values().any(|(_, until)| *until <= now) {
            self.refresh_roster();
        }
    }

    /// Whether a live layout contains this node.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.node.layouts().node(node).is_some()
    }

    /// The version of the sans-I/O node's latest layout.
    pub(super) fn layout_version(&self) -> u64 {
        self.node.layouts().newest().version()
    }

    /// Describes what startup is still waiting for, apart from the conditions that the sans-I/O
    /// node tracks.
    fn pending_startup_step(&self) -> Option<String> {
        if let Some(refusal) = self.config.dialback.own_refusal() {
            return Some(refusal);
        }
        if self.config.frontends.access.requires_token && !self.config.access.is_loaded() {
            return Some("loading client credentials".to_owned());
        }
        if !self.is_starting {
            return None;
        }
        let others = self.peers.iter().filter(|(node, _)| self.is_member(**node));
        let missing: Vec<&str> = others
            .filter(|(node, _)| {
                let connections = &self.connections;
                !connections.is_dialled(**node) || connections.accepted(**node).is_none()
            })
            .map(|(_, name)| name.as_str())
            .collect();
        (!missing.is_empty()).then(|| format!("connecting to {}", missing.join(", ")))
    }

    /// Updates the readiness that the sans-I/O node and the gateway report. Once a node has been
    /// connected with all others, losing one of them does not make it unready.
    pub(super) fn update_readiness(&mut self) {
        self.is_starting &= self.origin.elapsed() < START_TIME_MAX;
        let departed = self.removal.state().not_ready_reason();
        let has_left = departed.is_some();
        let awaited = departed.clone().or_else(|| self.pending_startup_step());
        self.node.set_not_ready_reason(awaited);
        let ready = departed.map_or_else(|| self.node.ready(), Err);
        self.is_starting &= ready.is_err();
        self.readiness.set(ready);
        let is_member = self.is_member(self.config.id) && !has_left;
        self.config
            .handle
            .is_member
            .store(is_member, std::sync::atomic::Ordering::Relaxed);
    }
}
