//! A plain overwrite carries the tombstones of its key, so they need no garbage collection (rule
//! R14). These tests count what an overwrite costs later, and check that no removed value returns.

use std::time::Duration;

use quorate_causal::Record;
use quorate_node::Limits;
use quorate_protocol::{BucketKind, Request};
use quorate_storage::Family;
use quorate_storage::memory::Access;

use crate::harness::*;

/// No other row ends with this name.
const NAME: &str = "the-key";

/// These limits, but no hint repairs a missed write.
fn without_hints(limits: Limits) -> Limits {
    Limits {
        hint_bytes_max: 0,
        ..limits
    }
}

/// A write at n0 that n2 misses. Returns the record of n0 afterwards.
fn missed(c: &mut Cluster, request: Request) -> Record {
    let is_lost = |e: &Envelope| e.to == 2 && is_merge(e);
    let caller = c.submit(0, request);
    c.settle_without(is_lost);
    assert!(c.is_written(caller) && !c.hold(is_lost).is_empty());
    c.record(0, KEY)
}

fn put_all(c: &mut Cluster, values: &[&str]) {
    for value in values {
        c.store(0, put(KEY, value).with(w(3)));
    }
}

#[track_caller]
fn assert_self_contained(c: &Cluster, nodes: &[usize], key: &str) {
    let record = c.record(nodes[0], key);
    assert!(record.is_self_contained(), "{record:?}");
    for at in nodes {
        assert_eq!(c.record(*at, key), record, "n{at}");
    }
}

/// Lets time pass. The nodes are told the time once a second, as by a real driver.
fn run_on_clocks(c: &mut Cluster, time: Duration) {
    for _ in 0..time.as_secs() {
        c.quietly(|c| {
            c.run_for(SECOND);
            c.advance_clocks(Duration::ZERO);
        });
    }
}

// ---- Costs ----

/// What all replicas do with the rows of a key in the 20 minutes after an overwrite.
fn later_work(kind: BucketKind, ttl: Option<Duration>, limits: Limits) -> Vec<(Access, Family)> {
    let mut c = Cluster::expiring_with(3, kind, limits);
    for value in ["old", "new"] {
        c.write(0, overwrite(kind, NAME, value, ttl));
    }
    c.accesses(NAME, |c| run_on_clocks(c, HOUR / 3))
}

#[test]
#[ignore = "slow"]
fn no_replica_reads_or_writes_a_key_after_its_overwrite() {
    let limits = || Limits {
        scrub_interval: no_maintenance().scrub_interval,
        ..Limits::default()
    };
    for kind in WHOLE_KINDS {
        for ttl in [None, Some(HOUR)] {
            assert_eq!(later_work(kind, ttl, limits()), [], "{kind} with {ttl:?}");
        }
    }
    let work = later_work(BucketKind::MultiValue, None, purging_overwrites(limits()));
    assert!(work.contains(&(Access::Write, Family::Records)));
}

/// A replica is down, so nothing is purged. Each restart of the coordinator adds an actor.
#[test]
#[ignore = "slow"]
fn the_size_of_a_record_depends_only_on_the_number_of_restarts() {
    const RESTARTS: usize = 12;
    let [few, many] = [10, 60].map(|overwrites| {
        let mut c = Cluster::at_rest(3, without_hints(with_gc()));
        let keys = c.keys_of_one_partition(2);
        c.disconnect(2);
        for _ in 0..RESTARTS {
            for key in keys.iter().cycle().take(2 * overwrites) {
                c.quietly(|c| c.store(0, put(key, "v")));
            }
            c.reboot(0);
            c.quietly(|c| c.run_for(SECOND));
        }
        let grown = c.record(0, &keys[0]);
        assert!(grown.needs_purge(), "the tombstones are too large to carry");

        c.reconnect(2);
        c.quietly(|c| c.run_for(10 * SECOND));
        assert!((0..3).all(|at| c.record(at, &keys[0]).tombstones().is_empty()));
        c.store(0, put(&keys[0], "v"));
        assert_self_contained(&c, &[0, 1, 2], &keys[0]);
        grown.encode().len()
    });
    assert!(many <= few + 4 && few < 40 * RESTARTS, "{few} and {many}");
}

/// Merkle leaves and the tokens of sessions contain the carried tombstones, too.
#[test]
fn a_large_value_carries_at_most_one_kib_of_tombstones() {
    let value = "v".repeat(1 << 20);
    // Each interval takes two bytes.
    for (intervals, is_carried) in [(400, true), (600, false)] {
        let mut c = Cluster::at_rest(3, no_maintenance());
        let removed: Vec<_> = (1..=intervals).map(|i| foreign_dot(2 * i + 1)).collect();
        c.store_record_on(
            0..3,
            KEY,
            &record_with(&[(foreign_dot(1), "old")], &removed),
        );
        c.quietly(|c| put_all(c, &[&value]));
        for at in 0..3 {
            assert_eq!(c.record(at, KEY).is_self_contained(), is_carried, "n{at}");
        }
    }
}

/// These commands count as removals, which replicate a record whose tombstones need a purge.
#[test]
fn a_redis_command_without_an_effect_does_not_replicate_the_string() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    for letter in ["a", "b"] {
        let set = format!("SET {}", letter.repeat(100_000));
        c.quietly(|c| c.write(0, run(KEY, &set)));
        c.run_for(2 * SECOND);
    }
    assert_self_contained(&c, &[0, 1, 2], KEY);
    let has_string = |e: &Envelope| is_merge(e) && e.message.encode().len() > 1_000;
    for line in ["PERSIST", "GETEX", "GETEX PERSIST"] {
        let caller = c.submit(0, run(KEY, line));
        c.settle_without(has_string);
        assert_eq!(c.in_flight(has_string), 0, "{line}");
        assert!(
            c.response(caller).clone().into_key_response().is_ok(),
            "{line}"
        );
    }
}

// ---- No removed value returns ----

#[test]
fn a_late_copy_of_a_missed_value_does_not_return_on_new_replicas() {
    let mut c = Cluster::at_rest_with_spares(3, 2, without_hints(no_maintenance()));
    let late = missed(&mut c, put(KEY, "o"));
    missed(&mut c, put(KEY, "p"));
    put_all(&mut c, &["q"]);
    assert_self_contained(&c, &[0, 1, 2], KEY);

    c.apply(0, layout_of(2, [2, 3, 4], &[]));
    c.run_for(30 * SECOND);
    assert_eq!(c.versions(2), (2, None));
    assert_self_contained(&c, &[2, 3, 4], KEY);
    c.store_record_on(2..5, KEY, &late);
    c.assert_live(2..5, KEY, &["q"]);
}

/// The Merkle trees are equal, so only garbage collection brings the tombstone to n2.
#[test]
fn the_tombstone_of_an_unseen_sibling_spreads() {
    let mut c = Cluster::at_rest(3, without_hints(with_gc()));
    put_all(&mut c, &["p", "q"]);
    let sibling = c.submit(0, put(KEY, "x").with_empty_context());
    c.lose(0, 2);
    c.settle();
    let late = c.record(0, KEY);
    let seen = c.response(sibling).context();
    let record = missed(&mut c, delete(KEY).with_context(&seen));
    assert!(record.needs_purge() && record.digest() == c.record(2, KEY).digest());

    c.run_for(10 * SECOND);
    c.store_record(2, KEY, &late);
    c.assert_live(0..3, KEY, &["q"]);
}

#[test]
fn concurrent_overwrites_leave_siblings_whose_tombstones_are_purged() {
    let mut c = Cluster::at_rest(3, with_gc());
    put_all(&mut c, &["p", "q"]);
    c.submit(0, put(KEY, "a"));
    c.submit(1, put(KEY, "b"));
    c.settle();
    assert!((0..3).all(|at| c.record(at, KEY).needs_purge()));
    c.run_for(10 * SECOND);
    assert!((0..3).all(|at| c.record(at, KEY).tombstones().is_empty()));
    assert_eq!(c.read_all(KEY), ["a", "b"]);
}

/// Otherwise n2 would lose "q" without getting the value that has replaced it.
#[test]
fn a_put_with_an_old_context_carries_no_other_tombstones() {
    let mut c = Cluster::at_rest(3, without_hints(no_maintenance()));
    let old = c.store(0, put(KEY, "p")).context();
    put_all(&mut c, &["q"]);
    missed(&mut c, put(KEY, "missed"));
    c.store(0, put(KEY, "sibling").with_context(&old));
    c.assert_live([0, 1], KEY, &["missed", "sibling"]);
    c.assert_live([2], KEY, &["q", "sibling"]);
}

// ---- Every copy has all tombstones ----

/// Recovery does not find these tombstones in the tombstone index.
#[test]
fn recovery_copies_the_whole_record() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    put_all(&mut c, &["o", "p", "q"]);
    c.run_for(2 * SECOND);
    c.disconnect(2);
    c.replace_disk(2);
    c.reconnect(2);
    c.run_for(10 * SECOND);
    assert_self_contained(&c, &[0, 1, 2], KEY);
}

#[test]
fn a_final_sync_copies_the_whole_record() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    put_all(&mut c, &["o", "p", "q"]);
    c.apply(0, layout_of(2, [0, 1, 3], &[]));
    c.run_for(20 * SECOND);
    assert_self_contained(&c, &[0, 1, 3], KEY);
}

/// The target had the tombstone of "o" when it replied, so the difference lacks it.
#[test]
fn a_repair_sends_the_whole_record_in_case_the_replica_has_lost_it() {
    let mut listing = list(KEY, 10);
    (listing.values, listing.options) = (true, r(3));
    for read in [get(KEY).with(r(3)), Request::List(listing)] {
        let mut c = Cluster::at_rest(3, without_hints(no_maintenance()));
        put_all(&mut c, &["o", "p"]);
        missed(&mut c, put(KEY, "q"));
        c.submit(0, read);
        c.run_without(50 * MS, is_merge);
        assert_eq!(c.recipients(is_merge), [2]);
        lose_record(&c.disks[2], KEY, true);
        c.settle();
        assert_self_contained(&c, &[0, 1, 2], KEY);
    }
}

/// Each repair has the tombstone of "p", which is no removal of the missing value (rule R3).
#[test]
fn a_further_read_repair_does_not_cancel_a_restore() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    put_all(&mut c, &["p", "q"]);
    lose_record(&c.disks[2], KEY, true);
    let is_vote = |e: &Envelope| e.to == 2 && has_dot_statuses(e);
    for _ in 0..2 {
        c.submit(0, get(KEY).with(r(3)));
        c.run_without(50 * MS, |e| is_vote(e) || is_merge(e));
        assert_eq!(c.recipients(is_merge), [2]);
        c.run_without(50 * MS, is_vote);
        assert_eq!(c.in_flight(is_vote), 2);
    }
    assert!(c.live(2, KEY).is_empty());
    c.settle();
    assert_eq!(c.live(2, KEY), ["q"]);
    assert_eq!(c.event_count(2, "MissingValueChecked"), 1);
}

// ---- Garbage collection ----

/// The put carries the tombstones to a replica that has purged them, and the purge reaches replicas
/// that have the put.
#[test]
fn a_purge_that_races_with_an_overwrite_terminates() {
    for (coordinator, early) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        let mut c = Cluster::at_rest(3, with_gc());
        let seen = c.store(0, put(NAME, "deleted")).context();
        c.store(0, put(NAME, "old").with_empty_context());
        c.store(0, delete(NAME).with_context(&seen));
        let is_purging = (0..100).any(|_| {
            c.run_without(50 * MS, is_purge);
            c.in_flight(is_purge) > 0
        });
        assert!(is_purging);
        c.deliver_all(|e| e.to == early);
        c.submit(coordinator, put(NAME, "new"));
        c.settle_without(is_purge);
        c.run_for(10 * SECOND);
        c.assert_live(0..3, NAME, &["new"]);
        assert!((0..3).all(|at| c.rows(at, Family::Tombstones) == 0));
        assert_eq!(c.accesses(NAME, |c| c.run_for(5 * SECOND)), []);
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    LostRecord,
    Rollback,
    NoPrimary,
}

/// Overwrites a key several times, once after a fault of its coordinator.
fn overwrite_with(c: &mut Cluster, fault: Fault, write: &Request) {
    let primaries = c.primaries(NAME);
    let fallback = c.fallbacks(NAME)[0];
    let first = primaries[0];
    c.write(first, write.clone());
    let copy = c.disks[first].copy();
    c.write(first, write.clone());
    run_on_clocks(c, 2 * SECOND);
    match fault {
        Fault::None => {}
        Fault::LostRecord => lose_record(&c.disks[first], NAME, true),
        Fault::Rollback => {
            c.roll_back(first, copy);
            c.advance_clocks(10 * MS);
            c.reconnect(first);
            c.run_without(3 * SECOND, is_exchange);
        }
        Fault::NoPrimary => {
            primaries.iter().for_each(|at| c.disconnect(*at));
            c.write(fallback, write.clone());
            c.write(fallback, write.clone());
            primaries.iter().for_each(|at| c.reconnect(*at));
        }
    }
    c.write(first, write.clone());
    run_on_clocks(c, 10 * SECOND);
}

/// A residual tombstone may stay for a dot of a fallback that no primary has seen.
fn has_rows(c: &Cluster, fault: Fault) -> bool {
    let may_stay = |family| family == Family::Purged && matches!(fault, Fault::NoPrimary);
    let has_row = |family| {
        let mut rows = c.disks.iter().flat_map(|disk| disk.keys(family));
        !may_stay(family) && rows.any(|row| row.ends_with(NAME.as_bytes()))
    };
    Family::ALL.into_iter().any(has_row)
}

#[test]
#[ignore = "slow"]
fn an_expiry_or_a_delete_gives_back_all_space() {
    use Fault::{LostRecord, NoPrimary, Rollback};
    for kind in WHOLE_KINDS {
        let mut faults = vec![Fault::None, LostRecord, Rollback];
        if kind == BucketKind::MultiValue {
            faults.push(NoPrimary);
        }
        for fault in faults {
            for ttl in [Some(TTL), None] {
                let limits = Limits {
                    anti_entropy_interval: 5 * SECOND,
                    ..scrubbing(with_gc())
                };
                let mut c = Cluster::expiring_with(5, kind, limits);
                c.note(format!("{kind}, {fault:?}, {ttl:?}"));
                overwrite_with(&mut c, fault, &overwrite(kind, NAME, &"v".repeat(300), ttl));
                assert!(has_rows(&c, fault));
                let first = c.primaries(NAME)[0];
                match (ttl, kind) {
                    (Some(ttl), _) => c.advance_clocks(ttl),
                    (None, BucketKind::Redis) => c.write(first, run(NAME, "DEL")),
                    (None, _) => c.write(first, delete(NAME)),
                }
                assert!(ttl.is_some() || c.record(first, NAME).needs_purge());
                // Last-writer-wins keeps the timestamp of a removed value for a day.
                if kind != BucketKind::MultiValue {
                    run_on_clocks(&mut c, 2 * SECOND);
                    c.advance_clocks(25 * HOUR);
                }
                let is_gone = (0..20).any(|_| {
                    c.advance_clocks(10 * SECOND);
                    run_on_clocks(&mut c, 2 * SECOND);
                    !has_rows(&c, fault)
                });
                assert!(is_gone, "{kind}, {fault:?}, {ttl:?}");
            }
        }
    }
}

/// No purge tells the replica of the dots that it has missed.
#[test]
fn the_holes_of_a_clock_are_closed_after_an_outage() {
    let limits = Limits {
        anti_entropy_interval: SECOND,
        ..without_hints(with_gc())
    };
    let mut c = Cluster::at_rest(3, limits);
    let keys = keys_where(20, |key| c.vnode(key) == c.vnode(KEY));
    c.disconnect(2);
    for key in keys.iter().flat_map(|key| [key; 3]) {
        c.quietly(|c| c.store(0, put(key, "v")));
    }
    c.reconnect(2);
    c.run_for(10 * SECOND);
    assert_self_contained(&c, &[0, 1, 2], &keys[0]);
    assert_eq!(c.total("TombstonesPurged"), 0);
    assert!(c.dot_clock(2).interval_count() > 1, "n2 has missed no dots");
    let seen = c.nodes[2].inspect().seen_dots(BUCKET, 0, KEY).unwrap();
    assert_eq!(seen, c.dot_clock(0));
}

/// Garbage collection also prunes these values, so it must visit them.
#[test]
fn a_change_of_a_counter_set_or_hash_is_not_self_contained() {
    for (kind, write) in [
        (BucketKind::Counter, increment(1)),
        (BucketKind::Set, elements(&["element"], &[])),
        (BucketKind::Redis, run(KEY, "HSET field v")),
        (BucketKind::Redis, run(KEY, "SADD member")),
    ] {
        let mut c = Cluster::expiring(3, kind);
        for _ in 0..3 {
            c.write(0, write.clone());
        }
        assert!((0..3).all(|at| c.record(at, KEY).needs_purge()), "{kind}");
        run_on_clocks(&mut c, 10 * SECOND);
        assert!((0..3).all(|at| c.record(at, KEY).tombstones().is_empty()));
    }
}
