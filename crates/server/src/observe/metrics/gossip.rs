//! The metrics of gossip.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_gossip::{GossipStats, State};

use super::table::{Labelled, SetMetric as _, metrics};

/// All states with their labels.
const STATES: [(State, &str); 3] = [
    (State::Alive, "alive"),
    (State::Suspect, "suspect"),
    (State::Down, "down"),
];

metrics! {
    /// The states of the other nodes.
    Members {
        gossip_members: Labelled<Gauge>,
            "Other nodes of the cluster, including nodes in no layout, by their gossip state";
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
    /// What gossip has done.
    Gossip(counts: &GossipStats) {
        gossip_sent_bytes: Counter = counts.bytes_sent, "Bytes of gossip sent";
        gossip_received_bytes: Counter = counts.bytes_received, "Bytes of gossip received";
        gossip_suspicions: Counter = counts.suspicions,
            "SWIM suspicions: both the direct and the indirect probes of a node failed";
        gossip_rejoins: Counter = counts.rejoins,
            "Times that this node was declared down while it was running, and rejoined";
        gossip_stalls: Counter = counts.stalls,
            "Local process pauses after which the failure detector extended its timeouts";
    }
}
