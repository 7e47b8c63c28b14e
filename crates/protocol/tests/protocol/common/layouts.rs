//! Messages about layouts.

use std::collections::BTreeSet;

use quorate_protocol::{
    ApplyLayoutRequest, Ballot, BootstrapThrottle, LayoutChange, LayoutChangeSummary,
    LayoutHistoryEntry, LayoutId, LayoutReply, LayoutRequest, LiveLayouts, LiveLayoutsSummary,
    NamedKeyspace, NodeLayoutStatus, Promise, ProposedLayout, VoterState,
};
use quorate_ring::{
    ClusterId, Keyspace, Layout, LayoutSpec, NodeId, NodeSpec, Replication, ReplicationChange,
};

fn spec(id: u64) -> NodeSpec {
    NodeSpec {
        id: NodeId(id),
        name: format!("n{id}"),
        region: "eu".to_owned(),
        zone: format!("z{id}"),
        weight: 1,
        quic: format!("n{id}:1"),
        http: format!("n{id}:2"),
        machine: None,
    }
}

pub(crate) fn layout(nodes: u64) -> Layout {
    let spec = LayoutSpec {
        partitions: 2,
        replicas: 1,
        ..LayoutSpec::new(1, (1..=nodes).map(spec).collect())
    };
    Layout::first(ClusterId(7), spec).expect("a valid layout")
}

fn some_alteration() -> ReplicationChange {
    let mut keyspace = Keyspace::new(1, None)
        .and_then(|keyspace| keyspace.named(Some("shop")))
        .expect("a valid set");
    keyspace.salt = 1;
    let to = Replication {
        n: 2,
        regions: Some(vec!["eu".to_owned()]),
        home: Some("eu".to_owned()),
    };
    ReplicationChange { keyspace, to }
}

fn following(nodes: u64) -> Layout {
    let specs = (1..=nodes).map(spec).collect();
    let next = layout(1).next_altered(specs, &[some_alteration()]);
    next.expect("a valid layout")
}

pub(crate) fn some_throttle() -> BootstrapThrottle {
    BootstrapThrottle {
        number: 2,
        bytes_per_second: Some(0),
    }
}

pub(crate) fn some_known_layouts() -> NodeLayoutStatus {
    NodeLayoutStatus {
        node: "n1".to_owned(),
        live: LiveLayouts {
            current: layout(1),
            changes: vec![LayoutChange {
                chosen: some_proposed(),
                bootstrapped: quorate_protocol::node_set([NodeId(1)]),
                final_sync_done: Default::default(),
            }],
            throttle: some_throttle(),
        },
        history: vec![LayoutHistoryEntry {
            version: 1,
            since_s: 1_700_000_000,
            nodes: vec![spec(1)],
            dead: BTreeSet::new(),
            feature_level: 1,
            altered_keyspaces: following(2).altered_keyspaces().clone(),
        }],
        keyspaces: vec![NamedKeyspace {
            name: "shop".to_owned(),
            keyspace: some_alteration().keyspace,
        }],
    }
}

pub(crate) fn some_apply() -> ApplyLayoutRequest {
    ApplyLayoutRequest {
        version: 2,
        nodes: vec![spec(1), spec(2)],
        dead: [NodeId(3)].into(),
        accept_loss: true,
        override_buckets: true,
        feature_level: None,
        alterations: vec![some_alteration()],
    }
}

const BALLOT: Ballot = Ballot {
    round: 3,
    attempt: u64::MAX,
};

fn some_proposed() -> ProposedLayout {
    ProposedLayout {
        layout: following(2),
        dead: [NodeId(3)].into(),
    }
}

fn some_known() -> LiveLayouts {
    LiveLayouts {
        current: layout(1),
        changes: vec![LayoutChange {
            chosen: some_proposed(),
            bootstrapped: quorate_protocol::node_set([NodeId(1), NodeId(2)]),
            final_sync_done: quorate_protocol::node_set([NodeId(2)]),
        }],
        throttle: BootstrapThrottle::default(),
    }
}

fn some_named() -> LiveLayoutsSummary {
    let known = some_known();
    let change = &known.changes[0];
    LiveLayoutsSummary {
        current: LayoutId::from_layout(&known.current),
        changes: vec![LayoutChangeSummary {
            to: LayoutId::from_layout(&change.chosen.layout),
            dead: change.chosen.dead.clone(),
            bootstrapped: change.bootstrapped.clone(),
            final_sync_done: change.final_sync_done.clone(),
        }],
        throttle: known.throttle,
    }
}

pub(crate) fn requests() -> Vec<(&'static str, LayoutRequest)> {
    vec![
        (
            "layout-tell",
            LayoutRequest::Announce(Box::new(some_known())),
        ),
        ("layout-prepare", LayoutRequest::Prepare(2, BALLOT)),
        (
            "layout-accept",
            LayoutRequest::Accept(BALLOT, Box::new(some_proposed())),
        ),
        (
            "layout-name",
            LayoutRequest::Summary(Box::new(some_named())),
        ),
    ]
}

pub(crate) fn some_promise() -> Promise {
    Promise {
        version: 2,
        promised: BALLOT,
        accepted: Some((BALLOT, Box::new(some_proposed()))),
    }
}

pub(crate) fn replies() -> Vec<(&'static str, LayoutReply)> {
    vec![
        ("layout-state", LayoutReply::State(Box::new(some_known()))),
        (
            "layout-promised",
            LayoutReply::Promised(
                BALLOT,
                1,
                Some((BALLOT, Box::new(some_proposed()))),
                VoterState::Recovered,
            ),
        ),
        (
            "layout-promised-anew",
            LayoutReply::Promised(BALLOT, 1, None, VoterState::Unrecovered),
        ),
        (
            "layout-accepted",
            LayoutReply::Accepted(BALLOT, VoterState::Recovered),
        ),
        ("layout-rejected", LayoutReply::Rejected(BALLOT)),
        ("layout-named", LayoutReply::Summary(Box::new(some_named()))),
    ]
}
