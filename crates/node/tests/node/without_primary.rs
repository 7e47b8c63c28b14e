//! An unknown value is not an absent one. Neither fallbacks nor an incomplete vnode decide alone
//! what a key has. Fallbacks alone accept only plain puts to a multi-value bucket.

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
    assert_unavailable(&c.rejected(at, delete(KEY).with_context(&context)), 1, 0);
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
            assert_unavailable(&c.rejected(at, write.clone()), 1, 0);
            assert_unavailable(&c.rejected(at, write.with(r(2).pr(0))), 1, 0);
        }
        assert_unavailable(&c.rejected(at, delete(KEY)), 1, 0);
        assert_unavailable(&c.rejected(at, expire(ExpirySpec::Unlimited)), 1, 0);
    }
    bring_back_primaries(&mut c);
    assert_eq!(sorted(c.read_all(KEY)), ["new", "old"]);
}

#[test]
fn fallbacks_alone_neither_read_nor_write_other_kinds() {
    let kinds = [
        (BucketKind::Lww, put(KEY, "v")),
        (BucketKind::Counter, increment(5)),
        (BucketKind::Set, elements(&["a"], &[])),
    ];
    for (kind, write) in kinds {
        let mut c = Cluster::of_kind(5, kind);
        let at = lose_primaries(&mut c, write.clone());
        for request in [write, delete(KEY), get(KEY)] {
            assert_unavailable(&c.rejected(at, request.clone()), 1, 0);
            assert_unavailable(&c.rejected(at, request.with(r(1).pr(0))), 1, 0);
        }
    }
}

#[test]
fn fallbacks_alone_run_no_redis_command() {
    let mut c = Cluster::for_redis(&["here"; 5]);
    let at = lose_primaries(&mut c, run(KEY, "SET 100"));
    for line in ["SET v", "INCR", "GET", "SET v NX", "EXPIRE 60", "DEL"] {
        assert_unavailable(&c.rejected(at, run(KEY, line)), 1, 0);
    }
    bring_back_primaries(&mut c);
    assert_eq!(c.redis(at, KEY, "INCR"), Reply::Int(101));
}

/// The hint holds only the second element, which is not the set's value.
#[test]
fn hints_alone_are_not_the_value_of_a_set() {
    let mut c = Cluster::of_kind(5, BucketKind::Set);
    let [first, second, last] = c.primaries(KEY);
    c.change(last, elements(&["old"], &[]).with(w(3)));
    c.disconnect(first);
    c.disconnect(second);
    c.change(last, elements(&["new"], &[]));
    c.disconnect(last);
    let fallback = c.fallbacks(KEY)[0];
    assert_unavailable(&c.rejected(fallback, get(KEY)), 1, 0);
}

#[test]
fn only_a_plain_put_is_acknowledged_before_a_primary_has_it() {
    for (kind, is_early) in [(BucketKind::MultiValue, true), (BucketKind::Lww, false)] {
        let mut c = Cluster::of_kind(5, kind);
        let [primary, second, third] = c.primaries(KEY);
        c.store(primary, put(KEY, "old").with(w(3)));
        c.disconnect(second);
        c.disconnect(third);
        let caller = c.submit(primary, put(KEY, "new"));
        c.settle_without_disk(primary);
        assert_eq!(c.all_hints(), 2);
        assert_eq!(c.is_written(caller), is_early, "{kind}");
        c.settle();
        assert!(c.is_written(caller));
    }
}

/// Returns a cluster in which only the first primary and two unreachable fallbacks have `write`.
fn with_stranded_hints(mut c: Cluster, write: &Request) -> Cluster {
    let [first, second, third] = c.primaries(KEY);
    c.disconnect(second);
    c.disconnect(third);
    assert_matches!(c.call(first, write.clone()), Response::Keys(_));
    c.settle();
    assert_eq!(c.all_hints(), 2);
    for fallback in c.fallbacks(KEY) {
        c.disconnect(fallback);
    }
    c
}

/// Lets the primaries converge for 50 hours, delivers the hints, and reads the key.
fn read_after_late_hints(c: &mut Cluster) -> Response {
    bring_back_primaries(c);
    for _ in 0..2 {
        c.run_for(60 * SECOND);
        c.advance_clocks(25 * HOUR);
    }
    c.run_for(60 * SECOND);
    for fallback in c.fallbacks(KEY) {
        c.reconnect(fallback);
    }
    c.run_for(60 * SECOND);
    assert_eq!(c.all_hints(), 0);
    c.call(0, get(KEY).with(r(3)))
}

/// The third primary never receives the write, and the first one misses the removal at first.
#[test]
fn late_hints_undo_no_removal_or_expiry() {
    let add = elements(&["a"], &[]);
    let expiry = expire(ExpirySpec::Ms(ms(HOUR)));
    let cases = [
        (BucketKind::Lww, put(KEY, "v"), delete(KEY)),
        (BucketKind::Lww, put(KEY, "v"), expiry.clone()),
        (BucketKind::Redis, run(KEY, "SET v"), run(KEY, "DEL")),
        (BucketKind::Redis, run(KEY, "SADD a"), run(KEY, "SREM a")),
        (
            BucketKind::Redis,
            run(KEY, "SADD a"),
            run(KEY, "EXPIRE 3600"),
        ),
        (BucketKind::Counter, increment(1), expiry.clone()),
        (BucketKind::Set, add.clone(), elements(&[], &["a"])),
        (BucketKind::Set, add, expiry),
    ];
    for (kind, write, removal) in cases {
        let mut c = with_stranded_hints(Cluster::expiring(5, kind), &write);
        let [first, second, third] = c.primaries(KEY);
        c.reconnect(second);
        c.run_for(30 * SECOND);
        c.disconnect(first);
        c.reconnect(third);
        c.advance_clocks(SECOND);
        assert_matches!(c.call(second, removal.clone()), Response::Keys(_));
        assert_eq!(
            read_after_late_hints(&mut c),
            absent(),
            "{kind}: {removal:?}"
        );
    }
}

/// The delete wins by its time alone, because its replicas have never seen the hinted write.
#[test]
fn late_hints_undo_no_later_delete_that_missed_them() {
    let cases = [
        (BucketKind::Lww, put(KEY, "v"), delete(KEY)),
        (BucketKind::Redis, run(KEY, "SET v"), run(KEY, "DEL")),
    ];
    for (kind, write, removal) in cases {
        let mut c = Cluster::expiring(5, kind);
        assert_matches!(c.call(0, write.clone().with(w(3))), Response::Keys(_));
        c.advance_clocks(SECOND);
        let mut c = with_stranded_hints(c, &write);
        let [first, second, third] = c.primaries(KEY);
        c.disconnect(first);
        c.reconnect(second);
        c.reconnect(third);
        c.advance_clocks(SECOND);
        assert_matches!(c.call(second, removal), Response::Keys(_));
        assert_eq!(read_after_late_hints(&mut c), absent(), "{kind}");
    }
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
fn additions_continue_while_one_primary_is_down_and_another_recovers() {
    let mut c = Cluster::expiring(5, BucketKind::Redis);
    restore_between(&mut c, run(KEY, "RPUSH a"), run(KEY, "RPUSH a"));
    let [recovering, complete, down] = c.primaries(KEY);
    c.disconnect(down);
    for (at, count) in [(complete, 3), (recovering, 4), (c.fallbacks(KEY)[0], 5)] {
        let response = call_during_recovery(&mut c, at, false, run(KEY, "RPUSH a"));
        assert_eq!(reply_in(&response), Reply::Int(count));
    }
    let lock = call_during_recovery(&mut c, complete, false, run(KEY, "LPOP"));
    assert_matches!(lock.rejection(), Rejection::Recovering(_));
}
