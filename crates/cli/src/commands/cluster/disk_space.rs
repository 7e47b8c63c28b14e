//! Compares the data that a plan copies with the free disk space of the nodes.

use quorate_protocol::ClusterStatus;
use quorate_report::{NodePlan, Warning, WarningCode};

use crate::output::human_bytes;

/// Warns if the data that a node will receive exceeds its free space minus the disk reserve.
pub(super) fn disk_space_warning(node: &NodePlan, status: &ClusterStatus) -> Option<Warning> {
    let reported = status
        .nodes
        .iter()
        .find(|report| report.name == node.name)?;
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
    use quorate_protocol::NodeStatus;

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
            let status = ClusterStatus {
                nodes: vec![reported],
                ..ClusterStatus::default()
            };
            disk_space_warning(&node, &status).is_some()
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
