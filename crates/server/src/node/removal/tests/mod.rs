//! Random event sequences in a model `cluster`, and examples for forged or inconsistent input.

use quorate_protocol::{BootstrapThrottle, LayoutChange, ProposedLayout, Rejection, Request};
use quorate_ring::{ClusterId, Layout, LayoutSpec};

use super::*;

mod cluster;

use cluster::Cluster;

const SEEDS: u64 = 60;
const STEPS: usize = 1_500;

#[test]
fn random_removals_restarts_lost_disks_and_partitions_keep_the_invariants() {
    let mut removals = 0;
    for seed in 0..SEEDS {
        // The test harness shows this only after a failure.
        eprintln!("seed {seed}");
        let mut cluster = Cluster::new(seed);
        for _ in 0..STEPS {
            cluster.step();
            cluster.check_safety();
        }
        cluster.heal();
        cluster.check_convergence();
        removals += cluster.removals();
    }
    assert!(removals > 2 * SEEDS, "only {removals} nodes were removed");
}

#[test]
fn rejection_counts_while_any_sender_is_a_member() {
    let first = first_layouts(4);
    let mut removal = started(&first);
    removal.on_notices(&[notice(9, 5)]);
    assert!(!removal.is_saving());
    removal.on_notices(&[notice(2, 5), notice(3, 5)]);
    let second = declare_dead(&first, 3);
    removal.on_layouts(&second, || None);
    assert!(removal.is_removed(&certificate(1, 5)));
    removal.on_layouts(&declare_dead(&second, 2), || None);
    assert!(!removal.is_removed(&certificate(1, 5)));
}

#[test]
fn rejection_lasts_until_a_newer_generation_or_the_senders_revocation() {
    let layouts = first_layouts(3);
    let mut removal = started(&layouts);
    removal.on_notices(&[notice(2, 5), notice(2, 4)]);
    assert!(removal.is_removed(&certificate(1, 5)));
    assert!(!removal.is_removed(&certificate(1, 6)));
    let status = idle(certificate(1, 5));
    removal.advance(Instant::now(), &status, &layouts);
    let rejection = removal.state().rejection(&Request::Buckets);
    assert_eq!(rejection, Some(Rejection::NodeRemoved));

    removal.on_announcement(NodeId(3), &node_revocation(2, 1), &layouts);
    removal.take_actions();
    removal.advance(Instant::now(), &status, &layouts);
    assert_eq!(*removal.state(), DecommissionState::Enrolled);
    assert_eq!(
        removal.take_actions(),
        [Action::ReportState { reconnect: true }]
    );
}

#[test]
fn departure_revokes_only_its_sender_and_covers_its_last_known_layout() {
    let mut layouts = first_layouts(3);
    let second = layouts.current.next((1..=3).map(spec).collect()).unwrap();
    layouts.current = second.next((1..=2).map(spec).collect()).unwrap();
    let mut removal = started(&layouts);
    let history = vec![history_entry(&second, BTreeSet::new())];
    removal.on_layouts(&layouts, || Some(history));

    // Node 3 has missed layout 2.
    let mut request = node_revocation(3, Revocations::first_generation_for_layout(2));
    request.revoke_client("cli", 1);
    removal.on_departure_request(NodeId(3), &request, None);
    assert_eq!(removal.take_actions(), []);
    removal.on_departure_request(NodeId(3), &request, Some(&layouts));
    let expected = node_revocation(3, Revocations::first_generation_for_layout(3));
    assert_eq!(removal.take_actions(), [Action::Enforce(expected)]);
}

#[test]
fn revocation_is_requested_only_without_hints_and_requests() {
    let mut layouts = first_layouts(2);
    let history = vec![history_entry(&layouts.current, BTreeSet::new())];
    layouts.current = layouts.current.next(vec![spec(1)]).unwrap();
    let mut removal = started(&layouts);
    removal.on_layouts(&layouts, || Some(history));
    let origin = Instant::now();
    let mut requests_revocation = |elapsed, has_hints, has_requests| {
        let status = LocalStatus {
            has_hints,
            has_requests,
            ..idle(certificate(2, 0))
        };
        removal.advance(origin + elapsed, &status, &layouts);
        matches!(
            removal.take_actions().last(),
            Some(Action::RequestRevocation(_))
        )
    };
    let late = 1_000 * GRACE_PERIOD;
    assert!(!requests_revocation(Duration::ZERO, false, false));
    assert!(!requests_revocation(GRACE_PERIOD / 2, false, false));
    assert!(!requests_revocation(late, true, false));
    assert!(!requests_revocation(late, false, true));
    assert!(requests_revocation(late, false, false));
    assert!(!requests_revocation(
        late + RETRY_INTERVAL / 2,
        false,
        false
    ));
    assert!(requests_revocation(late + RETRY_INTERVAL, false, false));

    // With a certificate of the next generation, the node waits to join again.
    let reissued = certificate(2, Revocations::first_generation_for_layout(2));
    removal.advance(origin + 2 * late, &idle(reissued), &layouts);
    assert_eq!(*removal.state(), DecommissionState::Enrolled);
}

fn started(layouts: &LiveLayouts) -> Removal {
    let mut removal = Removal::new(&Revocations::default(), &[]);
    removal.on_layouts(layouts, || None);
    removal
}

fn idle(certificate: PeerName) -> LocalStatus {
    LocalStatus {
        certificate,
        is_starting: false,
        is_stopping: false,
        has_requests: false,
        has_hints: false,
    }
}

fn certificate(node: u64, generation: u64) -> PeerName {
    PeerName {
        cluster: 1,
        identity: Identity::Node(node),
        generation,
    }
}

fn notice(sender: u64, own_generation: u64) -> RevocationNotice {
    RevocationNotice {
        sender,
        sender_generation: 0,
        own_generation,
    }
}

fn node_revocation(node: u64, below: u64) -> Revocations {
    let mut revoked = Revocations::default();
    revoked.revoke_node(NodeId(node), below);
    revoked
}

fn spec(node: u64) -> NodeSpec {
    NodeSpec {
        id: NodeId(node),
        name: format!("node-{node}"),
        region: "eu".to_owned(),
        zone: format!("eu-{node}"),
        weight: 1,
        quic: format!("10.0.0.{node}:7400"),
        http: format!("10.0.0.{node}:8080"),
        machine: None,
    }
}

fn first_layouts(nodes: u64) -> LiveLayouts {
    let spec = LayoutSpec {
        partitions: 1,
        replicas: 1,
        feature_level: 1,
        nodes: (1..=nodes).map(spec).collect(),
    };
    LiveLayouts {
        current: Layout::first(ClusterId(1), spec).unwrap(),
        changes: Vec::new(),
        throttle: BootstrapThrottle::default(),
    }
}

/// Begins a change that removes `node` if it is a member, and adds it otherwise.
fn begin_change(layouts: &LiveLayouts, node: u64, dead: BTreeSet<NodeId>) -> LiveLayouts {
    let mut nodes = layouts.newest().nodes().to_vec();
    match nodes.iter().position(|member| member.id.0 == node) {
        Some(index) => drop(nodes.remove(index)),
        None => nodes.push(spec(node)),
    }
    let layout = layouts.newest().next(nodes).unwrap();
    let mut next = layouts.clone();
    next.changes
        .push(LayoutChange::new(ProposedLayout { layout, dead }));
    next
}

fn declare_dead(layouts: &LiveLayouts, node: u64) -> LiveLayouts {
    begin_change(layouts, node, [NodeId(node)].into())
}

fn history_entry(layout: &Layout, dead: BTreeSet<NodeId>) -> LayoutHistoryEntry {
    LayoutHistoryEntry {
        version: layout.version(),
        since_s: 0,
        nodes: layout.nodes().to_vec(),
        dead,
        feature_level: layout.feature_level(),
        altered_keyspaces: BTreeMap::new(),
    }
}
