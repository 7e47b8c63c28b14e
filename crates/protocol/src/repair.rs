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

/// The combined result of some exchanges.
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
    /// The size of the requests and replies between nodes, in bytes.
    pub bytes: u64,
    /// What could not be done, one sentence each. Empty if everything was done.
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

/// The state of a node's background maintenance. Totals count from its start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceStatus {
    /// The number of exchanges that this node started and that completed.
    pub exchanges: u64,
    /// The number of exchanges that it started and that were aborted.
    pub exchanges_aborted: u64,
    /// The number of keys that differed between the two replicas.
    pub differing_keys: u64,
    /// The number of requests that these exchanges sent to other nodes.
    pub exchange_rounds: u64,
    /// The size of the requests and replies between nodes, in bytes.
    pub exchange_bytes: u64,
    /// The number of keys whose tombstones wait for their garbage collection. The count stops at
    /// 10,000.
    pub keys_with_tombstones: u64,
    /// The number of keys in a missing-value check: another replica has a value that this node once
    /// had and lacks now, and the node asks the other replicas whether it was deleted.
    pub missing_value_checks_active: u64,
    /// The number of keys whose record is corrupt and not repaired yet.
    pub corrupt_keys: u64,
    /// The number of partitions that answer no reads, because this node may have lost data in them
    /// and is still recovering it from the other replicas.
    pub recovering: u64,
    /// The number of partitions that the node has to bootstrap for the new layout, in all
    /// keyspaces. 0 if no layout change is in progress.
    pub bootstrap_partitions: u64,
    /// How many of these are complete: the node has the data of all previous holders.
    pub bootstrap_partitions_done: u64,
    /// The number of partitions that it no longer holds, but whose data it still has to delete.
    pub pending_cleanup: u64,
    /// The lifecycle state of the node.
    pub state: LifecycleState,
    /// The pair of replicas whose last successful exchange is the oldest. Absent if this node
    /// shares no partition with other nodes.
    pub oldest: Option<OldestExchange>,
    /// The long background work that is under way.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub work: Vec<MaintenanceProgress>,
    /// The age of the backlog of tombstone garbage collection: the seconds since its oldest
    /// unfinished pass was due. Absent if no pass is due.
    pub gc_backlog_seconds: Option<u64>,
}

/// Background work whose duration grows with the data of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MaintenanceTask {
    /// The node gets partitions as streams from other replicas.
    Copy,
    /// It reads the leaves of its Merkle trees after a crash. Until then, it cannot compare them.
    LoadTrees,
    /// It deletes the data of a dropped bucket.
    Purge,
    /// It compares the records of all partitions with their Merkle trees, once.
    Scrub,
}

/// How far some background work has come.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MaintenanceProgress {
    /// The kind of work.
    pub work: MaintenanceTask,
    /// An estimate of how much is done, from 0 to 99.
    pub percent: u8,
    /// An estimate of the time left, at the speed so far. Absent until the speed is known.
    pub remaining_seconds: Option<u64>,
}

/// The highest number of keys with tombstones that a status reports.
pub const KEYS_WITH_TOMBSTONES_MAX: u64 = 10_000;

/// The pair of replicas whose last successful exchange is the oldest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OldestExchange {
    /// The partition.
    pub partition: u16,
    /// The name of the other replica's node.
    pub node: String,
    /// Seconds since an exchange made the two replicas equal, or found them equal. If that never
    /// happened, seconds since this node started.
    pub seconds: u64,
    /// Whether there was no successful exchange since this node started.
    pub never: bool,
}
