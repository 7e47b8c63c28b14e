//! Finds nodes that cannot accept the next layout yet. A node that regains a vnode must first
//! delete that vnode's old data. Until then, writes fail if their quorum needs the node.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, LayoutChange, NodeLayoutStatus};
use quorate_report::{Warning, WarningCode};
use quorate_ring::{Layout, NodeId, Partition};

/// Returns a warning for each node that gains vnodes in `next` while a cleanup is running or
/// imminent on it. Normally only joining nodes are checked. If `next` changes a keyspace's
/// replication, existing nodes are checked too, because a majority of a partition's replicas may
/// then regain it at once.
pub(super) fn pending_cleanup_warnings(
    known: &NodeLayoutStatus,
    next: &Layout,
    status: &ClusterStatus,
) -> Vec<Warning> {
    let oldest = &known.live.current;
    let current = known.live.newest();
    let alters = current.altered_keyspaces() != next.altered_keyspaces();
    let gaining = gaining_nodes(known, current, next);
    let mut about_to_delete = BTreeSet::new();
    if alters && known.live.change().is_some_and(LayoutChange::is_complete) {
        about_to_delete = gaining_nodes(known, current, oldest);
    }
    let waiting = status.nodes.iter().filter(|report| {
        let id = NodeId(report.id);
        let joins = current.node(id).is_none() && next.node(id).is_some();
        (report.maintenance.pending_cleanup > 0 || about_to_delete.contains(&id))
            && (joins || (alters && gaining.contains(&id)))
    });
    let warnings = waiting.map(|report| {
        Warning::for_node(
            WarningCode::CleanupPending,
            &report.name,
            format!(
                "Cleanup from a previous layout change is still running on {}. Check `quorate \
                 cluster progress` and retry later.",
                report.name
            ),
        )
    });
    warnings.collect()
}

/// Returns the nodes that hold a vnode in `to` that they do not hold in `from`.
fn gaining_nodes(known: &NodeLayoutStatus, from: &Layout, to: &Layout) -> BTreeSet<NodeId> {
    let mut gaining = BTreeSet::new();
    for named in &known.keyspaces {
        for partition in (0..to.partitions()).map(Partition) {
            let before = from.primaries(partition, &named.keyspace);
            let after = to.primaries(partition, &named.keyspace).into_iter();
            gaining.extend(after.filter(|node| !before.contains(node)));
        }
    }
    gaining
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        BootstrapThrottle, LiveLayouts, NamedKeyspace, NodeStatus, ProposedLayout,
    };
    use quorate_ring::{ClusterId, Keyspace, LayoutSpec, ReplicationChange};

    use super::*;
    use crate::commands::cluster::keyspace_plan::tests::{nodes, replication_with};

    #[test]
    fn readding_a_region_warns_between_final_sync_and_end_of_cleanup() {
        let nodes = nodes(&["eu", "us"]);
        let keyspace = Keyspace::new(3, None).unwrap();
        let altered = |layout: &Layout, regions: &[&str]| {
            let change = ReplicationChange {
                keyspace: keyspace.clone(),
                to: replication_with(3, regions, "eu"),
            };
            layout.next_altered(nodes.clone(), &[change]).unwrap()
        };
        let first = Layout::first(ClusterId(1), LayoutSpec::new(1, nodes.clone())).unwrap();
        let in_eu = altered(&first, &["eu"]);
        let back = altered(&in_eu, &["eu", "us"]);
        let in_us = nodes.iter().find(|node| node.region == "us").unwrap();
        let waits = |current: &Layout, changes: Vec<LayoutChange>, pending_cleanup| {
            let known = NodeLayoutStatus {
                node: in_us.name.clone(),
                live: LiveLayouts {
                    current: current.clone(),
                    changes,
                    throttle: BootstrapThrottle::default(),
                },
                history: Vec::new(),
                keyspaces: vec![NamedKeyspace {
                    name: "default".to_owned(),
                    keyspace: keyspace.clone(),
                }],
            };
            let mut report = NodeStatus {
                id: in_us.id.0,
                ..NodeStatus::default()
            };
            report.maintenance.pending_cleanup = pending_cleanup;
            let status = ClusterStatus {
                nodes: vec![report],
                ..ClusterStatus::default()
            };
            !pending_cleanup_warnings(&known, &back, &status).is_empty()
        };
        let mut change = LayoutChange::new(ProposedLayout {
            layout: in_eu.clone(),
            dead: BTreeSet::new(),
        });
        assert!(!waits(&first, vec![change.clone()], 0));
        for node in &nodes {
            change.bootstrapped.insert(node.id);
        }
        assert!(waits(&first, vec![change], 0));
        assert!(waits(&in_eu, Vec::new(), 1));
        assert!(!waits(&in_eu, Vec::new(), 0));
    }
}
