//! While one link is cut, the ownership settles on a primary that all nodes reach.

use quorate_protocol::{BucketKind, LockOutcome, Message, Response};

use super::locks::acquire;
use super::{fenced, stocked};
use crate::harness::*;
use crate::health::run_without_disks;

/// A cluster and its nodes. The primaries of [`KEY`] come first, in preference list order.
fn cluster(size: usize) -> (Cluster, Vec<usize>) {
    let c = Cluster::at_rest_with_spares(size, 0, no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue));
    let primaries: [usize; 3] = c.primaries(KEY);
    let mut nodes = primaries.to_vec();
    nodes.extend((0..size).filter(|at| !primaries.contains(at)));
    (c, nodes)
}

fn acquires(c: &mut Cluster, at: usize, id: &str, lease_s: u32) -> bool {
    let response = c.call_and_wait(at, acquire(id, lease_s * 1_000, false));
    matches!(response, Response::Lock(LockOutcome::Acquired { .. }))
}

/// A holder dies, and a rival tries through each of `nodes` once per second.
#[track_caller]
fn assert_lease_ends(c: &mut Cluster, nodes: &[usize], lease_s: u32) {
    assert!(acquires(c, nodes[0], "dead", lease_s));
    let acquired_at = c.now;
    while !nodes.iter().any(|at| acquires(c, *at, "rival", 1)) {
        assert!(
            c.now.since(acquired_at) < (lease_s + 8) * SECOND,
            "the lease does not end"
        );
        c.run_in_steps(SECOND, SECOND);
    }
    assert!(c.now.since(acquired_at) >= lease_s * SECOND);
}

/// Sends gets through these nodes for long enough to end a duel.
fn settle_duel(c: &mut Cluster, nodes: &[usize]) {
    for _ in 0..8 {
        for at in nodes {
            c.call_and_wait(*at, get(KEY));
        }
        c.run_in_steps(SECOND, SECOND);
    }
}

#[test]
fn a_lease_ends_whichever_link_is_cut() {
    for (one, other) in [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3)] {
        let (mut c, nodes) = cluster(4);
        c.unlink(nodes[one], nodes[other]);
        assert_lease_ends(&mut c, &nodes, 15);
    }
}

#[test]
fn a_lease_that_is_longer_than_any_timed_backoff_ends() {
    let (mut c, nodes) = cluster(3);
    c.unlink(nodes[0], nodes[1]);
    assert_lease_ends(&mut c, &nodes, 100);
}

#[test]
fn a_lease_ends_with_a_cut_link_while_another_node_is_down() {
    for other in [1, 2] {
        let (mut c, nodes) = cluster(4);
        c.disconnect(nodes[3]);
        c.unlink(nodes[0], nodes[other]);
        assert_lease_ends(&mut c, &nodes[..3], 15);
    }
}

#[test]
fn the_first_primary_returns_when_its_link_does() {
    let (mut c, nodes) = cluster(3);
    c.unlink(nodes[0], nodes[2]);
    settle_duel(&mut c, &nodes);
    let prepared = c.event_count(nodes[0], "BallotPrepared");
    fenced(&mut c, nodes[0], put(KEY, "passed on"));
    assert_eq!(c.event_count(nodes[0], "BallotPrepared"), prepared);
    c.link(nodes[0], nodes[2]);
    fenced(&mut c, nodes[1], put(KEY, "returned"));
    assert!(c.event_count(nodes[0], "BallotPrepared") > prepared);
}

#[test]
fn a_backoff_does_not_delay_a_failover() {
    for is_dead in [true, false] {
        let (mut c, nodes) = cluster(4);
        let owner = nodes[1];
        c.unlink(nodes[0], nodes[3]);
        settle_duel(&mut c, &nodes);
        if is_dead {
            c.disconnect(owner);
        } else {
            c.submit(owner, put(KEY, "hangs"));
            run_without_disks(&mut c, 10 * SECOND, &[owner]);
        }
        for at in [nodes[0], nodes[2], nodes[3]] {
            let caller = c.submit(at, put(KEY, "new"));
            c.settle_without_disk(owner);
            assert!(c.is_written(caller), "n{at}, dead: {is_dead}");
        }
    }
}

#[test]
fn a_failover_is_not_treated_as_duelling_proposers() {
    let (mut c, [owner, second, _]) = stocked();
    for _ in 0..3 {
        c.disconnect(owner);
        fenced(&mut c, second, put(KEY, "away"));
        c.reconnect(owner);
        fenced(&mut c, second, put(KEY, "back"));
    }
    assert_eq!(c.total("ProposerBackedOff"), 0);
}

#[test]
fn a_proposer_that_has_backed_off_serves_if_no_other_can() {
    let (mut c, nodes) = cluster(3);
    c.unlink(nodes[0], nodes[1]);
    settle_duel(&mut c, &nodes);
    c.set_clock_to(nodes[2], c.now_ms() + ms(24 * HOUR));
    fenced(&mut c, nodes[2], put(KEY, "new"));
}

#[test]
fn a_duplicated_rejection_does_not_repeat_a_last_resort_write() {
    let (mut c, nodes) = cluster(3);
    c.unlink(nodes[0], nodes[1]);
    settle_duel(&mut c, &nodes);
    c.set_clock_to(nodes[2], c.now_ms() + ms(24 * HOUR));
    let caller = c.submit(nodes[2], put(KEY, "new"));
    c.deliver_all(is_forwarded);
    let rejection = c
        .hold(|e| matches!(e.message, Message::Response(..)))
        .remove(0);
    c.arrive(rejection.clone());
    c.settle_without(|e| is_forwarded(e) && e.to == nodes[0]);
    c.arrive(rejection);
    assert_eq!(c.recipients(is_forwarded), [nodes[0]]);
    c.wait_for(caller).token();
}
