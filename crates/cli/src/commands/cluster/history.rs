//! `quorate cluster history`

use std::collections::BTreeMap;

use quorate_protocol::{LayoutHistoryEntry, NamedKeyspace, format_timestamp_s};
use quorate_report::MachineMap;
use quorate_ring::{NodeId, NodeSpec};
use serde_json::json;

use crate::commands::keyspace::description::replication_text;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;

/// Show the layout history
///
/// Each node retains up to 100 layouts, and has no history from before it joined.
#[derive(clap::Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl HistoryArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let known = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            client.layouts().await.map_err(Failure::new)
        })?;
        let mut before: Option<&LayoutHistoryEntry> = None;
        let mut rows = Vec::new();
        for past in &known.history {
            let earlier = known
                .history
                .iter()
                .filter(|old| old.version < past.version)
                .flat_map(|old| &old.nodes);
            let mut changes = describe_changes(before, past, earlier);
            if let Some(before) = before {
                changes.extend(describe_replication_changes(before, past, &known.keyspaces));
            }
            rows.push((past, changes));
            before = Some(past);
        }
        match format {
            Format::Json => {
                let rows = rows.iter().map(|(past, changes)| {
                    json!({
                        "version": past.version,
                        "since_s": past.since_s,
                        "nodes": past.nodes,
                        "dead": past.dead,
                        "feature_level": past.feature_level,
                        "altered_keyspaces": past.altered_keyspaces,
                        "changes": changes,
                    })
                });
                output::json(&json!({
                    "served_by": known.node,
                    "layouts": rows.collect::<Vec<_>>(),
                }))
            }
            Format::Table => {
                let mut table = output::table(&["VERSION", "SINCE", "NODES", "CHANGES"]);
                for (past, changes) in rows {
                    table.add_row([
                        past.version.to_string(),
                        format_since(past.since_s),
                        past.nodes.len().to_string(),
                        changes.join("; "),
                    ]);
                }
                output::lines(&table.trim_fmt())
            }
        }
    }
}

fn format_since(seconds: u64) -> String {
    match seconds {
        0 => "-".to_owned(),
        seconds => format_timestamp_s(seconds),
    }
}

/// Describes the keyspaces whose replication differs between two layouts. A keyspace that no longer
/// has buckets is identified by its id.
fn describe_replication_changes(
    before: &LayoutHistoryEntry,
    after: &LayoutHistoryEntry,
    keyspaces: &[NamedKeyspace],
) -> Vec<String> {
    let mut descriptions = Vec::new();
    for (id, replication) in &after.altered_keyspaces {
        if before.altered_keyspaces.get(id) != Some(replication) {
            let named = keyspaces.iter().find(|named| named.keyspace.id() == *id);
            let name = named.map_or_else(|| id.to_string(), |named| named.name.clone());
            let text = replication_text(replication);
            descriptions.push(format!("keyspace {name}: {text}"));
        }
    }
    descriptions
}

/// Describes the changes between two layouts. `earlier` yields the nodes of all previous layouts.
fn describe_changes<'a>(
    before: Option<&LayoutHistoryEntry>,
    after: &LayoutHistoryEntry,
    earlier: impl Iterator<Item = &'a NodeSpec>,
) -> Vec<String> {
    let Some(before) = before else {
        return Vec::new();
    };
    let machines = MachineMap::from_specs(before.nodes.iter().chain(&after.nodes));
    let describe_nodes = |nodes: Vec<&str>, event: &'static str| {
        machines
            .names(&nodes)
            .into_iter()
            .map(move |name| format!("{name} {event}"))
    };
    let mut descriptions = Vec::new();
    let mut joined = Vec::new();
    let mut departed = Vec::new();
    for node in &after.nodes {
        match before.nodes.iter().find(|old| old.id == node.id) {
            None => joined.push(&*node.name),
            Some(old) if old != node => {
                let mut attributes = Vec::new();
                if old.weight != node.weight {
                    attributes.push(format!("weight {}", node.weight));
                }
                if old.region != node.region {
                    attributes.push(format!("region {}", node.region));
                }
                if old.zone != node.zone {
                    attributes.push(format!("zone {}", node.zone));
                }
                if (&old.quic, &old.http) != (&node.quic, &node.http) {
                    attributes.push("addresses changed".to_owned());
                }
                descriptions.push(format!("{}: {}", node.name, attributes.join(", ")));
            }
            Some(_) => {}
        }
    }
    // Look up dead nodes in all earlier layouts. The previous layout may not list a node that was
    // declared dead while its removal was in progress.
    let dead: BTreeMap<NodeId, &str> = earlier
        .filter(|old| after.dead.contains(&old.id))
        .map(|old| (old.id, old.name.as_str()))
        .collect();
    for old in &before.nodes {
        let is_still_member = after.nodes.iter().any(|node| node.id == old.id);
        if !is_still_member && !dead.contains_key(&old.id) {
            departed.push(&*old.name);
        }
    }
    descriptions.extend(describe_nodes(joined, "joined"));
    descriptions.extend(describe_nodes(departed, "left"));
    descriptions.extend(describe_nodes(
        dead.into_values().collect(),
        "was declared dead",
    ));
    if after.feature_level > before.feature_level {
        descriptions.push(format!("feature level {}", after.feature_level));
    }
    descriptions
}
