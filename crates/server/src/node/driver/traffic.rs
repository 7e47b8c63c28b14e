//! Measures round trips and traffic of the connections to other nodes, once a second.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Instant;

use quorate_node::{PeerLink, SmallMap};
use quorate_protocol::LiveLayouts;
use quorate_ring::NodeId;
use quorate_transport::Priority;

use crate::node::environment::Environment;
use crate::node::event::ConnectionId;
use crate::node::peers::table::PeerTable;

/// The weight of the latest second in the exponential moving average of the rate, which smooths
/// bursty traffic.
const LAST_SECOND_WEIGHT: f64 = 0.25;

/// The state of the peer connections at the last traffic measurement.
#[derive(Debug, Default)]
pub(super) struct TrafficMeter {
    measured_at: Option<Instant>,
    /// The number of bytes sent on each connection.
    sent: HashMap<ConnectionId, u64>,
    links: BTreeMap<NodeId, PeerLink>,
    /// The connections that have dropped a replicated write since the last measurement.
    overflowed: HashSet<ConnectionId>,
}

impl TrafficMeter {
    /// Records that a connection dropped a replicated write because its queue was full.
    pub(super) fn note_overflow(&mut self, id: ConnectionId) {
        self.overflowed.insert(id);
    }

    /// Measures all connections to nodes, and counts the bytes sent to other regions.
    pub(super) fn measure(
        &mut self,
        env: &Environment<'_>,
        peers: &PeerTable,
        layouts: &LiveLayouts,
    ) -> BTreeMap<NodeId, PeerLink> {
        let now = Instant::now();
        let mut sent = HashMap::new();
        let mut bytes: SmallMap<NodeId, u64> = SmallMap::new();
        let mut links: BTreeMap<NodeId, PeerLink> = BTreeMap::new();
        for (id, link) in peers.iter() {
            let Some(node) = link.direction.node() else {
                continue;
            };
            let total = link.sender.sent_bytes();
            let before = self.sent.get(&id).copied().unwrap_or(0);
            sent.insert(id, total);
            *bytes.entry(node).or_default() += total.saturating_sub(before);
            let round_trip = link.sender.rtt();
            let round_trip_min = link.sender.min_rtt();
            let peer = links.entry(node).or_insert(PeerLink {
                round_trip,
                round_trip_min,
                ..PeerLink::default()
            });
            peer.round_trip = peer.round_trip.min(round_trip);
            peer.round_trip_min = peer.round_trip_min.min(round_trip_min);
            let queued = link.sender.unsent() + link.sender.queued_with_priority(Priority::Lowest);
            peer.queued_bytes += queued as u64;
            peer.has_dropped |= self.overflowed.contains(&id);
        }
        self.overflowed.clear();
        // The first measurement covers the unknown time since the start, so it gives no rate.
        let seconds = self
            .measured_at
            .replace(now)
            .map(|last| now.duration_since(last).as_secs_f64().max(0.1));
        let region = |node| layouts.node(node).map(|spec| spec.region.as_str());
        for (node, bytes) in bytes {
            if let (Some(from), Some(to)) = (region(env.checked.id), region(node))
                && from != to
            {
                env.metrics.record_region_bytes(from, to, bytes);
            }
            if let (Some(seconds), Some(link)) = (seconds, links.get_mut(&node)) {
                let before = self
                    .links
                    .get(&node)
                    .map_or(0.0, |link| link.bytes_per_second as f64);
                let rate = bytes as f64 / seconds;
                link.bytes_per_second = (before + (rate - before) * LAST_SECOND_WEIGHT) as u64;
            }
        }
        self.sent = sent;
        self.links.clone_from(&links);
        links
    }
}
