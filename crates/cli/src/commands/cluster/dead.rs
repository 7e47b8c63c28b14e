//! `quorate cluster declare-dead`: replaces the rebalance in progress with one that excludes the
//! permanently failed nodes.

use std::collections::BTreeSet;

use quorate_protocol::{ApplyLayoutRequest, last_region_message};
use quorate_ring::NodeId;
use serde_json::json;

use super::apply::AcceptedRisks;
use super::losses::{
    count_partition_losses, find_buckets_losing_last_region, forced_change_warnings,
};
use super::machines::{current_nodes_named, live_nodes, remark_if_ambiguous};
use super::outage::apply_layout;
use super::plan::next_layout;
use super::refresh::update_cluster_dir;
use super::replica_counts::fewer_replicas_warnings;
use super::stranded::revert_stranded_keyspaces;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Declare nodes dead to unblock a layout change
///
/// A layout change waits for all affected nodes. Use this command only for permanently lost nodes.
/// The change in progress is replaced with one that excludes the dead nodes. If no change is in
/// progress, stage the removal instead: `leave NODE --dead` or `replace OLD NEW --dead`.
#[derive(clap::Args)]
pub(crate) struct DeclareDeadArgs {
    /// Dead nodes or machines
    #[arg(required = true)]
    nodes: Vec<String>,

    /// Proceed even if acknowledged writes on these nodes may be lost. Never restart these nodes
    #[arg(long)]
    accept_loss: bool,

    /// Proceed even if too few machines remain to keep a keyspace's current replica count
    #[arg(long)]
    accept_fewer_replicas: bool,

    /// Proceed even if a bucket's numeric quorum exceeds the new replica count
    #[arg(long)]
    override_buckets: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl DeclareDeadArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let known = client.layouts().await.map_err(Failure::new)?;
            let live = known.live.clone();
            if live.changes.is_empty() {
                return Err(Failure::new(
                    "no layout change in progress; use `quorate cluster leave NODE --dead` or \
                     `quorate cluster replace OLD NEW --dead`",
                ));
            }
            let status = client.status().await.map_err(Failure::new)?;
            let mut dead: BTreeSet<NodeId> = BTreeSet::new();
            let all = live_nodes(&live);
            for name in &self.nodes {
                remark_if_ambiguous(&all, name);
                let nodes = current_nodes_named(&known, &all, name);
                if nodes.is_empty() {
                    return Err(Failure::NotFound(format!(
                        "node or machine not found in this layout change: {name}"
                    )));
                }
                for node in nodes {
                    if status.nodes.iter().any(|report| report.id == node.id.0) {
                        return Err(Failure::new(format!(
                            "cannot declare {} dead: still reachable; no changes were made",
                            node.name
                        )));
                    }
                    dead.insert(node.id);
                }
            }
            let newest = live.newest();
            let remaining = newest
                .nodes()
                .iter()
                .filter(|spec| !dead.contains(&spec.id));
            let mut apply = ApplyLayoutRequest {
                version: newest.version() + 1,
                nodes: remaining.cloned().collect(),
                dead,
                accept_loss: self.accept_loss,
                override_buckets: self.override_buckets,
                feature_level: None,
                alterations: Vec::new(),
            };
            let reverted = revert_stranded_keyspaces(&known, &mut apply);
            let next = next_layout(newest, &apply).await.map_err(Failure::new)?;
            // Skip the replica count check if the change requires `--accept-loss`, because that
            // flag also accepts having fewer replicas.
            if forced_change_warnings(
                newest,
                &apply,
                &status,
                count_partition_losses(&known, &apply),
            )
            .is_empty()
            {
                AcceptedRisks::fewer_replicas(self.accept_fewer_replicas)
                    .check(&fewer_replicas_warnings(&known, &next))?;
            }
            // Reject the change if a bucket would lose its last region. With these two flags, the
            // node skips this check and expects the caller to drop the bucket.
            if self.override_buckets && self.accept_loss {
                let leaving = find_buckets_losing_last_region(&client, &known, &next, &apply)
                    .await?
                    .leaving;
                if !leaving.is_empty() {
                    return Err(Failure::new(last_region_message(leaving)));
                }
            }
            let version = apply_layout(&client, apply).await?;
            update_cluster_dir(&self.cluster, &client, version).await;
            if format == Format::Json {
                let done = json!({ "version": version, "dead": self.nodes, "warnings": reverted });
                return output::json(&done);
            }
            output::warnings(&reverted)?;
            output::line(&format!(
                "Declared {} dead; resuming the layout change (target version {version}).",
                self.nodes.join(", ")
            ))
        })
    }
}
