//! Helpers that let the `cluster` commands treat all nodes on a machine as one unit.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use quorate_client::Client;
use quorate_protocol::{LiveLayouts, NodeLayoutStatus, NodeStatus};
use quorate_report::{MachineMap, StagedChange, Warning, WarningCode, group_in_order};
use quorate_ring::{Layout, NodeSpec};

use crate::output;

/// Marks a name as that of a machine. A machine that has grown from one node has that node's name.
pub(crate) const MACHINE_PREFIX: &str = "machine:";

/// The timeout for probing a joining node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of concurrent probes. Each one costs a handshake and a copy of the layout.
const PROBES_MAX: usize = 16;

/// Removes the optional [`MACHINE_PREFIX`] from the name of a machine.
pub(crate) fn bare_machine_name(name: &str) -> String {
    name.strip_prefix(MACHINE_PREFIX).unwrap_or(name).to_owned()
}

/// Returns the distinct nodes of all live layouts, starting with those of the newest layout.
pub(super) fn live_nodes(live: &LiveLayouts) -> Vec<NodeSpec> {
    let all = live.all().rev().flat_map(|layout| layout.nodes());
    let versions = group_in_order(all, |node| node.id);
    versions.iter().map(|node| node[0].clone()).collect()
}

/// Returns the node with this name or, if there is none, all nodes on the machine with this name,
/// which may have the [`MACHINE_PREFIX`].
pub(crate) fn nodes_named<'a>(nodes: &'a [NodeSpec], name: &str) -> Vec<&'a NodeSpec> {
    if let Some(node) = nodes.iter().find(|node| node.name == name) {
        return vec![node];
    }
    let machine = bare_machine_name(name);
    let on_machine = nodes.iter().filter(|node| node.machine_name() == machine);
    on_machine.collect()
}

/// Tells the user if a name that selects only a node is also the name of a machine with others.
pub(crate) fn remark_if_ambiguous(nodes: &[NodeSpec], name: &str) {
    let is_node = nodes.iter().any(|node| node.name == name);
    let has_other_nodes = nodes
        .iter()
        .any(|node| node.machine_name() == name && node.name != name);
    if is_node && has_other_nodes {
        output::remark(&format!(
            "Note: {name} means only the node of that name. For all nodes of the machine, use \
             {MACHINE_PREFIX}{name}."
        ));
    }
}

/// Removes the members from the nodes of a description file, unless no node would remain. The file
/// of a grown machine describes both its old and its new nodes.
pub(super) fn without_members(mut nodes: Vec<NodeSpec>, layout: &Layout) -> Vec<NodeSpec> {
    let is_member = |node: &NodeSpec| layout.node(node.id).is_some_and(|it| it.name == node.name);
    if !nodes.iter().all(is_member) {
        nodes.retain(|node| !is_member(node));
    }
    nodes
}

/// Like [`nodes_named`], but never treats the name of a former node as a machine name. A machine
/// can be named after its first node. Once that node has left, its name must not select the
/// machine's remaining nodes.
pub(super) fn current_nodes_named<'a>(
    known: &NodeLayoutStatus,
    nodes: &'a [NodeSpec],
    name: &str,
) -> Vec<&'a NodeSpec> {
    let mut past = known.history.iter().flat_map(|layout| &layout.nodes);
    let was_node = past.any(|node| node.name == name);
    let mut found = nodes_named(nodes, name);
    found.retain(|node| !was_node || node.name == name);
    found
}

/// Probes joining nodes, and returns a warning for each unreachable one.
pub(super) async fn probe_joining<'a>(
    client: &Client,
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
) -> Vec<Warning> {
    let probes = stream::iter(nodes).map(|node| async move {
        let error = client.probe(node, PROBE_TIMEOUT).await.err()?;
        Some(Warning::for_node(
            WarningCode::JoiningNodeUnreachable,
            &node.name,
            format!(
                "Joining node {} is unreachable: {error}. Start it before applying the change.",
                node.name
            ),
        ))
    });
    let outcomes = probes.buffered(PROBES_MAX);
    outcomes.filter_map(std::future::ready).collect().await
}

/// The status of each joining node by name, or the reason why its query failed.
pub(super) type JoiningReports = BTreeMap<String, Result<NodeStatus, String>>;

/// Queries joining nodes, because the cluster's status omits them.
pub(super) async fn query_joining<'a>(
    client: &Client,
    nodes: impl IntoIterator<Item = &'a NodeSpec>,
) -> JoiningReports {
    stream::iter(nodes)
        .map(|node| async move { (node.name.clone(), client.node_status(node).await) })
        .buffered(PROBES_MAX)
        .collect()
        .await
}

/// Returns one line per change. A change that applies to all nodes on a machine gets a single line.
pub(super) fn describe_changes<'a>(
    members: &'a [NodeSpec],
    changes: impl Iterator<Item = (&'a String, &'a StagedChange)> + Clone,
) -> Vec<String> {
    let joining = changes.clone().filter_map(|(_, change)| match change {
        StagedChange::Join { node } => Some(node),
        _ => None,
    });
    let machines = MachineMap::from_specs(members.iter().chain(joining));
    let machine_summary = |change: &StagedChange| match change {
        StagedChange::Join { node } => format!(
            "joins in region {}, zone {}, weight {} per node",
            node.region, node.zone, node.weight
        ),
        change => change.describe(),
    };
    let mut lines = Vec::new();
    for group in group_in_order(changes, |&(name, change)| {
        (machines.machine(name), machine_summary(change))
    }) {
        let names: Vec<&str> = group.iter().map(|(name, _)| name.as_str()).collect();
        match &machines.names(&names)[..] {
            [machine] if names.len() > 1 => {
                lines.push(format!("{machine} {}", machine_summary(group[0].1)))
            }
            _ => lines.extend(
                group
                    .iter()
                    .map(|(name, change)| format!("{name} {}", change.describe())),
            ),
        }
    }
    lines
}
