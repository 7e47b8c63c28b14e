//! The status of the cluster, and its maintenance.

use std::collections::BTreeMap;

use quorate_report::{LayoutPlan, LayoutProgress, Overview};
use utoipa::ToSchema;

use super::problems;
use crate::http::routes::repair::RepairedPartition;
use crate::shared::backend::Experiment;

/// Which node holds which partitions.
#[derive(ToSchema)]
struct Layout {
    /// Its version, from 1.
    version: u64,
    /// The feature level of the cluster. It says which versions of Quorate can join it.
    feature_level: u32,
    /// The cluster's id, in 32 hexadecimal digits.
    cluster: String,
    /// The number of partitions.
    partitions: u16,
    /// The number of replicas in each region for which the lists are balanced.
    replicas: u8,
    /// The nodes, sorted by id.
    nodes: Vec<LayoutNode>,
    /// For each region, the ids of the nodes that hold each partition, in the order of preference.
    replica_lists: BTreeMap<String, Vec<Vec<String>>>,
    /// The regions that have nodes, the oldest first.
    regions_by_age: Vec<String>,
    /// The replication of each keyspace that was altered, by the id of the set.
    altered_sets: BTreeMap<String, Replication>,
}

/// Where the copies of a keyspace are.
#[derive(ToSchema)]
struct Replication {
    /// The number of copies in each region.
    n: u8,
    /// The regions. `null` means all regions.
    regions: Option<Vec<String>>,
    /// The home region, which has the write owners. `null` if no region of the set has nodes.
    home: Option<String>,
}

/// A node in a layout.
#[derive(ToSchema)]
struct LayoutNode {
    /// Its id, in 16 hexadecimal digits.
    id: String,
    /// Its name.
    name: String,
    /// Its region.
    region: String,
    /// Its zone.
    zone: String,
    /// Its capacity relative to the others.
    weight: u32,
    /// The address at which nodes and clients reach it, `host:port`.
    quic: String,
    /// Its HTTP address, `host:port`.
    http: String,
    /// The machine on which it runs. Absent if no other node does.
    machine: Option<String>,
}

/// Get an overview of the cluster
#[utoipa::path(
    get,
    path = "/v1/cluster",
    responses(
        (
            status = 200,
            description = "The nodes, their status, and current problems.",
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
        (status = 200, description = "The latest layout that the node knows.", body = Layout),
        problems::GetStatus,
    ),
)]
pub(super) fn get_layout() {}

/// Get the plan of the next layout
///
/// The plan has the staged changes, and how much data they would move. They are staged and applied
/// on the command line.
#[utoipa::path(
    get,
    path = "/v1/cluster/plan",
    responses(
        (status = 200, description = "The plan.", body = LayoutPlan),
        problems::GetPlan,
    ),
)]
pub(super) fn get_layout_plan() {}

/// Get the progress of a layout change
#[utoipa::path(
    get,
    path = "/v1/cluster/progress",
    responses(
        (status = 200, description = "The latest change.", body = LayoutProgress),
        problems::GetStatus,
    ),
)]
pub(super) fn get_layout_progress() {}

/// Get the experiment under way
#[utoipa::path(
    get,
    path = "/v1/cluster/experiment",
    responses(
        (status = 200, description = "The simulated failures.", body = Experiment),
        problems::GetExperiment,
    ),
)]
pub(super) fn get_experiment() {}

/// Begin an experiment
///
/// Only a cluster of `quorate dev` can do this. It stops the nodes in the request, starts all
/// others, and cuts off the regions. Cutting off a region needs `quorate dev --latency`.
#[utoipa::path(
    put,
    path = "/v1/cluster/experiment",
    request_body = Experiment,
    responses(
        (status = 200, description = "The experiment is under way.", body = Experiment),
        problems::PutExperiment,
    ),
)]
pub(super) fn put_experiment() {}

/// Repair partitions
///
/// All replicas of a partition compare their data now. Without `partition`, all partitions are
/// repaired one after the other, and the response is a stream with a line for each.
#[utoipa::path(
    post,
    path = "/v1/cluster/repair",
    params(("partition" = inline(Option<u16>), Query, description = "The partition's number.")),
    responses(
        (
            status = 200,
            description = "The result for the partition, or a stream of results.",
            content((RepairedPartition = "application/json"), ("application/x-ndjson")),
        ),
        problems::Repair,
    ),
)]
pub(super) fn repair() {}

/// Get the metrics of the node
///
/// They are in the text format of Prometheus, or in OpenMetrics if `Accept` asks for it.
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
