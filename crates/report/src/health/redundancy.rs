//! Redundancy checks: conditions under which losing one node is unsafe, although all nodes are up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ClusterStatus, LiveLayouts, NodeLayoutStatus};
use quorate_ring::{Layout, NodeSpec};

use crate::health::hosts::HostMap;
use crate::machines::group_in_order;
use crate::warning::{Warning, WarningCode};

/// The smallest replica count that keeps a majority after the loss of one replica.
const FAULT_TOLERANT_REPLICAS: usize = 3;

/// The maximum number of nodes listed with their counts in one message.
const NAMED_MAX: usize = 3;

/// Runs the checks that need no layout history.
pub(crate) fn warnings(status: &ClusterStatus, layout: &Layout) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let hosts = HostMap::new(layout, &status.nodes);
    // A cluster that runs entirely on one host is not meant to survive the loss of that host.
    if hosts.has_multiple_hosts() {
        warnings.extend(hosts.shared_host_warnings());
    }
    warnings.extend(required_machine_warning(layout));
    warnings.extend(catching_up_warning(status));
    warnings.extend(pending_hint_warnings(status));
    warnings.extend(full_hint_store_warnings(status));
    warnings
}

/// Whether [`reduced_replica_warnings`] can find anything for this layout.
pub(crate) fn may_have_reduced_replicas(layout: &Layout) -> bool {
    layout.version() > 1 && small_regions(layout).next().is_some()
}

fn small_regions(layout: &Layout) -> impl Iterator<Item = &str> {
    layout
        .regions()
        .filter(|region| layout.machines(region) < FAULT_TOLERANT_REPLICAS)
}

/// Returns a notice if a region is growing from fewer than three machines. Requests also need
/// quorums in the old layout until it is retired, so a restart should wait for that.
#[must_use]
pub fn growing_region_notice(live: &LiveLayouts) -> Option<Warning> {
    let newest = live.newest();
    let region = live.all().find_map(|old| {
        small_regions(old).find(|region| old.machines(region) < newest.machines(region))
    })?;
    Some(Warning::new(
        WarningCode::LayoutChangeInProgress,
        format!(
            "Region {region} cannot tolerate a restart until the layout change to version {} \
             completes. `quorate cluster progress` shows what it waits for.",
            newest.version()
        ),
    ))
}

/// Warns about each region that no longer tolerates the loss of a node, because nodes were removed.
///
/// A region is considered intentionally small, and gets no warning, if it never had more machines
/// or if it has enough machines for the replication factors of its keyspaces.
pub(crate) fn reduced_replica_warnings(known: &NodeLayoutStatus) -> Vec<Warning> {
    let layout = known.live.newest();
    let mut warnings = Vec::new();
    for region in small_regions(layout) {
        let machines = layout.machines(region);
        let machines_max = known
            .history
            .iter()
            .map(|past| count_machines(&past.nodes, region))
            .fold(machines, usize::max);
        if machines_max == machines {
            continue;
        }
        let mut reduced = Vec::new();
        for named in &known.keyspaces {
            let replication = layout.replication(&named.keyspace);
            if !named.keyspace.is_system_keyspace()
                && replication.covers(region)
                && usize::from(replication.n) > machines
            {
                reduced.push(format!(
                    "keyspace {} has {machines} of {} replicas",
                    named.name, replication.n
                ));
            }
        }
        if !reduced.is_empty() {
            let message = format!(
                "Region {region} cannot lose another node: {}, because nodes were removed. Add \
                 nodes, or lower the replication factor with `quorate keyspace alter`.",
                reduced.join(", ")
            );
            warnings.push(Warning::new(WarningCode::UnderReplicated, message));
        }
    }
    warnings
}

fn count_machines(nodes: &[NodeSpec], region: &str) -> usize {
    let machines: BTreeSet<&str> = nodes
        .iter()
        .filter(|node| node.region == region)
        .map(NodeSpec::machine_name)
        .collect();
    machines.len()
}

/// Warns if a machine runs so many nodes that the others are no majority for a layout change.
///
/// Clusters of one or two machines get no warning, because no distribution of their nodes helps.
/// Regions do not matter, because all nodes of the cluster vote.
#[must_use]
pub fn required_machine_warning(layout: &Layout) -> Option<Warning> {
    let machines = group_in_order(layout.nodes(), |node| node.machine_name());
    if machines.len() < FAULT_TOLERANT_REPLICAS {
        return None;
    }
    let total = layout.nodes().len();
    let majority = total / 2 + 1;
    let nodes = machines
        .iter()
        .find(|nodes| total - nodes.len() < majority)?;
    let machine = nodes[0].machine_name();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let message = format!(
        "Losing machine {machine} would block layout changes: it runs {} of {total} nodes, and a \
         change needs {majority} votes. Add nodes on other machines, or remove nodes from \
         {machine}.",
        nodes.len()
    );
    Some(Warning::new(WarningCode::MachineRequired, message).with_nodes(&names))
}

/// Returns one warning for all nodes that are catching up on missed writes. After a network
/// partition heals, nodes on both sides report this state. The node with the most partitions to
/// catch up on is listed first, because it is the one that was disconnected.
fn catching_up_warning(status: &ClusterStatus) -> Option<Warning> {
    let mut nodes: Vec<_> = status
        .nodes
        .iter()
        .filter(|node| node.maintenance.catching_up > 0)
        .collect();
    if nodes.is_empty() {
        return None;
    }
    nodes.sort_by_key(|node| (Reverse(node.maintenance.catching_up), node.uptime_s));
    let counts: Vec<String> = nodes
        .iter()
        .take(NAMED_MAX)
        .map(|node| format!("{} on {}", node.maintenance.catching_up, node.name))
        .collect();
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let message = format!(
        "Replicas are catching up on missed writes. Partitions left: {}. Wait before you stop a \
         node.",
        counts.join(", ")
    );
    Some(Warning::new(WarningCode::NodeCatchingUp, message).with_nodes(&names))
}

/// Warns about each running node for which other nodes hold hints. A hint may be the only copy of a
/// write, so anti-entropy between the replicas cannot make up for an undelivered hint.
fn pending_hint_warnings(status: &ClusterStatus) -> Vec<Warning> {
    let mut by_target: BTreeMap<&str, Vec<(u64, &str)>> = BTreeMap::new();
    for holder in &status.nodes {
        for hints in &holder.hints {
            let holders = by_target.entry(&hints.node).or_default();
            holders.push((hints.count, &holder.name));
        }
    }
    let mut warnings = Vec::new();
    for target in &status.nodes {
        let Some(holders) = by_target.get_mut(target.name.as_str()) else {
            continue;
        };
        holders.sort_by_key(|(count, _)| Reverse(*count));
        let counts: Vec<String> = holders
            .iter()
            .take(NAMED_MAX)
            .map(|(count, holder)| format!("{count} on {holder}"))
            .collect();
        let name = &target.name;
        let message = format!(
            "Hinted handoff to {name} is pending. Hints left: {}. If they do not decrease, check \
             the logs of these nodes.",
            counts.join(", ")
        );
        warnings.push(Warning::for_node(WarningCode::HintsPending, name, message));
    }
    warnings
}

fn full_hint_store_warnings(status: &ClusterStatus) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for node in status.nodes.iter().filter(|node| node.are_hints_full) {
        let Some(largest) = node.hints.iter().max_by_key(|hints| hints.bytes) else {
            continue;
        };
        let message = format!(
            "Hint storage on {} is full or nearly full ({} MiB for {target}). Beyond its limit, \
             writes get fewer copies. Restore {target}, or remove it from the cluster.",
            node.name,
            largest.bytes >> 20,
            target = largest.node,
        );
        warnings.push(Warning::for_node(
            WarningCode::HintsFull,
            &node.name,
            message,
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use quorate_protocol::PendingHints;
    use quorate_ring::{ClusterId, LayoutSpec};

    use super::*;
    use crate::fixtures::{alteration, assert_warning, first_layout, layout_status, nodes, status};

    fn layout_on(hosts: &[&str]) -> Layout {
        let mut nodes = nodes(&vec!["eu"; hosts.len()]);
        for (node, host) in nodes.iter_mut().zip(hosts) {
            node.quic = format!("{host}:{}", node.id.0);
        }
        Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).unwrap()
    }

    #[test]
    fn removing_replicas_warns_until_nodes_are_added_or_n_is_lowered() {
        let three = first_layout(&["eu"; 3]);
        let one = three.next_altered(nodes(&["eu"]), &[]).unwrap();
        assert!(may_have_reduced_replicas(&one));
        assert_warning(
            &reduced_replica_warnings(&layout_status(&[&three, &one])),
            WarningCode::UnderReplicated,
            &[],
            &["Region eu", "keyspace default has 1 of 3 replicas"],
        );

        let regrown = one.next_altered(nodes(&["eu"; 3]), &[]).unwrap();
        assert_eq!(
            reduced_replica_warnings(&layout_status(&[&three, &one, &regrown])),
            []
        );
        let lowered = one.next_altered(nodes(&["eu"]), &[alteration(1, "eu")]);
        assert_eq!(
            reduced_replica_warnings(&layout_status(&[&three, &one, &lowered.unwrap()])),
            []
        );
    }

    #[test]
    fn a_cluster_that_was_always_small_is_healthy() {
        let one = first_layout(&["eu"]);
        let two = one.next_altered(nodes(&["eu"; 2]), &[]).unwrap();
        assert_eq!(reduced_replica_warnings(&layout_status(&[&one])), []);
        assert_eq!(reduced_replica_warnings(&layout_status(&[&one, &two])), []);
    }

    /// Each machine is given as its region and its number of nodes.
    fn layout_of_machines(machines: &[(&str, usize)]) -> Layout {
        let mut specs = nodes(&vec![""; machines.iter().map(|(_, count)| count).sum()]);
        let mut unplaced = specs.iter_mut();
        for (number, (region, count)) in (1..).zip(machines) {
            for node in unplaced.by_ref().take(*count) {
                node.region = (*region).to_owned();
                node.zone = format!("db{number}");
                node.machine = Some(format!("db{number}"));
            }
        }
        Layout::first(ClusterId(1), LayoutSpec::new(1, specs)).unwrap()
    }

    #[test]
    fn a_machine_with_half_of_the_nodes_warns() {
        let layout = layout_of_machines(&[("eu", 1), ("eu", 1), ("eu", 1), ("eu", 3)]);
        assert_warning(
            &warnings(&status(&layout), &layout),
            WarningCode::MachineRequired,
            &["node-4", "node-5", "node-6"],
            &["machine db4", "3 of 6 nodes", "4 votes"],
        );
        let regions = layout_of_machines(&[("eu", 2), ("us", 1), ("ap", 1)]);
        assert!(required_machine_warning(&regions).is_some());
    }

    #[test]
    fn small_and_balanced_clusters_require_no_machine() {
        for machines in [
            &[("eu", 4)][..],
            &[("eu", 4), ("eu", 1)],
            &[("eu", 1); 3],
            &[("eu", 4), ("eu", 4), ("eu", 1)],
            &[("eu", 4), ("eu", 1), ("eu", 1), ("us", 3)],
        ] {
            let layout = layout_of_machines(machines);
            assert_eq!(required_machine_warning(&layout), None, "{machines:?}");
        }
    }

    #[test]
    fn a_shared_host_warns_unless_the_cluster_is_local() {
        let check = |hosts: &[&str]| {
            let layout = layout_on(hosts);
            warnings(&status(&layout), &layout)
        };
        assert_warning(
            &check(&["db1", "db2", "db2"]),
            WarningCode::SharedHost,
            &["node-2", "node-3"],
            &["host db2"],
        );
        assert_eq!(check(&["db1", "db2", "db3"]), []);
        assert_eq!(check(&["db1", "db1", "db1"]), []);
        assert_eq!(check(&["127.0.0.1", "127.0.0.1", "127.0.0.2"]), []);
    }

    #[test]
    fn one_report_reveals_two_names_of_a_host() {
        let check = |hosts: &[&str], peers: &[u64]| {
            let layout = layout_on(hosts);
            let mut status = status(&layout);
            status.nodes[0].same_host_peers = Some(peers.to_vec());
            warnings(&status, &layout)
        };
        assert_warning(
            &check(&["db1", "10.0.0.1", "db2", "10.0.0.1"], &[2]),
            WarningCode::SharedHost,
            &["node-1", "node-2", "node-4"],
            &["host db1 (also 10.0.0.1)"],
        );
        // Node 4 has not joined.
        assert_eq!(check(&["db1", "db2", "db3"], &[4]), []);
        // The whole cluster is on one host.
        assert_eq!(check(&["db1", "10.0.0.1", "10.0.0.1"], &[2]), []);
        assert_eq!(check(&["127.0.0.1", "127.0.0.2", "127.0.0.3"], &[2]), []);
    }

    #[test]
    fn the_restarted_node_comes_first_among_those_catching_up() {
        let layout = first_layout(&["eu"; 3]);
        let mut status = status(&layout);
        for (node, uptime_s) in status.nodes.iter_mut().zip([900, 2, 900]) {
            node.maintenance.catching_up = 256;
            node.uptime_s = uptime_s;
        }
        assert_warning(
            &warnings(&status, &layout),
            WarningCode::NodeCatchingUp,
            &["node-2", "node-1", "node-3"],
            &["256 on node-2, 256 on node-1"],
        );
    }

    #[test]
    fn hints_warn_if_their_target_is_up_or_their_storage_is_full() {
        let layout = first_layout(&["eu"; 4]);
        let mut status = status(&layout);
        status.nodes[0].hints = vec![PendingHints {
            node: "node-4".to_owned(),
            count: 70,
            bytes: 250 << 20,
        }];
        assert_warning(
            &warnings(&status, &layout),
            WarningCode::HintsPending,
            &["node-4"],
            &["70 on node-1"],
        );

        status.nodes.pop();
        assert_eq!(warnings(&status, &layout), []);
        status.nodes[0].are_hints_full = true;
        assert_warning(
            &warnings(&status, &layout),
            WarningCode::HintsFull,
            &["node-1"],
            &["250 MiB for node-4"],
        );
    }
}
