//! Changes the layout in the way an operator does.

use crate::cluster::Cluster;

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

/// The version of the latest layout and the stage of the change to it; `None` if no node answers.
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
