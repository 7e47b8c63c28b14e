//! The state of each node, as the overview of a cluster shows it.

use quorate_protocol::{
    BackupStatus, CertificateValidity, LargestPartition, MaintenanceStatus, NodeStatus,
    NonExpiringKeyStats, PendingHints, TrafficStats,
};
use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

/// Whether a node can serve requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It responds and can serve all requests.
    Up,
    /// It responds, but cannot serve all requests.
    NotReady,
    /// The answering node cannot reach it, but other nodes can.
    Partitioned,
    /// It does not respond to the answering node.
    Down,
}

impl NodeState {
    /// The state as text.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            NodeState::Up => "up",
            NodeState::NotReady => "not ready",
            NodeState::Partitioned => "partitioned",
            NodeState::Down => "down",
        }
    }
}

/// One node: its entry in the layout, and its own status if it responded.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeOverview {
    /// Its id in the layout, in 16 hexadecimal digits.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// The address at which nodes and clients reach it, `host:port`.
    pub quic: String,
    /// Its HTTP address, `host:port`.
    pub http: String,
    /// Its region.
    pub region: String,
    /// Its zone.
    pub zone: String,
    /// The machine on which it runs. A machine with only one node has the name of this node.
    pub machine: String,
    /// Its weight.
    pub weight: u32,
    /// Whether it can serve requests.
    pub state: NodeState,
    /// Why it cannot, if the node reports a reason.
    pub reason: Option<String>,
    /// The fraction of all replicas in the cluster that the layout assigns to it, from 0 to 1.
    pub ownership: f64,
    /// Its own status. Absent if it did not respond.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(schema_with = reported_schema))]
    pub reported: Option<ReportedStatus>,
}

/// The status that a node reports about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReportedStatus {
    /// The number of keys that have a value on this node, in all buckets except the cluster's own.
    /// Each replica of a key counts on its own node.
    pub keys: u64,
    /// Whether `keys` is exact and not an estimate.
    pub keys_counted: bool,
    /// Bytes that its data takes on the disk.
    pub disk_bytes: u64,
    /// Free bytes on that file system. 0 if unknown.
    pub disk_free_bytes: u64,
    /// The number of free bytes below which the node stores no new values.
    pub disk_reserve_bytes: u64,
    /// Bytes of writes that wait for its disk. With too many, it rejects writes as overloaded.
    pub disk_backlog_bytes: u64,
    /// The number of requests in progress.
    pub in_flight: u64,
    /// The names of the nodes that it cannot reach.
    pub unreachable: Vec<String>,
    /// The release it runs.
    pub version: String,
    /// Seconds since it started.
    pub uptime_s: u64,
    /// The version of the latest layout that it knows.
    pub layout_version: u64,
    /// Seconds since it learned of that layout, or since it started.
    pub layout_s: u64,
    /// Its clock, in seconds since the Unix epoch. 0 if unknown.
    pub clock_s: u64,
    /// What is wrong with its clock, if it rejects writes because of that. A sentence without the
    /// final full stop.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub clock_fault: Option<String>,
    /// The hints that it holds, for each node that they are for.
    pub hints: Vec<PendingHints>,
    /// Its background maintenance: anti-entropy, repair, bootstrap and garbage collection.
    pub maintenance: MaintenanceStatus,
    /// The validity of its TLS certificate.
    pub certificate: CertificateValidity,
    /// The requests that it has responded in the last seconds.
    pub traffic: TrafficStats,
    /// The backups that it makes on schedule. Absent if it makes none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backup: Option<BackupStatus>,
    /// Its largest partition. Absent until its first scrub after a start.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub largest_partition: Option<LargestPartition>,
    /// The bucket of Redis clients that has grown most by keys without a TTL, since the node
    /// started. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys_without_ttl: Option<NonExpiringKeyStats>,
}

impl ReportedStatus {
    pub(crate) fn of(status: &NodeStatus) -> ReportedStatus {
        ReportedStatus {
            keys: status.keys,
            keys_counted: status.keys_counted,
            disk_bytes: status.disk_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_reserve_bytes: status.disk_reserve_bytes,
            disk_backlog_bytes: status.disk_backlog_bytes,
            in_flight: status.in_flight,
            unreachable: status.unreachable.clone(),
            version: status.release.clone(),
            uptime_s: status.uptime_s,
            layout_version: status.layout_version,
            layout_s: status.layout_s,
            clock_s: status.clock_s,
            clock_fault: status.clock_fault.clone(),
            hints: status.hints.clone(),
            maintenance: status.maintenance.clone(),
            certificate: status.certificate,
            traffic: status.traffic.clone(),
            backup: status.backup.clone(),
            largest_partition: status.largest_partition.clone(),
            keys_without_ttl: status.keys_without_ttl.clone(),
        }
    }
}

/// The schema of [`ReportedStatus`] within a node. No field is required, because a node that does
/// not answer has none of them.
#[cfg(feature = "openapi")]
fn reported_schema() -> utoipa::openapi::RefOr<utoipa::openapi::schema::Schema> {
    use utoipa::PartialSchema;
    use utoipa::openapi::RefOr;
    use utoipa::openapi::schema::Schema;

    let mut schema = ReportedStatus::schema();
    if let RefOr::T(Schema::Object(object)) = &mut schema {
        object.required.clear();
    }
    schema
}
