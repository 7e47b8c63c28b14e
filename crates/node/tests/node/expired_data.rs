//! Expired values give their disk space back while a replica is down. A value without its data is
//! never shown. An exchange restores the data if the value was extended, or if clocks were ahead.

use std::time::Duration;

use quorate_causal::Record;
use quorate_crdt::is_missing_data;
use quorate_crdt::redis::Reply;
use quorate_node::Limits;
use quorate_protocol::{BucketKind, MaintenanceRequest};

use crate::harness::*;

const FIELD_BYTES: usize = 50_000;

/// Nodes with a bucket of Redis values, which delete expired values.
fn collecting_redis(regions: &[&str]) -> Cluster {
    let limits = Limits {
        ttl_skew_max: SKEW,
        ..with_gc()
    };
    let mut c = Cluster::at_rest_in(regions, limits);
    c.create_with_kind(BucketKind::Redis);
    wait(&mut c, Duration::ZERO);
    c
}

/// Lets this time pass, and a few seconds more for the background work.
fn wait(c: &mut Cluster, time: Duration) {
    c.quietly(|c| {
        c.advance_clocks(time);
        c.run_for(2 * SECOND);
        c.advance_clocks(Duration::ZERO);
        c.run_for(3 * SECOND);
    });
}

/// Stores a large hash for a minute. Returns its replicas, the first one first.
fn store(c: &mut Cluster) -> Vec<usize> {
    let text = "x".repeat(FIELD_BYTES);
    let hash = format!("HSET a {text} b {text}");
    c.quietly(|c| c.call(0, run_all("k", &[&hash, "EXPIRE 60"])));
    c.replicas("k")
}

fn has_data(c: &Cluster, at: usize) -> bool {
    c.record(at, "k").encode().len() > 2 * FIELD_BYTES
}

/// The third replica extends the value while it is cut off, and the others delete its data. Returns
/// the replicas, and the change with the new expiry time.
fn extended_by_an_absent_replica(c: &mut Cluster) -> (Vec<usize>, Record) {
    let replicas = store(c);
    let before = c.record(replicas[2], "k");
    c.disconnect(replicas[2]);
    c.call(replicas[2], run("k", "EXPIRE 9000").with(w(1).r(1)));
    let extension = c.record(replicas[2], "k").missing_in(&before);
    assert_eq!(extension.live().len(), 1);
    wait(c, TTL + SKEW);
    assert!(!has_data(c, replicas[0]) && !has_data(c, replicas[1]));
    (replicas, extension)
}

#[test]
fn a_majority_deletes_the_data_while_a_replica_is_down() {
    let mut c = collecting_redis(&["here"; 3]);
    store(&mut c);
    c.disconnect(2);
    wait(&mut c, TTL);
    let space = c.nodes[0].inspect().expired_space().unwrap();
    assert_eq!(space.grace_period_bytes / 1_000, 100, "{space:?}");
    assert!(has_data(&c, 0), "a clock may be behind");
    wait(&mut c, SKEW);
    for at in 0..2 {
        assert!(c.record(at, "k").encode().len() < 200);
    }
    c.reconnect(2);
    wait(&mut c, 2 * TTL);
    assert!(c.is_gone("k"));
    assert_eq!(c.nodes[0].inspect().expired_space(), None);
}

#[test]
fn without_a_majority_in_each_region_the_data_waits_and_the_status_says_so() {
    for (regions, down) in [(&["here"; 3][..], [1, 2]), (&EU_AND_US, [4, 5])] {
        let mut c = collecting_redis(regions);
        store(&mut c);
        down.into_iter().for_each(|node| c.disconnect(node));
        wait(&mut c, TTL + SKEW);
        assert!(has_data(&c, 0));
        c.reconnect(down[0]);
        wait(&mut c, Duration::ZERO);
        assert!(!has_data(&c, 0));
    }
    let mut c = collecting_redis(&EU_AND_US);
    store(&mut c);
    c.disconnect(4);
    c.disconnect(5);
    wait(&mut c, TTL + SKEW);
    let space = c.nodes[0].inspect().expired_space().unwrap();
    assert_eq!(space.blocked_bytes / 1_000, 100, "{space:?}");
    assert_eq!(space.waits_for, ["n4", "n5"]);
}

/// Other work may read the prefetched rows first, which lets the simulated cache evict them. The
/// simulator must know that the round resumes. Regression test for seed 957200073 of `mixed`.
#[test]
fn a_round_that_has_prefetched_its_rows_counts_as_resumed_work() {
    let mut c = collecting_redis(&["here"; 3]);
    let keys = c.keys_of_one_partition(12);
    for key in &keys {
        c.call(0, run_all(key, &["HSET a 1", "EXPIRE 60"]));
    }
    c.disconnect(2);
    wait(&mut c, TTL + SKEW);
    // A slow disk starts a count of the tombstones, which would be resumed work too.
    c.make_cold();
    c.run_for(2 * SECOND);
    c.make_cold();
    c.hanging.insert(0);
    c.run_for(SECOND);
    let resumes = |c: &Cluster| c.nodes[0].inspect().has_prefetched_tombstones();
    assert!(!resumes(&c), "the round still waits for the disk");

    let disk = c.disks[0].clone();
    for ticket in disk.pending_tickets() {
        disk.finish_ticket(ticket);
    }
    assert!(keys.iter().all(|key| !c.record(0, key).is_empty()));
    assert_eq!(disk.cold_reads(), 0, "the round prefetches all records");
    disk.evict();
    disk.allow_rereads(resumes(&c));
    assert!(!c.accesses(&keys[0], |c| c.run_due_steps(0)).is_empty());
    assert_eq!((disk.cold_reads(), resumes(&c)), (0, false));
}

/// Regression test for seed 1109 of `short`.
#[test]
fn the_sweep_does_not_read_values_that_expired_during_its_prefetch() {
    let mut c = collecting_redis(&["here"; 3]);
    let keys = c.keys_of_one_partition(12);
    for key in &keys {
        c.call(0, run_all(key, &["HSET a 1", "EXPIRE 60"]));
    }
    c.make_cold();
    c.hanging.insert(0);
    wait(&mut c, Duration::ZERO);
    let tickets = c.disks[0].pending_tickets();
    assert!(!tickets.is_empty());
    wait(&mut c, TTL + SKEW);

    let cold_reads_before = c.disks[0].cold_reads();
    for ticket in tickets {
        c.prefetch(0, ticket);
    }
    c.run_due_steps(0);
    assert_eq!(c.disks[0].cold_reads(), cold_reads_before);

    c.hanging.clear();
    wait(&mut c, TTL);
    wait(&mut c, TTL);
    assert!(keys.iter().all(|key| c.is_gone(key)));
}

#[test]
fn a_replica_that_has_missed_an_expire_keeps_the_data() {
    let mut c = collecting_redis(&["here"; 3]);
    let replicas = store(&mut c);
    // After this, the first replica writes without a read.
    c.run_for(SECOND);
    c.submit(replicas[0], run("k", "EXPIRE 9000"));
    c.lose(replicas[0], replicas[1]);
    c.settle();
    c.disconnect(replicas[0]);
    wait(&mut c, TTL + SKEW);
    assert!(has_data(&c, replicas[1]));
    assert_eq!(c.redis(replicas[1], "k", "HLEN"), Reply::Int(2));
}

/// The new expiry time arrives alone, as in a hint. After that, all replicas have the same dots and
/// expiry times.
fn extended_without_data(c: &mut Cluster) -> Vec<usize> {
    let (replicas, extension) = extended_by_an_absent_replica(c);
    for at in &replicas[..2] {
        c.store_record(*at, "k", &extension);
        let digest = c.record(*at, "k").digest();
        assert_eq!(digest, c.record(replicas[2], "k").digest());
    }
    replicas
}

#[test]
fn an_exchange_brings_the_data_of_an_extended_value_back() {
    let mut c = collecting_redis(&["here"; 3]);
    let replicas = extended_without_data(&mut c);
    assert_eq!(c.call(replicas[0], get("k")), absent());
    assert_eq!(c.redis(replicas[0], "k", "PERSIST"), Reply::Int(0));
    assert_eq!(c.redis(replicas[0], "k", "HSET c 1"), Reply::Int(1));
    assert_eq!(c.redis(replicas[0], "k", "HLEN"), Reply::Int(1));
    assert_eq!(c.redis(replicas[0], "k", "HDEL c"), Reply::Int(1));
    c.reconnect(replicas[2]);
    wait(&mut c, Duration::ZERO);
    assert!((0..3).all(|at| has_data(&c, at)));
    assert_eq!(c.redis(replicas[0], "k", "HLEN"), Reply::Int(2));
}

#[test]
fn a_read_brings_the_data_of_an_extended_value_back() {
    let mut c = collecting_redis(&["here"; 3]);
    let replicas = extended_without_data(&mut c);
    c.reconnect(replicas[2]);
    let read = c.submit(replicas[0], get("k").with(r(3)));
    c.settle_without(is_exchange);
    assert!(
        c.response_to(read)
            .is_some_and(|response| *response != absent())
    );
    // The repair waits, because a write to several keys of the hash tag may be on its way.
    c.pass(SECOND);
    c.settle_without(is_exchange);
    assert!((0..3).all(|at| has_data(&c, at)));
}

/// The replica that was cut off has also added a field. It must not be shown without the others.
#[test]
fn a_part_of_a_value_without_data_is_not_shown() {
    let mut c = collecting_redis(&["here"; 3]);
    let (replicas, mut changes) = extended_by_an_absent_replica(&mut c);
    let before = c.record(replicas[2], "k");
    c.call(replicas[2], run("k", "HSET c 1").with(w(1).r(1)));
    changes.merge(&c.record(replicas[2], "k").missing_in(&before));
    c.store_record(replicas[0], "k", &changes);
    assert_eq!(c.record(replicas[0], "k").live().len(), 5);
    assert_eq!(c.call(replicas[0], get("k")), absent());
    c.reconnect(replicas[2]);
    wait(&mut c, Duration::ZERO);
    assert_eq!(c.redis(replicas[0], "k", "HLEN"), Reply::Int(3));
}

#[test]
fn a_delete_hides_a_value_whose_data_comes_back() {
    let mut c = collecting_redis(&["here"; 3]);
    let (replicas, _) = extended_by_an_absent_replica(&mut c);
    assert_eq!(c.redis(replicas[0], "k", "DEL"), Reply::Int(0));
    c.reconnect(replicas[2]);
    wait(&mut c, Duration::ZERO);
    assert_eq!(c.redis(replicas[0], "k", "GETDEL"), Reply::Nil);
}

/// The kinds whose values can lack their data.
const KINDS: [BucketKind; 3] = [BucketKind::MultiValue, BucketKind::Lww, BucketKind::Redis];

/// Three replicas have a large value that lives for a minute. Then n2 goes down.
fn with_large_value(kind: BucketKind) -> Cluster {
    let mut c;
    if kind == BucketKind::Redis {
        c = collecting_redis(&["here"; 3]);
        store(&mut c);
    } else {
        c = Cluster::expiring(3, kind);
        wait(&mut c, Duration::ZERO);
        c.call(0, with_test_ttl(put("k", &"v".repeat(1_000))).with(w(3)));
    }
    c.disconnect(2);
    c
}

/// Runs for a few seconds, in which the clocks of n0 and n1 are so far ahead. n2 gets no report of
/// its clock, so it does not sweep.
fn run_ahead(c: &mut Cluster, ahead_ms: u64) {
    for _ in 0..2 {
        for at in 0..2 {
            let clock_ms = c.now_ms() + ahead_ms;
            c.set_clock_to(at, clock_ms);
        }
        c.quietly(|c| c.run_for(3 * SECOND));
    }
}

fn replicas_without_data(c: &Cluster) -> Vec<usize> {
    (0..3)
        .filter(|at| is_missing_data(&c.record(*at, "k")))
        .collect()
}

/// Runs for a few seconds, in which no replica confirms an expiry for another one.
fn run_without_gc(c: &mut Cluster) {
    c.run_without(3 * SECOND, |e| {
        matches!(
            e.as_maintenance(),
            Some(MaintenanceRequest::ConfirmTombstones(_))
        )
    });
}

/// The clocks of n0 and n1 are ahead while n2 is down, and are corrected later. All three have the
/// same dots and expiry times. No client reads the value.
fn restore_after_wrong_clocks(kind: BucketKind) {
    let mut c = with_large_value(kind);
    let complete = c.record(2, "k");
    run_ahead(&mut c, 100_000);
    run_ahead(&mut c, 0);
    assert_eq!(replicas_without_data(&c), [0, 1]);
    c.reconnect(2);
    run_without_gc(&mut c);
    for at in 0..3 {
        assert_eq!(c.record(at, "k").live(), complete.live(), "n{at}");
    }
}

#[test]
fn an_ordinary_value_gets_back_the_data_that_wrong_clocks_have_deleted() {
    restore_after_wrong_clocks(BucketKind::MultiValue);
}

#[test]
fn an_lww_value_gets_back_the_data_that_wrong_clocks_have_deleted() {
    restore_after_wrong_clocks(BucketKind::Lww);
}

#[test]
fn a_redis_value_gets_back_the_data_that_wrong_clocks_have_deleted() {
    restore_after_wrong_clocks(BucketKind::Redis);
}

/// n0 and n1 delete the data of an expired value. Then n2 returns, and exchanges with them.
fn after_return_with_expired_data(kind: BucketKind) -> Cluster {
    let mut c = with_large_value(kind);
    c.pass(TTL + SKEW);
    run_ahead(&mut c, 0);
    assert_eq!(replicas_without_data(&c), [0, 1], "{kind}");
    c.reconnect(2);
    run_without_gc(&mut c);
    c
}

/// n2 deletes its data instead. So the records are equal, and no later exchange sends them.
#[test]
fn a_replica_that_returns_does_not_refill_the_others_with_expired_data() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        let c = after_return_with_expired_data(kind);
        assert_eq!(replicas_without_data(&c), [0, 1, 2], "{kind}");
    }
}

/// In a larger keyspace, another replica may know an extension and lack a field.
#[test]
fn an_exchange_neither_deletes_nor_refills_the_data_of_an_expired_redis_value() {
    let c = after_return_with_expired_data(BucketKind::Redis);
    assert_eq!(replicas_without_data(&c), [0, 1]);
}

/// The value has expired, but the clock of another node may be behind.
#[test]
fn a_replica_keeps_its_own_data_until_all_clocks_have_passed_the_expiry_time() {
    for kind in KINDS {
        let mut c = with_large_value(kind);
        let began_ms = c.now_ms();
        let complete = c.record(2, "k");
        run_ahead(&mut c, 100_000);
        run_ahead(&mut c, 0);
        c.pass(TTL + SECOND - Duration::from_millis(c.now_ms() - began_ms));
        let without_data = c.record(0, "k");
        c.store_record(2, "k", &without_data);
        c.store_record(0, "k", &complete);
        assert_eq!(replicas_without_data(&c), [0, 1], "{kind}");
    }
}
