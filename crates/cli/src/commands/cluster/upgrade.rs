//! `quorate cluster upgrade`: finalizes a rolling upgrade by raising the cluster's feature level.

use std::collections::BTreeSet;

use quorate_protocol::{ApplyLayoutRequest, ClusterStatus, NodeStatus};
use quorate_ring::Layout;
use serde_json::json;

use super::outage::apply_layout;
use super::progress;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Turn on what the new version adds, as the last step of an update
///
/// Nodes of the previous version cannot read what this turns on. So the command is rejected until
/// all nodes run the new version. After it, the previous version cannot be installed again. No data
/// moves.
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
                        "Nothing to do: the cluster has feature level {}, the newest that its \
                         nodes know. If you have just installed a new version, restart the nodes \
                         first.",
                        newest.feature_level()
                    )),
                };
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
                Format::Table => output::line(&format!("The cluster has feature level {level}.")),
            }
        })
    }
}

/// The newest level that the nodes know. All of them must know it.
fn common_feature_level(newest: &Layout, status: &ClusterStatus) -> Result<u32, Failure> {
    let mut nodes = Vec::new();
    for spec in newest.nodes() {
        let told = status.nodes.iter().find(|told| told.id == spec.id.0);
        nodes.push(told.ok_or_else(|| {
            Failure::new(format!(
                "{} does not respond, so it is not known which version it runs: start it first",
                spec.name
            ))
        })?);
    }
    let level = nodes.iter().map(|node| node.max_feature_level).max();
    let level = level.unwrap_or(newest.feature_level());
    let is_new = |node: &&NodeStatus| node.max_feature_level == level;
    let (new, old): (Vec<&NodeStatus>, Vec<&NodeStatus>) = nodes.into_iter().partition(is_new);
    let old: Vec<&str> = old.iter().map(|node| &*node.name).collect();
    match new.first().filter(|_| !old.is_empty()) {
        None => Ok(level),
        Some(new) => Err(Failure::new(format!(
            "an earlier version still runs on {}: install version {} there, and restart it",
            old.join(", "),
            new.release
        ))),
    }
}
