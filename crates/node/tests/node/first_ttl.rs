//! A replica that may be behind looks for a missed first TTL before it adds to a counter, set or
//! map (rule R16). Node 2 is that replica, and its exchanges are held back.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec, Request, Response};

use crate::harness::*;

fn additions() -> [(BucketKind, Request); 3] {
    let field = fields([("a_counter", Operation::Increment(1))]);
    [
        (BucketKind::Set, elements(&["a"], &[])),
        (BucketKind::Counter, increment(1)),
        (BucketKind::Map, change(&field)),
    ]
}

fn first_ttl() -> Request {
    expire(ExpirySpec::Ms(ms(TTL)))
}

/// Runs `missed` while node 2 is stopped, and then starts that node.
fn while_stopped(c: &mut Cluster, missed: impl FnOnce(&mut Cluster)) {
    c.disconnect(2);
    missed(c);
    c.restart(2, usize::MAX);
    c.reconnect(2);
    c.advance_clocks(MS);
    c.settle_without(is_exchange);
}

/// Runs a request through node 2 before that node has caught up.
fn call_behind(c: &mut Cluster, request: Request) -> Response {
    let caller = c.submit(2, request);
    c.settle_without(is_exchange);
    c.response(caller).clone()
}

#[track_caller]
fn add_behind(c: &mut Cluster, request: Request) {
    assert_eq!(call_behind(c, request), changed());
}

fn value_after_ttl(c: &mut Cluster) -> Option<Value> {
    c.run_for(5 * SECOND);
    c.advance_clocks(TTL);
    c.value(0)
}

#[test]
fn additions_to_100_sets_after_a_restart_inherit_their_first_ttl() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    let keys = keys_where(100, |_| true);
    let to = |key: &String, request: Request| request.with_keys(|write| write.key.clone_from(key));
    for key in &keys {
        c.change(0, to(key, elements(&["a"], &[])));
    }
    while_stopped(&mut c, |c| {
        for key in &keys {
            c.change(0, to(key, first_ttl()));
        }
    });
    // These additions are too many for read repair, so some keys need a second read.
    for element in ["b", "c"] {
        let callers: Vec<_> = keys
            .iter()
            .map(|key| c.submit(2, to(key, elements(&[element], &[]))))
            .collect();
        c.settle_without(is_exchange);
        assert!(callers.into_iter().all(|caller| c.is_written(caller)));
    }
    c.advance_clocks(TTL);
    let remaining = keys.iter().filter(|key| c.call(0, get(key)) != absent());
    assert_eq!(remaining.count(), 0);
}

#[test]
fn additions_inherit_a_missed_ttl_whether_or_not_the_replica_has_the_value() {
    for (kind, addition) in additions() {
        for has_value in [true, false] {
            let mut c = Cluster::expiring(3, kind);
            if has_value {
                c.change(2, addition.clone());
            }
            while_stopped(&mut c, |c| {
                c.change(0, addition.clone());
                c.change(0, first_ttl());
            });
            add_behind(&mut c, addition.clone());

            // The replica now has the TTL, and reads no more.
            c.submit(2, addition.clone());
            assert_eq!(c.in_flight(is_read), 0);
            assert_eq!(value_after_ttl(&mut c), None, "{kind} {has_value}");
        }
    }
}

/// A rate limiter that sets its TTL with a second request.
#[test]
fn the_ttl_of_an_expired_value_does_not_hide_that_of_the_next() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.change(2, with_test_ttl(increment(1)));
    c.advance_clocks(TTL);
    c.change(2, increment(1));
    while_stopped(&mut c, |c| c.change(0, first_ttl()));
    add_behind(&mut c, increment(1));
    assert_eq!(value_after_ttl(&mut c), None);
}

#[test]
fn an_increment_after_a_missed_ttl_has_passed_starts_a_new_counter() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.change(2, increment(10));
    c.disconnect(2);
    c.change(0, first_ttl());
    c.advance_clocks(TTL);
    c.reconnect(2);
    add_behind(&mut c, increment(1));
    assert_eq!(value_after_ttl(&mut c), Some(Value::Counter(1)));
}

/// Node 1 still has the deleted set, and node 0 has its successor, which has no TTL.
#[test]
fn an_addition_does_not_inherit_the_ttl_of_a_deleted_value() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    while_stopped(&mut c, |c| {
        c.change(0, with_test_ttl(elements(&["old"], &[])));
        c.disconnected.insert(1);
        c.change(0, delete(KEY).with(single_replica()));
        c.change(0, elements(&["a"], &[]).with(w(1)));
        c.disconnected.remove(&1);
    });
    add_behind(&mut c, elements(&["b"], &[]).with(r(3)));
    assert_eq!(value_after_ttl(&mut c), set(&["a", "b"]));
}

#[test]
fn an_addition_proceeds_if_the_read_times_out() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, elements(&["a"], &[]));
    while_stopped(&mut c, |c| c.change(0, first_ttl()));
    let caller = c.submit(2, elements(&["b"], &[]));
    c.run_without(600 * MS, |e| is_exchange(e) || is_read(e));
    assert!(c.is_written(caller));
    assert_eq!(value_after_ttl(&mut c), None);
}

#[test]
fn an_addition_ignores_a_read_that_would_reject_it() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    while_stopped(&mut c, |c| c.change(0, with_test_ttl(increment(i64::MAX))));
    add_behind(&mut c, increment(1));
    assert_eq!(value_after_ttl(&mut c), None);
}

/// Returns the bytes that an increment through node 2 sends, while node 0 keeps the counter busy.
fn bytes_per_increment(c: &mut Cluster, name: &str, has_id: bool) -> usize {
    const COUNT: usize = 64;
    let mut bytes = 0;
    for number in 0..COUNT {
        let busy = c.submit(0, increment_with_id(1, &format!("{name} {number}"), false));
        // Node 2 misses this increment, so the replicas always differ.
        let is_missed = |e: &Envelope| e.to == 2 && is_merge(e);
        c.settle_without(|e| is_exchange(e) || is_missed(e));
        c.hold(is_missed);
        assert!(c.is_written(busy));

        let request = if has_id {
            increment_with_id(1, &format!("{name} {number} here"), false)
        } else {
            increment(1)
        };
        let caller = c.submit(2, request);
        while c.in_flight(|e| !is_exchange(e)) > 0 || c.sync_one() {
            for envelope in c.hold(|e| !is_exchange(e)) {
                bytes += envelope.message.encode().len();
                c.arrive(envelope);
            }
        }
        assert!(c.is_written(caller));
    }
    bytes / COUNT
}

#[test]
#[ignore = "slow"]
fn increments_send_about_as_many_bytes_during_a_catch_up() {
    for has_id in [true, false] {
        let mut c = Cluster::expiring(3, BucketKind::Counter);
        while_stopped(&mut c, |c| {
            for id in 0..500 {
                c.quietly(|c| c.change(0, increment_with_id(1, &id.to_string(), false)));
            }
        });
        let behind = bytes_per_increment(&mut c, "behind", has_id);
        let [ahead, stale] = [0, 2].map(|at| c.record(at, KEY).encode().len());
        assert!(ahead > stale + 5_000, "node 2 must still be behind");
        c.run_for(5 * SECOND);
        let current = bytes_per_increment(&mut c, "current", has_id);
        println!("with id: {has_id}, behind: {behind} bytes, current: {current} bytes");
        assert!((current + 1..current + 150).contains(&behind));
    }
}
