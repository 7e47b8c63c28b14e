//! Finds the hosts that a layout treats as several machines.

use quorate_protocol::{NodeStatus, shell_word};
use quorate_ring::{Layout, NodeId, NodeSpec};

use crate::addresses::{host_of, is_loopback};
use crate::machines::{MachineMap, group_in_order};
use crate::warning::{Warning, WarningCode};

/// The nodes of a layout, grouped by the host on which they run.
#[derive(Debug)]
pub struct HostMap<'a> {
    layout: &'a Layout,
    hosts: Vec<Vec<&'a NodeSpec>>,
}

impl<'a> HostMap<'a> {
    /// Groups nodes whose addresses have the same host, or of which one has
    /// [reported](NodeStatus::same_host_peers) the other. The reports of any subset of the nodes
    /// suffice. Nodes with loopback addresses are omitted, because they belong to test clusters.
    pub fn new<'r>(
        layout: &'a Layout,
        reports: impl IntoIterator<Item = &'r NodeStatus>,
    ) -> HostMap<'a> {
        let nodes = layout.nodes().iter().filter(|n| !is_loopback(&n.quic));
        let mut hosts = group_in_order(nodes, |node| host_of(&node.quic));
        for report in reports {
            let Some(peers) = &report.same_host_peers else {
                continue;
            };
            let is_on_host = |node: NodeId| node.0 == report.id || peers.contains(&node.0);
            let mut merged: Vec<&NodeSpec> = hosts
                .extract_if(.., |nodes| nodes.iter().any(|node| is_on_host(node.id)))
                .flatten()
                .collect();
            if !merged.is_empty() {
                merged.sort_by_key(|node| node.id);
                hosts.push(merged);
            }
        }
        hosts.sort_by_key(|nodes| nodes[0].id);
        HostMap { layout, hosts }
    }

    /// Whether the layout spans more than one host.
    #[must_use]
    pub fn has_multiple_hosts(&self) -> bool {
        self.hosts.len() > 1
    }

    /// Warns about each host whose nodes are declared as different machines.
    #[must_use]
    pub fn shared_host_warnings(&self) -> Vec<Warning> {
        let machines = MachineMap::from_specs(self.layout.nodes());
        let mut warnings = Vec::new();
        for nodes in &self.hosts {
            let first_machine = nodes[0].machine_name();
            if nodes.iter().all(|n| n.machine_name() == first_machine) {
                continue;
            }
            let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            let first_machine = shell_word(first_machine);
            let message = format!(
                "Replicas may share host {}: {} run there, but count as different machines. \
                 Move all but one to other hosts, or pass `--machine {first_machine}` to `quorate \
                 enroll` for a new node, or to `quorate cluster relocate` for a member.",
                describe_host(nodes),
                machines.names(&names).join(", ")
            );
            warnings.push(Warning::new(WarningCode::SharedHost, message).with_nodes(&names));
        }
        warnings
    }
}

/// Returns the names under which `nodes` know their host, such as `db1 (also 10.0.0.1)`.
fn describe_host(nodes: &[&NodeSpec]) -> String {
    let first = host_of(&nodes[0].quic);
    let mut aliases: Vec<&str> = nodes
        .iter()
        .map(|node| host_of(&node.quic))
        .filter(|host| *host != first)
        .collect();
    aliases.sort_unstable();
    aliases.dedup();
    if aliases.is_empty() {
        first.to_owned()
    } else {
        format!("{first} (also {})", aliases.join(", "))
    }
}
