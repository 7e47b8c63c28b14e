//! Changes the layout in the way an operator does.

use std::fs;

use crate::checker::BOUND;
use crate::cluster::Cluster;
use crate::process::wait_until;

/// Applies the staged layout and returns its version.
///
/// # Panics
/// If the cluster rejects the change.
pub fn apply(cluster: &Cluster) -> u64 {
    let plan = cluster.ok(&["cluster", "plan", "-o", "json"]);
    let version = plan.json()["version"].as_u64().expect("a version");
    let arguments = ["cluster", "apply", "--version", &version.to_string()];
    cluster.ok(&arguments);
    version
}

/// The version of the latest layout and the stage of the change to it; `None` if no node responds.
#[must_use]
pub fn stage(cluster: &Cluster) -> Option<(u64, String)> {
    let progress = cluster.cli(&["cluster", "progress", "-o", "json"]);
    if progress.code != Some(0) {
        return None;
    }
    let output = progress.json();
    let version = output["version"].as_u64()?;
    Some((version, output["stage"].as_str()?.to_owned()))
}

/// Whether the change to `version` is done.
#[must_use]
pub fn is_done(cluster: &Cluster, version: u64) -> bool {
    stage(cluster).is_some_and(|(v, stage)| v == version && stage == "done")
}

/// Applies the staged layout, and waits until the change is done.
///
/// # Panics
/// If the change is rejected, or does not end in time.
pub fn complete(cluster: &Cluster) {
    let version = apply(cluster);
    await_done(cluster, version);
}

/// Waits until the change to `version` is done.
///
/// # Panics
/// If it does not end in time.
pub fn await_done(cluster: &Cluster, version: u64) {
    let progress = || cluster.cli(&["cluster", "progress"]);
    let has_ended = wait_until(BOUND, || is_done(cluster, version));
    assert!(has_ended, "{}", progress().text());
    cluster.ok(&["cluster", "progress", "--follow"]);
}

/// Starts these nodes, each in its region, and stages their joins. Enrolls those that have no files
/// yet.
///
/// # Panics
/// If a command fails.
pub fn stage_joins(cluster: &mut Cluster, nodes: &[(u16, &str)]) {
    for (number, region) in nodes {
        if !cluster.node_config(*number).exists() {
            let _ = cluster.enroll_as(*number, &["--region", region]);
        }
        cluster.start_node(*number);
    }
    for (number, _) in nodes {
        cluster.await_node(*number);
        let file = cluster.data_dir(*number).with_file_name("node.json");
        cluster.ok(&["cluster", "join", file.to_str().expect("a path in text")]);
    }
}

/// Waits until `quorate status --check` finds no problem.
///
/// # Panics
/// If a problem persists.
pub fn await_health(cluster: &Cluster) {
    let status = || cluster.cli(&["status", "--check"]);
    let is_healthy = wait_until(BOUND, || status().code == Some(0));
    assert!(is_healthy, "{}", status().text());
}

/// Stops a node, deletes its data directory, and starts it again without waiting.
///
/// # Panics
/// If the node does not stop.
pub fn wipe(cluster: &mut Cluster, number: u16) {
    cluster.stop_node(number, BOUND);
    fs::remove_dir_all(cluster.data_dir(number)).expect("the node has a data directory");
    cluster.start_node(number);
}

/// Replaces a node's disk as the operator's guide describes, and waits until it has recovered.
///
/// # Panics
/// If the node does not recover in time.
pub fn replace_disk(cluster: &mut Cluster, number: u16) {
    wipe(cluster, number);
    cluster.await_node(number);
    await_health(cluster);
}
