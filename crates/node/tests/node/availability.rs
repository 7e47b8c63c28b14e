//! The availability that the status reports is the one that requests meet.

use quorate_node::{DataLossCause, Input, Limits};
use quorate_protocol::{BucketKind, LifecycleState, Request, Response};
use quorate_report::{Availability, Overview};

use crate::harness::*;

const PARTITIONS: usize = 8;

fn availability(c: &mut Cluster) -> Availability {
    let status = c.call_and_wait(0, Request::Status).status();
    let mut overview = Overview::new(&status, c.nodes[0].described_layout(), 0);
    if overview.availability.is_none() {
        let Response::Layouts(known) = c.call_and_wait(0, Request::Layouts) else {
            panic!("no layouts");
        };
        overview.check_availability(&status, &known);
    }
    overview.availability.expect("it was computed")
}

/// A get and a put for each partition. Their keys differ, because a hint could respond to the get.
fn requests(c: &Cluster) -> Vec<Request> {
    let of_partition = |at| {
        let keys = keys_where(2, |key| usize::from(c.vnode(key).partition.0) == at);
        [get(&keys[0]), put(&keys[1], "v")]
    };
    (0..PARTITIONS).flat_map(of_partition).collect()
}

/// Asserts that the status at node 0 predicts in how many partitions gets and puts fail there.
/// Returns these numbers.
#[track_caller]
fn failing(c: &mut Cluster) -> [u16; 2] {
    let outage = availability(c)
        .outages
        .into_iter()
        .find(|outage| outage.buckets == [BUCKET]);
    let predicted = outage.map_or([0; 2], |o| [o.failing_reads, o.failing_writes]);
    let mut failed = [0; 2];
    let mut callers = Vec::new();
    for request in requests(c) {
        callers.push((request.is_write(), c.submit_within(0, 500, request)));
    }
    for (is_write, caller) in callers {
        let response = c.wait_for(caller);
        let has_failed = matches!(response, Response::Rejected(_) | Response::QuorumTimeout(_));
        failed[usize::from(is_write)] += u16::from(has_failed);
    }
    assert_eq!(predicted, failed);
    failed
}

/// A cluster whose bucket has these properties, and has been written.
fn filled(nodes: usize, is_linearizable: bool, sloppy: bool) -> Cluster {
    let properties = if is_linearizable {
        linearizable(BucketKind::MultiValue)
    } else {
        properties(|p| p.sloppy = Some(sloppy))
    };
    let mut c = Cluster::at_rest_with_spares(nodes, 0, no_maintenance()).with_bucket(properties);
    assert_eq!(failing(&mut c), [0; 2]);
    c
}

#[test]
fn the_status_predicts_the_failures_while_nodes_are_down() {
    for (is_linearizable, sloppy) in [(false, true), (false, false), (true, false)] {
        let mut c = filled(5, is_linearizable, sloppy);
        for down in (1..5).rev() {
            c.disconnect(down);
            c.quietly(|c| c.run_for(2 * SECOND));
            let failed = failing(&mut c);
            assert!(down > 1 || failed == [8; 2], "{failed:?}");
            assert_eq!(availability(&mut c).can_change_layout, down >= 3);
        }
    }
}

/// The recovery cannot end while the third node is down.
#[test]
fn the_status_predicts_the_failures_while_a_node_recovers() {
    for (is_linearizable, expected) in [(false, [8, 0]), (true, [8, 8])] {
        let mut c = filled(3, is_linearizable, true);
        c.disconnect(2);
        c.disconnect(1);
        c.restart_unclean(1);
        c.reconnect(1);
        c.set_clock_to(1, c.now_ms());
        c.quietly(|c| c.run_for(3 * SECOND));
        assert_eq!(failing(&mut c), expected);
        c.reconnect(2);
        c.quietly(|c| c.run_for(10 * SECOND));
        assert_eq!(failing(&mut c), [0; 2]);
    }
}

#[test]
fn the_status_predicts_that_writes_fail_while_all_nodes_are_waiting() {
    let mut c = filled(3, false, true);
    // A waiting node does not show its layouts.
    let Response::Layouts(known) = c.call_and_wait(0, Request::Layouts) else {
        panic!("no layouts");
    };
    for at in 0..3 {
        c.close_links(at);
        c.restart_with(at, |config| config.loss = Some(DataLossCause::Restored));
        c.set_clock_to(at, c.now_ms());
    }
    (0..3).for_each(|at| c.open_links(at));
    c.quietly(|c| c.run_for(3 * SECOND));
    assert_eq!(c.nodes[0].state(), LifecycleState::Waiting);
    let status = c.call_and_wait(0, Request::Status).status();
    let mut overview = Overview::new(&status, c.nodes[0].described_layout(), 0);
    overview.check_availability(&status, &known);
    assert_eq!(overview.availability.unwrap().outages[0].failing_writes, 8);
    assert_matches!(c.call_and_wait(0, put(KEY, "v")), Response::Rejected(_));
}

/// Whether each node reports partitions that are catching up.
fn catching_up(c: &mut Cluster) -> Vec<bool> {
    c.nodes
        .iter_mut()
        .map(|node| node.maintenance_status().catching_up > 0)
        .collect()
}

#[test]
fn a_returning_node_is_catching_up_until_its_exchanges_complete() {
    for regions in [["eu", "eu", "eu"], ["eu", "us", "ap"]] {
        let mut c = Cluster::at_rest_in(&regions, no_maintenance());
        c.run_for(10 * SECOND);
        assert_eq!(catching_up(&mut c), [false; 3]);

        c.disconnect(2);
        c.run_for(SECOND);
        assert_eq!(catching_up(&mut c), [false; 3]);
        c.reconnect(2);
        c.run_without(10 * SECOND, is_exchange);
        assert_eq!(catching_up(&mut c), [true; 3]);
        c.run_for(10 * SECOND);
        assert_eq!(catching_up(&mut c), [false; 3]);
    }
}

/// Its replicas agree with each other at once, but lack the other region's writes.
#[test]
fn a_returning_region_is_catching_up_until_it_has_compared_with_the_other() {
    let mut wan = WanCluster::new();
    wan.heal();
    assert_eq!(catching_up(&mut wan.c), [true; 6]);
    wan.drive(20 * SECOND, SECOND / 20, |c| catching_up(c) == [false; 6]);
}

/// A cluster whose only periodic maintenance is anti-entropy.
fn with_routine_comparisons() -> Cluster {
    let limits = Limits {
        anti_entropy_interval: 30 * SECOND,
        ..no_maintenance()
    };
    let mut c = Cluster::at_rest(3, limits);
    c.run_for(SECOND);
    c
}

#[test]
fn a_node_whose_disk_was_full_is_catching_up_until_it_has_the_rejected_writes() {
    let mut c = with_routine_comparisons();
    c.set_free_bytes(2, 99);
    c.store(0, put("missed", "v"));
    c.set_free_bytes(2, 100);
    assert!(c.live(2, "missed").is_empty());
    assert_eq!(catching_up(&mut c), [false, false, true]);

    for second in 0..60 {
        c.store(0, put(&format!("k{second}"), "v"));
        c.run_for(SECOND);
    }
    c.assert_live([2], "missed", &["v"]);
    assert_eq!(catching_up(&mut c), [false; 3]);
}

#[test]
fn only_a_burst_of_shed_merges_is_reported_as_catching_up() {
    let mut c = with_routine_comparisons();
    c.submit(0, put("missed", "v"));
    let merge = c.take_oldest(0, 2).as_merge().cloned().expect("a merge");
    c.settle();
    let shed_one_per_second = |c: &mut Cluster, seconds: usize| {
        for _ in 0..seconds {
            c.run_for(SECOND);
            c.input(2, Input::MergeDropped(merge.clone()));
        }
    };
    shed_one_per_second(&mut c, 120);
    assert_eq!(catching_up(&mut c), [false; 3]);

    for _ in 0..200 {
        c.input(2, Input::MergeDropped(merge.clone()));
    }
    assert_eq!(catching_up(&mut c), [false, false, true]);
    shed_one_per_second(&mut c, 75);
    assert_eq!(catching_up(&mut c), [false; 3]);
}
