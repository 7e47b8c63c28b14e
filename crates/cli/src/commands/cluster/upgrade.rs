//! `quorate cluster upgrade`: finalizes a rolling upgrade by raising the cluster's feature level.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::{
    ApplyLayoutRequest, BucketKind, ClusterStatus, NodeStatus, escape, shell_word,
};
use quorate_ring::Layout;
use serde_json::json;

use super::misplaced::check_addresses;
use super::outage::apply_layout;
use super::progress;
use crate::commands::bucket::all_buckets;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// From this feature level, nodes refuse a peer that is not at its layout address, and no node has
/// hints of version 0.3.
const SECOND_LEVEL: u32 = 2;
const HINT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Finalize a rolling upgrade by raising the feature level
///
/// Enables features that the previous version does not support, so all nodes must run the new
/// version, each at its layout address. Waits until the nodes have delivered their hints.
/// Downgrading is not possible afterwards. No data moves.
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
            if newest.feature_level() < SECOND_LEVEL && level >= SECOND_LEVEL {
                check_addresses(&self.cluster.load()?, newest).await?;
                name_affected_databases(&client, newest).await?;
                await_hints(&client, status).await?;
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

/// Names the Redis databases that reject commands at level 2 which they accept now.
async fn name_affected_databases(client: &Client, layout: &Layout) -> Result<(), Failure> {
    let mut databases = all_buckets(client).await?;
    databases.retain(|bucket| bucket.kind == BucketKind::Redis.name());
    for bucket in databases {
        let name = escape(&bucket.name);
        let word = shell_word(&bucket.name);
        output::remark(&format!(
            "Redis database '{name}' will reject MULTI and RENAME across hash tags; if your \
             application needs them, run `quorate bucket update {word} --non-atomic-multi true` \
             right after this command"
        ));
        let regions = match &bucket.regions {
            Some(regions) => regions.len(),
            None => layout.regions().count(),
        };
        if regions > 1
            && !bucket.local_conditions
            && !bucket.consistency.is_linearizable()
            && let Some(home) = &bucket.home
        {
            output::remark(&format!(
                "Redis database '{name}' will decide INCR, SET NX, pops and scripts in region \
                 {home}, and reject them while that region is unreachable; to keep deciding them \
                 in each region, run `quorate bucket update {word} --local-conditions true`"
            ));
        }
    }
    Ok(())
}

/// Waits until each node has been without hints once. Version 0.3 let fallbacks acknowledge any
/// write, and such a hint can undo a delete if it arrives days later.
async fn await_hints(client: &Client, mut status: ClusterStatus) -> Result<(), Failure> {
    let mut waiting: BTreeSet<String> = status.nodes.iter().map(|node| node.name.clone()).collect();
    let mut last_line = String::new();
    loop {
        let mut pending = Vec::new();
        for node in &status.nodes {
            if node.hints.is_empty() {
                waiting.remove(&node.name);
            } else if waiting.contains(&node.name) {
                for hints in &node.hints {
                    pending.push(format!(
                        "{} on {} for {}",
                        hints.count, node.name, hints.node
                    ));
                }
            }
        }
        if waiting.is_empty() {
            return Ok(());
        }
        let line = if pending.is_empty() {
            "waiting for an unreachable node that has hints".to_owned()
        } else {
            format!("waiting for the delivery of hints: {}", pending.join(", "))
        };
        if line != last_line {
            output::remark(&format!("{line}; if this persists, see `quorate status`"));
            last_line = line;
        }
        tokio::time::sleep(HINT_POLL_INTERVAL).await;
        status = client.status().await.map_err(Failure::new)?;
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
