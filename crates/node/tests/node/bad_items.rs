//! One item that cannot be read or repaired does not hold up the others: hints, corrupt records,
//! exchanges, expired values, and tombstones.

use quorate_storage::Family;

use crate::harness::{Cluster, With, delete, foreign, get, put, r, record_with, w};
use crate::hints::{a_while, all_hints, disconnect, reconnect, stored};
use crate::maintenance::{SECOND, calm, with_gc};
use crate::ttl::{SKEW, TTL, collecting, lasting_ttl, pass, rows};

/// Keys with exactly these replicas, in any order.
fn keys_on(c: &Cluster, replicas: &[usize], count: usize) -> Vec<String> {
    let keys = (0..).map(|i| format!("key-{i}"));
    let is_there = |key: &String| c.replicas(key).iter().all(|node| replicas.contains(node));
    keys.filter(is_there).take(count).collect()
}

/// Corrupts the row of a key on a node's disk.
fn corrupt(c: &Cluster, at: usize, family: Family, key: &str) {
    let rows = c.disks[at].keys(family);
    let mut rows = rows.iter();
    let row = rows.find(|row| row.ends_with(key.as_bytes()));
    assert!(c.disks[at].corrupt(family, row.expect("it has the row")));
}

#[test]
fn a_corrupt_hint_does_not_hold_up_later_ones() {
    let mut c = Cluster::of(4);
    let keys = keys_on(&c, &[0, 1, 2], 12);
    disconnect(&mut c, 2);
    for key in &keys {
        assert!(stored(&mut c, 0, put(key, "v").with(w(3))));
    }
    let hints = c.disks[3].keys(Family::Hints);
    assert_eq!(hints.len(), keys.len());
    for row in [&hints[0], &hints[5]] {
        assert!(c.disks[3].corrupt(Family::Hints, row));
    }
    reconnect(&mut c, 2);
    a_while(&mut c);
    assert_eq!(all_hints(&c), 2, "{}", c.log);
    let has = |c: &Cluster, key: &&String| c.live(2, key) == ["v"];
    assert_eq!(keys.iter().filter(|key| has(&c, key)).count(), 10);
    // The corrupt hints are still there, and are tried again.
    c.disks[3].heal(Family::Hints);
    a_while(&mut c);
    assert_eq!(all_hints(&c), 0, "{}", c.log);
    assert!(keys.iter().all(|key| has(&c, &key)));
}

/// One replica is down, so the records that it should have cannot be repaired.
#[test]
fn records_that_cannot_be_repaired_do_not_hold_up_others() {
    let mut c = Cluster::at_rest(4, calm());
    // Corrupt keys are sorted by partition. The ones that can be repaired are to be the last.
    let nodes = (0..4).filter_map(|down| {
        let replicas: Vec<usize> = (0..4).filter(|node| *node != down).collect();
        let keys = keys_on(&c, &replicas, 200);
        let last = keys.iter().max_by_key(|key| c.vnode(key).partition)?;
        Some((c.vnode(last).partition, down, last.clone()))
    });
    let (partition, down, last) = nodes.max().expect("there are keys");
    let at = (down + 1) % 4;
    let keys = (0..).map(|i| format!("other-{i}"));
    let stuck = keys.filter(|key| {
        let replicas = c.replicas(key);
        c.vnode(key).partition < partition && replicas.contains(&down) && replicas.contains(&at)
    });
    let stuck: Vec<String> = stuck.take(40).collect();
    c.quietly(|c| {
        for key in stuck.iter().chain([&last]) {
            c.ask(at, put(key, "v").with(w(3)));
            c.settle();
        }
    });
    c.disconnect(down);
    for key in stuck.iter().chain([&last]) {
        corrupt(&c, at, Family::Records, key);
        c.ask(at, get(key).with(r(1)));
        c.settle();
    }
    c.run_for(3 * SECOND);
    assert_eq!(c.live(at, &last), ["v"], "{}", c.log);
    assert_eq!(c.counted(at, "CorruptionRepaired"), 1, "{}", c.log);
    c.reconnect(down);
    c.run_for(3 * SECOND);
    assert_eq!(c.counted(at, "CorruptionRepaired"), 41, "{}", c.log);
}

/// The other replica of an exchange has a corrupt record, which cannot be repaired while the third
/// replica is down.
#[test]
fn a_corrupt_record_does_not_hold_up_an_exchange() {
    let mut c = Cluster::at_rest(3, calm());
    let partition = c.vnode("key-0").partition;
    let keys = (0..).map(|i| format!("key-{i}"));
    let keys = keys.filter(|key| c.vnode(key).partition == partition);
    let mut keys: Vec<String> = keys.take(9).collect();
    keys.sort_unstable();
    c.disconnect(2);
    for (i, key) in keys.iter().enumerate() {
        let dot = foreign(i as u64 + 1);
        c.store_record(1, key, &record_with(&[(dot, "old")], &[]));
        let new = foreign(i as u64 + 100);
        c.store_record(0, key, &record_with(&[(new, "new")], &[dot]));
    }
    corrupt(&c, 1, Family::Records, &keys[4]);
    c.start_exchanges(0, 1);
    c.run_for(3 * SECOND);
    for key in keys.iter().filter(|key| **key != keys[4]) {
        assert_eq!(c.live(1, key), ["new"], "{key}: {}", c.log);
    }
    // Such an exchange is not complete, and is repeated.
    assert!(c.counted(0, "ExchangeBroken") > 0, "{}", c.log);
    c.reconnect(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.live(1, &keys[4]), ["new"], "{}", c.log);
}

#[test]
fn a_corrupt_deadline_does_not_stop_the_sweep() {
    sweep_with_a_corrupt_deadline(false);
}

#[test]
fn a_corrupt_block_of_deadlines_does_not_stop_the_sweep() {
    sweep_with_a_corrupt_deadline(true);
}

/// `is_block`: whether storage does not know which row is corrupt.
fn sweep_with_a_corrupt_deadline(is_block: bool) {
    let mut c = collecting(3);
    for key in ["a", "b", "c"] {
        assert!(stored(&mut c, 0, lasting_ttl(put(key, "v")).with(w(3))));
        pass(&mut c, SECOND);
    }
    // If one sweep finds an expired value, all replicas delete it.
    for at in 0..3 {
        corrupt(&c, at, Family::Deadlines, "a");
        if is_block {
            c.disks[at].hide_corrupt_keys();
        }
    }
    for _ in 0..15 {
        pass(&mut c, (TTL + SKEW) / 10);
        c.settle();
    }
    c.run_for(3 * SECOND);
    for at in 0..3 {
        for key in ["b", "c"] {
            assert!(c.has_nothing(at, key), "{key}: {}", c.log);
        }
        c.disks[at].heal(Family::Deadlines);
        assert_eq!(rows(&c, at), 1);
    }
}

#[test]
fn a_corrupt_row_of_the_tombstone_index_is_written_again() {
    let mut c = Cluster::at_rest(3, with_gc());
    let partition = c.vnode("key-0").partition;
    let keys = (0..).map(|i| format!("key-{i}"));
    let keys = keys.filter(|key| c.vnode(key).partition == partition);
    let keys: Vec<String> = keys.take(5).collect();
    for key in &keys {
        assert!(stored(&mut c, 0, put(key, "v").with(w(3))));
        assert!(stored(&mut c, 0, delete(key).with(w(3))));
    }
    for at in 0..3 {
        corrupt(&c, at, Family::Tombstones, &keys[0]);
    }
    c.reboot(1);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(keys.iter().all(|key| c.has_nothing(at, key)), "{}", c.log);
    }
}

#[test]
fn a_node_starts_with_a_corrupt_block_in_the_tombstone_index() {
    let mut c = Cluster::at_rest(3, with_gc());
    let mut others = (0..).map(|i| format!("other-{i}"));
    let other = others.find(|key| c.vnode(key) != c.vnode("k"));
    let other = other.expect("a key in another partition");
    for key in ["k", &other] {
        assert!(stored(&mut c, 0, put(key, "v").with(w(3))));
        assert!(stored(&mut c, 0, delete(key).with(w(3))));
    }
    corrupt(&c, 1, Family::Tombstones, "k");
    c.disks[1].hide_corrupt_keys();
    c.reboot(1);
    c.run_for(5 * SECOND);
    assert!(c.has_nothing(1, &other), "{}", c.log);
}
