//! The items of a counter, set or map share an expiry time (rule R16). These scenarios create,
//! change and delete such values on several nodes at the same time.

use quorate_crdt::Value;
use quorate_node::Limits;
use quorate_protocol::{BucketKind, ExpirySpec};

use crate::harness::*;

/// n2 has missed the elements, and learns only their expiry time.
#[test]
fn a_write_through_a_replica_that_has_only_the_expiry_keeps_the_elements() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.disconnect(2);
    c.change(0, with_test_ttl(elements(&["a"], &[])));
    c.reconnect(2);
    c.change(0, touch(5 * HOUR).with(w(3)));
    c.change(2, elements(&["b"], &[]));
    c.run_for(5 * SECOND);
    c.advance_clocks(TTL);
    assert_eq!(c.value(0), set(&["a", "b"]));
}

/// n2 has missed the elements, and cannot repair itself now. It finds them on n0.
#[test]
fn a_change_of_an_expiry_is_confirmed_by_a_node_without_the_value() {
    let limits = Limits {
        repairs_max: 0,
        ..Limits::default()
    };
    for change in [touch(5 * HOUR), expire(ExpirySpec::Ms(ms(HOUR)))] {
        let mut c = Cluster::expiring_with(3, BucketKind::Set, limits.clone());
        c.disconnect(2);
        c.change(0, elements(&["a"], &[]));
        c.reconnect(2);
        c.change(2, change);
    }
}

/// Two nodes begin a set at the same time. Only one of them sets an expiry time.
#[test]
fn an_expiry_does_not_apply_to_concurrent_elements_without_one() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.disconnect(2);
    c.change(0, elements(&["a"], &[]));
    c.change(0, touch(5 * HOUR));
    let limited = with_expiry(elements(&["b"], &[]), ExpirySpec::MsIfNew(ms(TTL)));
    c.change(2, limited.with(single_replica()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(0), set(&["a", "b"]));
    c.advance_clocks(TTL);
    assert_eq!(c.value(0), set(&["a"]));
}

/// No notification announces an expiry. So a watcher needs this time for its next read.
#[test]
fn a_read_reports_the_expiry_of_a_partially_expiring_value() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.disconnect(2);
    c.change(0, elements(&["a"], &[]));
    let expires_ms = c.now_ms() + ms(TTL);
    let limited = with_expiry(elements(&["b"], &[]), ExpirySpec::MsIfNew(ms(TTL)));
    c.change(2, limited.with(single_replica()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    let both = c.call(0, get(KEY)).crdt();
    assert_eq!(both.expires_ms, None);
    assert_eq!(both.partial_expiry_ms, Some(expires_ms));
    assert_eq!(both.read_ms, Some(c.now_ms()));
    c.advance_clocks(TTL);
    assert_eq!(c.call(0, get(KEY)).crdt().partial_expiry_ms, None);
}

/// Two regions set the first expiry time at the same time, and one of them extends it.
#[test]
fn the_extended_one_of_two_initial_expiries_wins() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, elements(&["a"], &[]).with(w(3)));
    c.disconnect(2);
    c.change(0, expire(ExpirySpec::Ms(ms(HOUR))));
    c.change(0, touch(5 * HOUR));
    c.change(
        2,
        expire(ExpirySpec::Ms(ms(2 * HOUR))).with(single_replica()),
    );
    c.reconnect(2);
    c.run_for(5 * SECOND);
    let end = c.expiry(0, 3).flatten();
    assert!(end > Some(c.now_ms() + ms(4 * HOUR)));
}

/// Two regions set the first expiry time at the same time. Both expiry times belong to the same
/// set, so it lives on after the earlier one, and is deleted with both.
#[test]
fn the_later_of_two_initial_expiries_wins() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, elements(&["a"], &[]).with(w(3)));
    c.disconnect(2);
    c.change(0, expire(ExpirySpec::Ms(ms(TTL))));
    c.change(2, expire(ExpirySpec::Ms(ms(HOUR))).with(single_replica()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    c.advance_clocks(TTL + SKEW);
    c.run_for(10 * SECOND);
    assert_eq!(c.value(0), set(&["a"]));
    c.advance_clocks(HOUR);
    c.run_for(10 * SECOND);
    assert!(c.is_gone(KEY));
}

/// n2 has missed an element of the value. If it made the others delete the expiry time, the element
/// would stay permanently.
#[test]
fn an_expiry_is_deleted_together_with_all_elements() {
    for missed_by_one in [true, false] {
        let mut c = Cluster::expiring(3, BucketKind::Set);
        c.change(0, elements(&["a"], &[]).with(w(3)));
        c.change(0, expire(ExpirySpec::Ms(ms(TTL))).with(w(3)));
        c.disconnect(2);
        let at = if missed_by_one { 0 } else { 2 };
        let alone = if missed_by_one {
            w(2)
        } else {
            single_replica()
        };
        c.change(at, elements(&["b"], &[]).with(alone));
        c.advance_clocks(TTL + SKEW);
        c.reconnect(2);
        c.run_without(5 * SECOND, is_exchange);
        assert_eq!(c.value(0), None);
        assert_eq!(c.value(2), None);
        c.run_for(10 * SECOND);
        assert!(c.is_gone(KEY));
    }
}

/// A counter limits a rate, and is always in use. The clock of n1 is behind, so n1 adds to a
/// counter that has expired for n0.
#[test]
fn a_counter_that_is_always_in_use_expires() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let count = with_expiry(increment(1), ExpirySpec::MsIfNew(ms(TTL)));
    for _ in 0..10 {
        c.change(1, count.clone().with(w(3)));
    }
    c.advance_clocks(TTL);
    let behind = c.now_ms() - ms(SECOND);
    c.set_clock_to(1, behind);
    c.change(0, count.clone().with(w(3)));
    c.change(1, count.with(w(3)));
    c.advance_clocks(SECOND);
    assert_eq!(c.value(1), Some(Value::Counter(2)));
}

/// The total of each period expires, but the tombstones of increments never end.
#[test]
#[ignore = "slow"]
fn the_parts_of_a_counter_that_is_always_in_use_are_deleted() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let count = with_expiry(increment(1), ExpirySpec::MsIfNew(ms(TTL)));
    let mut sizes = Vec::new();
    for period in 0..40 {
        c.advance_clocks(TTL);
        for step in 0..16 {
            c.change(step % 2, count.clone());
            c.run_for(SECOND / 4);
        }
        if period >= 20 {
            sizes.push(c.record(0, KEY).live().len());
        }
    }
    assert!(sizes.iter().all(|size| *size < 40), "{sizes:?}");
}

/// Both sets end at the same time.
#[test]
fn an_expired_set_does_not_return_with_the_expiry_of_the_next_one() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    let until = ExpirySpec::Until(c.now_ms() + ms(5 * HOUR));
    c.change(0, with_expiry(elements(&["a"], &[]), until));
    c.change(0, expire(ExpirySpec::Ms(ms(TTL))));
    c.advance_clocks(TTL);
    c.change(0, with_expiry(elements(&["b"], &[]), until));
    assert_eq!(c.value(0), set(&["b"]));
}

/// Only n0 has counted the operation when it changes the expiry time.
#[test]
fn a_retry_after_a_change_of_the_expiry_is_not_counted() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.disconnect(2);
    c.change(0, increment_with_id(1, "x", false));
    c.reconnect(2);
    c.run_without(SECOND, is_exchange);
    c.change(0, expire(ExpirySpec::Ms(ms(HOUR))).with(w(3)));
    c.change(2, increment_with_id(1, "x", true).with(single_replica()));
    assert_eq!(c.value(2), Some(Value::Counter(1)));
    c.change(0, increment(1));
    c.change(0, increment_with_id(1, "x", true));
    assert_eq!(c.value(0), Some(Value::Counter(2)));
}

/// n2 has missed the first counter, so it cannot remove it from the other replicas at once.
#[test]
fn a_new_counter_expires_although_parts_of_a_deleted_one_are_left() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.disconnect(2);
    c.change(0, increment(5));
    let shown = c.call(0, get(KEY)).crdt();
    c.reconnect(2);
    let delete = delete(KEY).with_context(&shown.context);
    c.change(2, delete.with(w(3)));
    let count = with_expiry(increment(1), ExpirySpec::MsIfNew(ms(TTL)));
    c.change(0, count.clone());
    c.change(0, count);
    let end = c.expiry(0, 3).flatten();
    assert!(end.is_some());
    c.advance_clocks(TTL);
    assert_eq!(c.value(0), None);
}

/// n2 extends a set that the others delete meanwhile.
#[test]
fn a_new_set_does_not_get_the_expiry_of_a_deleted_one() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, elements(&["a"], &[]).with(w(3)));
    c.change(0, expire(ExpirySpec::Ms(ms(HOUR))).with(w(3)));
    c.disconnect(2);
    c.change(2, touch(9 * HOUR).with(single_replica()));
    c.change(0, delete(KEY));
    c.change(0, elements(&["b"], &[]));
    c.change(0, expire(ExpirySpec::Ms(ms(TTL))));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(2), set(&["b"]));
    c.advance_clocks(TTL);
    assert_eq!(c.value(2), None);
}

/// n2 adds to a counter that the others have deleted. Only what it adds survives, also after the
/// expiry time of the next counter.
#[test]
fn a_removal_does_not_expire() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.change(2, increment(5).with(w(3)));
    c.disconnect(2);
    c.change(0, delete(KEY));
    c.change(0, increment(1));
    c.change(0, expire(ExpirySpec::Ms(ms(TTL))));
    c.advance_clocks(TTL + SKEW);
    c.run_for(5 * SECOND);
    c.change(2, increment(1).with(single_replica()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(0), Some(Value::Counter(1)));
}

/// A rate limiter needs the count of its own increment, however long the other replicas take.
#[test]
fn a_write_acknowledged_after_the_expiry_returns_its_own_result() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let count = with_expiry(increment(1), ExpirySpec::Ms(1_000));
    let write = c.submit(0, count.with(with_body()));
    c.advance_clocks(1_100 * MS);
    assert_eq!(c.response_to(write), None);
    c.settle();
    let shown = c.response(write).crdt();
    assert!(shown.read_ms < shown.expires_ms && shown.expires_ms < Some(c.now_ms()));
    assert_eq!(c.value(0), None);
}

#[test]
fn a_removal_with_a_ttl_sets_the_expiry_time_of_the_rest() {
    let mut c = Cluster::of_kind(3, BucketKind::Set);
    c.change(0, elements(&["a", "b", "c"], &[]));
    c.change(0, with_test_ttl(elements(&[], &["a"])));
    let end = c.expiry(1, 3).flatten().expect("the set expires");
    assert!(end.abs_diff(NOON + ms(TTL)) < 1_000, "{end}");
    assert_eq!(c.value(1), set(&["b", "c"]));
    c.change(
        1,
        with_expiry(elements(&[], &["absent"]), ExpirySpec::Unlimited),
    );
    assert_eq!(c.expiry(2, 3), Some(None));
    c.change(2, with_test_ttl(elements(&[], &["b", "c"])));
    assert_eq!(c.expiry(0, 3), None);
}
