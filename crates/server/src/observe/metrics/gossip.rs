//! SWIM gossip metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_gossip::{GossipStats, State};

use super::registry::Family;
use super::table::{SetMetric as _, metrics};

/// All states with their labels.
const STATES: [(State, &str); 3] = [
    (State::Alive, "alive"),
    (State::Suspect, "suspect"),
    (State::Down, "down"),
];

metrics! {
    /// The number of peers in each gossip state.
    Members {
        gossip_members: Family<Gauge>,
            "Peers by gossip state, including nodes outside the layout";
    }
}

impl Members {
    pub(crate) fn update(&self, members: &[State]) {
        for (state, name) in STATES {
            let count = members.iter().filter(|member| **member == state).count();
            let gauge = self.gossip_members.get_or_create(&[("state", name)]);
            gauge.report(count);
        }
    }
}

metrics! {
    /// Gossip metrics.
    Gossip(counts: &GossipStats) {
        gossip_sent_bytes: Counter = counts.bytes_sent, "Gossip bytes sent";
        gossip_received_bytes: Counter = counts.bytes_received, "Gossip bytes received";
        gossip_suspicions: Counter = counts.suspicions,
            "SWIM suspicions raised after direct and indirect probes failed";
        gossip_rejoins: Counter = counts.rejoins,
            "Number of times this node rejoined after being incorrectly marked down";
        gossip_stalls: Counter = counts.stalls,
            "Local process pauses that extended failure detector timeouts";
    }
}
