//! The status of a node and of the cluster.

use std::collections::BTreeMap;

use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::bucket_group::BucketGroup;
use crate::capacity::HostCapacity;
use crate::certificate_times::CertificateValidity;
use crate::health::Slowness;
use crate::keyspaces::KeyspaceStatus;
use crate::latency::LatencyStats;
use crate::overload::{OverloadStatus, ThrottledClient};
use crate::redis_traffic::RedisTraffic;
use crate::regions::RegionLink;
use crate::repair::MaintenanceStatus;

/// The maximum size of a node's disk write backlog. Beyond it, the node rejects writes as
/// overloaded. A much lower limit would reject a burst of maximum-size values even on a healthy
/// disk.
pub const DISK_BACKLOG_BYTES_MAX: usize = 128 << 20;

/// The disk write backlog limit on a node with little memory.
pub const DISK_BACKLOG_BYTES_MIN: usize = 64 << 20;

/// The upper limit of [`reserve_floor`], in bytes: roughly the free space needed by two
/// maximum-size compactions.
const FLOOR_BYTES_MAX: u64 = 3 << 30;

/// Returns the part of the disk reserve that a layout change must leave free for compactions, in
/// bytes.
#[must_use]
pub fn reserve_floor(reserve_bytes: u64) -> u64 {
    (reserve_bytes - reserve_bytes / 4).min(FLOOR_BYTES_MAX)
}

/// The status of a node, as the node reports it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NodeStatus {
    /// The node id.
    pub id: u64,
    /// The node name.
    pub name: String,
    /// The software release that the node runs.
    pub release: String,
    /// The highest feature level that this release supports.
    pub max_feature_level: u32,
    /// Seconds since the node started.
    pub uptime_s: u64,
    /// The reason why the node cannot serve requests. `None` if it is ready.
    pub not_ready: Option<String>,
    /// The version of the latest layout that the node knows.
    pub layout_version: u64,
    /// Seconds since the node learned of its latest layout, or since it started.
    pub layout_s: u64,
    /// The number of keys that have a value on this node, in all buckets except the cluster's own.
    /// Each replica of a key counts on its own node.
    pub keys: u64,
    /// Whether `keys` is exact, rather than estimated from the number of stored records. A node
    /// counts its keys shortly after startup.
    pub keys_counted: bool,
    /// The size of the node's data on disk, in bytes.
    pub disk_bytes: u64,
    /// Free bytes on the file system of the node's data directory. 0 if unknown.
    pub disk_free_bytes: u64,
    /// The free space, in bytes, below which the node rejects new values. It still serves reads and
    /// deletes.
    pub disk_reserve_bytes: u64,
    /// The size of the writes queued for the disk, in bytes.
    pub disk_backlog_bytes: u64,
    /// The number of requests in progress.
    pub in_flight: u64,
    /// The names of the peers that the node cannot reach.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub unreachable: Vec<String>,
    /// The node's wall clock in seconds since the Unix epoch, for detecting clock skew. 0 if
    /// unknown.
    pub clock_s: u64,
    /// The clock problem that makes the node reject writes, if any, without a trailing full stop.
    pub clock_fault: Option<String>,
    /// The id of the secret with which the node authenticates contexts. Equal secrets have equal
    /// ids.
    pub secret: u32,
    /// The hints that the node stores, per target node.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub hints: Vec<PendingHints>,
    /// The status of anti-entropy, repair, bootstrap and garbage collection.
    pub maintenance: MaintenanceStatus,
    /// The validity period of the node's TLS certificate.
    pub certificate: CertificateValidity,
    /// The node's links to the other regions.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub regions: Vec<RegionLink>,
    /// Client traffic statistics.
    pub traffic: TrafficStats,
    /// The status of scheduled backups. `None` if the node has no backup schedule.
    pub backup: Option<BackupStatus>,
    /// The node's largest partition. `None` until the first scrub after startup.
    pub largest_partition: Option<LargestPartitionStats>,
    /// The failed nodes in the same process, as a map from name to reason.
    #[cfg_attr(test, proptest(strategy = "texts_by_name()"))]
    pub failed_colocated_nodes: BTreeMap<String, String>,
    /// The Redis bucket that has grown most from keys without a TTL, if any.
    pub keys_without_ttl: Option<NonExpiringKeyStats>,
    /// The disk space that expired Redis values still take. `None` if there is none.
    pub expired_space: Option<ExpiredDataUsage>,
    /// The names of the first few [superseded](crate::SupersededGenerations) bucket generations
    /// that were created or written to.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub superseded: Vec<String>,
    /// The ids and symptoms of the nodes that this node considers unhealthy.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub unhealthy: Vec<(u64, String)>,
    /// The ids of the peers to which the node sends keep-alives, or `None` if it monitors all
    /// peers. An unmonitored peer can be down without being in `unreachable`.
    #[cfg_attr(test, proptest(strategy = "maybe(few())"))]
    pub monitored: Option<Vec<u64>>,
    /// The node's bootstrap rate limits, after applying the operator's throttle.
    pub bootstrap_rates: Option<BootstrapRates>,
    /// The first few buckets that
    /// [stall the layout change](crate::KeyspaceCoverage::LastRegionRetiring).
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub leaving_buckets: Vec<String>,
    /// The first few buckets [without replicas](crate::KeyspaceCoverage::NoReplicas).
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub uncovered_buckets: Vec<String>,
    /// Storage usage per keyspace.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keyspaces: Vec<KeyspaceStatus>,
    /// Whether the node's disk has failed. Such a node accepts no writes and does not vote.
    pub has_failed_disk: bool,
    /// The revoked nodes that recently tried to connect, as a map from name to address.
    #[cfg_attr(test, proptest(strategy = "texts_by_name()"))]
    pub revoked_peers: BTreeMap<String, String>,
    /// The first few buckets with keys whose counter totals are near their size limit.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub large_counters: Vec<LargeCounterKeys>,
    /// Whether the stored hints have reached 75% of the per-target or the total size limit.
    pub are_hints_full: bool,
    /// The values of the settings that must match on all nodes, by name.
    #[cfg_attr(test, proptest(strategy = "texts_by_name()"))]
    pub cluster_settings: BTreeMap<String, String>,
    /// The ids of the peers that run on the node's host. `None` if there are none, or if the node
    /// knows no peer on another host.
    #[cfg_attr(test, proptest(strategy = "maybe(few())"))]
    pub same_host_peers: Option<Vec<u64>>,
    /// The first few database files that have or may have a corrupt block. `None` if the node knows
    /// of no such block.
    #[cfg_attr(test, proptest(strategy = "maybe(few())"))]
    pub corrupt_files: Option<Vec<String>>,
    /// The node's latencies, if it is a latency outlier in its region.
    pub slowness: Option<Slowness>,
    /// Recent disk, event loop and network measurements. `None` just after startup.
    pub latency: Option<LatencyStats>,
    /// The resources of the node's host. `None` just after startup, and in `quorate dev`.
    pub capacity: Option<HostCapacity>,
}

/// The keys of one bucket whose counter totals are near their size limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LargeCounterKeys {
    /// The bucket's name.
    pub bucket: String,
    /// The first few keys. Empty if they were [redacted](ClusterStatus::redact_keys).
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keys: Vec<String>,
}

/// The rate limits for streaming data to a node during a layout change, in bytes per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BootstrapRates {
    /// The limit for transfers from nodes in the same region.
    pub within_region: u64,
    /// The limit for transfers from nodes in other regions.
    pub between_regions: u64,
}

/// The disk space that expired Redis values take on a node. Sizes are before compression.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ExpiredDataUsage {
    /// The estimated size of the expired values that are still in the grace period for clock skew,
    /// in bytes.
    pub grace_period_bytes: u64,
    /// The size of the expired values whose deletion is blocked by unreachable replicas, in bytes.
    pub blocked_bytes: u64,
    /// The names of the unreachable replicas that block the deletion.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub waits_for: Vec<String>,
}

/// Bucket growth from keys without a TTL.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NonExpiringKeyStats {
    /// The bucket's name.
    pub bucket: String,
    /// The number of such keys stored since node startup, excluding deleted keys.
    pub keys: u64,
}

/// A node's largest partition. Sizes cover keys and values, before compression.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LargestPartitionStats {
    /// Size in bytes.
    pub bytes: u64,
    /// The average partition size in the same keyspace, in bytes.
    pub average_bytes: u64,
    /// The largest key group. Absent if no bucket in the partition uses groups.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub group: Option<LargestGroupStats>,
}

/// The largest key group in a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LargestGroupStats {
    /// The bucket's name.
    pub bucket: String,
    /// The group's key prefix, without the separator.
    pub group: String,
    /// Size in bytes.
    pub bytes: u64,
}

/// The status of scheduled backups, as seen by one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupStatus {
    /// Start time of the latest completed backup, in Unix seconds by this node's clock. 0 if there
    /// is none or it is not known yet.
    pub last_s: u64,
    /// The backup interval in seconds.
    pub interval_s: u64,
    /// Whether a backup is running on this node.
    pub running: bool,
    /// The number of failed backups on this node since startup.
    pub failures: u64,
    /// The error of the last backup, if it failed.
    pub error: Option<String>,
    /// Problems that do not block new backups, such as a missing backup.
    pub warning: Option<String>,
}

/// Recent read and write traffic from a node's clients.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficStats {
    /// The measurement window in seconds: 10, or less just after startup.
    pub seconds: u64,
    /// The number of reads.
    pub reads: u64,
    /// The number of writes.
    pub writes: u64,
    /// The number of requests that were rejected or timed out.
    pub failed: u64,
    /// Median latency in microseconds, estimated from a histogram. 0 without requests.
    pub p50_us: u64,
    /// Estimated 99th percentile latency in microseconds.
    pub p99_us: u64,
    /// Reads and writes per full minute over the last hour, oldest first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub requests_by_minute: Vec<u64>,
    /// Per-minute `p99_us` over the same period as `requests_by_minute`.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub p99_us_by_minute: Vec<u64>,
    /// Recent requests slower than `slow_request_threshold`, newest first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub slow: Vec<SlowRequestReport>,
    /// Clients throttled in the last minute, most frequent first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub throttled_clients: Vec<ThrottledClient>,
    /// Redis client traffic, which the other fields also include. Absent if the Redis frontend is
    /// disabled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub redis: Option<RedisTraffic>,
    /// Overload statistics. Absent unless the node is overloaded.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub overload: Option<OverloadStatus>,
}

/// A slow client request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SlowRequestReport {
    /// Completion time, in seconds since the Unix epoch.
    pub ended_s: u64,
    /// The operation, such as `get` or `put`.
    pub operation: String,
    /// The bucket's name.
    pub bucket: String,
    /// Duration in microseconds.
    pub took_us: u64,
    /// What the request waited for, such as `no response from node-2`.
    pub reason: String,
}

/// Hints awaiting handoff to another node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PendingHints {
    /// The name of the target node.
    pub node: String,
    /// The number of hints, one per key.
    pub count: u64,
    /// The size of the hints in bytes, including keys and records.
    pub bytes: u64,
}

/// The status of a cluster, as one of its nodes sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct ClusterStatus {
    /// The responding node's name.
    pub node: String,
    /// The status of each node of the layout, if the node responded.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub nodes: Vec<NodeStatus>,
    /// The names of the nodes that could not be reached or did not respond.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub silent: Vec<String>,
    /// Running nodes that are in no live layout.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub non_members: Vec<NonMember>,
    /// The buckets that the responding node knows, grouped by keyspace and default quorums.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub bucket_groups: Vec<BucketGroup>,
}

impl ClusterStatus {
    /// Clears the [`LargeCounterKeys::keys`] of the buckets that the client may not read.
    pub fn redact_keys(&mut self, may_read: impl Fn(&str) -> bool) {
        for node in &mut self.nodes {
            for large in &mut node.large_counters {
                if !may_read(&large.bucket) {
                    large.keys.clear();
                }
            }
        }
    }
}

/// A running node of this cluster that is not in any live layout: it is about to join, has left, or
/// is a clone of another node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NonMember {
    /// The node id, as 16 hexadecimal digits.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    #[cfg_attr(test, proptest(strategy = "node()"))]
    pub id: NodeId,
    /// The node name.
    pub name: String,
    /// The peer address, `host:port`.
    pub quic: String,
    /// The HTTP address, `host:port`. Empty if unknown.
    pub http: String,
    /// Whether the node was in a previous layout.
    pub has_left: bool,
    /// Whether the node runs from a copy of another node's files, with the same id and name. Peers
    /// reject such a clone.
    pub is_duplicate: bool,
}
