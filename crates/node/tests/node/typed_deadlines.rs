//! The items of a counter, set or map share a deadline (rule R16). These scenarios create, change
//! and delete such values on several nodes at the same time.

use std::time::Duration;

use quorate_crdt::Value;
use quorate_node::Limits;
use quorate_protocol::{BucketKind, Lifetime, Options};

use crate::deadlines::{HOUR, alone, cluster, expire, is_gone, ms, of_kind, read, set, touch};
use crate::harness::{With, delete, found_typed, get, w};
use crate::maintenance::{SECOND, is_exchange};
use crate::ttl::{SKEW, TTL, clock, collecting_with, lasting, lasting_ttl, now_ms, pass};
use crate::typed::{KEY, ask, done, elements, increment, named, value};

/// n2 has missed the elements, and learns only their deadline.
#[test]
fn a_write_through_a_replica_that_has_only_the_deadline_keeps_the_elements() {
    let mut c = cluster(BucketKind::Set);
    c.disconnect(2);
    done(&mut c, 0, lasting_ttl(elements(&["a"], &[])));
    c.reconnect(2);
    done(&mut c, 0, touch(5 * HOUR).with(w(3)));
    done(&mut c, 2, elements(&["b"], &[]));
    c.run_for(5 * SECOND);
    pass(&mut c, TTL);
    assert_eq!(value(&mut c, 0), set(&["a", "b"]), "{}", c.log);
}

/// n2 has missed the elements, and cannot repair itself now. It finds them on n0.
#[test]
fn a_change_of_a_deadline_is_confirmed_by_a_node_without_the_value() {
    let limits = Limits {
        repairs_max: 0,
        ..Limits::default()
    };
    for change in [touch(5 * HOUR), expire(Lifetime::Ms(ms(HOUR)))] {
        let mut c = of_kind(collecting_with(3, limits.clone()), BucketKind::Set);
        c.disconnect(2);
        done(&mut c, 0, elements(&["a"], &[]));
        c.reconnect(2);
        done(&mut c, 2, change);
    }
}

/// Two nodes begin a set at the same time. Only one of them sets a deadline.
#[test]
fn a_deadline_does_not_apply_to_concurrent_elements_without_one() {
    let mut c = cluster(BucketKind::Set);
    c.disconnect(2);
    done(&mut c, 0, elements(&["a"], &[]));
    done(&mut c, 0, touch(5 * HOUR));
    let limited = lasting(elements(&["b"], &[]), Lifetime::MsIfNew(ms(TTL)));
    done(&mut c, 2, limited.with(alone()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 0), set(&["a", "b"]), "{}", c.log);
    pass(&mut c, TTL);
    assert_eq!(value(&mut c, 0), set(&["a"]), "{}", c.log);
}

/// Two regions set the first deadline at the same time, and one of them extends it.
#[test]
fn of_two_first_deadlines_the_extended_one_stays() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, elements(&["a"], &[]).with(w(3)));
    c.disconnect(2);
    done(&mut c, 0, expire(Lifetime::Ms(ms(HOUR))));
    done(&mut c, 0, touch(5 * HOUR));
    done(&mut c, 2, expire(Lifetime::Ms(ms(2 * HOUR))).with(alone()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    let end = read(&mut c, 0, 3).flatten();
    assert!(end > Some(now_ms(&c) + ms(4 * HOUR)), "{}", c.log);
}

/// Two regions set the first deadline at the same time. Both deadlines belong to the same set, so
/// it lives on after the earlier one, and is deleted with both.
#[test]
fn of_two_first_deadlines_the_later_one_counts() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, elements(&["a"], &[]).with(w(3)));
    c.disconnect(2);
    done(&mut c, 0, expire(Lifetime::Ms(ms(TTL))));
    done(&mut c, 2, expire(Lifetime::Ms(ms(HOUR))).with(alone()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    pass(&mut c, TTL + SKEW);
    c.run_for(10 * SECOND);
    assert_eq!(value(&mut c, 0), set(&["a"]), "{}", c.log);
    pass(&mut c, HOUR);
    c.run_for(10 * SECOND);
    assert!(is_gone(&c), "{}", c.log);
}

/// n2 has missed an element of the value. If it made the others delete the deadline, the element
/// would stay for good.
#[test]
fn a_deadline_is_deleted_together_with_all_elements() {
    for missed_by_one in [true, false] {
        let mut c = cluster(BucketKind::Set);
        done(&mut c, 0, elements(&["a"], &[]).with(w(3)));
        done(&mut c, 0, expire(Lifetime::Ms(ms(TTL))).with(w(3)));
        c.disconnect(2);
        let at = if missed_by_one { 0 } else { 2 };
        let alone = if missed_by_one { w(2) } else { alone() };
        done(&mut c, at, elements(&["b"], &[]).with(alone));
        pass(&mut c, TTL + SKEW);
        c.reconnect(2);
        c.run_without(5 * SECOND, is_exchange);
        assert_eq!(value(&mut c, 0), None, "{}", c.log);
        assert_eq!(value(&mut c, 2), None, "{}", c.log);
        c.run_for(10 * SECOND);
        assert!(is_gone(&c), "{}", c.log);
    }
}

/// A counter limits a rate, and is always in use. The clock of n1 is behind, so n1 adds to a
/// counter that has expired for n0.
#[test]
fn a_counter_that_is_always_in_use_expires() {
    let mut c = cluster(BucketKind::Counter);
    let count = lasting(increment(1), Lifetime::MsIfNew(ms(TTL)));
    for _ in 0..10 {
        done(&mut c, 1, count.clone().with(w(3)));
    }
    pass(&mut c, TTL);
    let behind = now_ms(&c) - ms(SECOND);
    clock(&mut c, 1, behind);
    done(&mut c, 0, count.clone().with(w(3)));
    done(&mut c, 1, count.with(w(3)));
    pass(&mut c, SECOND);
    assert_eq!(value(&mut c, 1), Some(Value::Counter(2)), "{}", c.log);
}

/// The total of each period expires, but the tombstones of increments never end.
#[test]
fn the_parts_of_a_counter_that_is_always_in_use_are_deleted() {
    let mut c = cluster(BucketKind::Counter);
    let count = lasting(increment(1), Lifetime::MsIfNew(ms(TTL)));
    let mut sizes = Vec::new();
    for period in 0..40 {
        pass(&mut c, TTL);
        for step in 0..16 {
            done(&mut c, step % 2, count.clone());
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
fn an_expired_set_does_not_return_with_the_deadline_of_the_next_one() {
    let mut c = cluster(BucketKind::Set);
    let until = Lifetime::Until(now_ms(&c) + ms(5 * HOUR));
    done(&mut c, 0, lasting(elements(&["a"], &[]), until));
    done(&mut c, 0, expire(Lifetime::Ms(ms(TTL))));
    pass(&mut c, TTL);
    done(&mut c, 0, lasting(elements(&["b"], &[]), until));
    assert_eq!(value(&mut c, 0), set(&["b"]), "{}", c.log);
}

/// Only n0 has counted the operation when it changes the deadline.
#[test]
fn a_retry_after_a_change_of_the_deadline_is_not_counted() {
    let mut c = cluster(BucketKind::Counter);
    c.disconnect(2);
    done(&mut c, 0, named(1, "x", false));
    c.reconnect(2);
    c.run_without(SECOND, is_exchange);
    done(&mut c, 0, expire(Lifetime::Ms(ms(HOUR))).with(w(3)));
    done(&mut c, 2, named(1, "x", true).with(alone()));
    assert_eq!(value(&mut c, 2), Some(Value::Counter(1)), "{}", c.log);
    done(&mut c, 0, increment(1));
    done(&mut c, 0, named(1, "x", true));
    assert_eq!(value(&mut c, 0), Some(Value::Counter(2)), "{}", c.log);
}

/// n2 has missed the first counter, so it cannot remove it from the other replicas at once.
#[test]
fn a_new_counter_expires_although_parts_of_a_deleted_one_are_left() {
    let mut c = cluster(BucketKind::Counter);
    c.disconnect(2);
    done(&mut c, 0, increment(5));
    let shown = found_typed(ask(&mut c, 0, get(KEY)));
    c.reconnect(2);
    let delete = delete(KEY).having_seen(&shown.context);
    done(&mut c, 2, delete.with(w(3)));
    let count = lasting(increment(1), Lifetime::MsIfNew(ms(TTL)));
    done(&mut c, 0, count.clone());
    done(&mut c, 0, count);
    let end = read(&mut c, 0, 3).flatten();
    assert!(end.is_some(), "{}", c.log);
    pass(&mut c, TTL);
    assert_eq!(value(&mut c, 0), None, "{}", c.log);
}

/// n2 extends a set that the others delete meanwhile.
#[test]
fn a_new_set_does_not_get_the_deadline_of_a_deleted_one() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, elements(&["a"], &[]).with(w(3)));
    done(&mut c, 0, expire(Lifetime::Ms(ms(HOUR))).with(w(3)));
    c.disconnect(2);
    done(&mut c, 2, touch(9 * HOUR).with(alone()));
    done(&mut c, 0, delete(KEY));
    done(&mut c, 0, elements(&["b"], &[]));
    done(&mut c, 0, expire(Lifetime::Ms(ms(TTL))));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 2), set(&["b"]), "{}", c.log);
    pass(&mut c, TTL);
    assert_eq!(value(&mut c, 2), None, "{}", c.log);
}

/// n2 has added to a counter that the others have deleted. Only what it has added then survives,
/// also after the deadline of the next counter.
#[test]
fn a_removal_does_not_expire() {
    let mut c = cluster(BucketKind::Counter);
    done(&mut c, 2, increment(5).with(w(3)));
    c.disconnect(2);
    done(&mut c, 2, increment(1).with(alone()));
    done(&mut c, 0, delete(KEY));
    done(&mut c, 0, increment(1));
    done(&mut c, 0, expire(Lifetime::Ms(ms(TTL))));
    pass(&mut c, TTL + SKEW);
    c.run_for(5 * SECOND);
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 0), Some(Value::Counter(1)), "{}", c.log);
}

/// A rate limiter needs the count of its own increment, however long the other replicas take.
#[test]
fn a_write_that_is_confirmed_after_the_deadline_shows_the_value_that_it_has_made() {
    let mut c = cluster(BucketKind::Counter);
    let with_body = Options {
        return_body: true,
        ..Options::default()
    };
    let write = c.ask(
        0,
        lasting(increment(1), Lifetime::Ms(1_000)).with(with_body),
    );
    pass(&mut c, Duration::from_millis(1_100));
    assert_eq!(c.answer_to(write), None);
    c.settle();
    let shown = found_typed(c.answer_to(write).unwrap().clone());
    assert!(shown.read_ms < shown.expires_ms && shown.expires_ms < Some(now_ms(&c)));
    assert_eq!(value(&mut c, 0), None);
}
