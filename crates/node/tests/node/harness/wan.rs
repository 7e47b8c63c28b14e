//! A two-region cluster with cross-region latency.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::{Input, Time};

use super::*;

const STEP: Duration = MS;
/// The maximum number of background work slices that a node runs per step.
const SLICES_PER_STEP: usize = 4;
/// The one-way latency between the regions.
pub(crate) const FAR: Duration = Duration::from_millis(75);
const PARTITIONS: u16 = 64;

/// A cluster in two regions, with the messages in flight.
pub(crate) struct WanCluster {
    pub(crate) c: Cluster,
    /// The messages in flight with their arrival times, in the order in which they were sent.
    in_flight: VecDeque<(Time, Envelope)>,
    /// The bytes of anti-entropy traffic between the regions.
    pub(crate) far_bytes: usize,
}

impl WanCluster {
    pub(crate) fn new() -> WanCluster {
        let c = Cluster::with_partitions(&EU_AND_US, PARTITIONS, no_maintenance());
        let mut wan = WanCluster {
            c,
            in_flight: VecDeque::new(),
            far_bytes: 0,
        };
        wan.drive(60 * SECOND, Duration::ZERO, |c| {
            (0..c.nodes.len()).all(|at| has_compared_all_vnodes(c, at))
        });
        wan
    }

    /// Advances time until `done` returns true, and returns the elapsed time. Cross-region messages
    /// are delayed by `latency`.
    pub(crate) fn drive(
        &mut self,
        timeout: Duration,
        latency: Duration,
        done: impl Fn(&mut Cluster) -> bool,
    ) -> Duration {
        let began = self.c.now;
        self.far_bytes = 0;
        while !done(&mut self.c) {
            assert!(self.c.now.since(began) < timeout, "it takes too long");
            for _ in 0..10 {
                self.step(latency);
            }
            self.c.log.clear();
        }
        self.c.now.since(began)
    }

    fn step(&mut self, latency: Duration) {
        let now = self.c.now;
        for envelope in std::mem::take(&mut self.c.wire) {
            let is_far = EU_AND_US[envelope.from] != EU_AND_US[envelope.to];
            if is_far && is_exchange(&envelope) {
                self.far_bytes += envelope.message.encode().len();
            }
            let delay = if is_far { latency } else { Duration::ZERO };
            self.in_flight.push_back((now.after(delay), envelope));
        }
        for (arrives_at, envelope) in std::mem::take(&mut self.in_flight) {
            if arrives_at <= now {
                self.c.arrive(envelope);
            } else {
                self.in_flight.push_back((arrives_at, envelope));
            }
        }
        for at in 0..self.c.nodes.len() {
            if self.c.is_unsynced(at) {
                self.c.sync(at);
            }
        }
        self.c.pass(STEP);
        for at in 0..self.c.nodes.len() {
            for _ in 1..SLICES_PER_STEP {
                if self.c.nodes[at].wake_at().is_some_and(|t| t <= self.c.now) {
                    self.c.input(at, Input::Wake);
                }
            }
        }
    }

    /// Closes and reopens all cross-region connections.
    pub(crate) fn heal(&mut self) {
        for (a, b) in (0..3).flat_map(|a| (3..6).map(move |b| (a, b))) {
            for (at, peer) in [(a, b), (b, a)] {
                self.c.down(at, peer);
                self.c.up(at, peer);
            }
        }
    }
}

/// Whether a node has compared each of its vnodes with every other replica.
fn has_compared_all_vnodes(c: &mut Cluster, at: usize) -> bool {
    let status = c.nodes[at].maintenance_status();
    status.oldest.is_some_and(|oldest| !oldest.never)
}
