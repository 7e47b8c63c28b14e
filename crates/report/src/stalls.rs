//! Diagnoses a stalled layout change from the status of the nodes.

use quorate_protocol::{
    ClusterStatus, LayoutChange, NodeLayoutStatus, NodeStatus, last_region_message, reserve_floor,
};
use quorate_ring::{Keyspace, Layout, NodeId, Partition};

use crate::warning::{Warning, WarningCode};

/// Returns the reason why a node blocks the layout change, or `None` if it has no known fault.
pub(crate) fn diagnose_stall(
    id: NodeId,
    known: &NodeLayoutStatus,
    status: &ClusterStatus,
) -> Option<Warning> {
    let live = &known.live;
    let report = status.nodes.iter().find(|report| report.id == id.0);
    let name = &live.node(id)?.name;
    let not_ready = |report: &NodeStatus| {
        let condition = format!("is not ready: {}", report.not_ready.as_ref()?);
        Some(stall_warning(WarningCode::NodeNotReady, name, &condition))
    };
    if live.changes.is_empty() {
        return report
            .filter(|report| report.maintenance.pending_cleanup > 0)
            .and_then(not_ready);
    }
    if live.is_dead(id) {
        return None;
    }
    let Some(report) = report else {
        let failure = status
            .nodes
            .iter()
            .find_map(|other| other.failed_colocated_nodes.get(name));
        return Some(match failure {
            Some(reason) => stall_warning(
                WarningCode::NodeFailed,
                name,
                &format!("has failed: {reason}"),
            ),
            None => stall_warning(WarningCode::NodeDown, name, "is not responding"),
        });
    };
    // Warn about leaving buckets only for the first node, because all nodes soon report the same
    // buckets.
    let mut members = status
        .nodes
        .iter()
        .filter(|member| !live.is_dead(NodeId(member.id)));
    let first = members.find(|member| !member.leaving_buckets.is_empty());
    let buckets = &report.leaving_buckets;
    if !buckets.is_empty() && first.is_some_and(|first| first.id == report.id) {
        let condition = format!("reports that {}", last_region_message(buckets));
        return Some(stall_warning(
            WarningCode::LastRegionLeaving,
            name,
            &condition,
        ));
    }
    // Only consider responsive peers. An unresponsive one has its own warning.
    let is_responsive = |name: &&String| {
        status
            .nodes
            .iter()
            .any(|other| other.name == **name && !live.is_dead(NodeId(other.id)))
    };
    if let Some(other) = report.unreachable.iter().find(is_responsive) {
        let condition = format!("cannot reach {other}. Check network connectivity");
        return Some(stall_warning(
            WarningCode::PeerUnreachable,
            name,
            &condition,
        ));
    }
    not_ready(report).or_else(|| diagnose_ready_node(report, known))
}

/// Returns the reason why a node that is responsive and ready still blocks the layout change.
fn diagnose_ready_node(report: &NodeStatus, known: &NodeLayoutStatus) -> Option<Warning> {
    let work = &report.maintenance;
    let is_fenced = report.layout_version >= known.live.newest().version();
    let mut unhealthy = report.unhealthy.iter();
    if let Some((_, symptom)) = unhealthy.find(|(id, _)| *id == report.id) {
        let condition = format!("is unhealthy: {symptom}");
        return Some(stall_warning(
            WarningCode::NodeUnhealthy,
            &report.name,
            &condition,
        ));
    }
    let (code, condition) = if !is_fenced && work.pending_cleanup > 0 {
        (
            WarningCode::CleanupPending,
            "is still deleting partitions after an earlier layout change",
        )
    } else if !is_fenced {
        (
            WarningCode::LayoutOutdated,
            "has not stored the new layout yet",
        )
    } else if is_out_of_space(report, known) {
        (
            WarningCode::DiskFull,
            "has no disk space for incoming data. Free disk space or remove the node",
        )
    } else if work.corrupt_keys > 0 {
        (
            WarningCode::CorruptRecords,
            "has corrupt records awaiting repair",
        )
    } else if work.recovering > 0 {
        (WarningCode::NodeRecovering, "is recovering lost data")
    } else if work.missing_value_checks_active > 0 {
        (WarningCode::RepairPending, "is running consistency checks")
    } else {
        return None;
    };
    Some(stall_warning(code, &report.name, condition))
}

fn stall_warning(code: WarningCode, node: &str, condition: &str) -> Warning {
    Warning::for_node(code, node, format!("{node} {condition}.")).with_cause(condition)
}

/// Whether a node lacks the disk space for data that the change may still send it.
fn is_out_of_space(report: &NodeStatus, known: &NodeLayoutStatus) -> bool {
    let id = NodeId(report.id);
    let work = &report.maintenance;
    let live = &known.live;
    let free = report.disk_free_bytes;
    let reserve = report.disk_reserve_bytes;
    if free >= reserve || live.newest().node(id).is_none() {
        return false;
    }
    let is_at_floor = free <= reserve_floor(reserve);
    if live.change().is_some_and(LayoutChange::is_complete) {
        return is_at_floor;
    }
    let gains_partitions = |keyspace: &Keyspace| {
        let holds =
            |layout: &Layout, partition| layout.primaries(partition, keyspace).contains(&id);
        let mut partitions = (0..live.current.partitions()).map(Partition);
        partitions.any(|p| holds(live.newest(), p) && !holds(&live.current, p))
    };
    work.bootstrap_partitions_done < work.bootstrap_partitions
        && (is_at_floor
            || known
                .keyspaces
                .iter()
                .any(|named| gains_partitions(&named.keyspace)))
}
