//! Deterministic simulation testing (Zhou et al., 2021): runs a cluster of production nodes with
//! fault injection, and checks its history. All randomness derives from one seed.
//!
//! [`run_seed`] builds a cluster of [`quorate_node::Node`]s on in-memory disks and runs client
//! workloads against it. Meanwhile, messages are lost, delayed, duplicated and reordered, links are
//! cut, and nodes crash, pause, lose power and lose unsynced data. Then all faults end and the
//! replicas must converge, after which the cluster is *at rest*. The [`oracle`] checks the client
//! responses, and the simulator compares the replicas. A failing seed fails every time, with the
//! same trace:
//!
//! ```
//! let report = quorate_sim::run_seed(7, &quorate_sim::Profile::SHORT);
//! assert_eq!(report.violations, Vec::<String>::new());
//! assert_eq!(report.trace, quorate_sim::run_seed(7, &quorate_sim::Profile::SHORT).trace);
//! ```
//!
//! Disks also lose acknowledged data: directories are rolled back to older copies, and records
//! disappear or become unreadable. Under `durability = "os"`, one node at a time loses power.
//! [`losses`] defines which guarantees are waived in these cases.
//!
//! In half of the seeds of every profile with faults, disks have transient read errors. Each
//! episode affects one node for up to four seconds, during which 2 %, 20 % or 100 % of its inputs
//! see either one failed read, or one failed read and all later ones. A node that hits a read error
//! during startup is restarted.
//!
//! In three seeds out of ten, disks are slow: rows are cold until prefetched, and prefetches
//! complete late and out of order. In half of these seeds, disks also hang for up to four seconds.
//!
//! In some profiles, operators change the layout ([`Profile::CHANGES`]), sometimes concurrently.
//! They also declare running nodes dead, before or during a change. Sometimes several nodes are
//! permanently lost, often a majority, and an operator forces a layout of the survivors. With
//! [`Profile::UPDATES`], operators also upgrade and downgrade nodes. With [`Profile::ALTERATIONS`],
//! they change the replication factor, regions and home region of keyspaces.
//!
//! Half of the seeds also have clients for counters, sets and other CRDTs, which [`types`] checks.
//!
//! In a third of the seeds, a client writes counters, sets and `lww` values with TTLs. No expired
//! value may reappear, and no value whose TTL was extended may be lost.
//!
//! In a quarter of the seeds, clients watch the other clients' keys. A watcher's final state must
//! match a read. While nodes are healthy, it must receive each change promptly and never regress.
//!
//! Linearizable buckets have their own profiles, such as [`Profile::LINEARIZABLE`].
//! [`Profile::LIFECYCLE`] combines them with other buckets in a cluster that grows and shrinks.
//!
//! Corruption is simulated for single entries, not for whole blocks.

mod checkers;
mod clients;
mod fault_model;
mod faults;
mod focus;
mod formats;
pub mod history;
mod id_chunks;
pub mod losses;
mod network;
pub mod oracle;
mod profile;
mod random;
mod record_rows;
mod requests;
pub mod sessions;
mod simulation;
mod topology;
pub mod types;
mod workloads;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

pub use focus::TargetScenario;
pub use profile::{Mutant, Profile};
pub use simulation::growth::NodeLoad;
use simulation::{Simulation, growth};

/// The event counter for requests sent by workloads that keep their own history.
const REQUESTS_SENT: &str = "request sent";
const REQUESTS_SUCCEEDED: &str = "request succeeded";

/// The result of one simulation run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The random seed of the run.
    pub seed: u64,
    /// The violations that were found. Empty if the run passed.
    pub violations: Vec<String>,
    /// The number of client operations.
    pub operations: u64,
    /// The number of successful operations.
    pub succeeded: u64,
    /// The elapsed virtual time.
    pub elapsed: Duration,
    /// A hash of all faults, messages, responses, committed batches and events, in order. Two runs
    /// of the same seed must have the same trace.
    pub trace: [u8; 32],
    /// How often nodes took rare code paths and how often faults happened, by name.
    pub counts: BTreeMap<String, u64>,
    /// Every operation, for replay and for other checkers.
    pub history: Vec<history::Operation>,
}

/// Runs the simulation for one random seed, from beginning to end.
#[must_use]
pub fn run_seed(seed: u64, profile: &Profile) -> Report {
    Simulation::new(seed, profile).run()
}

/// Measures the steady-state load per node in a healthy cluster, first idle and then at two puts
/// per node per second. Gossip and keep-alives are not simulated.
#[must_use]
pub fn measure_steady_load(nodes: usize) -> [NodeLoad; 2] {
    let profile = Profile {
        default_limits: true,
        nodes: (nodes, nodes),
        partitions: (10 * nodes).next_power_of_two().clamp(256, 4_096) as u16,
        ..Profile::CALM
    };
    growth::measure_steady_load(Simulation::new(0, &profile))
}

fn run_without_logging(seed: u64, profile: &Profile) -> Report {
    tracing::dispatcher::with_default(&tracing::Dispatch::none(), || run_seed(seed, profile))
}

/// Runs one seed. Every tenth seed runs twice, to check that both runs are equal. The second run
/// does not log, so this also checks that logging has no effect.
#[must_use]
pub fn check_seed(seed: u64, profile: &Profile) -> Report {
    let mut report = run_seed(seed, profile);
    if seed.is_multiple_of(10) && run_without_logging(seed, profile).trace != report.trace {
        report
            .violations
            .push("two runs of this seed differ: something is not deterministic".to_owned());
    }
    report
}
