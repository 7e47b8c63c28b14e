//! Deterministic simulation testing (Zhou et al., 2021): runs a cluster of production nodes with
//! fault injection, and checks its history. Everything is drawn from one seed.
//!
//! [`run_seed`] builds a cluster of [`quorate_node::Node`]s on memory disks and lets clients work.
//! Meanwhile messages are lost, delayed, duplicated and reordered, and links are cut. Nodes crash,
//! pause, lose power and lose unsynced data. Then all faults end, and the replicas must converge.
//! In this state, the cluster is *at rest*. The run is checked in two ways: [`oracle`] checks the
//! responses that clients got, and the simulator compares the replicas. If a seed fails once, it
//! fails every time, with the same trace:
//!
//! ```
//! let report = quorate_sim::run_seed(7, &quorate_sim::Profile::SHORT);
//! assert_eq!(report.violations, Vec::<String>::new());
//! assert_eq!(report.trace, quorate_sim::run_seed(7, &quorate_sim::Profile::SHORT).trace);
//! ```
//!
//! Disks also lose data that they had acknowledged. Directories are replaced by older copies, and
//! records disappear or become unreadable. Under `durability = "os"`, one node at a time loses
//! power. [`losses`] says which guarantees are waived in these cases.
//!
//! Reads from disks also fail for a short time, without corruption. This happens in half of the
//! seeds of every profile with faults. Each time, it affects one node for up to four seconds.
//! During this time, reads fail for 2 %, 20 % or 100 % of the node's inputs. For such an input,
//! either one read fails, or one read and all later ones. If a node cannot read while it starts, it
//! is started again.
//!
//! In three seeds of ten, disks are slow. Rows are cold until a node has prefetched them, and
//! prefetch finishes late and out of order. In half of these seeds, disks also hang for up to four
//! seconds.
//!
//! In some profiles, operators change the layout ([`Profile::CHANGES`]), sometimes two at the same
//! time. They also declare nodes dead that are still running, before a change or during one.
//! Sometimes several nodes are permanently lost, often so many that no majority is left. Then an
//! operator forces a layout of the remaining nodes. With [`Profile::UPDATES`], they also replace
//! the version of nodes by a later one and back. With [`Profile::ALTERATIONS`], they change `n`,
//! the regions and the home region of keyspaces.
//!
//! In half of the seeds, there are also clients that work on counters, sets and other CRDTs.
//! [`types`] checks the results.
//!
//! In a third of the seeds, a client works on counters, sets and `lww` values that expire. No
//! expired value may come back, and no extended value may be lost.
//!
//! In a quarter of the seeds, clients watch the keys of the others. They must end with what a read
//! returns. While nodes are healthy, they must get each change soon, and never go back.
//!
//! Linearizable buckets have their own profiles, such as [`Profile::LINEARIZABLE`].
//! [`Profile::LIFECYCLE`] combines them with other buckets in a cluster that has a history.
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
pub use simulation::growth::{NodeLoad, Stage};
use simulation::{Simulation, growth};

/// The counts of a workload that keeps its own history.
const REQUESTS_SENT: &str = "request sent";
const REQUESTS_SUCCEEDED: &str = "request succeeded";

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The violations that were found. Empty if the seed passed.
    pub violations: Vec<String>,
    /// The number of operations that clients made.
    pub operations: u64,
    /// The number of successful operations.
    pub succeeded: u64,
    /// The virtual time that passed.
    pub elapsed: Duration,
    /// A hash of everything that happened, in order. Two runs of the same seed must have the same
    /// trace.
    pub trace: [u8; 32],
    /// How often nodes took rare code paths and how often faults happened, by name.
    pub counts: BTreeMap<String, u64>,
    /// Every operation, for replay and for other checkers.
    pub history: Vec<history::Operation>,
}

/// Runs one seed from beginning to end.
#[must_use]
pub fn run_seed(seed: u64, profile: &Profile) -> Report {
    Simulation::new(seed, profile).run()
}

/// Runs ninety nodes without faults. Returns how long they take to connect to each other, to add
/// ten new nodes, and to converge. Also returns all violations.
#[must_use]
pub fn grow(seed: u64) -> (Vec<Stage>, Vec<String>) {
    let profile = Profile {
        faults: false,
        ..Profile::CROWD
    };
    growth::grow(Simulation::new(seed, &profile))
}

/// The steady costs of a node in a cluster without faults: while it is idle, and while each node
/// gets two puts a second. Gossip and keep-alives are not simulated.
#[must_use]
pub fn steady_costs(nodes: usize) -> [NodeLoad; 2] {
    let profile = Profile {
        default_limits: true,
        nodes: (nodes, nodes),
        partitions: (10 * nodes).next_power_of_two().clamp(256, 4_096) as u16,
        ..Profile::CALM
    };
    growth::steady_costs(Simulation::new(0, &profile))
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
