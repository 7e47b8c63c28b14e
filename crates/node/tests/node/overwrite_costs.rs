//! The write amplification of overwrites, and the cost of their garbage collection, at two sizes.

use bytes::Bytes;
use quorate_causal::{Dot, DotCache, Record};
use quorate_node::Limits;
use quorate_protocol::{BucketKind, KeyTombstones, MaintenanceReply, MaintenanceRequest, Request};
use quorate_storage::Family;

use crate::harness::*;

fn committed(c: &Cluster) -> u64 {
    c.disks.iter().map(|disk| disk.committed_bytes()).sum()
}

/// Writes each key once. Returns the bytes that all nodes have committed for a key.
fn write_all(c: &mut Cluster, at: usize, keys: &[String], write: impl Fn(&str) -> Request) -> u64 {
    let before = committed(c);
    for key in keys {
        c.quietly(|c| c.store(at, write(key)));
    }
    (committed(c) - before) / keys.len() as u64
}

fn is_collected(c: &Cluster) -> bool {
    c.disks.iter().all(|disk| {
        let is_residual = |row: &Bytes| row.starts_with(b"residual-tombstones/");
        disk.keys(Family::Tombstones).is_empty()
            && !disk.keys(Family::Purged).iter().any(is_residual)
    })
}

/// Runs until no node has tombstones, not even residual ones. Returns the seconds that this took.
fn collect(c: &mut Cluster) -> u32 {
    let seconds = (1..200).find(|_| {
        c.quietly(|c| c.run_for(SECOND));
        is_collected(c)
    });
    seconds.expect("garbage collection ends")
}

/// Three nodes whose keys, all in one partition, have a value and the tombstone of its sibling.
fn with_tombstones(keys: usize, value_bytes: usize, limits: Limits) -> (Cluster, Vec<String>) {
    let mut c = Cluster::at_rest(3, purging_overwrites(limits));
    let keys = c.keys_of_one_partition(keys);
    let value = "v".repeat(value_bytes);
    for key in &keys {
        c.quietly(|c| {
            let seen = c.store(0, put(key, "deleted")).context();
            c.store(0, put(key, &value).with_empty_context());
            c.store(0, delete(key).with_context(&seen));
        });
    }
    assert_eq!(c.rows(0, Family::Tombstones), keys.len());
    (c, keys)
}

#[test]
#[ignore = "slow"]
fn records_do_not_grow_while_a_replica_is_down() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        let mut c = Cluster::at_rest_with_clocks(3, with_gc());
        c.create_with_kind(kind);
        c.disconnect(2);
        let keys = c.keys_of_one_partition(600);
        let rounds = (0..12).map(|i| write_all(&mut c, i % 2, &keys, |key| put(key, "v")));
        let bytes: Vec<u64> = rounds.collect();
        assert!(bytes[11] <= bytes[7] + 4, "{kind:?}: {bytes:?}");
    }
}

/// `DotCache` explains why a range must not come from the stored record. The range of a dot must
/// not cover the lost sibling, whether or not the key is still cached.
#[test]
fn an_overwrite_after_a_lost_record_keeps_the_lost_sibling() {
    for entries in [1, 100] {
        let mut c = Cluster::limited(3, |limits| {
            limits.dot_cache_bytes = entries * DotCache::ENTRY_BYTES
        });
        let keys = c.keys_of_one_partition(2);
        let key = &keys[0];
        // A key enters the dot cache when it has four tombstone intervals.
        for value in ["a"; 7].into_iter().chain(["kept"]) {
            write_all(&mut c, 0, &keys, |key| put(key, value));
        }
        lose_record(&c.disks[0], key, true);
        // Older tombstones come back from another replica.
        c.store_record(
            0,
            key,
            &Record::from_parts(Vec::new(), c.record(1, key).tombstones().clone()),
        );
        let seen = c.store(0, put(key, "d").with_empty_context()).context();
        c.store(0, put(key, "e").with_context(&seen));
        assert_eq!(c.live(1, key), ["kept", "e"]);
    }
}

#[test]
fn purged_tombstones_do_not_spread() {
    let mut filled = PopulatedCluster::with_holes(1_200);
    filled.lose_disk();
    filled.recover();
    let mut c = filled.c;
    let keys = filled.keys;
    assert!(c.total("PageStreamed") > 0);
    assert!(
        keys.iter()
            .step_by(100)
            .all(|key| c.record(2, key).tombstones().is_empty())
    );
    // Node 2 has a further sibling, so that a get and a listing repair the replicas.
    for (i, key) in [&keys[0], &keys[2]].into_iter().enumerate() {
        c.store_record(
            2,
            key,
            &record_with(&[(foreign_dot(9_000 + i as u64), "sibling")], &[]),
        );
    }
    c.read(0, get(&keys[0]).with(r(3)));
    let mut listing = list(&keys[2], 10);
    (listing.values, listing.options) = (true, r(3));
    c.page(0, listing);
    assert!([0, 2].iter().all(|i| c.live(0, &keys[*i]).len() == 2));
    assert!(is_collected(&c));
}

#[test]
fn a_corrupt_index_row_does_not_purge_tombstones() {
    let (mut c, keys) = with_tombstones(1, 10, no_maintenance());
    c.corrupt(1, Family::Tombstones, &keys[0]);
    assert_eq!(c.read(1, get(&keys[0]).with(r(3))).len(), 1);
    c.store(0, put(&keys[0], "new").with(w(3)));
    assert_eq!(c.record(1, &keys[0]), c.record(0, &keys[0]));
}

#[test]
#[ignore = "slow"]
fn grown_records_are_purged_in_bounded_steps() {
    for intervals in [500, 2_000] {
        let mut c = Cluster::at_rest(3, with_gc());
        let keys = c.keys_of_one_partition(64);
        for (i, key) in (1..).zip(&keys) {
            let dots: Vec<Dot> = (0..=intervals)
                .map(|round| foreign_dot(64 * round + i))
                .collect();
            let (live, removed) = dots.split_last().unwrap();
            c.quietly(|c| c.store_record_on(0..3, key, &record_with(&[(*live, "v")], removed)));
        }
        let record_bytes = c.record(0, &keys[0]).encode().len() as u64;
        c.read_bytes_max = 0;
        collect(&mut c);
        assert!(
            c.read_bytes_max < 10_000 + 5 * record_bytes,
            "{} of {record_bytes}",
            c.read_bytes_max
        );
        assert!(c.record(0, &keys[0]).tombstones().is_empty());
    }
}

/// The clock of a replica that was away has a hole for each key, and the tombstone interval of
/// each key spans many of these holes. Both sizes are large enough that the dots of one key lie on
/// different pages of the clock.
#[test]
#[ignore = "slow"]
fn a_node_or_region_outage_leaves_no_tombstone_backlog() {
    for (regions, away) in [(&EU_AND_US[..3], 2..3), (&EU_AND_US[..], 3..6)] {
        let [few, many] = [360, 1_440].map(|count| {
            let limits = Limits {
                anti_entropy_interval: 2 * SECOND,
                hint_bytes_max: 0,
                ..with_gc()
            };
            let mut c = Cluster::at_rest_in(regions, limits);
            let keys = c.keys_of_one_partition(count);
            write_all(&mut c, 0, &keys, |key| put(key, "v"));
            away.clone().for_each(|at| c.disconnect(at));
            write_all(&mut c, 0, &keys, |key| put(key, "v"));
            write_all(&mut c, 0, &keys, |key| put(key, "v"));
            for key in &keys {
                write_all(&mut c, 0, &vec![key.clone(); 4], |key| put(key, "last"));
            }
            let before = committed(&c);
            away.clone().for_each(|at| c.reconnect(at));
            c.quietly(|c| c.run_for(10 * SECOND));
            collect(&mut c);
            assert!(keys.iter().all(|key| c.live(away.start, key) == ["last"]));
            (committed(&c) - before) / count as u64
        });
        assert!(many <= few + few / 4, "{few} and {many} bytes for each key");
    }
}

/// Node 0 has silently lost a value, whose only other copy is still under way.
#[test]
fn a_dot_that_only_one_other_replica_has_seen_is_not_adopted() {
    let mut c = Cluster::at_rest(
        3,
        Limits {
            anti_entropy_interval: SECOND,
            ..with_gc()
        },
    );
    let keys = c.keys_of_one_partition(2);
    let late = record_with(&[(foreign_dot(1), "late")], &[]);
    c.store_record(0, &keys[0], &late);
    lose_record(&c.disks[0], &keys[0], true);
    c.reboot(0);
    c.store_record_on(
        0..3,
        &keys[1],
        &record_with(&[], &[foreign_dot(1), foreign_dot(2)]),
    );
    c.run_for(10 * SECOND);
    assert!(c.has_no_record(1, &keys[1]));
    c.store_record(1, &keys[0], &late);
    assert_eq!(c.live(1, &keys[0]), ["late"]);
}

#[test]
fn garbage_collection_is_paced_by_the_bytes_that_it_reads() {
    let [small, large] = [100, 64 << 10].map(|value_bytes| {
        let limits = Limits {
            background_bytes_per_second: 1 << 20,
            ..with_gc()
        };
        collect(&mut with_tombstones(160, value_bytes, limits).0)
    });
    // Two passes read 10 MiB each.
    assert!(small <= 3 && large >= 18, "{small} s and {large} s");
}

#[test]
fn confirmations_share_a_sync_and_wait_for_it() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let is_confirmation = |envelope: &Envelope| {
        let reply = envelope.as_maintenance_reply();
        matches!(reply, Some(MaintenanceReply::TombstonesConfirmed(_)))
    };
    let submit = |c: &mut Cluster, counter| {
        let request = c.submit(1, put(KEY, "unsynced").with(w(1)));
        let asked = MaintenanceRequest::ConfirmTombstones(c.tombstones(&[foreign_dot(counter)]));
        let before = c.disks[1].pending();
        c.inject(0, 1, c.maintenance(u64::MAX - counter, asked));
        c.run_due_steps(1);
        let has_requested_sync = c.disks[1].pending() != before;
        c.write_disk(1);
        assert!(c.is_written(request));
        has_requested_sync
    };
    c.store(1, put(KEY, "v"));
    assert_eq!((1..=10).filter(|i| submit(&mut c, *i)).count(), 1);
    assert_eq!(c.in_flight(is_confirmation), 0);
    let before = c.disks[1].pending();
    c.pass(100 * MS);
    assert_ne!(c.disks[1].pending(), before);
    c.sync(1);
    assert_eq!(c.in_flight(is_confirmation), 10);
}

#[test]
fn the_backlog_ages_while_a_replica_is_down() {
    let (mut c, _) = with_tombstones(1, 10, with_gc());
    let age = |c: &mut Cluster| c.nodes[0].maintenance_status().gc_backlog_seconds;
    assert_eq!(age(&mut c), None);
    c.disconnect(2);
    c.run_for(30 * SECOND);
    assert!(matches!(age(&mut c), Some(27..=30)));
    c.reconnect(2);
    c.run_for(10 * SECOND);
    assert!(is_collected(&c));
    assert_eq!(age(&mut c), None);
}

/// The replica replies, but it cannot store the value that has replaced the removed one.
#[test]
fn the_backlog_ages_while_a_replica_confirms_nothing() {
    let mut c = Cluster::at_rest(3, purging_overwrites(with_gc()));
    let [first, _, full] = c.primaries(KEY);
    c.store(first, put(KEY, "a").with(w(3)));
    c.set_free_bytes(full, 0);
    c.store(first, put(KEY, "b"));
    c.run_for(30 * SECOND);
    assert!(c.nodes[first].maintenance_status().gc_backlog_seconds > Some(25));
}

/// A cached key becomes cold, and then busy again.
#[test]
fn the_dot_cache_follows_the_writes_that_do_not_use_it() {
    let mut c = Cluster::at_rest(3, purging_overwrites(with_gc()));
    for value in ["a", "b", "c"] {
        c.store(0, put(KEY, value));
    }
    collect(&mut c);
    c.store(0, put(KEY, "kept"));
    let seen = c.store(0, put(KEY, "d").with_empty_context()).context();
    c.store(0, put(KEY, "e").with_context(&seen));
    assert_eq!(c.live(1, KEY), ["kept", "e"]);
}

/// Only node 0 ever sees some dots, so the other clocks have a hole for ever.
#[test]
fn a_hole_in_a_clock_leaves_no_residual_tombstones_for_cold_keys() {
    let (mut c, keys) = with_tombstones(20, 10, with_gc());
    write_all(&mut c, 0, &keys, |key| put(key, "cached"));
    collect(&mut c);
    c.disconnect(0);
    write_all(&mut c, 0, &vec![keys[0].clone(); 4], |key| {
        put(key, "v").with(w(1))
    });
    c.reconnect(0);
    c.run_for(SECOND);
    write_all(&mut c, 0, &keys, |key| put(key, "v"));
    write_all(&mut c, 0, &keys, delete);
    c.run_for(10 * SECOND);
    let rows = c.disks[1].keys(Family::Purged);
    assert_eq!(
        rows.iter()
            .filter(|row| row.starts_with(b"residual"))
            .count(),
        1
    );
}

/// The records of the sender may be much smaller.
#[test]
fn a_replica_bounds_the_work_of_one_request() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let mut asked = c.tombstones(&[foreign_dot(2)]);
    let entry = asked.keys.remove(0);
    let removed: Vec<Dot> = (1..4_000).map(|i| foreign_dot(2 * i)).collect();
    let record = record_with(&[], &removed);
    for key in keys_where(64, |key| c.vnode(key) == asked.vnode) {
        c.quietly(|c| c.store_record(1, &key, &record));
        asked.keys.push(KeyTombstones {
            key: key.into(),
            ..entry.clone()
        });
    }
    for request in [
        MaintenanceRequest::ConfirmTombstones,
        MaintenanceRequest::PurgeTombstones,
    ] {
        c.read_bytes_max = 0;
        c.inject(0, 1, c.maintenance(u64::MAX, request(asked.clone())));
        c.run_due_steps(1);
        assert_eq!(c.read_bytes_max / record.encode().len() as u64, 3);
    }
}

/// When the first primary confirms both tombstones, it stores the one that its clock does not
/// cover. It purges this one before the other replica purges both.
#[test]
fn two_collectors_do_not_livelock() {
    let mut c = Cluster::at_rest(3, with_gc());
    let removed = [foreign_dot(1), foreign_dot(3), foreign_dot(4)];
    let record = record_with(&[(foreign_dot(5), "v")], &removed);
    c.store_record_on(0..3, KEY, &record);
    c.run_for(2 * SECOND);
    c.store_record(c.primaries(KEY)[1], KEY, &record);
    c.run_for(20 * SECOND);
    assert!((0..3).all(|at| c.rows(at, Family::Tombstones) == 0));
}

/// Only one replica has a put. Without its tombstone, the replaced value returned as a sibling.
#[test]
fn a_lost_index_row_does_not_purge_tombstones() {
    let (mut c, keys) = with_tombstones(1, 10, with_gc());
    let key = &keys[0];
    collect(&mut c);
    c.disconnect(0);
    c.store(0, put(key, "new").with(w(1)));
    assert!(c.disks[0].lose(Family::Tombstones, &c.row(0, Family::Tombstones, key)));
    assert!(!c.record(0, key).tombstones().is_empty());
    c.reconnect(0);
    c.run_for(10 * SECOND);
    c.assert_live(0..3, key, &["new"]);
    assert!((0..3).all(|at| c.record(at, key).tombstones().is_empty()));
}

/// Without the dot cache, each overwrite adds a tombstone interval. Garbage collection takes over
/// when the intervals are too many to carry.
#[test]
#[ignore = "slow"]
fn the_record_of_a_busy_key_stays_bounded() {
    const OVERWRITES: usize = 30;
    let limits = Limits {
        dot_cache_bytes: 0,
        ..with_gc()
    };
    let mut c = Cluster::at_rest(3, limits);
    let keys = c.keys_of_one_partition(2);
    let [young, old] = [(); 2].map(|()| {
        let mut intervals_max = 0;
        for _ in 0..15 {
            for _ in 0..OVERWRITES {
                write_all(&mut c, 0, &keys, |key| put(key, "v"));
            }
            let intervals = c.record(0, &keys[0]).tombstones().interval_count();
            intervals_max = intervals.max(intervals_max);
            c.run_for(with_gc().tombstone_gc_interval);
        }
        intervals_max
    });
    assert!((OVERWRITES..8 * OVERWRITES).contains(&young), "{young}");
    assert!(old <= young + OVERWRITES, "{young} and {old} intervals");
}
