//! Compares the data that a plan copies with the free disk space of the nodes.

use quorate_protocol::{ClusterStatus, NodeStatus};
use quorate_report::{NodePlan, Warning, WarningCode};

use super::machines::JoiningReports;
use crate::output::human_bytes;

/// Checks the disks of the nodes that are in the cluster's status.
pub(super) fn check_member_disks(plans: &[NodePlan], status: &ClusterStatus) -> Vec<Warning> {
    let warnings = plans.iter().filter_map(|plan| {
        let reported = status.nodes.iter().find(|node| node.name == plan.name)?;
        disk_space_warning(plan, reported)
    });
    warnings.collect()
}

/// Checks the disks of joining nodes. A disk whose free space could not be queried gets a warning
/// too.
pub(super) fn check_joining_disks(plans: &[NodePlan], reports: &JoiningReports) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for plan in plans.iter().filter(|plan| plan.bytes_gained > 0) {
        match reports.get(&plan.name) {
            None => {}
            Some(Ok(reported)) => warnings.extend(disk_space_warning(plan, reported)),
            Some(Err(error)) => warnings.push(Warning::for_node(
                WarningCode::InsufficientDiskSpace,
                &plan.name,
                format!(
                    "Unknown disk space on {}: {error}. Check that about {} fit above the disk \
                     reserve.",
                    plan.name,
                    human_bytes(plan.bytes_gained)
                ),
            )),
        }
    }
    warnings
}

/// Warns if the data that a node will receive exceeds its free space minus the disk reserve.
fn disk_space_warning(node: &NodePlan, reported: &NodeStatus) -> Option<Warning> {
    let reserve = reported.disk_reserve_bytes;
    let available = reported.disk_free_bytes.saturating_sub(reserve);
    // Treat the free space as unknown if the node reports 0 for both free space and reserve.
    let is_known = reserve > 0 || reported.disk_free_bytes > 0;
    (is_known && node.bytes_gained > available).then(|| {
        Warning::for_node(
            WarningCode::InsufficientDiskSpace,
            &node.name,
            format!(
                "Insufficient disk space on {}: about {} to copy, {} free above the disk reserve. \
                 The node may reject writes and block the change. Free disk space first.",
                node.name,
                human_bytes(node.bytes_gained),
                human_bytes(available)
            ),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_must_fit_above_the_reserve() {
        let warns = |bytes_gained, disk_free_bytes, disk_reserve_bytes| {
            let node = NodePlan {
                bytes_gained,
                ..NodePlan::default()
            };
            let reported = NodeStatus {
                disk_free_bytes,
                disk_reserve_bytes,
                ..NodeStatus::default()
            };
            disk_space_warning(&node, &reported).is_some()
        };
        assert!(!warns(20, 50, 30));
        assert!(warns(21, 50, 30));
        assert!(warns(1, 0, 30));
        assert!(!warns(0, 0, 30));
        assert!(!warns(21, 0, 0));
        assert!(warns(21, 20, 0));
        assert!(!warns(20, 20, 0));
    }
}
