//! `quorate cluster upgrade`: finalizes a rolling upgrade by raising the cluster's feature level.

use std::collections::BTreeSet;

use quorate_protocol::{ApplyLayoutRequest, ClusterStatus, NodeStatus};
use quorate_ring::Layout;
use serde_json::json;

use super::misplaced::check_addresses;
use super::outage::apply_layout;
use super::progress;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// From this feature level, nodes refuse a peer that is not at its layout address.
const ADDRESS_LEVEL: u32 = 2;

/// Finalize a rolling upgrade by raising the feature level
///
/// Enables features that the previous version does not support, so all nodes must run the new
/// version, each at its layout address. Downgrading is not possible afterwards. No data moves.
#[derive(clap::Args)]
pub(crate) struct UpgradeArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl UpgradeArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let live = client.layouts().await.map_err(Failure::new)?.live;
            let status = client.status().await.map_err(Failure::new)?;
            let newest = live.newest();
            let level = common_feature_level(newest, &status)?;
            let is_in_progress = newest.feature_level() > live.current.feature_level();
            if !is_in_progress && level <= newest.feature_level() {
                return match format {
                    Format::Json => {
                        output::json(&json!({ "feature_level": newest.feature_level() }))
                    }
                    Format::Table => output::line(&format!(
                        "Cluster is already at the highest supported feature level ({}). If you \
                         installed a new version, restart the nodes and retry.",
                        newest.feature_level()
                    )),
                };
            }
            if newest.feature_level() < ADDRESS_LEVEL && level >= ADDRESS_LEVEL {
                check_addresses(&self.cluster.load()?, newest).await?;
            }
            let apply = ApplyLayoutRequest {
                version: newest.version() + 1,
                nodes: newest.nodes().to_vec(),
                dead: BTreeSet::new(),
                accept_loss: false,
                override_buckets: false,
                feature_level: Some(level),
                alterations: Vec::new(),
            };
            let version = if is_in_progress {
                newest.version()
            } else {
                apply_layout(&client, apply).await?
            };
            progress::follow(&self.cluster, &client, version, format).await?;
            match format {
                Format::Json => Ok(()),
                Format::Table => output::line(&format!("Cluster is now at feature level {level}.")),
            }
        })
    }
}

/// Returns the highest feature level that any node supports. Fails unless all nodes support it.
fn common_feature_level(newest: &Layout, status: &ClusterStatus) -> Result<u32, Failure> {
    let mut nodes = Vec::new();
    for spec in newest.nodes() {
        let report = status.nodes.iter().find(|report| report.id == spec.id.0);
        nodes.push(report.ok_or_else(|| {
            Failure::new(format!(
                "cannot determine the version of {}: node unreachable; start the node and retry",
                spec.name
            ))
        })?);
    }
    let level = nodes
        .iter()
        .map(|node| node.max_feature_level)
        .max()
        .unwrap_or(newest.feature_level());
    let (new, old): (Vec<&NodeStatus>, Vec<&NodeStatus>) = nodes
        .into_iter()
        .partition(|node| node.max_feature_level == level);
    if let Some(upgraded) = new.first()
        && !old.is_empty()
    {
        let names: Vec<&str> = old.iter().map(|node| &*node.name).collect();
        return Err(Failure::new(format!(
            "an older version is still running on {}; install version {} and restart",
            names.join(", "),
            upgraded.release
        )));
    }
    Ok(level)
}
