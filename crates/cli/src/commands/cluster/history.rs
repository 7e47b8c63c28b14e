//! `quorate cluster history`

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use quorate_protocol::{LayoutHistoryEntry, NamedKeyspace};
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
                .filter(|old| old.version < past.version);
            let earlier = earlier.flat_map(|old| &old.nodes);
            let mut what = describe_changes(before, past, earlier);
            if let Some(before) = before {
                what.extend(describe_alterations(before, past, &known.keyspaces));
            }
            rows.push((past, what));
            before = Some(past);
        }
        match format {
            Format::Json => {
                let rows = rows.iter().map(|(past, what)| {
                    json!({
                        "version": past.version,
                        "since_s": past.since_s,
                        "nodes": past.nodes,
                        "dead": past.dead,
                        "feature_level": past.feature_level,
                        "altered_keyspaces": past.altered_keyspaces,
                        "changes": what,
                    })
                });
                output::json(&json!({
                    "served_by": known.node,
                    "layouts": rows.collect::<Vec<_>>(),
                }))
            }
            Format::Table => {
                let mut table = output::table(&["VERSION", "SINCE", "NODES", "CHANGES"]);
                for (past, what) in rows {
                    table.add_row([
                        past.version.to_string(),
                        since(past.since_s),
                        past.nodes.len().to_string(),
                        what.join("; "),
                    ]);
                }
                output::lines(&table.trim_fmt())
            }
        }
    }
}

fn since(seconds: u64) -> String {
    match seconds {
        0 => "-".to_owned(),
        seconds => {
            let at = UNIX_EPOCH + Duration::from_secs(seconds);
            humantime::format_rfc3339_seconds(at).to_string()
        }
    }
}

/// Describes the keyspaces whose replication differs between two layouts. A keyspace that has no
/// buckets any more is shown by its id.
fn describe_alterations(
    before: &LayoutHistoryEntry,
    after: &LayoutHistoryEntry,
    sets: &[NamedKeyspace],
) -> Vec<String> {
    let mut words = Vec::new();
    for (id, replication) in &after.altered_keyspaces {
        if before.altered_keyspaces.get(id) != Some(replication) {
            let named = sets.iter().find(|named| named.keyspace.id() == *id);
            let name = named.map_or_else(|| id.to_string(), |named| named.name.clone());
            let text = replication_text(replication);
            words.push(format!("keyspace {name}: {text}"));
        }
    }
    words
}

/// Describes the changes between two layouts. `earlier` has the nodes of all previous layouts.
fn describe_changes<'a>(
    before: Option<&LayoutHistoryEntry>,
    after: &LayoutHistoryEntry,
    earlier: impl Iterator<Item = &'a NodeSpec>,
) -> Vec<String> {
    let Some(before) = before else {
        return Vec::new();
    };
    let machines = MachineMap::of(before.nodes.iter().chain(&after.nodes));
    let say = |nodes: Vec<&str>, what: &'static str| {
        let names = machines.names(&nodes).into_iter();
        names.map(move |name| format!("{name} {what}"))
    };
    let (mut words, mut joined, mut left) = (Vec::new(), Vec::new(), Vec::new());
    for node in &after.nodes {
        match before.nodes.iter().find(|old| old.id == node.id) {
            None => joined.push(&*node.name),
            Some(old) if old != node => {
                let mut what = Vec::new();
                if old.weight != node.weight {
                    what.push(format!("weight {}", node.weight));
                }
                if old.region != node.region {
                    what.push(format!("region {}", node.region));
                }
                if old.zone != node.zone {
                    what.push(format!("zone {}", node.zone));
                }
                if (&old.quic, &old.http) != (&node.quic, &node.http) {
                    what.push("addresses changed".to_owned());
                }
                words.push(format!("{}: {}", node.name, what.join(", ")));
            }
            Some(_) => {}
        }
    }
    // Some dead nodes are not in the previous layout, because it had already removed them. The
    // change to that layout was still in progress.
    let dead = earlier.filter(|old| after.dead.contains(&old.id));
    let dead: BTreeMap<NodeId, &str> = dead.map(|old| (old.id, old.name.as_str())).collect();
    for old in &before.nodes {
        let is_there = after.nodes.iter().any(|node| node.id == old.id);
        if !is_there && !dead.contains_key(&old.id) {
            left.push(&*old.name);
        }
    }
    words.extend(say(joined, "joined"));
    words.extend(say(left, "left"));
    words.extend(say(dead.into_values().collect(), "was declared dead"));
    if after.feature_level > before.feature_level {
        words.push(format!("feature level {}", after.feature_level));
    }
    words
}
