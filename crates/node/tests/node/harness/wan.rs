//! Two regions whose messages to each other take time.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::{Input, Time};

use super::*;

const STEP: Duration = MS;
/// The maximum number of slices of background work that a node does in a step.
const SLICES_A_STEP: usize = 4;
/// The one-way latency between the regions.
pub(crate) const FAR: Duration = Duration::from_millis(75);
const PARTITIONS: u16 = 64;

/// A cluster in two regions, with the messages in flight.
pub(crate) struct WanCluster {
    pub(crate) c: Cluster,
    /// The messages in flight with their arrival times, in the order in which they were sent.
    under_way: VecDeque<(Time, Envelope)>,
    /// The bytes of exchanges between the regions.
    pub(crate) far_bytes: usize,
}

impl WanCluster {
    pub(crate) fn new() -> WanCluster {
        let c = Cluster::with_partitions(&EU_AND_US, PARTITIONS, no_maintenance());
        let mut distant = WanCluster {
            c,
            under_way: VecDeque::new(),
            far_bytes: 0,
        };
        distant.drive(60 * SECOND, Duration::ZERO, |c| {
            (0..c.nodes.len()).all(|at| is_compared(c, at))
        });
        distant
    }

    /// Lets time pass until `done` returns true, and returns how long that took. Messages between
    /// regions take `far`.
    pub(crate) fn drive(
        &mut self,
        at_most: Duration,
        far: Duration,
        done: impl Fn(&mut Cluster) -> bool,
    ) -> Duration {
        let began = self.c.now;
        self.far_bytes = 0;
        while !done(&mut self.c) {
            assert!(self.c.now.since(began) < at_most, "it takes too long");
            for _ in 0..10 {
                self.step(far);
            }
            self.c.log.clear();
        }
        self.c.now.since(began)
    }

    fn step(&mut self, far: Duration) {
        let now = self.c.now;
        for envelope in std::mem::take(&mut self.c.wire) {
            let is_far = EU_AND_US[envelope.from] != EU_AND_US[envelope.to];
            if is_far && is_exchange(&envelope) {
                self.far_bytes += envelope.message.encode().len();
            }
            let takes = if is_far { far } else { Duration::ZERO };
            self.under_way.push_back((now.after(takes), envelope));
        }
        for (at, envelope) in std::mem::take(&mut self.under_way) {
            if at <= now {
                self.c.arrive(envelope);
            } else {
                self.under_way.push_back((at, envelope));
            }
        }
        for at in 0..self.c.nodes.len() {
            if self.c.is_unsynced(at) {
                self.c.sync(at);
            }
        }
        self.c.pass(STEP);
        for at in 0..self.c.nodes.len() {
            for _ in 1..SLICES_A_STEP {
                if self.c.nodes[at].wake_at().is_some_and(|t| t <= self.c.now) {
                    self.c.input(at, Input::Wake);
                }
            }
        }
    }

    /// The regions disconnect and connect again.
    pub(crate) fn heal(&mut self) {
        for (a, b) in (0..3).flat_map(|a| (3..6).map(move |b| (a, b))) {
            for (at, who) in [(a, b), (b, a)] {
                self.c.down(at, who);
                self.c.up(at, who);
            }
        }
    }
}

/// Whether a node has compared each of its vnodes with every other replica.
fn is_compared(c: &mut Cluster, at: usize) -> bool {
    let status = c.nodes[at].maintenance_status();
    status.oldest.is_some_and(|oldest| !oldest.never)
}
