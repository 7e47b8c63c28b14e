//! The two rows always add up to the whole record, and are deleted together.

use quorate_causal::{DotRange, DotSet, Record, Sibling};
use quorate_protocol::{KeyContent, ListRequest, MaintenanceReply};

use super::Collection::{Hash, Set};
use super::*;

fn snapshots(c: &Cluster) -> usize {
    (0..c.nodes.len())
        .map(|at| c.rows(at, Family::Snapshots))
        .sum()
}

/// A set with one removed element, whose tombstone is purged. Returns that element too.
fn after_purge() -> (Cluster, Sibling) {
    let mut c = Set.hot_cluster(3, with_gc());
    let removed = c.record(0, KEY).live()[0].clone();
    assert!(!compacts(&mut c, 0, remove([0])));
    assert!(c.record(0, KEY).tombstones().contains(removed.range.dot));
    c.run_for(3 * SECOND);
    (c, removed)
}

#[test]
fn a_purge_survives_a_restart() {
    let (mut c, removed) = after_purge();
    c.write(0, Set.write([ITEMS], 0));
    for at in 0..3 {
        c.restart(at, 0);
        let record = c.record(at, KEY);
        assert!(record.tombstones().is_empty());
        assert_eq!(record.find(removed.range.dot), None);
        assert_eq!(record.live().len(), ITEMS);
    }
}

/// The delta also has a new value, so the replica stores a part of it.
#[test]
fn a_rejected_late_value_does_not_return_after_a_restart() {
    let (mut c, late) = after_purge();
    assert!(c.record(2, KEY).tombstones().is_empty());
    let new = Sibling {
        range: DotRange::single(foreign_dot(1)),
        ..late.clone()
    };
    let delta = Record::from_parts(vec![late.clone(), new], DotSet::new());
    assert!(
        !c.accesses(KEY, |c| c.store_record(2, KEY, &delta))
            .contains(&SNAPSHOT_WRITE)
    );
    c.restart(2, 0);
    assert!(c.record(2, KEY).find(foreign_dot(1)).is_some());
    assert_eq!(c.record(2, KEY).find(late.range.dot), None);
}

#[test]
fn a_record_has_a_snapshot_only_while_it_is_large() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    for (write, items, expected) in [
        (remove(SNAPSHOT_ITEMS_MIN..ITEMS), SNAPSHOT_ITEMS_MIN, 3),
        (remove([0]), SNAPSHOT_ITEMS_MIN - 1, 0),
        (Set.write([0], 0), SNAPSHOT_ITEMS_MIN, 3),
    ] {
        c.write(0, write);
        assert_eq!(c.on_disk(2, KEY).live().len(), items);
        assert_eq!(snapshots(&c), expected);
    }
}

#[test]
fn a_delete_or_an_overwrite_leaves_no_snapshot() {
    let string = run(KEY, &format!("SET {}", "v".repeat(300)));
    for (collection, write) in [(Set, delete(KEY)), (Hash, run(KEY, "DEL")), (Hash, string)] {
        let mut c = collection.hot_cluster(3, no_maintenance());
        c.write(0, write);
        assert_eq!(snapshots(&c), 0);
        assert!(
            c.nodes
                .iter()
                .all(|node| node.record_cache_stats().bytes == 0)
        );
    }
}

#[test]
fn a_bucket_drop_deletes_snapshots_including_orphans() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    lose_record(&c.disks[2], KEY, true);
    c.submit(0, drop_bucket());
    c.run_for(8 * SECOND);
    assert_eq!(snapshots(&c), 0);
}

#[test]
fn a_vnode_move_copies_whole_records_and_deletes_snapshots_including_orphans() {
    for is_orphan in [false, true] {
        let mut c = Set.hot_cluster(4, no_maintenance());
        let [first, _, leaving] = c.primaries(KEY);
        let expected = c.record(first, KEY);
        let staying: Vec<_> = (0..4).filter(|at| *at != leaving).collect();
        if is_orphan {
            lose_record(&c.disks[leaving], KEY, true);
        }
        c.apply(first, layout_of(2, staying.clone(), &[]));
        c.run_for(30 * SECOND);
        assert_eq!(c.versions(first), (2, None));
        assert!(c.all_have(&staying, KEY, &expected));
        assert_eq!(c.rows(leaving, Family::Snapshots), 0);
    }
}

#[test]
fn a_listing_sees_whole_records() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    let page = c.page(
        0,
        ListRequest {
            values: true,
            ..list("", 10)
        },
    );
    let [KeyContent::Crdt(listed)] = &page.contents[..] else {
        panic!("{page:?}")
    };
    assert_eq!(listed.value, c.call(0, get(KEY)).crdt().value);
    // The head now has a tombstone and no value.
    assert!(compacts(&mut c, 0, Set.write(0..ITEMS, 0)));
    assert!(!compacts(&mut c, 0, remove([0])));
    assert_eq!(c.page(0, list("", 10)).keys, [KEY]);
    assert_eq!(c.total("CorruptionDetected"), 0);
}

#[test]
fn a_bootstrap_streams_whole_records() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    let expected = c.record(0, KEY);
    c.start_empty(2);
    c.reconnect(2);
    // Reconciliation must not fill in what the stream has missed.
    c.run_without(5 * SECOND, |e| {
        matches!(e.as_maintenance_reply(), Some(MaintenanceReply::Records(_)))
    });
    assert!(c.event_count(2, "PageStreamed") > 0);
    assert_eq!(c.record(2, KEY), expected);
    assert_eq!(c.rows(2, Family::Snapshots), 1);
}

#[test]
fn a_rebuilt_clock_has_the_dots_of_both_rows() {
    let mut c = Set.hot_cluster(3, no_maintenance());
    c.corrupt_clock(2);
    c.reconnect(2);
    c.run_without(2 * SECOND, is_exchange);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    let clock = c.dot_clock(2);
    assert!(
        c.record(0, KEY)
            .live()
            .iter()
            .all(|item| clock.contains(item.range.dot))
    );
}
