//! The status of the cluster, and its maintenance.

use std::collections::BTreeMap;

use quorate_report::{LayoutPlan, LayoutProgress, Overview};
use utoipa::ToSchema;

use super::problems;
use crate::http::routes::repair::RepairedPartition;
use crate::shared::backend::Experiment;

/// Assignment of partitions to nodes.
#[derive(ToSchema)]
struct Layout {
    /// Layout version, starting at 1.
    version: u64,
    /// Cluster feature level, which determines the Quorate versions that can join.
    level: u32,
    /// Cluster id (32 hex digits).
    cluster: String,
    /// The number of partitions.
    partitions: u16,
    /// Per-region replication factor for which the preference lists are balanced.
    replicas: u8,
    /// The nodes, sorted by id.
    nodes: Vec<LayoutNode>,
    /// Preference list (node ids) of each partition, per region.
    replica_lists: BTreeMap<String, Vec<Vec<String>>>,
    /// Regions with nodes, oldest first.
    regions_by_age: Vec<String>,
    /// Replication settings of altered keyspaces, by keyspace id.
    altered_keyspaces: BTreeMap<String, Replication>,
}

/// Keyspace replication settings.
#[derive(ToSchema)]
struct Replication {
    /// Replication factor per region.
    n: u8,
    /// The regions. `null` means all regions.
    regions: Option<Vec<String>>,
    /// Home region, which hosts the write owners. `null` if none of the regions has nodes.
    home: Option<String>,
}

/// A node in a layout.
#[derive(ToSchema)]
struct LayoutNode {
    /// Node id (16 hex digits).
    id: String,
    /// Node name.
    name: String,
    /// Region name.
    region: String,
    /// Zone name.
    zone: String,
    /// Relative capacity.
    weight: u32,
    /// QUIC address for peers and clients (`host:port`).
    quic: String,
    /// HTTP address (`host:port`).
    http: String,
    /// Machine name. Absent on single-node machines.
    machine: Option<String>,
}

/// Get cluster status
#[utoipa::path(
    get,
    path = "/v1/cluster",
    responses(
        (
            status = 200,
            description = "Node status and health warnings.",
            body = Overview,
        ),
        problems::GetStatus,
    ),
)]
pub(super) fn get_cluster() {}

/// Get the layout
#[utoipa::path(
    get,
    path = "/v1/cluster/layout",
    responses(
        (status = 200, description = "The latest layout known to this node.", body = Layout),
        problems::GetStatus,
    ),
)]
pub(super) fn get_layout() {}

/// Get the layout plan
///
/// Returns the staged changes and how much data they would move. Use the CLI to stage and apply
/// changes.
#[utoipa::path(
    get,
    path = "/v1/cluster/plan",
    responses(
        (status = 200, description = "The layout plan.", body = LayoutPlan),
        problems::GetPlan,
    ),
)]
pub(super) fn get_layout_plan() {}

/// Get layout change progress
#[utoipa::path(
    get,
    path = "/v1/cluster/progress",
    responses(
        (status = 200, description = "Layout change progress.", body = LayoutProgress),
        problems::GetStatus,
    ),
)]
pub(super) fn get_layout_progress() {}

/// Get the current experiment
#[utoipa::path(
    get,
    path = "/v1/cluster/experiment",
    responses(
        (status = 200, description = "Active simulated failures.", body = Experiment),
        problems::GetExperiment,
    ),
)]
pub(super) fn get_experiment() {}

/// Start an experiment
///
/// Available only in a `quorate dev` cluster. Stops the listed nodes, starts all others, and
/// isolates the listed regions. Isolating a region requires `quorate dev --latency`.
#[utoipa::path(
    put,
    path = "/v1/cluster/experiment",
    request_body = Experiment,
    responses(
        (status = 200, description = "Experiment started.", body = Experiment),
        problems::PutExperiment,
    ),
)]
pub(super) fn put_experiment() {}

/// Repair partitions
///
/// Runs anti-entropy between all replicas of a partition. Without `partition`, repairs all
/// partitions sequentially and streams one line per partition.
#[utoipa::path(
    post,
    path = "/v1/cluster/repair",
    params(("partition" = inline(Option<u16>), Query, description = "Partition number.")),
    responses(
        (
            status = 200,
            description = "Repair result for one partition, or a stream of per-partition results.",
            content((RepairedPartition = "application/json"), ("application/x-ndjson")),
        ),
        problems::Repair,
    ),
)]
pub(super) fn repair() {}

/// Get node metrics
///
/// Returns the Prometheus text format, or OpenMetrics if requested with `Accept`.
#[utoipa::path(
    get,
    path = "/metrics",
    responses(
        (
            status = 200,
            description = "All metrics.",
            content((String = "text/plain"), (String = "application/openmetrics-text")),
        ),
        problems::GetMetrics,
    ),
)]
pub(super) fn get_metrics() {}
