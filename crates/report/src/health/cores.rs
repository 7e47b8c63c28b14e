//! Finds busy machines that have idle cores, because each node uses only one.

use quorate_protocol::{ClusterStatus, NodeStatus, shell_words};
use quorate_ring::{Layout, LayoutSpec, NodeSpec};

use crate::addresses::is_same_host;
use crate::machines::group_in_order;
use crate::warning::{Warning, WarningCode};

/// A machine is busy if the event loops of its nodes use this share of a core on average. A single
/// busy node among many has a hot key, for which more nodes do not help.
const BUSY_CPU_PERCENT: usize = 70;

/// The memory per node that the suggested node count leaves.
const MEMORY_BYTES_PER_NODE: u64 = 1 << 30;

/// Returns one note for all busy machines that could run at least twice as many nodes.
pub(crate) fn unused_cores_note(status: &ClusterStatus, layout: &Layout) -> Option<Warning> {
    let machines = group_in_order(layout.nodes(), |node| node.machine_name());
    let mut machine_names = Vec::new();
    let mut node_names = Vec::new();
    let mut suggested = usize::MAX;
    for nodes in &machines {
        if let Some(count) = suggested_node_count(nodes, status, layout) {
            machine_names.push(nodes[0].machine_name());
            node_names.extend(nodes.iter().map(|node| node.name.as_str()));
            suggested = suggested.min(count);
        }
    }
    if machine_names.is_empty() {
        return None;
    }
    let message = format!(
        "Unused cores on {}: the nodes are busy, and each uses only one core. To add nodes, run \
         `quorate grow DIR --nodes-per-machine {suggested} {}` with the cluster directory.",
        machine_names.join(", "),
        shell_words(&machine_names)
    );
    Some(Warning::new(WarningCode::UnusedCores, message).with_nodes(&node_names))
}

/// Returns how many nodes the machine of `nodes` could run, if it is busy and that is at least
/// twice as many as now.
fn suggested_node_count(
    nodes: &[&NodeSpec],
    status: &ClusterStatus,
    layout: &Layout,
) -> Option<usize> {
    let reports: Vec<&NodeStatus> = nodes
        .iter()
        .map(|node| status.nodes.iter().find(|report| report.id == node.id.0))
        .collect::<Option<_>>()?;
    let cpu_percent: usize = reports
        .iter()
        .filter_map(|report| report.latency.as_ref())
        .map(|latency| usize::from(latency.cpu_percent))
        .sum();
    if cpu_percent < BUSY_CPU_PERCENT * nodes.len() || shares_host(nodes[0], reports[0], layout) {
        return None;
    }
    let capacity = reports[0].capacity?;
    let by_memory = capacity.memory_bytes / MEMORY_BYTES_PER_NODE;
    let by_hardware = by_memory.min(capacity.cores.into()) as usize;
    let by_partitions =
        LayoutSpec::max_nodes_per_region(layout.partitions()) / layout.machines(&nodes[0].region);
    let count = by_hardware.min(by_partitions);
    (count >= 2 * nodes.len()).then_some(count)
}

/// Whether another machine runs on the host of `node`, and so competes for the same cores.
fn shares_host(node: &NodeSpec, report: &NodeStatus, layout: &Layout) -> bool {
    let local_peers = report.same_host_peers.as_deref().unwrap_or_default();
    layout
        .nodes()
        .iter()
        .filter(|other| other.machine_name() != node.machine_name())
        .any(|other| is_same_host(&other.quic, &node.quic) || local_peers.contains(&other.id.0))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{HostCapacity, LatencyStats};
    use quorate_ring::ClusterId;

    use super::*;
    use crate::fixtures;

    /// Returns the note for three machines with one node each.
    fn note(host: Option<&str>, cpu_percent: u8, cores: u32, memory_gib: u64) -> Option<String> {
        let mut nodes = fixtures::nodes(&["eu"; 3]);
        if let Some(host) = host {
            for node in &mut nodes {
                node.quic = format!("{host}:{}", node.id.0);
            }
        }
        let layout = Layout::first(ClusterId(1), LayoutSpec::new(1, nodes)).unwrap();
        let report = |id| NodeStatus {
            id,
            latency: Some(LatencyStats {
                cpu_percent,
                ..LatencyStats::default()
            }),
            capacity: Some(HostCapacity {
                cores,
                memory_bytes: memory_gib << 30,
                file_system: None,
            }),
            ..NodeStatus::default()
        };
        let status = ClusterStatus {
            nodes: (1..=3).map(report).collect(),
            ..ClusterStatus::default()
        };
        unused_cores_note(&status, &layout).map(|note| note.message)
    }

    #[test]
    fn the_suggested_count_fits_cores_memory_and_partitions() {
        for (cores, memory_gib, count) in [(2, 64, 2), (16, 64, 16), (16, 4, 4), (64, 64, 25)] {
            let note = note(None, 70, cores, memory_gib).unwrap();
            assert!(note.contains("on node-1, node-2, node-3:"), "{note}");
            let arguments = format!("per-machine {count} node-1 node-2 node-3`");
            assert!(note.contains(&arguments), "{note}");
        }
    }

    #[test]
    fn idle_small_and_shared_hosts_get_no_note() {
        assert_eq!(note(None, 69, 16, 64), None);
        assert_eq!(note(None, 100, 1, 64), None);
        assert_eq!(note(None, 100, 16, 1), None);
        assert_eq!(note(Some("db1"), 100, 16, 64), None);
    }
}
