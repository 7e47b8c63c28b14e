//! Busy counters: the cost of operation ids, trimmed deltas, and ids across partitions.

use std::ops::Range;

use quorate_crdt::{Operation, Value};
use quorate_node::Limits;
use quorate_protocol::{BucketKind, Quorum, Request};

use crate::harness::*;

/// Enough increments for six sealed chunks, with which hints are withheld.
const BUSY: u32 = 400;

fn cluster(regions: &[&str], kind: BucketKind) -> Cluster {
    Cluster::at_rest_in(regions, Limits::default()).with_bucket(with_kind(kind))
}

fn numbered(id: u32) -> Request {
    increment_with_id(1, &uuid_v7(id.into()), false)
}

fn count(c: &mut Cluster, at: usize, ids: Range<u32>) {
    for id in ids {
        c.quietly(|c| c.change(at, numbered(id)));
    }
}

fn local_value(c: &Cluster, at: usize) -> i128 {
    match quorate_crdt::datatypes::value_of(quorate_crdt::Kind::Counter, &c.record(at, KEY)) {
        Ok(Some(Value::Counter(value))) => value,
        other => panic!("not a counter: {other:?}"),
    }
}

/// Like [`count`], but `deaf` gets none of the deltas, and does not notice that.
fn count_without(c: &mut Cluster, at: usize, ids: Range<u32>, deaf: usize) {
    c.disconnected.insert(deaf);
    count(c, at, ids);
    c.disconnected.remove(&deaf);
}

/// Delivers all messages, and returns their size.
fn settle_and_measure(c: &mut Cluster) -> u64 {
    let mut bytes = 0;
    while !c.wire.is_empty() || c.sync_one() {
        for envelope in c.hold(|_| true) {
            bytes += envelope.message.encode().len() as u64;
            c.arrive(envelope);
        }
    }
    bytes
}

/// Sends `rate` requests per second for three minutes, through each of `nodes` in turn. Returns the
/// bytes sent, and those committed per replica, for a request of the last minute.
fn steady_cost(
    c: &mut Cluster,
    nodes: &[usize],
    rate: u32,
    request: impl Fn(u32) -> Request,
) -> (u64, u64) {
    let mut sent = 0;
    let mut committed_before = 0;
    for (id, at) in (0..180 * rate).zip(nodes.iter().cycle()) {
        if id == 120 * rate {
            sent = 0;
            committed_before = c.disks[nodes[0]].committed_bytes();
        }
        c.log.clear();
        c.responses.clear();
        c.advance_clocks(SECOND / rate);
        let caller = c.submit(*at, request(id));
        sent += settle_and_measure(c);
        assert!(c.wait_for(caller).is_written());
    }
    let committed = c.disks[nodes[0]].committed_bytes() - committed_before;
    let requests = u64::from(60 * rate);
    (sent / requests, committed / requests)
}

#[track_caller]
fn assert_cheap(c: &mut Cluster, nodes: &[usize], rate: u32) {
    let (sent, committed) = steady_cost(c, nodes, rate, numbered);
    println!("{rate}/s: {sent} bytes sent, {committed} bytes committed");
    assert!(sent <= 3_000 && committed <= 10_000);
    assert_eq!(c.value(nodes[0]), Some(Value::Counter((180 * rate).into())));
}

#[test]
fn increments_are_cheap_at_10_per_second() {
    let mut c = cluster(&["here"; 3], BucketKind::Counter);
    assert_cheap(&mut c, &[0, 1, 2], 10);
}

#[test]
#[ignore = "slow"]
fn increments_are_cheap_at_50_and_300_per_second() {
    for rate in [50, 300] {
        let mut c = cluster(&["here"; 3], BucketKind::Counter);
        assert_cheap(&mut c, &[0, 1, 2], rate);
    }
}

#[test]
#[ignore = "slow"]
fn increments_are_cheap_with_one_of_five_nodes_down() {
    let (mut c, [first, second, third], _) = with_roles(cluster(&["here"; 5], BucketKind::Counter));
    c.disconnect(third);
    assert_cheap(&mut c, &[first, second], 20);
}

#[test]
#[ignore = "slow"]
fn bounded_increments_are_cheap() {
    let mut c = cluster(&["here"; 3], BucketKind::Counter);
    let (sent, committed) = steady_cost(&mut c, &[0, 1, 2], 10, |id| {
        change_with_id(&[bounded(1)], &uuid_v7(id.into()), false)
    });
    println!("{sent} bytes sent, {committed} bytes committed");
    assert!(sent <= 3_000 && committed <= 10_000);
}

#[test]
#[ignore = "slow"]
fn linearizable_increments_do_not_resend_their_ids() {
    let mut c = Cluster::at_rest_in(&["here"; 3], Limits::default())
        .with_bucket(linearizable(BucketKind::Counter));
    let (sent, committed) = steady_cost(&mut c, &[0], 20, numbered);
    println!("{sent} bytes sent, {committed} bytes committed");
    assert!(sent <= 5_000 && committed <= 10_000);
}

#[test]
#[ignore = "slow"]
fn a_map_accepts_100_increments_per_request_at_10_per_second() {
    let mut c = cluster(&["here"; 3], BucketKind::Map);
    let operations: Vec<Operation> = (0..100)
        .map(|field| fields([(&format!("f{field}_counter"), Operation::Increment(1))]))
        .collect();
    let (sent, _) = steady_cost(&mut c, &[0], 10, |id| {
        change_with_id(&operations, &uuid_v7(id.into()), false)
    });
    assert!(sent <= 100 * 1_500, "{sent}");
}

#[test]
fn a_replica_gets_missing_chunks_within_the_request() {
    let mut c = cluster(&["here"; 3], BucketKind::Counter);
    count(&mut c, 0, 0..BUSY);
    count_without(&mut c, 0, BUSY..BUSY + 70, 2);
    let caller = c.submit(0, numbered(1_000).with(w(Quorum::All)));
    let sent = settle_and_measure(&mut c);
    assert!(c.is_written(caller));
    assert_eq!(c.event_count(2, "DependenciesMissing"), 1);
    assert!(sent < 3_000, "it needs only one sealed chunk: {sent}");

    // It recognises an operation that it had missed.
    count(&mut c, 2, BUSY + 1..BUSY + 2);
    assert_eq!(local_value(&c, 2), (BUSY + 71).into());
}

#[test]
fn a_replica_that_has_lost_its_chunks_stores_no_total_until_it_has_them() {
    let mut c = cluster(&["here"; 3], BucketKind::Counter);
    count(&mut c, 0, 0..70);
    lose_record(&c.disks[2], KEY, true);
    let caller = c.submit(0, numbered(70).with(w(Quorum::All)));
    c.settle_without(has_dot_statuses);
    assert!(c.record(2, KEY).live().is_empty());

    assert!(c.wait_for(caller).is_written());
    assert_eq!(c.record(2, KEY).live(), c.record(0, KEY).live());
}

#[test]
fn one_repair_catches_up_a_replica_whose_writes_have_ended() {
    let mut c = cluster(&["here"; 3], BucketKind::Counter);
    count_without(&mut c, 0, 0..100, 2);
    for id in 100..110 {
        let caller = c.submit(0, numbered(id));
        c.settle_without(|e| e.to == 2);
        assert!(c.is_written(caller));
    }
    c.settle();
    assert_eq!(c.event_count(2, "DependenciesMissing"), 10);
    assert_eq!(c.event_count(0, "ReadRepair"), 1);
    assert_eq!(c.record(2, KEY).live(), c.record(0, KEY).live());
}

#[test]
fn a_large_hint_is_sent_only_for_the_quorum_or_a_second_copy() {
    for is_second_down in [true, false] {
        let (mut c, [first, second, third], fallbacks) =
            with_roles(cluster(&["here"; 5], BucketKind::Counter));
        count(&mut c, first, 0..BUSY);
        c.disconnect(third);
        count(&mut c, first, BUSY..BUSY + 1);
        assert_eq!(c.all_hints(), 0);

        c.change(first, numbered(999).with(w(3)));
        assert_eq!(c.total("HintStored"), 1);

        if is_second_down {
            c.disconnect(second);
            c.change(first, numbered(1_000).with(w(1)));
        } else {
            let caller = c.submit_within(first, 500, numbered(1_000));
            c.run_without(300 * MS, |e| e.to == second);
            assert!(c.is_written(caller));
        }
        assert!(c.total("HintStored") > 1);
        let hints = c.nodes[fallbacks[0]].pending_hints();
        assert!(hints[0].bytes > u64::from(BUSY) * 8, "it has all ids");
    }
}

#[test]
fn a_retry_counts_once_after_a_long_partition() {
    for is_healed_first in [true, false] {
        let mut c = cluster(&["here"; 3], BucketKind::Counter);
        c.disconnect(0);
        c.change(0, numbered(0).with(w(1)));
        c.change(1, increment_with_id(1, &uuid_v7(0), true));
        for _ in 0..130 {
            c.advance_clocks(SECOND);
            c.settle();
        }
        if is_healed_first {
            c.reconnect(0);
            c.change(0, numbered(1));
        } else {
            c.change(0, numbered(1).with(w(1)));
            c.reconnect(0);
        }
        c.run_for_handoff();
        for at in 0..3 {
            assert_eq!(local_value(&c, at), 2, "healed first: {is_healed_first}");
        }
    }
}

#[test]
fn a_retry_counts_once_however_long_its_first_node_is_away() {
    for hours in [23, 25, 100] {
        let mut c = cluster(&["here"; 3], BucketKind::Counter);
        c.disconnect(0);
        c.change(0, numbered(0).with(w(1)));
        c.change(1, increment_with_id(1, &uuid_v7(0), true));
        c.advance_clocks(hours * HOUR);
        c.run_for(5 * SECOND);
        c.change(1, numbered(1));
        c.reconnect(0);
        c.run_for_handoff();
        assert_eq!(local_value(&c, 0), 2, "after {hours} hours");
    }
}

#[test]
fn a_reset_prunes_only_the_expired_ids_of_removed_counters() {
    let mut c = cluster(&["here"; 3], BucketKind::Map);
    let increment_field = |name, id| {
        let increment = fields([(name, Operation::Increment(1))]);
        change_with_id(&[increment], &uuid_v7(id), false)
    };
    c.change(0, increment_field("idle_counter", 1));
    c.change(0, increment_field("old_counter", 2));
    c.change(0, remove_field("old_counter"));
    for _ in 0..130 {
        c.advance_clocks(SECOND);
        c.settle();
    }
    c.change(0, increment_field("new_counter", 3));
    assert_eq!(stored_ids(&c), 3);
    c.change(0, remove_field("new_counter"));
    assert_eq!(stored_ids(&c), 2);
}

fn stored_ids(c: &Cluster) -> usize {
    c.record(0, KEY)
        .live()
        .iter()
        .map(|item| quorate_crdt::operation_ids(&item.payload))
        .sum()
}
