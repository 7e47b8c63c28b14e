//! Directed simulation: fixed faults and workloads that reach one rare state often.
//!
//! Swarm testing reaches these states once in thousands of seeds, because they need a sequence of
//! faults. A scenario changes only the inputs; the nodes and checks are the same as in other seeds.
//!
//! Beyond the usual checks, these profiles require:
//!
//! - `wrong-region`: exactly the nodes on a minority of the machines reject timestamped writes.
//! - `wrong-clock`: retried increments, TTLs and `lww` puts behave as with 7 seconds of skew.
//! - `unconfirmed-clock`: the machine with the wrong clock deletes no live value.
//! - `bucket-cuts`: the node has the change after a few round trips, and a backup's bucket list
//!   includes the change or warns.
//! - `late-puts`: a listing shows no deleted key.
//! - `closed-buckets`: the node neither serves clients in the closed bucket, nor resumes the
//!   restore in the open one.
//! - `missed-first-ttls`: additions through the node inherit the TTL right after its start.
//! - `survivors`: exactly the later additions remain.
//! - `weekend`: records stay bounded, retries count once, and removed totals do not return.
//! - `successions`: sixty rolling restarts leave one total per replica, and no dot is used twice.

use crate::clients::{OperationMix, SKEW_US};
use crate::fault_model::{FaultKind, FaultModel};

/// The node that [`TargetScenario::ExpiredIds`] cuts off.
pub(crate) const ISOLATED_NODE: usize = 0;
/// The time after which an operation id has expired according to every clock, unless it was
/// retried.
pub(crate) const ID_EXPIRY_US: u64 = quorate_crdt::REMEMBERED_MS * 1_000 + SKEW_US;

/// The rare state that every run of a directed profile tries to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetScenario {
    /// One replica loses a record that another one has not received yet (rule R3).
    LostRecords,
    /// A disk is rolled back to values whose tombstones were purged (rules R2 and R3).
    Rollbacks,
    /// A machine is reverted to a snapshot with its memory (rule R20).
    Reverts,
    /// An overwritten value reaches a replica just after another one has recovered (rule R14).
    LateMerges,
    /// Only one replica knows that an expiry time was extended (rule R16).
    MissedExtensions,
    /// Replicas miss overwrites and siblings, but receive later writes to the same key (rule R14).
    MissedOverwrites,
    /// A read finds a hint whose value was replaced and purged (rule R9).
    StaleHints,
    /// A node is declared dead without learning of it, and keeps coordinating requests (rule R4).
    Zombies,
    /// The clocks of a whole region jump, and the region is cut off (rule R10).
    WrongRegion,
    /// One machine's clock is between five seconds and 30 minutes off.
    WrongClock,
    /// Like [`TargetScenario::WrongClock`], while too few machines are up to correct it.
    UnconfirmedClock,
    /// Clients update a bucket on both sides of a partition between regions.
    BucketUpdates,
    /// A node is cut off from the coordinator of a bucket change, and lists the buckets for a
    /// backup.
    BucketCuts,
    /// The puts of deleted keys reach a replica between the rescans of a listing.
    LatePuts,
    /// A node misses that a restore has closed or opened a bucket.
    ClosedBuckets,
    /// Operation ids expire while a replica that has counted them is cut off.
    ExpiredIds,
    /// The ids of duplicated increments fill a counter's budget.
    Duplicates,
    /// A replica adds to a counter, set or map whose first TTL it has missed (rule R16).
    MissedFirstTtls,
    /// One region deletes values or lets them expire, and another adds to them (rules R7 and R16).
    Survivors,
    /// An operator erases values that were deleted during a partition.
    Erasure,
    /// Counters stay busy while a node is cut off for 50 hours (rule R7).
    Weekend,
    /// Nodes restart cleanly under load, and one starts twice from the same disk (rule R1).
    Successions,
}

impl TargetScenario {
    pub(crate) fn faults(self) -> FaultModel {
        let injecting = |kinds: &[FaultKind], gap_ms: u64| FaultModel {
            kinds: kinds.to_vec(),
            fault_gap_us: gap_ms * 1_000,
            ..FaultModel::none()
        };
        match self {
            TargetScenario::LostRecords => {
                injecting(&[FaultKind::RecordLoss, FaultKind::FullDisk], 200)
            }
            TargetScenario::Rollbacks => FaultModel {
                straggler: 0.1,
                ..injecting(&[FaultKind::Rollback], 8_000)
            },
            TargetScenario::Reverts => FaultModel {
                loss: 0.02,
                duplication: 0.02,
                straggler: 0.01,
                ..injecting(
                    &[
                        FaultKind::Crash,
                        FaultKind::Stop,
                        FaultKind::Pause,
                        FaultKind::Partition,
                        FaultKind::Reset,
                    ],
                    5_000,
                )
            },
            TargetScenario::LateMerges => FaultModel {
                late_merges: 0.55,
                ..injecting(&[FaultKind::Rollback], 3_000)
            },
            TargetScenario::MissedExtensions => FaultModel {
                merge_loss: 0.7,
                ..FaultModel::none()
            },
            TargetScenario::MissedOverwrites => FaultModel {
                merge_loss: 0.5,
                ..FaultModel::none()
            },
            TargetScenario::StaleHints => FaultModel {
                blocks_handoff: true,
                ..injecting(&[FaultKind::Crash, FaultKind::FailingReads], 4_000)
            },
            TargetScenario::ExpiredIds => FaultModel {
                merge_loss: 0.3,
                ..FaultModel::none()
            },
            TargetScenario::WrongRegion
            | TargetScenario::UnconfirmedClock
            | TargetScenario::BucketCuts
            | TargetScenario::LatePuts
            | TargetScenario::ClosedBuckets
            | TargetScenario::Duplicates
            | TargetScenario::Survivors
            | TargetScenario::Erasure
            | TargetScenario::Weekend
            | TargetScenario::Successions
            | TargetScenario::MissedFirstTtls => FaultModel::none(),
            // Lose merges, so that a write often misses the previous one, and timestamps decide.
            TargetScenario::WrongClock => FaultModel {
                merge_loss: 0.3,
                ..FaultModel::none()
            },
            TargetScenario::BucketUpdates => injecting(&[FaultKind::Partition], 4_000),
            TargetScenario::Zombies => FaultModel {
                merge_loss: 0.2,
                has_zombies: true,
                ..FaultModel::none()
            },
        }
    }

    pub(crate) fn mix(self) -> OperationMix {
        // Only strict gets and puts, because drops and deletes without a context would mask lost
        // values.
        let plain = |keys: usize, operations, think_ms: u64| OperationMix {
            clients: 4,
            keys: (0..keys).map(|i| format!("key-{i:02}")).collect(),
            operations,
            think_us: think_ms * 1_000,
            gets: 0.5,
            sloppiness: (1.0, 0.0),
            ..OperationMix::default()
        };
        match self {
            TargetScenario::LostRecords => OperationMix {
                blind_puts: 1.0,
                keeps: 1.0,
                ..plain(10, 100, 800)
            },
            TargetScenario::Rollbacks => OperationMix {
                deletes: 0.4,
                ..plain(32, 600, 400)
            },
            TargetScenario::Reverts => OperationMix {
                clients: 8,
                deletes: 0.1,
                sloppiness: (1.0, 0.5),
                ..plain(12, 800, 150)
            },
            TargetScenario::LateMerges => OperationMix {
                clients: 16,
                blind_puts: 1.0,
                ..plain(100, 2_000, 300)
            },
            TargetScenario::MissedExtensions => OperationMix {
                lopsided: true,
                ttls: 1.0,
                expires: 1.0,
                ..plain(100, 400, 50)
            },
            TargetScenario::MissedOverwrites => OperationMix {
                clients: 8,
                blind_puts: 0.7,
                keeps: 0.4,
                deletes: 0.1,
                ..plain(6, 400, 200)
            },
            TargetScenario::StaleHints => OperationMix {
                lopsided: true,
                primaries: 0.5,
                sloppiness: (1.0, 1.0),
                ..plain(24, 800, 500)
            },
            TargetScenario::WrongRegion => OperationMix {
                ttls: 0.5,
                ..plain(8, 200, 800)
            },
            TargetScenario::ExpiredIds
            | TargetScenario::BucketCuts
            | TargetScenario::LatePuts
            | TargetScenario::ClosedBuckets
            | TargetScenario::Duplicates
            | TargetScenario::Survivors
            | TargetScenario::Erasure
            | TargetScenario::Weekend
            | TargetScenario::Successions
            | TargetScenario::MissedFirstTtls
            | TargetScenario::UnconfirmedClock
            | TargetScenario::WrongClock => OperationMix::default(),
            TargetScenario::BucketUpdates => plain(4, 100, 2_000),
            TargetScenario::Zombies => OperationMix {
                deletes: 0.4,
                ..plain(4, 400, 200)
            },
        }
    }

    /// Whether the clients follow a fixed script, in which no request may fail.
    pub(crate) fn is_scripted(self) -> bool {
        matches!(
            self,
            TargetScenario::Duplicates
                | TargetScenario::MissedFirstTtls
                | TargetScenario::Survivors
                | TargetScenario::Erasure
                | TargetScenario::Weekend
                | TargetScenario::Successions
        )
    }

    /// Whether one machine's clock is off by up to 30 minutes.
    pub(crate) fn steps_a_clock(self) -> bool {
        matches!(
            self,
            TargetScenario::WrongClock | TargetScenario::UnconfirmedClock
        )
    }

    /// Whether anti-entropy runs rarely, so that replicas differ for longer.
    pub(crate) fn delays_anti_entropy(self) -> bool {
        matches!(
            self,
            TargetScenario::LateMerges
                | TargetScenario::LatePuts
                | TargetScenario::MissedExtensions
                | TargetScenario::MissedOverwrites
                | TargetScenario::Zombies
                | TargetScenario::WrongClock
                | TargetScenario::ExpiredIds
        )
    }
}
