//! The per-node entries of the cluster overview.

use quorate_protocol::{
    BackupStatus, CertificateValidity, LargestPartitionStats, MaintenanceStatus, NodeStatus,
    NonExpiringKeyStats, PendingHints, TrafficStats,
};
use quorate_ring::{NodeId, NodeSpec};
use serde::{Deserialize, Serialize};

use crate::latency::NodeLatency;

/// Whether a node can serve requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Reachable and able to serve all requests.
    Up,
    /// Reachable, but unable to serve all requests.
    NotReady,
    /// Unreachable from the queried node, but reachable from others.
    Partitioned,
    /// Not responding to the queried node.
    Down,
}

impl NodeState {
    /// Returns the state's display name.
    #[must_use]
    pub fn display_name(self) -> &'static str {
        match self {
            NodeState::Up => "up",
            NodeState::NotReady => "not ready",
            NodeState::Partitioned => "partitioned",
            NodeState::Down => "down",
        }
    }
}

/// A node's layout entry and, if reachable, its reported status.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct NodeOverview {
    /// Node id (16 hex digits).
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: NodeId,
    /// Node name.
    pub name: String,
    /// QUIC address for peers and clients (`host:port`).
    pub quic: String,
    /// HTTP address (`host:port`).
    pub http: String,
    /// Region name.
    pub region: String,
    /// Zone name.
    pub zone: String,
    /// Machine name. Equal to the node name on single-node machines.
    pub machine: String,
    /// Relative capacity.
    pub weight: u32,
    /// Node state.
    pub state: NodeState,
    /// Why the node cannot serve requests, if reported.
    pub reason: Option<String>,
    /// Fraction of all replicas assigned to this node, from 0 to 1.
    pub ownership: f64,
    /// Disk, event loop and network figures. Absent if the node did not respond or just started.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub latency: Option<NodeLatency>,
    /// Reported status. Absent if the node did not respond.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(schema_with = reported_schema))]
    pub reported: Option<ReportedStatus>,
}

impl NodeOverview {
    /// Describes a node, which counts as down if it has not reported. The ownership is left at 0.
    pub(crate) fn new(spec: &NodeSpec, reported: Option<&NodeStatus>) -> NodeOverview {
        NodeOverview {
            id: spec.id,
            name: spec.name.clone(),
            quic: spec.quic.clone(),
            http: spec.http.clone(),
            region: spec.region.clone(),
            zone: spec.zone.clone(),
            machine: spec.machine_name().to_owned(),
            weight: spec.weight,
            state: match reported {
                None => NodeState::Down,
                Some(NodeStatus {
                    not_ready: None, ..
                }) => NodeState::Up,
                Some(_) => NodeState::NotReady,
            },
            reason: reported.and_then(|reported| reported.not_ready.clone()),
            ownership: 0.0,
            latency: None,
            reported: reported.map(ReportedStatus::from_node_status),
        }
    }
}

/// The status that a node reports about itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReportedStatus {
    /// Number of live keys replicated on this node, excluding the system bucket.
    pub keys: u64,
    /// Whether `keys` is exact and not an estimate.
    pub keys_counted: bool,
    /// Disk usage in bytes.
    pub disk_bytes: u64,
    /// Free disk space in bytes. 0 if unknown.
    pub disk_free_bytes: u64,
    /// Disk reserve in bytes. The node stores no new values when free space drops below the
    /// reserve.
    pub disk_reserve_bytes: u64,
    /// Disk write backlog in bytes. Above its limit, the node rejects writes as overloaded.
    pub disk_backlog_bytes: u64,
    /// The first few database files that have or may have a corrupt block. Absent if none is known.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub corrupt_files: Option<Vec<String>>,
    /// The number of requests in progress.
    pub in_flight: u64,
    /// Names of unreachable peers.
    pub unreachable: Vec<String>,
    /// Quorate version.
    pub version: String,
    /// Uptime in seconds.
    pub uptime_s: u64,
    /// Latest layout version known to the node.
    pub layout_version: u64,
    /// Seconds since the node received layout `layout_version`, or since startup.
    pub layout_s: u64,
    /// Node clock in seconds since the Unix epoch. 0 if unknown.
    pub clock_s: u64,
    /// Description of the clock fault that causes the node to reject writes, if any.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub clock_fault: Option<String>,
    /// Pending hints per target node.
    pub hints: Vec<PendingHints>,
    /// Background maintenance: anti-entropy, repair, bootstrap and garbage collection.
    pub maintenance: MaintenanceStatus,
    /// TLS certificate validity period.
    pub certificate: CertificateValidity,
    /// Request statistics for the last few seconds.
    pub traffic: TrafficStats,
    /// Scheduled backup status. Absent if no backups are scheduled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backup: Option<BackupStatus>,
    /// Largest partition. Absent until the first scrub after startup.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub largest_partition: Option<LargestPartitionStats>,
    /// The Redis bucket that gained the most keys without a TTL since startup, if any.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub keys_without_ttl: Option<NonExpiringKeyStats>,
}

impl ReportedStatus {
    pub(crate) fn from_node_status(status: &NodeStatus) -> ReportedStatus {
        ReportedStatus {
            keys: status.keys,
            keys_counted: status.keys_counted,
            disk_bytes: status.disk_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_reserve_bytes: status.disk_reserve_bytes,
            disk_backlog_bytes: status.disk_backlog_bytes,
            corrupt_files: status.corrupt_files.clone(),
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

/// The schema of [`ReportedStatus`] within a node. All fields are optional, because an unreachable
/// node reports none.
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
