//! A lost, corrupt or stale head or snapshot is detected and repaired (rule R18).

use bytes::Bytes;
use quorate_causal::Record;
use quorate_storage::Batch;

use super::Collection::Set;
use super::*;

const VICTIM: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Lost,
    Corrupt,
    /// The row is from before the last compaction.
    Stale,
}

fn inject(c: &mut Cluster, family: Family, fault: Fault) {
    c.note(format!("n{VICTIM}'s row in {family:?} is {fault:?}"));
    match fault {
        Fault::Lost => assert!(c.disks[VICTIM].lose(family, &c.row(VICTIM, family, KEY))),
        Fault::Corrupt => c.corrupt(VICTIM, family, KEY),
        Fault::Stale => {
            let old = stored(c, family);
            assert!(compacts(c, 0, Set.write(ITEMS..3 * ITEMS, 0)));
            replace_row(c, family, old);
        }
    }
}

fn stored(c: &Cluster, family: Family) -> Bytes {
    let row = c.row(VICTIM, family, KEY);
    c.nodes[VICTIM]
        .storage()
        .get(family, &row)
        .unwrap()
        .unwrap()
}

fn replace_row(c: &Cluster, family: Family, value: Bytes) {
    let mut batch = Batch::new();
    batch.put(family, c.row(VICTIM, family, KEY), value);
    c.disks[VICTIM].amend_last_commit(batch);
}

#[track_caller]
fn assert_repaired(c: &Cluster, expected: &Record) {
    assert_eq!(c.event_count(VICTIM, "CorruptionDetected"), 1);
    assert_eq!(c.event_count(VICTIM, "CorruptionRepaired"), 1);
    assert_eq!(c.on_disk(VICTIM, KEY), *expected);
}

#[test]
fn the_scrub_detects_each_fault_even_if_the_record_is_cached() {
    for family in [Family::Records, Family::Snapshots] {
        for fault in [Fault::Lost, Fault::Corrupt, Fault::Stale] {
            let mut c = Set.hot_cluster(3, scrubbing(no_maintenance()));
            inject(&mut c, family, fault);
            let expected = c.record(0, KEY);
            c.run_for(7 * SECOND);
            assert_repaired(&c, &expected);
        }
    }
}

/// A lost head looks like any lost record, which a read of one replica cannot detect.
#[test]
fn a_read_detects_a_damaged_record_and_uses_another_replica() {
    for (family, fault) in [
        (Family::Records, Fault::Corrupt),
        (Family::Records, Fault::Stale),
        (Family::Snapshots, Fault::Lost),
        (Family::Snapshots, Fault::Corrupt),
        (Family::Snapshots, Fault::Stale),
    ] {
        let mut c = Set.hot_cluster(3, no_maintenance());
        inject(&mut c, family, fault);
        c.reboot(VICTIM);
        c.advance_clocks(MS);
        c.run_for(2 * SECOND);
        let expected = c.record(0, KEY);
        let values = [VICTIM, 0].map(|at| c.call(at, get(KEY).with(r(1))).crdt().value);
        assert_eq!(values[0], values[1]);
        c.run_for(SECOND);
        assert_repaired(&c, &expected);
    }
}

/// The two rows are a valid older record, so the scrub corrects the leaf and anti-entropy finds the
/// difference.
#[test]
fn a_stale_head_of_the_current_snapshot_is_repaired() {
    let mut c = Set.hot_cluster(3, scrubbing(no_maintenance()));
    let old = stored(&c, Family::Records);
    assert!(!compacts(&mut c, 0, Set.write([ITEMS], 0)));
    let expected = c.record(0, KEY);
    replace_row(&c, Family::Records, old);
    assert_ne!(c.record(VICTIM, KEY), expected);
    c.run_for(7 * SECOND);
    c.start_exchanges(VICTIM, 0);
    c.run_for(3 * SECOND);
    assert!(c.all_have(&[0, 1, 2], KEY, &expected));
}

#[test]
fn a_repair_keeps_acknowledged_writes_that_only_the_head_has() {
    for fault in [Fault::Lost, Fault::Corrupt] {
        let mut c = Set.hot_cluster(3, scrubbing(no_maintenance()));
        let write = c.submit(
            VICTIM,
            elements(&["new"], &[&name(0)]).with(single_replica()),
        );
        c.settle_without(is_merge);
        assert!(c.is_written(write));
        let expected = c.record(VICTIM, KEY);
        inject(&mut c, Family::Snapshots, fault);
        c.run_without(7 * SECOND, |e| is_merge(e) || is_exchange(e));
        assert_repaired(&c, &expected);
        assert!((0..2).all(|at| c.record(at, KEY) != expected));
    }
}

/// Returns a cluster whose second replica has missed these commands, and whose first one is down.
fn cluster_with_stale_owner(missed: &[&str]) -> Cluster {
    let mut c = Collection::Hash.hot_cluster(3, no_maintenance());
    let [first, second, third] = c.primaries(KEY);
    for line in missed {
        c.submit(first, run(KEY, line));
        c.sync(first);
        c.lose(first, second);
        c.replicate(first, third);
    }
    c.disconnect(first);
    c
}

#[test]
fn a_stale_owner_reads_the_record_before_an_increment() {
    let mut c = cluster_with_stale_owner(&["HINCRBY visits 5"]);
    let [_, second, _] = c.primaries(KEY);
    assert_eq!(c.redis(second, KEY, "HINCRBY visits 1"), Reply::Int(6));
}

#[test]
fn a_repeated_removal_spreads_tombstones_although_digests_match() {
    let mut c = cluster_with_stale_owner(&["HSET visits 5", "HDEL visits"]);
    let [_, second, third] = c.primaries(KEY);
    assert_ne!(c.record(second, KEY), c.record(third, KEY));
    assert_eq!(c.redis(second, KEY, "HDEL visits"), Reply::Int(0));
    assert_eq!(c.record(second, KEY), c.record(third, KEY));
}
