//! A coordinator has missed the extension of a value, which has expired in its own record. Its
//! write reads a quorum first, and keeps the value (rule R16).

use std::time::Duration;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec, Request};

use crate::harness::*;

const LIFE: Duration = Duration::from_secs(2);

fn short(request: Request) -> Request {
    with_expiry(request, ExpirySpec::MsIfNew(ms(LIFE)))
}

fn cluster(kind: BucketKind) -> Cluster {
    Cluster::expiring_with(3, kind, no_maintenance()).warmed_up()
}

/// n0 and n1 extend the value of [`KEY`]. n2 misses that, and the old expiry time passes.
fn extend_without_n2(c: &mut Cluster) {
    let caller = c.submit(0, touch(HOUR));
    c.settle_without(|e| is_merge(e) && e.to == 2);
    assert!(c.response_to(caller).is_some());
    c.lose(0, 2);
    c.run_for(LIFE);
    assert!(c.record(2, KEY).expired(c.now_ms()).next().is_some());
}

#[test]
fn a_put_keeps_an_extended_sibling() {
    let mut c = cluster(BucketKind::MultiValue);
    c.store(0, short(put(KEY, "extended")).with(w(3)));
    extend_without_n2(&mut c);
    c.store(2, put(KEY, "new").with_empty_context());
    assert_eq!(c.read_all(KEY), ["extended", "new"]);
}

/// The read for the expired sibling also finds the tombstone of "old". If the put carried this
/// tombstone, n1 would have neither "old" nor the value that replaced it.
#[test]
fn a_put_that_keeps_siblings_carries_no_tombstones_of_its_read() {
    let mut c = cluster(BucketKind::MultiValue);
    let old = c.store(0, put(KEY, "old").with(w(3))).context();
    c.store(0, short(put(KEY, "short")).with_empty_context().with(w(3)));
    c.submit(0, put(KEY, "new").with_context(&old));
    c.settle_without(|e| e.to == 1);
    c.lose(0, 1);
    c.run_for(LIFE);
    assert!(c.live(1, KEY).contains(&"old".to_owned()));
    assert_put_removes_no_replaced_value(&mut c, &old);
}

/// The coordinator's own copy has expired, and the read finds that "new" has replaced the value.
#[test]
fn a_put_does_not_remove_an_expired_copy_of_a_replaced_value() {
    let mut c = cluster(BucketKind::MultiValue);
    let old = c.store(0, short(put(KEY, "old")).with(w(3))).context();
    extend_without_n2(&mut c);
    c.submit(0, put(KEY, "new").with_context(&old));
    c.settle_without(|e| e.to == 2);
    c.lose(0, 2);
    assert_put_removes_no_replaced_value(&mut c, &old);
}

/// n2 coordinates a put that reads first. No merge may remove `old` without bringing "new".
fn assert_put_removes_no_replaced_value(c: &mut Cluster, old: &Bytes) {
    c.submit(2, put(KEY, "other").with_empty_context());
    assert_eq!(c.in_flight(is_read), 1);
    c.settle_without(is_merge);
    let merges = c.hold(is_merge);
    assert!(!merges.is_empty());
    let old = c.context_dots(KEY, old);
    for merge in merges.iter().filter_map(Envelope::as_merge) {
        let change = Record::decode(&merge.changes[0].record).unwrap();
        let replaces_old = change.live().iter().any(|s| s.payload == payload("new"));
        assert!(replaces_old || change.tombstones().intersection(&old).is_empty());
    }
}

#[test]
fn a_batch_reads_only_its_expired_keys() {
    let mut c = cluster(BucketKind::MultiValue).grouped();
    let other = format!("{KEY}/other");
    c.store(0, short(put(KEY, "extended")).with(w(3)));
    extend_without_n2(&mut c);
    let caller = c.submit(
        2,
        batch(&[put(&other, "v"), put(KEY, "new")]).with_empty_context(),
    );
    assert_eq!(c.in_flight(is_read), 1);
    c.wait_for(caller);
    assert_eq!(c.read_all(KEY), ["extended", "new"]);
    assert_eq!(c.read_all(&other), ["v"]);
}

#[test]
fn operations_continue_an_extended_counter_set_or_map() {
    let count = |by| change(&fields([("n_counter", Operation::Increment(by))]));
    for (kind, first, second) in [
        (BucketKind::Counter, increment(1), increment(2)),
        (
            BucketKind::Set,
            elements(&["a"], &[]),
            elements(&["b"], &[]),
        ),
        (BucketKind::Map, count(1), count(2)),
    ] {
        let mut c = cluster(kind);
        c.change(0, short(first).with(w(3)));
        extend_without_n2(&mut c);
        c.change(2, short(second));
        let value = c.value(0);
        // As the start of a new value, the second write would end here.
        c.run_for(LIFE);
        assert_eq!(c.value(0), value, "{kind}");
        assert!(value.is_some());
    }
}

/// The expired elements count for the limit. The write would remove them to make room.
#[test]
fn a_full_set_does_not_make_room_by_removing_extended_elements() {
    let add = |numbers: std::ops::Range<u32>| {
        let add = numbers.map(|i| i.to_string()).collect();
        let remove = Vec::new();
        change(&Operation::Change { add, remove })
    };
    let mut c = cluster(BucketKind::Set);
    c.quietly(|c| {
        c.change(0, short(add(0..6_000)).with(w(3)));
        extend_without_n2(c);
        assert_contains(&c.rejected(2, add(6_000..12_000)), "(limit 10000)");
        assert!(matches!(c.value(0), Some(Value::Set(all)) if all.len() == 6_000));
    });
}

/// Another region extends the value, and only the owner in this region misses that.
#[test]
fn redis_commands_continue_an_extended_value() {
    for (first, second, reply) in [
        ("INCR", "INCR", Reply::Int(2)),
        ("SET a", "APPEND b", Reply::Int(2)),
        ("SET a", "SET b NX", Reply::Nil),
        ("HSET a 1", "HINCRBY a 1", Reply::Int(2)),
        ("SADD a", "SADD a b", Reply::Int(1)),
        ("ZADD 1 a", "ZADD 1 a 2 b", Reply::Int(1)),
        ("RPUSH a", "RPUSH b", Reply::Int(2)),
    ] {
        let mut c = Cluster::for_redis(&EU_AND_US);
        let mut in_eu = c.replicas(KEY);
        in_eu.retain(|at| *at < 3);
        c.redis(0, KEY, first);
        // Both owners first compare their data with the other replicas.
        c.redis(3, KEY, "EXPIRE 60");
        c.run_for(2 * SECOND);
        c.redis(0, KEY, "EXPIRE 2");
        c.submit(3, run(KEY, "EXPIRE 3600"));
        c.settle_without(|e| is_merge(e) && e.to < 3);
        c.hold(is_merge);
        let extended = c.record(3, KEY);
        for at in &in_eu[1..] {
            c.store_record(*at, KEY, &extended);
        }
        c.run_for(LIFE);
        assert!(c.record(in_eu[0], KEY).expired(c.now_ms()).next().is_some());
        assert_eq!(c.redis(0, KEY, second), reply, "{second}");
    }
}

#[test]
fn a_write_that_replaces_an_expired_value_anyway_reads_nothing() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww, BucketKind::Redis] {
        let mut c = cluster(kind);
        let write = match kind {
            BucketKind::Redis => run(KEY, "SET v EX 2"),
            _ => with_expiry(put(KEY, "v"), ExpirySpec::Ms(ms(LIFE))),
        };
        let at = c.replicas(KEY)[0];
        c.call(at, write.clone());
        c.run_for(LIFE);
        c.submit(at, write);
        assert_eq!((c.in_flight(is_read), c.in_flight(is_merge)), (0, 2));
    }
}

#[test]
fn the_owner_in_a_single_region_reads_nothing_for_an_expired_redis_value() {
    for line in ["INCR", "SET b NX", "LPOP", "EXPIRE 60"] {
        let mut c = cluster(BucketKind::Redis);
        let owner = c.replicas(KEY)[0];
        c.call(owner, run(KEY, "SET 1 EX 2"));
        c.run_for(LIFE);
        assert!(c.record(owner, KEY).expired(c.now_ms()).next().is_some());
        c.submit(owner, run(KEY, line));
        assert_eq!(c.in_flight(is_read), 0, "{line}");
    }
}

#[test]
fn a_write_proceeds_if_its_pre_read_gets_no_responses() {
    let mut c = cluster(BucketKind::Counter);
    c.change(0, short(increment(5)).with(w(3)));
    c.run_for(LIFE);
    let caller = c.submit(2, short(increment(1)));
    c.run_without(SECOND, is_read);
    assert_eq!(*c.response(caller), changed());
    assert_eq!(c.value(0), Some(Value::Counter(1)));
}
