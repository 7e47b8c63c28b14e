//! Layouts and statuses for the tests of this crate.

use quorate_protocol::{
    BootstrapThrottle, ClusterStatus, LayoutHistoryEntry, LiveLayouts, NamedKeyspace,
    NodeLayoutStatus, NodeStatus,
};
use quorate_ring::{
    ClusterId, Keyspace, Layout, LayoutSpec, NodeId, NodeSpec, Replication, ReplicationChange,
};

use crate::warning::{Warning, WarningCode};

/// Nodes in these regions, with ids from 1.
pub(crate) fn nodes(regions: &[&str]) -> Vec<NodeSpec> {
    (1..)
        .zip(regions)
        .map(|(id, region)| NodeSpec {
            id: NodeId(id),
            name: format!("node-{id}"),
            region: (*region).to_owned(),
            zone: format!("zone-{id}"),
            weight: 1,
            quic: format!("node-{id}:1"),
            http: format!("node-{id}:2"),
            machine: None,
        })
        .collect()
}

/// The first layout of [`nodes`].
pub(crate) fn first_layout(regions: &[&str]) -> Layout {
    Layout::first(ClusterId(1), LayoutSpec::new(1, nodes(regions))).unwrap()
}

pub(crate) fn default_keyspace() -> Keyspace {
    Keyspace::new(3, None).unwrap()
}

/// Returns a change that gives the `default` keyspace `n` replicas in one region.
pub(crate) fn alteration(n: u8, region: &str) -> ReplicationChange {
    ReplicationChange {
        keyspace: default_keyspace(),
        to: Replication {
            n,
            regions: Some(vec![region.to_owned()]),
            home: None,
        },
    }
}

/// The state of a node that has used these layouts, with only the last one live.
pub(crate) fn layout_status(history: &[&Layout]) -> NodeLayoutStatus {
    let entries = history.iter().map(|layout| LayoutHistoryEntry {
        version: layout.version(),
        since_s: 0,
        nodes: layout.nodes().to_vec(),
        dead: [].into(),
        feature_level: layout.feature_level(),
        altered_keyspaces: layout.altered_keyspaces().clone(),
    });
    NodeLayoutStatus {
        node: "node-1".to_owned(),
        live: LiveLayouts {
            current: history[history.len() - 1].clone(),
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        },
        history: entries.collect(),
        keyspaces: vec![NamedKeyspace {
            name: "default".to_owned(),
            keyspace: default_keyspace(),
        }],
    }
}

/// Returns the status of a cluster whose nodes all respond and have stored `layout`.
pub(crate) fn status(layout: &Layout) -> ClusterStatus {
    let reports = layout.nodes().iter().map(|spec| NodeStatus {
        id: spec.id.0,
        name: spec.name.clone(),
        layout_version: layout.version(),
        ..NodeStatus::default()
    });
    ClusterStatus {
        node: "node-1".to_owned(),
        nodes: reports.collect(),
        ..ClusterStatus::default()
    }
}

/// Asserts that there is exactly one warning, that it has this code and these nodes, and that its
/// message contains all `facts`.
#[track_caller]
pub(crate) fn assert_warning(
    warnings: &[Warning],
    code: WarningCode,
    nodes: &[&str],
    facts: &[&str],
) {
    let [warning] = warnings else {
        panic!("expected one warning: {warnings:?}");
    };
    assert_eq!(warning.code, code, "{warning}");
    assert_eq!(warning.nodes, nodes, "{warning}");
    for fact in facts {
        assert!(warning.message.contains(fact), "no {fact:?} in {warning}");
    }
}
