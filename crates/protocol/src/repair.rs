//! Anti-entropy repair on demand, like `nodetool repair`: its requests and results.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::lifecycle::LifecycleState;

/// Asks all replicas of a partition, in every keyspace, to compare their data now and merge the
/// differences.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct RepairRequest {
    /// The partition's number.
    pub partition: u16,
}

/// The combined result of a repair's anti-entropy exchanges.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RepairSummary {
    /// The number of exchanges that completed. Each is between two replicas.
    pub exchanges: u64,
    /// The number of exchanges that were aborted.
    pub aborted: u64,
    /// The number of keys that differed between the two replicas, summed over all exchanges.
    pub keys: u64,
    /// The number of requests to other nodes.
    pub rounds: u64,
    /// Anti-entropy traffic between nodes (requests and replies), in bytes.
    pub bytes: u64,
    /// Errors encountered during the repair. Empty on success.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub unfinished: Vec<String>,
}

impl RepairSummary {
    /// Adds the result of other exchanges.
    pub fn add(&mut self, other: RepairSummary) {
        self.exchanges += other.exchanges;
        self.aborted += other.aborted;
        self.keys += other.keys;
        self.rounds += other.rounds;
        self.bytes += other.bytes;
        self.unfinished.extend(other.unfinished);
    }
}

/// A node's background maintenance status. Totals are since startup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceStatus {
    /// The number of completed anti-entropy exchanges initiated by this node.
    pub exchanges: u64,
    /// The number of aborted anti-entropy exchanges initiated by this node.
    pub exchanges_aborted: u64,
    /// The number of keys that differed between replicas in anti-entropy exchanges.
    pub differing_keys: u64,
    /// The number of requests that this node's anti-entropy exchanges sent to other nodes.
    pub exchange_rounds: u64,
    /// Anti-entropy traffic between nodes (requests and replies), in bytes.
    pub exchange_bytes: u64,
    /// The number of keys with tombstones awaiting garbage collection, capped at 10,000.
    pub keys_with_tombstones: u64,
    /// The number of keys with a missing-value check in progress. The check determines whether a
    /// value that is missing on this node, but present on another replica, was deleted or lost.
    pub missing_value_checks_active: u64,
    /// The number of corrupt records awaiting repair.
    pub corrupt_keys: u64,
    /// The number of partitions that are recovering from possible data loss and serve no reads.
    pub recovering: u64,
    /// The number of partitions that may still lack writes missed during a restart, a network
    /// partition, a full disk or an overload, in all keyspaces.
    pub catching_up: u64,
    /// The number of partitions that the node has to bootstrap for the new layout, in all
    /// keyspaces. 0 if no layout change is in progress.
    pub bootstrap_partitions: u64,
    /// The number of `bootstrap_partitions` that are fully transferred from all previous owners.
    pub bootstrap_partitions_done: u64,
    /// The number of partitions that the node no longer owns and that are pending cleanup.
    pub pending_cleanup: u64,
    /// The lifecycle state of the node.
    pub state: LifecycleState,
    /// The pair of replicas whose last successful exchange is the oldest. Absent if this node
    /// shares no partition with other nodes.
    pub oldest: Option<OldestExchangeInfo>,
    /// Long-running background tasks in progress.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub work: Vec<MaintenanceProgress>,
    /// Tombstone garbage collection lag: seconds since the oldest unfinished pass was due. Absent
    /// if no pass is due.
    pub gc_backlog_seconds: Option<u64>,
}

/// A background task whose duration depends on the node's data size.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MaintenanceTask {
    /// Streaming partitions from other replicas.
    Copy,
    /// Loading Merkle tree leaves after a crash. The trees cannot be compared until this finishes.
    LoadTrees,
    /// Deleting the data of a dropped bucket.
    Purge,
    /// Verifying all records against their Merkle trees, once.
    Scrub,
}

/// The progress of a background task.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceProgress {
    /// The task type.
    pub work: MaintenanceTask,
    /// Estimated percent complete, from 0 to 99.
    pub percent: u8,
    /// Estimated time remaining at the average rate so far. Absent until the rate is known.
    pub remaining_seconds: Option<u64>,
}

/// The highest number of keys with tombstones that a status reports.
pub const KEYS_WITH_TOMBSTONES_MAX: u64 = 10_000;

/// The pair of replicas whose last successful exchange is the oldest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OldestExchangeInfo {
    /// The partition.
    pub partition: u16,
    /// The name of the other replica's node.
    pub node: String,
    /// Seconds since the last successful exchange, or since startup if there was none.
    pub seconds: u64,
    /// Whether there was no successful exchange since this node started.
    pub never: bool,
}
