//! Clusters in which a node monitors only some of its peers. The others still learn what they act
//! on, and rollbacks and partitions are still noticed.

use quorate_crdt::redis::Reply;
use quorate_protocol::{MaintenanceRequest, Rejection, Request, Response};
use quorate_report::{NodeState, Overview};
use quorate_ring::NodeId;

use crate::harness::*;

/// With so many nodes, the reports in turn reach few idle peers during a test.
const NODES: usize = 20;

fn monitored(c: &Cluster, at: usize) -> Vec<usize> {
    c.nodes[at]
        .monitored()
        .iter()
        .map(|node| node.0 as usize)
        .collect()
}

pub(crate) fn is_report(e: &Envelope) -> bool {
    matches!(
        e.as_maintenance(),
        Some(MaintenanceRequest::CommitReport(_))
    )
}

/// A key whose first replica monitors neither of the others, and its replicas.
fn key_of_idle_replicas(c: &Cluster) -> (String, [usize; 3]) {
    let keys = (0..100).map(|number| format!("key-{number}"));
    let mut all = keys.map(|key| (key.clone(), c.primaries(&key)));
    all.find(|(_, nodes)| {
        monitored(c, nodes[0])
            .iter()
            .all(|peer| !nodes.contains(peer))
    })
    .unwrap()
}

#[test]
fn a_reporting_round_sends_five_reports_and_commits_once() {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    for number in 0..50 {
        c.store(0, put(&number.to_string(), "v"));
    }
    c.pass(SECOND);
    assert_eq!(c.in_flight(is_report), 5 * NODES);
    let commits = |c: &Cluster| {
        c.disks
            .iter()
            .map(|disk| disk.pending().last.0)
            .collect::<Vec<_>>()
    };
    let before = commits(&c);
    c.settle();
    c.pass(SECOND);
    let added = commits(&c)
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - before);
    assert_eq!(added.max(), Some(1));
}

#[test]
fn idle_peers_alone_do_not_verify_a_node() {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    let [node, ..] = c.primaries(KEY);
    let witnesses = monitored(&c, node);
    let copy = c.disks[node].copy();
    c.store(node, put(KEY, "v"));
    c.run_without(2 * SECOND, |e| {
        is_report(e) && e.from == node && !witnesses.contains(&e.to)
    });
    c.roll_back(node, copy);
    for witness in &witnesses {
        c.disconnect(*witness);
        c.restart(*witness, 0);
    }
    c.reconnect(node);
    c.run_for(3 * SECOND);
    assert!(!c.nodes[node].inspect().is_verified() && c.nodes[node].ready().is_err());

    witnesses[..2]
        .iter()
        .for_each(|witness| c.reconnect(*witness));
    c.settle();
    assert!(
        !c.nodes[node].inspect().is_verified(),
        "the others may still respond"
    );
    c.run_for(SECOND);
    assert!(c.nodes[node].inspect().is_verified());
    assert_eq!(c.event_count(node, "LossDetected"), 1);
}

/// The node has no data, so only the retirement gets a commit number.
#[test]
#[ignore = "slow"]
fn every_node_detects_that_a_disk_with_a_retired_layout_is_outdated() {
    let mut c = Cluster::at_rest_with_spares(NODES - 1, 1, no_maintenance());
    let old = c.nodes[0].inspect().commits();
    c.apply(0, layout_of(2, 0..NODES, &[]));
    c.run_for(5 * SECOND);
    assert_eq!(c.event_count(0, "LayoutRetired"), 1);
    assert!(
        c.nodes[1..]
            .iter()
            .all(|node| node.inspect().highest_known_commit(NodeId(0)) > old)
    );
}

#[test]
fn an_owner_partitioned_while_idle_returns_no_duplicate_counter_value() {
    let mut c = Cluster::for_redis(&["here"; NODES]);
    let (key, [owner, second, third]) = key_of_idle_replicas(&c);
    assert_eq!(c.redis(owner, &key, "INCR"), Reply::Int(1));
    c.run_for(SECOND);
    c.run_without(SECOND, |e| {
        e.has_endpoints(second, owner) || e.has_endpoints(third, owner)
    });
    c.wire.clear();
    c.down(second, owner);
    c.down(third, owner);
    assert_eq!(c.redis(second, &key, "INCR"), Reply::Int(2));
    assert_eq!(c.redis(owner, &key, "INCR"), Reply::Int(3));
}

/// The second replica loses the first, which does not notice, and misses a put. Returns the values
/// after an `event`, and after a put without a context at the first replica.
fn overwritten_after(event: impl Fn(&mut Cluster, usize, usize)) -> Vec<String> {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    let (key, [first, second, _]) = key_of_idle_replicas(&c);
    c.down(second, first);
    c.store(second, put(&key, "missed"));
    event(&mut c, first, second);
    c.deliver_all(is_report);
    c.store(first, put(&key, "new"));
    c.live(second, &key)
}

#[test]
fn a_node_notes_that_it_may_be_behind_its_idle_peers() {
    assert_eq!(
        overwritten_after(|_, _, _| ()).len(),
        2,
        "the partition lasts"
    );
    let after_a_loss = overwritten_after(|c, first, _| c.down(first, monitored(c, first)[0]));
    let after_a_return = overwritten_after(|c, first, second| c.up(second, first));
    let after_a_restart = overwritten_after(|c, first, second| {
        c.restart(second, usize::MAX);
        c.up(second, first);
    });
    assert_eq!(
        [after_a_loss, after_a_return, after_a_restart],
        [["new"]; 3]
    );
}

#[test]
fn idle_peers_hear_of_a_full_disk_although_a_report_is_lost() {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    let (key, [first, second, _]) = key_of_idle_replicas(&c);
    c.set_free_bytes(second, 0);
    c.pass(MS);
    assert_eq!(
        c.hold(|e| is_report(e) && e.from == second).len(),
        NODES - 1
    );
    c.run_for(7 * SECOND);
    c.start_exchanges(first, second);
    let response = c.call(first, put(&key, "v").with(w(3).sloppy(false)));
    assert!(matches!(
        response,
        Response::Rejected(Rejection::DiskFull { .. })
    ));
}

#[test]
fn all_nodes_avoid_a_node_that_its_observers_find_slow() {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    c.run_with_delay(6 * SECOND, SECOND, |e| e.to == 0);
    assert!(c.nodes.iter().all(|node| node.avoided() == [NodeId(0)]));
    c.run_for(8 * SECOND);
    assert!(c.nodes.iter().all(|node| node.avoided().is_empty()));
}

#[test]
fn idle_peers_learn_of_a_clock_step() {
    let mut c = Cluster::at_rest_with_clocks(NODES, no_maintenance());
    c.set_clocks(2 * ms(HOUR) as i64);
    c.run_for(SECOND);
    assert!(
        c.nodes
            .iter()
            .all(|node| node.inspect().clock_fault().is_none())
    );
}

#[test]
fn the_status_does_not_infer_liveness_from_an_idle_connection() {
    let mut c = Cluster::at_rest(NODES, no_maintenance());
    let monitors = monitored(&c, 0);
    let state = |c: &mut Cluster| {
        let status = c.call_and_wait(monitors[0], Request::Status).status();
        Overview::new(&status, &c.layout, 0).nodes[0].state
    };
    c.down(monitors[0], 0);
    assert_eq!(state(&mut c), NodeState::Partitioned);
    monitors[1..].iter().for_each(|node| c.down(*node, 0));
    assert_eq!(state(&mut c), NodeState::Down);
}
