//! Faults that aim at the timeouts of the product, mixed with the random faults of the nemesis.
//!
//! A stall of about one timeout is the worst case: the sender gives up and tries another node,
//! while the first node still gets the request.

use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::nemesis::Nemesis;
use quorate_tests::network::{Link, Network};
use quorate_tests::{Cluster, Process, wait_until};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::NODES;
use super::clients::Endpoints;
use super::history::{History, Time};
use crate::faults::partition;

/// After this silence, a connection counts as lost. Most retries begin then.
const IDLE_TIMEOUT: Duration = Duration::from_millis(800);
/// The timeouts on the path of a request, in milliseconds.
const TIMEOUTS_MS: [u64; 14] = [
    100,    // A read asks all replicas.
    250,    // The reservation of a script ends.
    400,    // The latest hedge.
    500,    // A node's queue, and the optional read before a write.
    600,    // A probe of gossip.
    700,    // A request waits for a reconnect.
    800,    // The idle timeout.
    1_000,  // An exclusive write waits for primaries.
    2_000,  // The permission for write ownership, handoff, and read repair.
    3_000,  // The Redis frontend retries.
    4_000,  // A Redis command.
    5_000,  // Any other request.
    6_000,  // Gossip declares a suspect down.
    10_000, // The Rust client refreshes its layout.
];

/// The puts in flight during an overload.
const FLOOD: usize = 3_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// Stops a node for 0.5 to 1.5 times a timeout.
    Pause,
    /// Stops a node for slightly longer than the idle timeout.
    PauseUntilIdle,
    PauseGateway,
    /// Delays each packet to or from a node by 0.5 to 1.5 times a timeout.
    Delay,
    /// Holds these packets for such a time, and then delivers all at once.
    Hold,
    /// Limits the rate of these packets.
    Narrow,
    KillPrimaries,
    CutPrimaries,
    /// Floods the cluster through the Rust client, so that its workloads are shed too.
    Overload,
    /// One or two faults of the nemesis.
    Random,
}

/// One cycle of faults. Each cycle has another order.
const CYCLE: [Fault; 16] = [
    Fault::Pause,
    Fault::Pause,
    Fault::PauseUntilIdle,
    Fault::PauseUntilIdle,
    Fault::PauseUntilIdle,
    Fault::PauseUntilIdle,
    Fault::PauseGateway,
    Fault::Delay,
    Fault::Hold,
    Fault::Hold,
    Fault::Narrow,
    Fault::KillPrimaries,
    Fault::CutPrimaries,
    Fault::Overload,
    Fault::Random,
    Fault::Random,
];

pub(super) struct Schedule<'a> {
    nemesis: Nemesis<'a>,
    network: &'a Network,
    gateway: &'a Process,
    endpoints: &'a Endpoints,
    rng: ChaCha8Rng,
    /// The rest of the current cycle.
    faults: Vec<Fault>,
}

impl<'a> Schedule<'a> {
    pub(super) fn new(
        mut nemesis: Nemesis<'a>,
        network: &'a Network,
        gateway: &'a Process,
        endpoints: &'a Endpoints,
        rng: ChaCha8Rng,
    ) -> Self {
        nemesis.keep_disks();
        Schedule {
            nemesis,
            network,
            gateway,
            endpoints,
            rng,
            faults: Vec::new(),
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        self.nemesis.cluster()
    }

    /// Injects and heals one fault after the other, for at least this time.
    pub(super) fn run(&mut self, time: Duration, primaries: &[u16], history: &History) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            if self.faults.is_empty() {
                self.faults = CYCLE.to_vec();
                self.faults.shuffle(&mut self.rng);
            }
            thread::sleep(Duration::from_millis(self.rng.random_range(100..600)));
            let start = Time::now();
            let fault = self.faults.pop().expect("it was filled");
            let target = self.inject(fault, primaries);
            self.nemesis.heal();
            history.note(start, &format!("{fault:?} {target}"));
            // Only a connection can time out. But some faults shall hit a cluster that recovers.
            if self.rng.random_bool(0.8) {
                wait_until(Duration::from_secs(3), || {
                    thread::sleep(Duration::from_millis(100));
                    self.cluster().is_connected()
                });
            }
        }
    }

    /// Injects a fault, and waits until it shall end. Returns a description of its target.
    fn inject(&mut self, fault: Fault, primaries: &[u16]) -> String {
        let rng = &mut self.rng;
        let network = self.network;
        let node = rng.random_range(1..=NODES);
        let timeout = if rng.random_bool(0.3) {
            IDLE_TIMEOUT
        } else {
            Duration::from_millis(*TIMEOUTS_MS.choose(rng).unwrap())
        };
        let stall = timeout.mul_f64(rng.random_range(0.5..1.5));
        let outage = Duration::from_millis(rng.random_range(2_000..3_500));
        let direction = *["to", "from", "to and from"].choose(rng).unwrap();
        let shape = |delay, bytes_per_second| {
            let link = Link {
                delay,
                bytes_per_second,
                in_order: true,
                ..Link::default()
            };
            // The link from a node to itself is that of the clients beside it.
            for other in 1..=NODES {
                if direction != "from" {
                    network.set(other, node, link);
                }
                if direction != "to" {
                    network.set(node, other, link);
                }
            }
        };
        let (time, target) = match fault {
            Fault::Pause => {
                self.nemesis.pause(node);
                (stall, format!("node {node}"))
            }
            Fault::PauseUntilIdle => {
                self.nemesis.pause(node);
                (
                    IDLE_TIMEOUT.mul_f64(rng.random_range(1.1..1.5)),
                    format!("node {node}"),
                )
            }
            Fault::PauseGateway => {
                self.gateway.signal(Signal::STOP);
                thread::sleep(stall);
                self.gateway.signal(Signal::CONT);
                return String::new();
            }
            Fault::Delay => {
                shape(stall, None);
                (
                    stall.max(outage),
                    format!("{direction} node {node} by {stall:.2?}"),
                )
            }
            Fault::Hold => {
                let until = Instant::now() + stall;
                while let Some(left) = until.checked_duration_since(Instant::now()) {
                    shape(left, None);
                    thread::sleep(left.min(Duration::from_millis(10)));
                }
                return format!("{direction} node {node}");
            }
            Fault::Narrow => {
                let rate = rng.random_range(1_000..20_000);
                shape(Duration::ZERO, Some(rate));
                (outage, format!("{direction} node {node}, {rate} B/s"))
            }
            Fault::KillPrimaries => {
                self.nemesis.kill(primaries);
                (outage, format!("{primaries:?}"))
            }
            Fault::CutPrimaries => {
                partition(network, NODES, primaries);
                (outage, format!("{primaries:?}"))
            }
            Fault::Overload => {
                flood(self.endpoints, Instant::now() + outage);
                let of = |node| self.cluster().metric(node, "quorate_requests_shed_total");
                let shed: i64 = (1..=NODES).filter_map(of).sum();
                eprintln!("the running nodes have shed {shed} requests");
                return String::new();
            }
            Fault::Random => (
                self.nemesis.strike(),
                format!("{:?}", self.nemesis.last_strike()),
            ),
        };
        thread::sleep(time);
        target
    }
}

/// Sends puts in a closed loop.
fn flood(endpoints: &Endpoints, until: Instant) {
    let put_again = |number: usize| {
        let bucket = endpoints.rust.bucket("flood");
        async move {
            while Instant::now() < until {
                let _ = bucket.put(number.to_string(), "v").await;
                tokio::task::yield_now().await;
            }
        }
    };
    let all = async {
        JoinSet::from_iter((0..FLOOD).map(put_again))
            .join_all()
            .await
    };
    endpoints.runtime.block_on(all);
}
