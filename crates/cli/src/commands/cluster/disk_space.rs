//! Compares the data that a plan copies with the free space of each file system.
//!
//! Space that the change frees does not count, because nodes delete the partitions that they have
//! handed over only after all copies are complete.

use quorate_protocol::{ClusterStatus, NodeStatus};
use quorate_report::{
    MachineMap, NodePlan, Warning, WarningCode, group_in_order, host_of, is_loopback,
};
use quorate_ring::Layout;

use super::machines::JoiningReports;
use crate::output::human_bytes;

/// The warnings about file systems that may be too small for a change.
#[derive(Debug, Default)]
pub(super) struct DiskWarnings {
    /// The file systems to which only nodes in the cluster's status copy data.
    pub(super) members: Vec<Warning>,
    /// The file systems to which a joining node copies data, and those that could not be queried.
    pub(super) joining: Vec<Warning>,
}

/// A node that receives data.
struct Receiver<'a> {
    plan: &'a NodePlan,
    report: &'a NodeStatus,
    is_joining: bool,
}

/// Checks the file systems of all nodes that receive data in the layout `next`.
pub(super) fn check_disks(
    plans: &[NodePlan],
    next: &Layout,
    status: &ClusterStatus,
    joining: &JoiningReports,
) -> DiskWarnings {
    let mut warnings = DiskWarnings::default();
    let mut receivers = Vec::new();
    for plan in plans.iter().filter(|plan| plan.bytes_gained > 0) {
        let report = match joining.get(&plan.name) {
            None => status.nodes.iter().find(|node| node.name == plan.name),
            Some(Ok(report)) => Some(report),
            Some(Err(error)) => {
                warnings.joining.push(unknown_space_warning(plan, error));
                None
            }
        };
        receivers.extend(report.map(|report| Receiver {
            plan,
            report,
            is_joining: joining.contains_key(&plan.name),
        }));
    }
    let machines = MachineMap::from_specs(next.nodes());
    for nodes in group_in_order(&receivers, |node| file_system_key(node, next)) {
        let warning = disk_space_warning(&nodes, &machines);
        if nodes.iter().any(|node| node.is_joining) {
            warnings.joining.extend(warning);
        } else {
            warnings.members.extend(warning);
        }
    }
    warnings
}

/// Identifies a node's file system by its host and device number. The nodes of a machine that
/// report no device, as just after their start, are assumed to share one.
fn file_system_key<'a>(node: &Receiver<'a>, layout: &'a Layout) -> (&'a str, Option<u64>) {
    let machine = node.plan.machine.as_str();
    let device = node.report.capacity.and_then(|it| it.file_system);
    let first = layout.nodes().iter().find(|n| n.machine_name() == machine);
    match (first, device) {
        (Some(first), Some(_)) if is_loopback(&first.quic) => ("localhost", device),
        (Some(first), Some(_)) => (host_of(&first.quic), device),
        _ => (machine, None),
    }
}

fn unknown_space_warning(plan: &NodePlan, error: &str) -> Warning {
    Warning::for_node(
        WarningCode::InsufficientDiskSpace,
        &plan.name,
        format!(
            "Unknown disk space on {}: {error}. Check that about {} fit above the disk reserve.",
            plan.name,
            human_bytes(plan.bytes_gained)
        ),
    )
}

/// Warns if the data that the nodes of one file system will receive exceeds its free space minus
/// the disk reserve.
fn disk_space_warning(nodes: &[&Receiver<'_>], machines: &MachineMap) -> Option<Warning> {
    let required: u64 = nodes.iter().map(|node| node.plan.bytes_gained).sum();
    let available = nodes
        .iter()
        .map(|node| (node.report.disk_free_bytes, node.report.disk_reserve_bytes))
        // The free space is unknown if the node reports 0 for both.
        .filter(|(free, reserve)| *free > 0 || *reserve > 0)
        .map(|(free, reserve)| free.saturating_sub(reserve))
        .min()?;
    if required <= available {
        return None;
    }
    let names: Vec<&str> = nodes.iter().map(|node| node.plan.name.as_str()).collect();
    let location = match names[..] {
        [name] => name.to_owned(),
        _ => format!("the file system of {}", machines.names(&names).join(", ")),
    };
    let message = format!(
        "Insufficient disk space on {location}: about {} to copy, {} free above the disk reserve. \
         A full disk rejects writes and blocks the change. Free disk space first.",
        human_bytes(required),
        human_bytes(available)
    );
    Some(Warning::new(WarningCode::InsufficientDiskSpace, message).with_nodes(&names))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::HostCapacity;
    use quorate_ring::{ClusterId, LayoutSpec, NodeId, NodeSpec};

    use super::*;

    /// Checks joining nodes, given as machine and device, which each receive `bytes_gained`.
    /// Returns the nodes of each warning.
    fn check(
        nodes: &[(&str, Option<u64>)],
        bytes_gained: u64,
        disk_free_bytes: u64,
        disk_reserve_bytes: u64,
    ) -> Vec<String> {
        let mut specs = Vec::new();
        let mut plans = Vec::new();
        let mut reports = JoiningReports::new();
        for (id, &(machine, file_system)) in (1..).zip(nodes) {
            let name = format!("n{id}");
            specs.push(NodeSpec {
                id: NodeId(id),
                name: name.clone(),
                region: "eu".to_owned(),
                zone: machine.to_owned(),
                weight: 1,
                quic: format!("{machine}:{id}"),
                http: format!("{machine}:{id}"),
                machine: Some(machine.to_owned()),
            });
            plans.push(NodePlan {
                name: name.clone(),
                machine: machine.to_owned(),
                bytes_gained,
                ..NodePlan::default()
            });
            let report = NodeStatus {
                disk_free_bytes,
                disk_reserve_bytes,
                capacity: Some(HostCapacity {
                    file_system,
                    ..HostCapacity::default()
                }),
                ..NodeStatus::default()
            };
            reports.insert(name, Ok(report));
        }
        let layout = Layout::first(ClusterId(1), LayoutSpec::new(1, specs)).unwrap();
        let warnings = check_disks(&plans, &layout, &ClusterStatus::default(), &reports);
        warnings.joining.iter().map(|w| w.nodes.join(" ")).collect()
    }

    #[test]
    fn a_copy_must_fit_above_the_reserve() {
        let warns = |bytes, free, reserve| !check(&[("a", None)], bytes, free, reserve).is_empty();
        assert!(!warns(20, 50, 30));
        assert!(warns(21, 50, 30));
        assert!(warns(1, 0, 30));
        assert!(!warns(0, 0, 30));
        assert!(!warns(21, 0, 0));
        assert!(warns(21, 20, 0));
        assert!(!warns(20, 20, 0));
    }

    #[test]
    fn the_nodes_of_one_file_system_add_up() {
        let nodes = [
            ("a", Some(1)),
            ("a", Some(1)),
            ("a", Some(2)),
            ("b", Some(1)),
            ("c", None),
            ("c", None),
            ("d", None),
        ];
        assert_eq!(check(&nodes, 11, 50, 30), ["n1 n2", "n5 n6"]);
        assert!(check(&nodes, 10, 50, 30).is_empty());
    }
}
