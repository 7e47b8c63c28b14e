//! An unknown value is not an absent one. Neither fallbacks nor an incomplete vnode decide alone
//! what a key has, and both still accept writes.

use quorate_crdt::Value;
use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Condition, ExpirySpec, Header, Rejection, Request, Response};

use crate::harness::*;

/// Stores a write on all primaries of [`KEY`], and cuts them off. Returns a fallback.
fn lose_primaries(c: &mut Cluster, write: Request) -> usize {
    assert_matches!(c.call(0, write.with(w(3))), Response::Keys(_));
    for primary in c.primaries(KEY) {
        c.disconnect(primary);
    }
    c.run_for(2 * SECOND);
    c.fallbacks(KEY)[0]
}

fn bring_back_primaries(c: &mut Cluster) {
    for primary in c.primaries(KEY) {
        c.reconnect(primary);
    }
    c.run_for_handoff();
}

#[test]
fn fallbacks_alone_do_not_report_a_key_as_absent() {
    let mut c = Cluster::of(5);
    let at = lose_primaries(&mut c, put(KEY, "old"));
    assert_unavailable(&c.rejected(at, get(KEY)), 1, 0);
    assert_eq!(c.call(at, get(KEY).with(r(2).pr(0))), absent());

    let context = c.store(at, put(KEY, "new")).context();
    assert_eq!(c.read(at, get(KEY)), ["new"]);
    c.change(at, delete(KEY).with_context(&context));
    assert_unavailable(&c.rejected(at, get(KEY)), 1, 0);
}

#[test]
fn fallbacks_alone_decide_no_condition_and_delete_nothing() {
    let mut c = Cluster::of(5);
    let at = lose_primaries(&mut c, put(KEY, "old"));
    for has_hint in [false, true] {
        if has_hint {
            c.store(at, put(KEY, "new"));
        }
        for condition in [Condition::Absent, Condition::Present, Condition::Unchanged] {
            let write = put(KEY, "conditional").on_condition(condition);
            assert_unavailable(&c.rejected(at, write), 1, 0);
        }
        assert_unavailable(&c.rejected(at, delete(KEY)), 1, 0);
        assert_unavailable(&c.rejected(at, expire(ExpirySpec::Unlimited)), 1, 0);
    }
    bring_back_primaries(&mut c);
    assert_eq!(sorted(c.read_all(KEY)), ["new", "old"]);
}

#[test]
fn fallbacks_alone_accept_increments_but_not_bounded_ones() {
    let mut c = Cluster::of_kind(5, BucketKind::Counter);
    let at = lose_primaries(&mut c, increment(5));
    c.change(at, increment(1));
    assert_unavailable(&c.rejected(at, change(&bounded(-1))), 1, 0);
    bring_back_primaries(&mut c);
    assert_eq!(c.value(at), Some(Value::Counter(6)));
}

#[test]
fn fallbacks_alone_reject_locks_and_pops() {
    let mut c = Cluster::for_redis(&["here"; 5]);
    let at = lose_primaries(&mut c, run(KEY, "RPUSH a"));
    for has_hint in [false, true] {
        if has_hint {
            c.redis(at, KEY, "RPUSH b");
        }
        let lines = "SET v NX,SETNX v,GETSET v,LPOP,DEL,EXPIRE 0,RPUSHX c,ZADD CH NX 1 a,APPEND c";
        for line in lines.split(',') {
            assert_unavailable(&c.rejected(at, run(KEY, line)), 1, 0);
        }
        assert_unavailable(&c.rejected(at, get(KEY).with(reserving(7))), 1, 0);
        c.run_for(SECOND);
    }
}

#[test]
fn fallbacks_alone_accept_sets_increments_and_additions() {
    for (before, meanwhile, read, expected) in [
        ("SET old", &["SET newer", "GET"][..], "STRLEN", 5),
        ("INCRBY 5", &["INCR", "EXPIRE 600"], "INCRBY 0", 6),
        ("SADD a", &["SADD b"], "SCARD", 2),
        ("HSET a 1", &["HSET b 2"], "HLEN", 2),
        ("RPUSH a", &["RPUSH b"], "LLEN", 2),
        ("ZADD 1 a", &["ZADD 2 nx"], "ZCARD", 2),
    ] {
        let mut c = Cluster::for_redis(&["here"; 5]);
        let at = lose_primaries(&mut c, run(KEY, before));
        c.advance_clocks(SECOND / 100);
        assert_matches!(c.call(at, run_all(KEY, meanwhile)), Response::Keys(_));
        bring_back_primaries(&mut c);
        assert_eq!(c.redis(at, KEY, read), Reply::Int(expected), "{before}");
    }
}

#[test]
fn a_counter_that_fallbacks_create_can_get_an_expiry() {
    let mut c = Cluster::for_redis(&["here"; 5]);
    let at = lose_primaries(&mut c, run(KEY, "INCR"));
    assert_unavailable(&c.rejected(at, run(KEY, "EXPIRE 60")), 1, 0);
    assert_eq!(c.redis(at, KEY, "INCR"), Reply::Int(1));
    assert_unavailable(&c.rejected(at, run(KEY, "EXPIRE 60 NX")), 1, 0);
    assert_eq!(c.redis(at, KEY, "EXPIRE 60"), Reply::Int(1));
}

/// Restores the first replica from a copy that was made between two writes. The others have purged
/// the tombstones of the second write. Returns this replica, which has not recovered yet.
fn restore_between(c: &mut Cluster, first: Request, second: Request) -> usize {
    let [at, other, _] = c.primaries(KEY);
    assert_matches!(c.call(at, first.with(w(3))), Response::Keys(_));
    let copy = c.disks[at].copy();
    assert_matches!(c.call(at, second.with(w(3))), Response::Keys(_));
    c.run_for(30 * SECOND);
    assert!(c.record(other, KEY).tombstones().is_empty());
    c.roll_back(at, copy);
    c.advance_clocks(SECOND / 100);
    c.reconnect(at);
    c.run_without(3 * SECOND, is_exchange);
    assert!(c.nodes[at].inspect().incomplete_vnodes() > 0);
    at
}

fn call_during_recovery(c: &mut Cluster, at: usize, forwarded: bool, request: Request) -> Response {
    let header = Header {
        forwarded,
        ..Header::default()
    };
    let caller = c.submit_as(at, header, request);
    c.settle_without(is_exchange);
    c.response(caller).clone()
}

#[test]
fn a_restored_replica_shows_no_removed_element() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    let at = restore_between(&mut c, elements(&["a", "b"], &[]), elements(&[], &["a"]));
    let add = |element| elements(&[element], &[]).with(with_body());
    // It must coordinate a forwarded write itself.
    assert_eq!(call_during_recovery(&mut c, at, true, add("c")), changed());
    let shown = call_during_recovery(&mut c, at, false, add("d")).crdt();
    assert_eq!(Value::decode(&shown.value).ok(), set(&["b", "c", "d"]));
}

#[test]
fn a_restored_replica_pops_no_element_again() {
    let mut c = Cluster::expiring(3, BucketKind::Redis);
    let at = restore_between(&mut c, run(KEY, "RPUSH a b"), run(KEY, "LPOP"));
    let mut call = |forwarded, line| call_during_recovery(&mut c, at, forwarded, run(KEY, line));
    assert_matches!(call(true, "LPOP").rejection(), Rejection::Recovering(_));
    assert_eq!(reply_in(&call(true, "RPUSH c")), Reply::Int(2));
    let popped = reply_in(&call(false, "LPOP"));
    assert_eq!(popped, Reply::Bulk("b".into()));
}

#[test]
fn a_restored_replica_checks_no_condition_against_a_deleted_value() {
    let mut c = Cluster::collecting(3);
    let at = restore_between(&mut c, put(KEY, "deleted"), delete(KEY));
    let create = put(KEY, "new").on_condition(Condition::Absent);
    assert!(call_during_recovery(&mut c, (at + 1) % 3, false, create).is_written());
}

/// Only the restored replica has "unconfirmed". A replica that got its tombstone alone would have
/// neither this value nor the one that it has replaced.
#[test]
fn a_restored_replica_sends_no_tombstone_of_an_unconfirmed_value() {
    let mut c = Cluster::expiring_with(3, BucketKind::MultiValue, purging_overwrites(with_gc()));
    let at = restore_between(&mut c, put(KEY, "first"), put(KEY, "second"));
    let unconfirmed = record_with(&[(foreign_dot(2), "unconfirmed")], &[foreign_dot(1)]);
    c.store_record(at, KEY, &unconfirmed);
    assert!(c.record(at, KEY).tombstones().contains(foreign_dot(1)));
    call_during_recovery(&mut c, at, true, expire(ExpirySpec::Ms(ms(HOUR))));
    let other = c.record((at + 1) % 3, KEY);
    assert!(other.live_with_deadlines().any(|(_, end)| end.is_some()));
    assert!(other.find(foreign_dot(2)).is_some() || !other.tombstones().contains(foreign_dot(1)));
}

#[test]
fn increments_continue_while_one_primary_is_down_and_another_recovers() {
    let mut c = Cluster::expiring(5, BucketKind::Redis);
    restore_between(&mut c, run(KEY, "INCR"), run(KEY, "INCR"));
    let [recovering, complete, down] = c.primaries(KEY);
    c.disconnect(down);
    for (at, count) in [(complete, 3), (recovering, 4), (c.fallbacks(KEY)[0], 5)] {
        let response = call_during_recovery(&mut c, at, false, run(KEY, "INCR"));
        assert_eq!(reply_in(&response), Reply::Int(count));
    }
    let lock = call_during_recovery(&mut c, complete, false, run(KEY, "SET v NX"));
    assert_matches!(lock.rejection(), Rejection::Recovering(_));
}
