//! Keys with one value after the other, because each of them expires (rule R16). What such a key
//! costs must not depend on its age.

use std::time::Duration;

use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec};

use crate::harness::*;

/// The number of siblings and intervals of tombstones that a node has of the key.
fn size(c: &Cluster, at: usize) -> usize {
    let record = c.record(at, KEY);
    let tombstones = record.tombstones().iter();
    record.live().len()
        + tombstones
            .map(|(_, intervals)| intervals.len())
            .sum::<usize>()
}

/// Lets time pass, with the usual differences between clocks.
fn pass_with_skew(c: &mut Cluster, time: Duration) {
    c.advance_clocks(time);
    let now = c.now_ms();
    for (at, ahead_ms) in [(1, 40), (2, -30)] {
        c.set_clock_to(at, now.saturating_add_signed(ahead_ms));
    }
}

/// All nodes begin each value at the same time. In the second case, a primary is down for days.
#[test]
#[ignore = "slow"]
fn a_record_does_not_grow_with_each_value_that_expires() {
    let add = with_expiry(elements(&["a"], &[]), ExpirySpec::Ms(1_000));
    let count = with_expiry(increment(1), ExpirySpec::MsIfNew(1_000));
    for (kind, write) in [(BucketKind::Counter, count), (BucketKind::Set, add)] {
        for nodes in [3, 2] {
            let mut c = Cluster::expiring(3, kind);
            if nodes == 2 {
                c.disconnect(2);
            }
            let mut sizes = Vec::new();
            c.quietly(|c| {
                for _ in 0..1_000 {
                    pass_with_skew(c, SECOND);
                    for _ in 0..2 {
                        (0..nodes).for_each(|at| _ = c.submit(at, write.clone()));
                        c.settle();
                    }
                    sizes.push(size(c, 0));
                }
            });
            assert!(sizes.iter().all(|size| *size < 40), "{kind}: {sizes:?}");
        }
    }
}

/// The elements of former values count for the limits. A write that needs their room removes them.
#[test]
#[ignore = "slow"]
fn expired_elements_make_room_for_others() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    let mut next = 0;
    let mut add = |c: &mut Cluster, at: usize, count: usize| {
        next += count;
        let add = (next - count..next).map(|i| format!("{i}")).collect();
        let add = change(&Operation::Change {
            add,
            remove: vec![],
        });
        c.quietly(|c| c.change(at, with_expiry(add, ExpirySpec::MsIfNew(1_000)).with(w(3))));
        (0..3).for_each(|at| assert!(c.record(at, KEY).live().len() <= 10_003));
    };
    for at in [0, 1, 2, 0, 1] {
        add(&mut c, at, 9_500);
        c.advance_clocks(3 * SECOND);
    }
    add(&mut c, 0, 4_000);
    c.advance_clocks(3 * SECOND);
    add(&mut c, 1, 4_000);
    assert_eq!(c.record(0, KEY).live().len(), 8_002);
    add(&mut c, 2, 4_000);
    assert_eq!(c.record(0, KEY).live().len(), 8_001);
}

/// n2 is cut off, and extends the first value. Meanwhile the others begin new ones.
#[test]
fn an_extension_survives_newer_values() {
    for (newer, expected) in [(1, set(&["0", "first"])), (2, set(&["1", "first"]))] {
        let mut c = Cluster::expiring(3, BucketKind::Set);
        c.change(0, with_test_ttl(elements(&["first"], &[])).with(w(3)));
        c.disconnect(2);
        c.change(2, touch(5 * HOUR).with(single_replica()));
        for i in 0..newer {
            c.advance_clocks(TTL);
            c.change(i % 2, with_test_ttl(elements(&[&i.to_string()], &[])));
        }
        c.reconnect(2);
        c.run_for(5 * SECOND);
        for at in 0..3 {
            assert_eq!(c.value(at), expected);
            assert_eq!(c.record(at, KEY), c.record(0, KEY));
        }
    }
}

/// Two regions begin a value at the same time, and both parts are extended while n2 is cut off.
/// Both parts belong to the last value.
#[test]
fn all_parts_of_the_latest_value_are_retained() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.disconnect(2);
    c.change(
        2,
        with_test_ttl(elements(&["a"], &[])).with(single_replica()),
    );
    c.advance_clocks(TTL / 2);
    c.change(0, with_test_ttl(elements(&["b"], &[])));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    c.disconnect(2);
    c.change(2, touch(5 * HOUR).with(single_replica()));
    c.advance_clocks(2 * TTL);
    c.change(0, with_test_ttl(elements(&["c"], &[])));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(0), set(&["a", "b", "c"]));
}

/// The clock of n1 is behind by more than the life of a value, but too little to be corrected. It
/// still counts for the first value when n0 begins the third one.
#[test]
fn a_node_whose_clock_is_behind_continues_the_present_value() {
    const LIFE: Duration = Duration::from_secs(3);
    let mut c = Cluster::expiring(2, BucketKind::Counter);
    let count = |by| with_expiry(increment(by), ExpirySpec::MsIfNew(ms(LIFE))).with(w(2));
    c.change(0, count(1));
    for by in [10, 100] {
        c.advance_clocks(LIFE);
        let behind = c.now_ms() - ms(LIFE + SECOND);
        c.set_clock_to(1, behind);
        c.change(1, count(1));
        c.change(0, count(by));
    }
    c.change(1, count(1));
    assert_eq!(c.value(0), Some(Value::Counter(101)));
}

/// An isolated replica has an element of a set whose life was shortened. The set is removed, and
/// its expiry time stays, so that the element is not shown when it arrives.
#[test]
fn a_late_element_of_a_shortened_value_does_not_return() {
    let mut c = Cluster::expiring(4, BucketKind::Set);
    let p = c.replicas(KEY);
    let long = with_expiry(elements(&["a"], &[]), ExpirySpec::Ms(ms(5 * HOUR)));
    c.change(p[0], long.with(w(3)));
    c.disconnect(p[2]);
    c.change(p[2], elements(&["late"], &[]).with(single_replica()));
    c.change(p[0], expire(ExpirySpec::Ms(1_000)));
    for life in [SECOND, SECOND, SECOND, TTL] {
        c.advance_clocks(3 * SECOND / 2);
        let lifetime = ExpirySpec::Ms(ms(life));
        c.change(p[0], with_expiry(elements(&["b"], &[]), lifetime));
    }
    c.reconnect(p[2]);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(p[0]), set(&["b"]));
}

/// A client logs in and out again and again. Each session leaves an expiry time.
#[test]
#[ignore = "slow"]
fn a_record_keeps_a_hundred_expiries_of_deleted_values() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.disconnect(2);
    for _ in 0..200 {
        c.quietly(|c| {
            let long = ExpirySpec::Ms(ms(5 * HOUR));
            c.change(0, with_expiry(elements(&["a"], &[]), long));
            c.change(1, elements(&[], &["a"]));
        });
        c.advance_clocks(SECOND);
    }
    let expiries = c.record(0, KEY).expiries().count();
    // Those from the first seconds of the outage stay too, because n2 may know them.
    assert_eq!(expiries, 101 + 6, "{:?}", c.record(0, KEY));
}

/// The expiry time passes before the other replicas have acknowledged the increment. In the second
/// case, it has even passed before this node has made the increment, because it had to read first.
#[test]
fn an_increment_in_flight_at_expiry_returns_the_count() {
    let by = 1;
    for operation in [Operation::Increment(by), bounded(by)] {
        let mut c = Cluster::expiring(3, BucketKind::Counter);
        let count = with_expiry(change(&operation), ExpirySpec::MsIfNew(1_000));
        let with_body = w(3).return_body();
        let at = c.replicas(KEY)[0];
        let caller = c.submit(at, count.with(with_body));
        c.advance_clocks(2 * SECOND);
        c.settle();
        let crdt = c.response(caller).crdt();
        assert_eq!(Value::decode(&crdt.value).unwrap(), Value::Counter(1));
    }
}
