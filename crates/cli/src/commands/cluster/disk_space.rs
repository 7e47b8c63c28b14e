//! Compares the data that a plan copies with the free disk space of the nodes.

use quorate_protocol::ClusterStatus;
use quorate_report::{NodePlan, Warning, WarningCode};

use crate::output::human_bytes;

/// Warns if the data that a node has to copy does not fit above its disk reserve.
pub(super) fn insufficient_space(node: &NodePlan, status: &ClusterStatus) -> Option<Warning> {
    let reported = status.nodes.iter().find(|one| one.name == node.name)?;
    let reserve = reported.disk_reserve_bytes;
    let room = reported.disk_free_bytes.saturating_sub(reserve);
    // A node that does not know its free space reports 0 for both.
    let is_known = reserve > 0 || reported.disk_free_bytes > 0;
    (is_known && node.bytes_gained > room).then(|| {
        Warning::for_node(
            WarningCode::InsufficientDiskSpace,
            &node.name,
            format!(
                "Insufficient disk space on {}: about {} to copy, {} free above the disk reserve. \
                 The node may reject writes and block the change. Free disk space first.",
                node.name,
                human_bytes(node.bytes_gained),
                human_bytes(room)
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
            insufficient_space(&node, &status).is_some()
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
