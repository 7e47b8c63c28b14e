//! One item that cannot be read or repaired does not hold up the others: hints, corrupt records,
//! exchanges, expired values, and tombstones.

use quorate_storage::Family;

use crate::harness::*;

#[test]
fn a_corrupt_hint_does_not_hold_up_later_ones() {
    let mut c = Cluster::of(4);
    let keys = keys_where(12, |key| !c.replicas(key).contains(&3));
    c.close_links(2);
    for key in &keys {
        c.store(0, put(key, "v").with(w(3)));
    }
    let hints = c.disks[3].keys(Family::Hints);
    assert_eq!(hints.len(), keys.len());
    for row in [&hints[0], &hints[5]] {
        assert!(c.disks[3].corrupt(Family::Hints, row));
    }
    c.open_links(2);
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 2);
    let has = |c: &Cluster, key: &&String| c.live(2, key) == ["v"];
    assert_eq!(keys.iter().filter(|key| has(&c, key)).count(), 10);
    // The corrupt hints are still there, and are tried again.
    c.disks[3].heal(Family::Hints);
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
    assert!(keys.iter().all(|key| has(&c, &key)));
}

/// One replica is down, so the records that it should have cannot be repaired.
#[test]
fn records_that_cannot_be_repaired_do_not_hold_up_others() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    // Corrupt keys are sorted by partition. The ones that can be repaired are to be the last.
    let nodes = (0..4).filter_map(|down| {
        let keys = keys_where(200, |key| !c.replicas(key).contains(&down));
        let last = keys.iter().max_by_key(|key| c.vnode(key).partition)?;
        Some((c.vnode(last).partition, down, last.clone()))
    });
    let (partition, down, last) = nodes.max().expect("there are keys");
    let at = (down + 1) % 4;
    let keys = (0..).map(|i| format!("other-{i}"));
    let stuck: Vec<String> = keys
        .filter(|key| {
            let replicas = c.replicas(key);
            c.vnode(key).partition < partition && replicas.contains(&down) && replicas.contains(&at)
        })
        .take(40)
        .collect();
    c.quietly(|c| {
        for key in stuck.iter().chain([&last]) {
            c.store(at, put(key, "v").with(w(3)));
        }
    });
    c.disconnect(down);
    for key in stuck.iter().chain([&last]) {
        c.corrupt(at, Family::Records, key);
        c.call(at, get(key).with(r(1)));
    }
    c.run_for(3 * SECOND);
    assert_eq!(c.live(at, &last), ["v"]);
    assert_eq!(c.event_count(at, "CorruptionRepaired"), 1);
    c.reconnect(down);
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(at, "CorruptionRepaired"), 41);
}

/// The other replica of an exchange has a corrupt record, which cannot be repaired while the third
/// replica is down.
#[test]
fn a_corrupt_record_does_not_hold_up_an_exchange() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let keys = sorted(c.keys_of_one_partition(9));
    c.disconnect(2);
    for (i, key) in keys.iter().enumerate() {
        let dot = foreign_dot(i as u64 + 1);
        c.store_record(1, key, &record_with(&[(dot, "old")], &[]));
        let new = foreign_dot(i as u64 + 100);
        c.store_record(0, key, &record_with(&[(new, "new")], &[dot]));
    }
    c.corrupt(1, Family::Records, &keys[4]);
    c.start_exchanges(0, 1);
    c.run_for(3 * SECOND);
    for key in keys.iter().filter(|key| **key != keys[4]) {
        assert_eq!(c.live(1, key), ["new"], "{key}");
    }
    // Such an exchange is not complete, and is repeated.
    assert!(c.event_count(0, "ExchangeInterrupted") > 0);
    c.reconnect(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.live(1, &keys[4]), ["new"]);
}

#[test]
fn a_corrupt_expiry_does_not_stop_the_sweep() {
    sweep_with_a_corrupt_expiry(false);
}

#[test]
fn a_corrupt_block_of_expiries_does_not_stop_the_sweep() {
    sweep_with_a_corrupt_expiry(true);
}

/// `is_block`: whether storage does not know which row is corrupt.
fn sweep_with_a_corrupt_expiry(is_block: bool) {
    let mut c = Cluster::collecting(3);
    for key in ["a", "b", "c"] {
        c.store(0, with_test_ttl(put(key, "v")).with(w(3)));
        c.advance_clocks(SECOND);
    }
    // If one sweep finds an expired value, all replicas delete it.
    for at in 0..3 {
        c.corrupt(at, Family::Expiries, "a");
        if is_block {
            c.disks[at].hide_corrupt_keys();
        }
    }
    for _ in 0..15 {
        c.advance_clocks((TTL + SKEW) / 10);
        c.settle();
    }
    c.run_for(3 * SECOND);
    for at in 0..3 {
        for key in ["b", "c"] {
            assert!(c.has_no_record(at, key), "{key}");
        }
        c.disks[at].heal(Family::Expiries);
        assert_eq!(c.rows(at, Family::Expiries), 1);
    }
}

#[test]
fn a_corrupt_row_of_the_tombstone_index_is_written_again() {
    let mut c = Cluster::at_rest(3, with_gc());
    let keys = c.keys_of_one_partition(5);
    for key in &keys {
        c.store(0, put(key, "v").with(w(3)));
        c.store(0, delete(key).with(w(3)));
    }
    for at in 0..3 {
        c.corrupt(at, Family::Tombstones, &keys[0]);
    }
    c.reboot(1);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(keys.iter().all(|key| c.has_no_record(at, key)));
    }
}

#[test]
fn a_node_starts_with_a_corrupt_block_in_the_tombstone_index() {
    let mut c = Cluster::at_rest(3, with_gc());
    let mut others = (0..).map(|i| format!("other-{i}"));
    let other = others
        .find(|key| c.vnode(key) != c.vnode("k"))
        .expect("a key in another partition");
    for key in ["k", &other] {
        c.store(0, put(key, "v").with(w(3)));
        c.store(0, delete(key).with(w(3)));
    }
    c.corrupt(1, Family::Tombstones, "k");
    c.disks[1].hide_corrupt_keys();
    c.reboot(1);
    c.run_for(5 * SECOND);
    assert!(c.has_no_record(1, &other));
}
