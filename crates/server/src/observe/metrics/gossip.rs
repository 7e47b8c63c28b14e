//! The metrics of gossip.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use quorate_gossip::State;

use super::make::{Label, Maker};

/// All states with their labels.
const STATES: [(State, &str); 3] = [
    (State::Alive, "alive"),
    (State::Suspect, "suspect"),
    (State::Down, "down"),
];

pub(super) struct Gossip {
    members: [Gauge; STATES.len()],
    sent: Counter,
    received: Counter,
    suspicions: Counter,
    rejoins: Counter,
    stalls: Counter,
}

impl Gossip {
    pub(super) fn new(make: &mut Maker) -> Self {
        let family = Family::<Label<1>, Gauge>::default();
        let help =
            "Other nodes of the cluster, including nodes in no layout, by their gossip state";
        make.0.register("gossip_members", help, family.clone());
        Gossip {
            members: STATES.map(|(_, state)| family.get_or_create_owned(&[("state", state)])),
            sent: make.counter("gossip_sent_bytes", "Bytes of gossip sent"),
            received: make.counter("gossip_received_bytes", "Bytes of gossip received"),
            suspicions: make.counter(
                "gossip_suspicions",
                "Probes of other nodes that failed, both directly and through third nodes",
            ),
            rejoins: make.counter(
                "gossip_rejoins",
                "Times that this node was declared down while it was running, and rejoined",
            ),
            stalls: make.counter(
                "gossip_stalls",
                "Times that this process was suspended for so long that it gave all other nodes \
                 more time to answer",
            ),
        }
    }

    pub(super) fn update(&self, gossip: &quorate_gossip::Gossip) {
        let mut members = [0; STATES.len()];
        for member in gossip.members() {
            let at = STATES.iter().position(|(state, _)| *state == member.state);
            members[at.expect("every state has its place")] += 1;
        }
        for (gauge, number) in self.members.iter().zip(members) {
            gauge.set(number);
        }
        let counts = gossip.counts();
        let set = |counter: &Counter, number| counter.inner().store(number, Ordering::Relaxed);
        set(&self.sent, counts.bytes_sent);
        set(&self.received, counts.bytes_received);
        set(&self.suspicions, counts.suspicions);
        set(&self.rejoins, counts.rejoins);
        set(&self.stalls, counts.stalls);
    }
}
