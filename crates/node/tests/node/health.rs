//! Gray failures: a node that is slow, hanging or flapping is avoided and reported, and stays a
//! replica.

use std::time::Duration;

use quorate_crdt::redis::Reply;
use quorate_node::{HostStats, Input};
use quorate_protocol::{Condition, Request, Symptom};
use quorate_ring::NodeId;

use crate::harness::*;

/// Nodes whose key `n` has the value 1, and its replicas in the order of its preference list.
fn counting(nodes: usize) -> (Cluster, [usize; 3]) {
    let mut c = Cluster::for_redis(&vec!["here"; nodes]);
    assert_eq!(c.redis(0, "n", "INCR"), Reply::Int(1));
    c.run_for(SECOND);
    let replicas = c.primaries("n");
    (c, replicas)
}

/// Lets time pass, while these disks do nothing.
pub(crate) fn run_without_disks(c: &mut Cluster, time: Duration, hanging: &[usize]) {
    for _ in 0..ms(time) / 20 {
        c.pass(20 * MS);
        c.deliver_all(|_| true);
        for at in 0..c.nodes.len() {
            if !hanging.contains(&at) && c.is_unsynced(at) {
                c.sync(at);
            }
        }
        c.deliver_all(|_| true);
    }
}

/// A node is away for a second, and back for two.
fn flap(c: &mut Cluster, node: usize) {
    c.disconnect(node);
    c.run_for(SECOND);
    c.reconnect(node);
    c.run_for(2 * SECOND);
}

/// All nodes avoid the same node, or none.
#[track_caller]
fn assert_avoided(c: &Cluster, avoided: Option<usize>) {
    let avoided = avoided.map(|node| NodeId(node as u64));
    for (at, node) in c.nodes.iter().enumerate() {
        assert_eq!(node.avoided(), avoided.as_slice(), "at n{at}");
    }
}

#[track_caller]
fn assert_unhealthy(c: &Cluster, unhealthy: usize, symptom: Symptom) {
    assert_avoided(c, Some(unhealthy));
    assert_eq!(c.nodes[unhealthy].symptom(), Some(symptom));
    for (at, node) in c.nodes.iter().enumerate() {
        assert_eq!(node.ready().is_err(), at == unhealthy, "n{at}");
    }
}

#[track_caller]
fn assert_nothing_reported(c: &Cluster) {
    for node in &c.nodes {
        assert_eq!((node.symptom(), node.ready()), (None, Ok(())));
    }
}

#[test]
fn a_node_behind_a_slow_link_is_avoided_until_it_has_proved_healthy() {
    let (mut c, [first, second, third]) = counting(5);
    c.run_with_delay(9 * SECOND, SECOND, |e| e.to == first);
    assert_unhealthy(&c, first, Symptom::Slow);
    for (at, number) in (0..5).zip(2..) {
        let caller = c.submit(at, run("n", "INCR"));
        assert!(c.recipients(is_forwarded).iter().all(|to| *to == second));
        c.settle();
        assert_eq!(reply_in(c.response(caller)), Reply::Int(number));
    }
    assert_eq!(
        c.record(first, "n"),
        c.record(second, "n"),
        "it gets all writes"
    );
    let status = c.call(third, Request::Status).status();
    let named = vec![(first as u64, Symptom::Slow.text().to_owned())];
    assert!(status.nodes.iter().all(|node| node.unhealthy == named));

    c.run_for(3 * SECOND);
    assert_unhealthy(&c, first, Symptom::Slow);
    c.run_for(5 * SECOND);
    assert_avoided(&c, None);
    c.log.clear();
    assert_eq!(c.redis(third, "n", "INCR"), Reply::Int(7));
    assert_eq!(c.event_count(first, "OwnershipAcquired"), 1);
}

#[test]
fn the_next_owner_waits_the_full_time_for_the_permission_of_an_avoided_node() {
    let (mut c, [first, second, _]) = counting(3);
    c.run_without(5 * SECOND, |e| e.to == first);
    let caller = c.submit(second, run("n", "INCR"));
    assert!(c.recipients(is_ownership_request).contains(&first));
    c.run_without(1_990 * MS, |e| e.to == first);
    assert_eq!(c.response_to(caller), None);
    c.run_without(300 * MS, |e| e.to == first);
    assert_eq!(reply_in(c.response(caller)), Reply::Int(2));
}

#[test]
fn a_write_that_was_sent_to_a_slow_node_goes_to_no_other_coordinator() {
    let (mut c, [first, _, third]) = counting(3);
    c.run_without(SECOND, |e| e.to == first);
    let caller = c.submit(third, run("n", "INCR"));
    c.run_without(6 * SECOND, |e| e.to == first);
    assert_eq!(c.nodes[third].avoided(), [NodeId(first as u64)]);
    assert!(c.timeout(caller).may_have_written);
    c.settle();
    assert_eq!(c.redis(third, "n", "INCR"), Reply::Int(3));
}

#[test]
fn one_slow_link_or_a_slow_cluster_makes_no_outlier() {
    let links: [fn(&Envelope) -> bool; 2] = [|e| e.has_endpoints(0, 1), |_| true];
    for is_slow in links {
        let (mut c, _) = counting(3);
        c.run_with_delay(10 * SECOND, SECOND, is_slow);
        assert_avoided(&c, None);
        assert_nothing_reported(&c);
    }
}

#[test]
fn a_distant_region_is_no_outlier() {
    let mut c = Cluster::at_rest_in(&["eu", "eu", "eu", "us"], no_maintenance());
    c.run_with_delay(10 * SECOND, SECOND, |e| e.involves(3));
    assert_avoided(&c, None);
}

#[test]
fn an_overloaded_node_is_not_unhealthy() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let host_stats = HostStats {
        is_saturated: true,
        ..HostStats::default()
    };
    c.report(0, host_stats);
    c.run_with_delay(10 * SECOND, SECOND, |e| e.to == 0);
    assert_avoided(&c, None);
}

#[test]
fn a_flapping_node_is_avoided_before_it_is_reported() {
    let (mut c, [first, ..]) = counting(3);
    flap(&mut c, first);
    assert_avoided(&c, None);
    for _ in 0..2 {
        flap(&mut c, first);
        assert_avoided(&c, Some(first));
        assert_nothing_reported(&c);
    }
    flap(&mut c, first);
    assert_unhealthy(&c, first, Symptom::Flapping);

    // The other nodes remember what a crash makes it forget.
    c.reboot(first);
    c.run_for(9 * SECOND);
    assert_unhealthy(&c, first, Symptom::Flapping);
    c.run_for(3 * SECOND);
    assert_avoided(&c, None);
}

#[test]
fn planned_restarts_are_not_flapping() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    for _ in 0..5 {
        c.input(0, Input::Drain);
        c.settle();
        c.reboot(0);
        c.run_for(2 * SECOND);
        assert_avoided(&c, None);
    }
}

#[test]
fn a_node_whose_syncs_hang_is_ready_only_if_the_others_are_no_quorum() {
    let (mut c, [first, second, third]) = counting(3);
    c.submit(first, run("n", "INCR"));
    run_without_disks(&mut c, 8 * SECOND, &[first]);
    assert_unhealthy(&c, first, Symptom::SyncsHang);
    let caller = c.submit(first, run("n", "INCR"));
    assert_eq!(c.recipients(is_forwarded), [second]);
    c.settle_without_disk(first);
    assert_eq!(reply_in(c.response(caller)), Reply::Int(3));

    c.disconnect(third);
    assert_avoided(&c, None);
    assert_eq!(c.nodes[first].ready(), Ok(()));
    assert_eq!(c.nodes[first].symptom(), Some(Symptom::SyncsHang));
}

#[test]
fn an_idle_node_returns_only_when_its_syncs_are_fast() {
    let (mut c, [first, ..]) = counting(3);
    c.submit(first, run("n", "INCR"));
    for _ in 0..3 {
        run_without_disks(&mut c, 8 * SECOND, &[first]);
        assert_unhealthy(&c, first, Symptom::SyncsHang);
        c.settle();
    }
    c.run_for(8 * SECOND);
    assert_nothing_reported(&c);
}

#[test]
fn all_nodes_keep_serving_if_all_disks_hang() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.submit(0, put("k", "v"));
    run_without_disks(&mut c, 10 * SECOND, &[0, 1, 2]);
    assert_avoided(&c, None);
    assert!(c.nodes.iter().all(|node| node.ready().is_ok()));
    c.submit(0, put("other", "v"));
    assert_eq!(c.in_flight(is_forwarded), 0);
}

#[test]
fn a_lagging_replica_forwards_only_plain_writes() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let [first, ..] = c.primaries("k");
    for (lag, forwarded) in [(0, 0), (400, 0), (200, 1)] {
        run_without_disks(&mut c, lag * MS, &[first]);
        let caller = c.submit(first, put("other", "v"));
        assert_eq!(c.in_flight(is_forwarded), forwarded);
        c.settle_without_disk(first);
        assert!(forwarded == 0 || c.is_written(caller));
    }
    c.submit(first, put("k", "v").on_condition(Condition::Absent));
    c.submit(first, get("k"));
    assert_eq!(c.in_flight(is_forwarded), 0);
}

#[test]
fn a_node_is_not_avoided_if_another_one_is_full() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.set_free_bytes(1, 1);
    c.run_with_delay(10 * SECOND, SECOND, |e| e.to == 0);
    assert_eq!(c.nodes[0].symptom(), Some(Symptom::Slow));
    assert_avoided(&c, None);
}

#[test]
fn probation_does_not_elapse_while_the_node_is_down() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    (0..2).for_each(|_| flap(&mut c, 0));
    c.disconnect(0);
    c.run_for(30 * SECOND);
    c.reconnect(0);
    c.run_for(2 * SECOND);
    assert_avoided(&c, Some(0));
}
