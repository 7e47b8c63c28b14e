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
    let node = |(id, region): (u64, &&str)| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: (*region).to_owned(),
        zone: format!("zone-{id}"),
        weight: 1,
        quic: format!("node-{id}:1"),
        http: format!("node-{id}:2"),
        machine: None,
    };
    (1..).zip(regions).map(node).collect()
}

/// The first layout of [`nodes`].
pub(crate) fn first(regions: &[&str]) -> Layout {
    Layout::first(ClusterId(1), LayoutSpec::new(1, nodes(regions))).unwrap()
}

pub(crate) fn default_set() -> Keyspace {
    Keyspace::new(3, None).unwrap()
}

/// Gives the set `default` `n` copies in one region.
pub(crate) fn alteration(n: u8, region: &str) -> ReplicationChange {
    ReplicationChange {
        keyspace: default_set(),
        to: Replication {
            n,
            regions: Some(vec![region.to_owned()]),
            home: None,
        },
    }
}

/// The state of a node that has used these layouts, with only the last one live.
pub(crate) fn known(history: &[&Layout]) -> NodeLayoutStatus {
    let past = |layout: &&Layout| LayoutHistoryEntry {
        version: layout.version(),
        since_s: 0,
        nodes: layout.nodes().to_vec(),
        dead: [].into(),
        feature_level: layout.feature_level(),
        altered_keyspaces: layout.altered_keyspaces().clone(),
    };
    NodeLayoutStatus {
        node: "node-1".to_owned(),
        live: LiveLayouts {
            current: history[history.len() - 1].clone(),
            changes: Vec::new(),
            throttle: BootstrapThrottle::default(),
        },
        history: history.iter().map(past).collect(),
        keyspaces: vec![NamedKeyspace {
            name: "default".to_owned(),
            keyspace: default_set(),
        }],
    }
}

/// The status when all nodes of a layout respond and have stored it.
pub(crate) fn status(layout: &Layout) -> ClusterStatus {
    let report = |spec: &NodeSpec| NodeStatus {
        id: spec.id.0,
        name: spec.name.clone(),
        layout_version: layout.version(),
        ..NodeStatus::default()
    };
    ClusterStatus {
        node: "node-1".to_owned(),
        nodes: layout.nodes().iter().map(report).collect(),
        ..ClusterStatus::default()
    }
}

/// Asserts that there is exactly one warning, with this code, these nodes and these facts.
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
