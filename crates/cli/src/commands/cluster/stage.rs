//! The commands that edit the staged changes: `quorate cluster join`, `leave`, `replace`, `weight`,
//! `relocate` and `revert`.

use std::path::PathBuf;

use quorate_client::Client;
use quorate_protocol::{NodeLayoutStatus, shell_word};
use quorate_report::{MachineMap, STAGED_KEYSPACE_PREFIX, StagedChange, Warning};
use quorate_ring::NodeSpec;
use serde_json::json;

use super::machines::{
    bare_machine_name, current_nodes_named, describe_changes, live_nodes, nodes_named,
    probe_joining, remark_if_ambiguous, without_members,
};
use super::staged::{StagedChanges, description_file, join_change, read_nodes};
use crate::commands::generation;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

const NEXT: &str = "To review the staged changes, run: quorate cluster plan";

/// Stage the addition of nodes or machines
///
/// FILE is created by `quorate enroll`: NAME/node.json for a node, or NAME.json for a machine. NAME
/// is enough if that file is next to client.toml. Start the nodes first, so that they can receive
/// data as soon as the change is applied. Nodes of a machine that are already members are skipped.
#[derive(clap::Args)]
pub(crate) struct JoinArgs {
    /// Nodes or machines to add, by name or description file
    #[arg(value_name = "NAME|FILE", required = true)]
    files: Vec<PathBuf>,

    /// Relative capacity per node; overrides the value in the file
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    weight: Option<u32>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl JoinArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let mut descriptions = Vec::new();
        for file in &self.files {
            descriptions.push(read_nodes(&description_file(file, &self.cluster)?)?);
        }
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let known = client.layouts().await.map_err(Failure::new)?;
            let mut nodes: Vec<NodeSpec> = descriptions
                .into_iter()
                .flat_map(|nodes| without_members(nodes, known.live.newest()))
                .collect();
            for node in &mut nodes {
                node.weight = self.weight.unwrap_or(node.weight);
            }
            check_can_join(&client, &nodes).await?;
            stage(
                &client,
                format,
                nodes.into_iter().map(join_change).collect(),
            )
            .await
        })
    }
}

/// Stage the removal of nodes or machines
#[derive(clap::Args)]
pub(crate) struct LeaveArgs {
    /// Nodes or machines to remove
    #[arg(value_name = "NODE", required = true)]
    names: Vec<String>,

    /// Remove a permanently lost node without waiting for it. Do not use for temporary outages
    #[arg(long)]
    dead: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl LeaveArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let mut nodes = Vec::new();
            for name in &self.names {
                nodes.extend(find_members(&client, name).await?);
            }
            let change = StagedChange::Leave { dead: self.dead };
            stage(&client, format, assign_change_to_nodes(nodes, &change)).await
        })
    }
}

/// Stage the replacement of a node or machine
#[derive(clap::Args)]
pub(crate) struct ReplaceArgs {
    /// Node or machine to replace
    old: String,

    /// Replacement node or machine, by name or description file
    #[arg(value_name = "NAME|FILE")]
    new: PathBuf,

    /// Treat the old node as permanently lost, like `leave --dead`
    #[arg(long)]
    dead: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ReplaceArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let mut nodes = read_nodes(&description_file(&self.new, &self.cluster)?)?;
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let old = find_members(&client, &self.old).await?;
            // The new nodes inherit the region, zone and weight, and therefore a similar share of
            // the data. A node on an existing machine must remain in that machine's zone.
            let known = client.layouts().await.map_err(Failure::new)?;
            let members = known.live.newest().nodes();
            for (node, old) in nodes.iter_mut().zip(old.iter().cycle()) {
                if members
                    .iter()
                    .all(|other| other.machine_name() != node.machine_name())
                {
                    node.region = old.region.clone();
                    node.zone = old.zone.clone();
                }
                node.weight = old.weight;
                if node.name == old.name {
                    return Err(Failure::new(format!(
                        "{} cannot replace itself; enroll the new node under another name",
                        old.name
                    )));
                }
            }
            check_can_join(&client, &nodes).await?;
            // Stage the joins first. If staging fails halfway, no node leaves without a
            // replacement.
            let leaves = assign_change_to_nodes(old, &StagedChange::Leave { dead: self.dead });
            let changes = nodes.into_iter().map(join_change).chain(leaves).collect();
            stage(&client, format, changes).await
        })
    }
}

/// Stage a weight change for a node, or for all nodes on a machine
#[derive(clap::Args)]
pub(crate) struct WeightArgs {
    /// Node or machine name
    node: String,

    /// Relative capacity (at least 1)
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    weight: u32,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl WeightArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let nodes = find_members(&client, &self.node).await?;
            let change = StagedChange::Set {
                weight: Some(self.weight),
                region: None,
                zone: None,
                machine: None,
            };
            stage(&client, format, assign_change_to_nodes(nodes, &change)).await
        })
    }
}

/// Stage a move to another region, zone or machine
///
/// All nodes on a machine share a zone, so without --machine the change applies to all of them.
#[derive(clap::Args)]
#[group(required = true, multiple = true, id = "where", args = ["region", "zone", "machine"])]
pub(crate) struct PlacementArgs {
    /// Node or machine name
    node: String,

    /// New region
    #[arg(long)]
    region: Option<String>,

    /// New zone (failure domain within the region)
    #[arg(long)]
    zone: Option<String>,

    /// New machine; replicas of a key never share a machine. A single-node machine is named after
    /// its node by default
    #[arg(long)]
    machine: Option<String>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl PlacementArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let nodes = resolve_members(&client, &self.node).await?;
            let layout = client.layout();
            if self.machine.is_some() {
                remark_if_ambiguous(layout.nodes(), &self.node);
            }
            let placed = layout.nodes().iter().filter(|other| match &self.machine {
                Some(_) => nodes.iter().any(|node| node.id == other.id),
                None => other.machine_name() == nodes[0].machine_name(),
            });
            let change = StagedChange::Set {
                weight: None,
                region: self.region.clone(),
                zone: self.zone.clone(),
                machine: self.machine.as_deref().map(bare_machine_name),
            };
            let changes = placed.map(|node| (node.name.clone(), change.clone()));
            stage(&client, format, changes.collect()).await
        })
    }
}

/// Discard staged changes
#[derive(clap::Args)]
pub(crate) struct RevertArgs {
    /// Nodes, machines or keyspaces whose changes to discard [default: all]
    names: Vec<String>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl RevertArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let reverted = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let is_all = self.names.is_empty();
            let names = if is_all {
                StagedChanges::names(&client).await?
            } else {
                staged_names(&client, self.names).await?
            };
            let mut reverted = Vec::new();
            for name in names {
                // When reverting everything, tolerate a change that another operator has
                // concurrently reverted or applied.
                if StagedChanges::revert(&client, &name).await? {
                    reverted.push(name);
                } else if !is_all {
                    return Err(Failure::NotFound(format!("no staged changes for {name}")));
                }
            }
            Ok(reverted)
        })?;
        match format {
            Format::Json => output::json(&json!({ "reverted": reverted })),
            Format::Table if reverted.is_empty() => output::line("No staged changes."),
            Format::Table => output::line(&format!(
                "Discarded staged changes: {}.",
                reverted.join(", ")
            )),
        }
    }
}

/// Resolves machine and keyspace names to the names under which their changes are staged.
async fn staged_names(client: &Client, mut names: Vec<String>) -> Result<Vec<String>, Failure> {
    let staged = StagedChanges::names(client).await?;
    for name in &mut names {
        let keyspace_entry = format!("{STAGED_KEYSPACE_PREFIX}{name}");
        if !staged.contains(name) && staged.contains(&keyspace_entry) {
            *name = keyspace_entry;
        }
    }
    // Return before parsing the staged changes, so that invalid ones can still be reverted.
    if names.iter().all(|name| staged.contains(name)) {
        return Ok(names);
    }
    let all = super::all_nodes(client).await?;
    let mut expanded = Vec::new();
    for name in names {
        remark_if_ambiguous(&all, &name);
        let nodes: Vec<String> = nodes_named(&all, &name)
            .into_iter()
            .map(|node| node.name.clone())
            .filter(|node| staged.contains(node))
            .collect();
        if nodes.is_empty() {
            expanded.push(name);
        } else {
            expanded.extend(nodes);
        }
    }
    Ok(expanded)
}

fn assign_change_to_nodes(
    nodes: Vec<NodeSpec>,
    change: &StagedChange,
) -> Vec<(String, StagedChange)> {
    let names = nodes.into_iter().map(|node| node.name);
    names.map(|name| (name, change.clone())).collect()
}

/// Checks that the nodes can join, and prints a warning for those that are not reachable yet.
async fn check_can_join(client: &Client, nodes: &[NodeSpec]) -> Result<(), Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    for node in nodes {
        check_is_new(&known, node)?;
        generation::check_can_join(client, &known, node).await?;
    }
    let warnings = probe_joining(client, nodes).await;
    for warning in Warning::group_by_machine(&warnings, &MachineMap::from_specs(nodes)) {
        output::remark(&warning.to_string());
    }
    Ok(())
}

/// Checks that a joining node's name is not in use, and that no other node has ever used its id.
pub(super) fn check_is_new(known: &NodeLayoutStatus, node: &NodeSpec) -> Result<(), Failure> {
    let newest = known.live.newest();
    if let Some(other) = newest.node(node.id) {
        return Err(Failure::new(format!(
            "node {} is already in the layout as {}",
            node.id.0, other.name
        )));
    }
    if newest.node_by_name(&node.name).is_some() {
        return Err(Failure::new(format!(
            "node name {} is already in use; enroll the node under another name",
            node.name
        )));
    }
    let mut past = known.history.iter().flat_map(|past| &past.nodes);
    if let Some(other) = past.find(|old| old.id == node.id && old.name != node.name) {
        return Err(Failure::new(format!(
            "{} has retired node id {}, which cannot be reused; re-enroll the node to get a new \
             id",
            other.name, node.id.0
        )));
    }
    Ok(())
}

/// Resolves a node or machine name to members of the newest layout. The result is never empty.
async fn find_members(client: &Client, name: &str) -> Result<Vec<NodeSpec>, Failure> {
    remark_if_ambiguous(client.layout().nodes(), name);
    resolve_members(client, name).await
}

/// Like [`find_members`], without the note about an ambiguous name.
async fn resolve_members(client: &Client, name: &str) -> Result<Vec<NodeSpec>, Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let newest = known.live.newest();
    let all = live_nodes(&known.live);
    let found = current_nodes_named(&known, &all, name);
    if found.is_empty() {
        let names: Vec<&str> = newest.nodes().iter().map(|n| n.name.as_str()).collect();
        return Err(Failure::NotFound(format!(
            "node or machine not found: {name} (available: {})",
            MachineMap::from_specs(newest.nodes())
                .names(&names)
                .join(", ")
        )));
    }
    let members: Vec<NodeSpec> = found
        .iter()
        .filter_map(|node| newest.node(node.id))
        .cloned()
        .collect();
    if members.is_empty() {
        return Err(Failure::new(format!(
            "{name} is already leaving; if the node is permanently lost, run `quorate cluster \
             declare-dead {}`",
            shell_word(name)
        )));
    }
    Ok(members)
}

/// Stages changes, and prints them.
async fn stage(
    client: &Client,
    format: Format,
    changes: Vec<(String, StagedChange)>,
) -> Result<(), Failure> {
    stage_with_override(client, format, changes, false).await
}

/// Like [`stage`]. With `override_buckets`, bucket quorums do not block a replication change.
pub(crate) async fn stage_with_override(
    client: &Client,
    format: Format,
    changes: Vec<(String, StagedChange)>,
    override_buckets: bool,
) -> Result<(), Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let current = known.live.newest();
    let (changes, replaced) =
        StagedChanges::stage(client, current, changes, override_buckets).await?;
    match format {
        Format::Json => {
            let staged = changes.iter().map(|(name, change)| {
                let mut entry = serde_json::to_value(change).unwrap_or_default();
                entry["name"] = json!(name);
                entry
            });
            output::json(&json!({ "staged": staged.collect::<Vec<_>>() }))
        }
        Format::Table => {
            let changes = changes.iter().map(|(name, change)| (name, change));
            for line in describe_changes(known.live.newest().nodes(), changes) {
                output::line(&format!("Staged: {line}."))?;
            }
            for description in replaced {
                output::line(&format!("    {description}"))?;
            }
            output::remark(NEXT);
            Ok(())
        }
    }
}
