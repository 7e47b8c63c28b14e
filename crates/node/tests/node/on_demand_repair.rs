//! Repairs on request (`quorate repair`), and the status of anti-entropy.

use quorate_node::{Caller, Limits};
use quorate_protocol::{
    BucketAction, LifecycleState, Rejection, RepairRequest, RepairSummary, Request, Response,
};

use crate::harness::*;

/// A cluster whose nodes start exchanges once an hour, and have finished the exchanges after the
/// start.
fn hourly(nodes: usize) -> Cluster {
    let limits = Limits {
        anti_entropy_interval: HOUR,
        ..Limits::default()
    };
    let mut c = Cluster::starting(nodes, limits);
    c.quietly(|c| c.run_in_steps(600 * MS, MS));
    c
}

fn partition_of(c: &Cluster, key: &str) -> u16 {
    c.vnode(key).partition.0
}

fn repair(c: &mut Cluster, at: usize, partition: u16) -> Caller {
    c.submit(at, Request::Repair(RepairRequest { partition }))
}

fn repair_result(c: &Cluster, caller: Caller) -> RepairSummary {
    match c.response_to(caller) {
        Some(Response::Repaired(repaired)) => repaired.clone(),
        other => panic!("no end of a repair: {other:?}"),
    }
}

/// Two keys in the same partition.
fn two_keys(c: &Cluster) -> (String, String) {
    let first = "k0".to_owned();
    let same = |key: &String| c.vnode(key) == c.vnode(&first);
    let second = (1..).map(|i| format!("k{i}")).find(same);
    (first, second.expect("there are keys without end"))
}

/// The last replica with which the coordinator exchanges may have new data. The other replicas
/// receive it too, because their exchanges are repeated.
#[test]
fn a_repair_gives_every_replica_the_data_of_all() {
    let mut c = hourly(4);
    let (first, second) = two_keys(&c);
    let replicas = c.primaries(&first);
    let [_, b, d] = replicas;
    c.store_record(b, &first, &record_with(&[(foreign_dot(1), "of b")], &[]));
    c.store_record(d, &second, &record_with(&[(foreign_dot(2), "of d")], &[]));
    c.settle();
    let stored = |c: &Cluster| -> Vec<(bool, bool)> {
        let has = |at: usize, key: &str| c.nodes[at].inspect().stored(BUCKET, key).is_some();
        let both = |at: &usize| (has(*at, &first), has(*at, &second));
        replicas.iter().map(both).collect()
    };
    assert_eq!(stored(&c), [(false, false), (true, false), (false, true)]);
    // The node that receives the request need not be a replica.
    let non_replica = (0..4).find(|i| !replicas.contains(i)).expect("one of four");
    let partition = partition_of(&c, &first);
    let asked = repair(&mut c, non_replica, partition);
    c.run_in_steps(100 * MS, MS);
    let done = repair_result(&c, asked);
    assert_eq!(stored(&c), [(true, true); 3]);
    assert_eq!(done.unfinished, [""; 0]);
    assert_eq!((done.exchanges, done.aborted), (3, 0), "{done:?}");
    // The coordinator receives one key from b and one from d. Then b and d receive the key that
    // each of them lacks.
    assert_eq!(done.keys, 4, "{done:?}");
    assert!(done.rounds >= 9 && done.bytes > 300, "{done:?}");

    // All replicas are equal now. So each exchange takes one round trip and few bytes.
    let asked = repair(&mut c, non_replica, partition);
    c.run_in_steps(100 * MS, MS);
    let again = repair_result(&c, asked);
    assert_eq!((again.exchanges, again.keys), (2, 0), "{again:?}");
    assert!(again.bytes < done.bytes, "{again:?} after {done:?}");
    assert_eq!(c.nodes[non_replica].in_flight(), 0);
}

#[test]
fn a_repair_names_unreachable_replicas_and_repairs_the_rest() {
    let mut c = hourly(3);
    let partition = partition_of(&c, "k");
    for at in [0, 1] {
        c.down(at, 2);
    }
    let asked = repair(&mut c, 0, partition);
    c.run_in_steps(100 * MS, MS);
    let done = repair_result(&c, asked);
    assert_eq!(done.exchanges, 1);
    let [reason] = &done.unfinished[..] else {
        panic!("one is unreachable: {done:?}");
    };
    assert!(
        reason.contains("n2") && reason.contains("unreachable"),
        "{reason}"
    );

    // A node that goes down during the repair is reported too.
    let asked = repair(&mut c, 0, partition);
    c.pass(MS);
    c.down(0, 1);
    c.run_in_steps(10 * MS, MS);
    let done = repair_result(&c, asked);
    assert_eq!((done.exchanges, done.unfinished.len()), (0, 2), "{done:?}");
}

#[test]
fn a_repair_that_times_out_reports_what_was_done() {
    let mut c = hourly(3);
    let partition = partition_of(&c, "k");
    let asked = c.submit_within(0, 500, Request::Repair(RepairRequest { partition }));
    for _ in 0..600 {
        // All messages to n1 are lost.
        c.pass(MS);
        c.wire.retain(|envelope| envelope.to != 1);
        c.settle();
    }
    let done = repair_result(&c, asked);
    let [reason] = &done.unfinished[..] else {
        panic!("one is silent: {done:?}");
    };
    assert_contains(&reason, "timed out");
    assert_eq!(c.nodes[0].in_flight(), 0);
}

#[test]
fn impossible_repairs_are_rejected() {
    let mut c = hourly(3);
    let asked = repair(&mut c, 0, 8);
    assert_matches!(
        c.rejection(asked),
        Rejection::InvalidArgument(reason) if reason.contains("0 to 7")
    );
}

#[test]
fn status_shows_the_last_exchange_and_pending_maintenance() {
    let mut c = hourly(3);
    let status = c.call(1, Request::Status).status();
    for node in &status.nodes {
        let oldest = node.maintenance.oldest.as_ref().expect("it has peers");
        assert!(!oldest.never && oldest.seconds < 2, "{oldest:?}");
        // Each node has exchanged each of its 8 partitions with both peers.
        assert!(node.maintenance.exchanges >= 16, "{:?}", node.maintenance);
        assert!(node.maintenance.exchange_bytes > 0 && node.maintenance.exchange_rounds >= 2);
        assert!(
            node.maintenance.state == LifecycleState::Active && node.maintenance.recovering == 0
        );
    }
    // While n2 is down, its last exchange grows old, and the tombstone cannot be purged.
    for at in [0, 1] {
        c.unlink(at, 2);
    }
    let removed = record_with(&[], &[foreign_dot(1)]);
    c.store_record(0, "k", &removed);
    c.run_in_steps(10 * MS, MS);
    c.pass(40 * SECOND);
    c.start_exchanges(0, 1);
    c.run_in_steps(50 * MS, MS);
    let maintenance = &c.call(0, Request::Status).status().nodes[0].maintenance;
    let oldest = maintenance.oldest.as_ref().expect("it has peers");
    assert_eq!(oldest.node, "n2");
    assert!(oldest.seconds >= 40 && !oldest.never, "{oldest:?}");
    assert_eq!(maintenance.keys_with_tombstones, 1, "{maintenance:?}");

    // After a restart, the node knows neither whether replicas are equal nor whether it has lost
    // state.
    c.restart(2, 0);
    let maintenance = c.nodes[2].maintenance_status();
    assert_eq!(maintenance.state, LifecycleState::Verifying);
    assert!(maintenance.oldest.is_some_and(|o| o.never));
}

/// The driver reports a loss of state when it starts a node. It must repeat this at each start
/// until the node has the loss on disk.
#[test]
fn a_loss_reported_at_the_start_is_recorded_after_a_sync() {
    let mut c = hourly(3);
    c.restart_unclean(1);
    assert!(!c.nodes[1].is_loss_recorded());
    assert_eq!(c.nodes[1].maintenance_status().recovering, 8);
    c.settle();
    assert!(c.nodes[1].is_loss_recorded());
    // The next start finds no new loss, and the recovery continues.
    c.restart(1, 0);
    assert!(c.nodes[1].is_loss_recorded());
    assert_eq!(c.nodes[1].maintenance_status().recovering, 8);
    for other in [0, 2] {
        c.link(1, other);
    }
    c.run_in_steps(600 * MS, MS);
    assert_eq!(c.nodes[1].maintenance_status().recovering, 0);
}

#[test]
fn a_repair_skips_a_keyspace_that_a_restarted_node_has_forgotten() {
    let mut c = hourly(3);
    let changes = properties(|p| p.keyspace = Some("other".to_owned()));
    c.call_and_wait(0, bucket("other", BucketAction::Create(changes)));
    c.run_for(3 * SECOND);
    c.call_and_wait(0, bucket("other", BucketAction::Drop));
    c.run_for(3 * SECOND);
    c.reboot(1);
    c.run_for(5 * SECOND);
    let asked = repair(&mut c, 0, 0);
    c.run_in_steps(5 * SECOND, 10 * MS);
    assert_eq!(repair_result(&c, asked).unfinished, [""; 0]);
}
