//! A degraded owner in a small region is replaced like a dead one.

use std::time::Duration;

use quorate_protocol::{BucketKind, Condition, PropertyChanges, Response};

use crate::harness::*;
use crate::health::run_without_disks;
use crate::idle_peers::is_report;

const ONE_PER_REGION: &[&str] = &["ap", "eu", "us"];
const TWO_PER_REGION: &[&str] = &["ap", "ap", "eu", "eu", "us", "us"];

/// A cluster with a value, and the owner of its key.
fn cluster(regions: &[&str], n: u8, properties: PropertyChanges) -> (Cluster, usize) {
    let mut c = Cluster::at_rest_in(regions, no_maintenance()).with_bucket(PropertyChanges {
        n: Some(n),
        regions: Some(ONE_PER_REGION.iter().map(|name| name.to_string()).collect()),
        ..properties
    });
    c.call_and_wait(0, put(KEY, "old").on_condition(Condition::Absent));
    let owner = (0..regions.len()).find(|at| c.event_count(*at, "OwnershipAcquired") > 0);
    (c, owner.unwrap())
}

/// `run` lets time pass while the owner is degraded. Ten seconds later, conditional puts succeed.
fn assert_replaced(regions: &[&str], n: u8, run: impl Fn(&mut Cluster, usize, Duration)) {
    let (mut c, owner) = cluster(regions, n, linearizable(BucketKind::MultiValue));
    let other = regions.len() - 1;
    c.submit(other, delete(KEY).on_condition(Condition::Present));
    run(&mut c, owner, 10 * SECOND);
    c.submit(other, delete(KEY));
    run(&mut c, owner, 3 * SECOND);
    let caller = c.submit(other, put(KEY, "new").on_condition(Condition::Absent));
    run(&mut c, owner, 3 * SECOND);
    let response = c.response_to(caller).map(Response::name);
    assert_eq!(response, Some("Written"), "{:?}", c.response_to(caller));
}

fn hanging_syncs(c: &mut Cluster, owner: usize, time: Duration) {
    run_without_disks(c, time, &[owner]);
}

#[test]
fn an_owner_whose_syncs_hang_is_replaced_in_a_region_of_one() {
    assert_replaced(ONE_PER_REGION, 1, hanging_syncs);
}

#[test]
fn an_owner_whose_syncs_hang_is_replaced_in_a_region_of_two() {
    assert_replaced(TWO_PER_REGION, 1, hanging_syncs);
}

#[test]
fn a_home_region_without_a_working_quorum_is_replaced() {
    assert_replaced(TWO_PER_REGION, 2, hanging_syncs);
}

#[test]
fn an_owner_with_a_full_disk_is_replaced() {
    assert_replaced(ONE_PER_REGION, 1, |c, owner, time| {
        c.set_free_bytes(owner, 1);
        c.run_for(time);
    });
}

#[test]
fn an_owner_behind_a_slow_link_is_replaced() {
    assert_replaced(ONE_PER_REGION, 1, |c, owner, time| {
        c.run_with_delay(time, 4 * SECOND, |e| e.involves(owner));
    });
}

#[test]
fn wan_latency_and_one_slow_link_move_no_owner() {
    let to_home: fn(&Envelope) -> bool = |e| e.to == 0;
    for (delay, is_slow) in [(400 * MS, to_home), (2 * SECOND, |e| e.has_endpoints(1, 0))] {
        let (mut c, owner) = cluster(ONE_PER_REGION, 1, linearizable(BucketKind::MultiValue));
        c.run_with_delay(10 * SECOND, delay, is_slow);
        c.submit(2, get(KEY));
        assert_eq!((owner, c.recipients(is_forwarded)), (0, vec![0]));
    }
}

/// Otherwise its requests would move the ownership back and forth, and restart all leases.
#[test]
fn a_node_that_has_left_forgets_that_the_owner_had_a_full_disk() {
    let mut c = Cluster::at_rest_with_spares(4, 0, no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue));
    let [owner, second, third] = c.primaries(KEY);
    let leaver = (0..4)
        .find(|at| ![owner, second, third].contains(at))
        .unwrap();
    c.set_free_bytes(owner, 1);
    c.run_for(3 * SECOND);
    c.apply(second, layout_of(2, (0..4).filter(|at| *at != leaver), &[]));
    c.set_free_bytes(owner, 1 << 40);
    c.run_without(30 * SECOND, |e| {
        e.has_endpoints(owner, leaver) && is_report(e)
    });
    c.wire.clear();
    c.run_for(10 * SECOND);
    c.submit(second, get(KEY));
    c.submit(leaver, get(KEY));
    assert_eq!(c.recipients(is_forwarded), [owner, owner]);
}

#[test]
fn a_node_that_waits_to_join_does_not_move_the_ownership_to_a_degraded_replica() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue));
    let ([owner, second, _], spare) = (c.primaries(KEY), 3);
    c.call_and_wait(spare, put(KEY, "old"));
    c.submit(second, put(KEY, "hangs"));
    hanging_syncs(&mut c, owner, 10 * SECOND);
    let before = c.event_count(owner, "OwnershipAcquired");
    for entry in [second, spare] {
        let caller = c.submit(entry, put(KEY, "new"));
        hanging_syncs(&mut c, owner, 3 * SECOND);
        assert_eq!(c.response_to(caller).map(Response::name), Some("Written"));
    }
    assert_eq!(c.event_count(owner, "OwnershipAcquired"), before);
}
