//! Corrupt clocks of vnodes and corrupt entries of Merkle trees. A node rebuilds both from its
//! records and the other replicas.

use quorate_node::Limits;
use quorate_protocol::{Answer, DotStatus, Refusal};
use quorate_storage::Family;

use crate::harness::{
    BUCKET, Cluster, Envelope, With, delete, get, put, r, record_with, refusal, w,
};
use crate::maintenance::{SECOND, calm, is_exchange, with_gc};
use crate::rollback::{KEY, clock, done, dot_statuses, incomplete, lose_record};

/// Corrupts the clock of a key's vnode on a node's disk, and restarts the node. It is not connected
/// to any other node yet.
fn corrupt_clock(c: &mut Cluster, at: usize) {
    c.disconnect(at);
    c.disks[at].crash(usize::MAX);
    let rows = c.disks[at].keys(Family::Vnodes);
    let of_key = c.vnode(KEY).partition.0.to_be_bytes();
    let rows = rows.iter().filter(|row| row.starts_with(&of_key));
    let corrupted = rows.filter(|row| c.disks[at].corrupt(Family::Vnodes, row));
    assert!(corrupted.count() > 0, "{}", c.log);
    c.start(at);
}

/// A vnode without a clock answers no reads, casts no votes and accepts no writes. It rebuilds the
/// clock from its records and recovers from the others. A deleted value whose tombstone was purged
/// stays deleted.
#[test]
fn a_corrupt_clock_is_rebuilt_and_its_vnode_recovers() {
    let mut c = Cluster::at_rest(3, with_gc());
    done(&mut c, 0, put(KEY, "old").with(w(3)));
    let removed = c.record(0, KEY).live()[0].range.dot;
    done(&mut c, 0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, KEY)));
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let live = c.record(0, KEY).live()[0].range.dot;
    corrupt_clock(&mut c, 2);
    assert!(c.nodes[2].clock_of(BUCKET, KEY).is_err());

    c.reconnect(2);
    c.run_without(2 * SECOND, is_exchange);
    assert_eq!(c.counted(2, "LossFound"), 1, "{}", c.log);
    assert!(clock(&c, 2).contains(live) && !clock(&c, 2).contains(removed));
    assert!(incomplete(&mut c, 2) > 0);
    assert_eq!(
        dot_statuses(&mut c, 2, 0, removed),
        Some(vec![DotStatus::Unknown])
    );

    c.run_for(5 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0, "{}", c.log);
    // A late copy of the deleted value.
    let late = record_with(&[(removed, "old")], &[]);
    let message = c.merge(u64::MAX, KEY, &late);
    let (from, to) = (0, 2);
    c.arrive(Envelope { from, to, message });
    c.run_for(2 * SECOND);
    assert!((0..3).all(|at| c.live(at, KEY) == ["v"]), "{}", c.log);
    // The new clock is on disk, so the loss is not reported again.
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(incomplete(&mut c, 2), 0);
}

/// Until the clock is rebuilt, the vnode accepts no writes. After a crash, the rebuild starts
/// again.
#[test]
fn a_vnode_without_a_clock_accepts_no_writes() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let live = c.record(0, KEY).live()[0].range.dot;
    corrupt_clock(&mut c, 2);
    for _ in 0..2 {
        let refused = c.ask_within(2, 100, put(KEY, "new").with(w(1)));
        c.settle();
        let refused = refusal(c.answer_to(refused));
        assert!(matches!(refused, Refusal::Recovering(_)), "{refused:?}");
        assert!(refused.may_succeed_elsewhere());
        assert_eq!(c.live(2, KEY), ["v"]);
        let read = c.ask_within(2, 100, get(KEY).with(r(1)));
        c.settle();
        let answer = c.answer_to(read);
        assert!(!matches!(answer, Some(Answer::Keys(_))), "{answer:?}");
        assert!(c.nodes[2].clock_of(BUCKET, KEY).is_err());
        c.restart(2, usize::MAX);
    }
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert!(clock(&c, 2).contains(live));
    assert_eq!(incomplete(&mut c, 2), 0, "{}", c.log);
    done(&mut c, 2, put("other", "v").with(w(3)));
}

#[test]
fn a_fallback_replaces_a_replica_without_a_clock() {
    let mut c = Cluster::at_rest(4, calm());
    let primaries = c.replicas(KEY);
    let fallback = (0..4).find(|at| !primaries.contains(at)).expect("one more");
    done(&mut c, primaries[0], put(KEY, "v").with(w(3)));
    corrupt_clock(&mut c, primaries[2]);
    c.reconnect(primaries[2]);
    assert_eq!(c.hints(fallback), 0);
    done(
        &mut c,
        primaries[0],
        put(KEY, "new").keeping_all().with(w(3)),
    );
    assert_eq!(c.hints(fallback), 1, "{}", c.log);
    c.run_for(10 * SECOND);
    assert_eq!(c.hints(fallback), 0, "{}", c.log);
    assert_eq!(c.live(primaries[2], KEY).len(), 2);
}

/// An entry of the Merkle tree is corrupt, but its record is intact. The node rewrites the entry
/// from the record, whether the scrub finds it or the first exchange after a restart.
#[test]
fn a_corrupt_merkle_tree_entry_is_rewritten() {
    for verified in [false, true] {
        let limits = Limits {
            scrub_interval: if verified {
                4 * SECOND
            } else {
                calm().scrub_interval
            },
            ..calm()
        };
        let mut c = Cluster::at_rest(3, limits);
        done(&mut c, 0, put(KEY, "v").with(w(3)));
        let rows = c.disks[2].keys(Family::Trees);
        let row = rows.iter().find(|row| row.ends_with(KEY.as_bytes()));
        assert!(c.disks[2].corrupt(Family::Trees, row.expect("it has an entry")));
        if verified {
            c.run_for(7 * SECOND);
            assert!(c.counted(2, "VnodeScrubbed") >= 8, "{}", c.log);
        } else {
            // The tree in memory is intact. The node reads the corrupt entry after a restart.
            c.reboot(2);
            c.run_for(2 * SECOND);
        }
        assert_eq!(c.counted(2, "CorruptionFound"), 1, "{}", c.log);
        assert_eq!(c.counted(2, "CorruptionRepaired"), 1);
        assert_eq!(c.counted(2, "ExchangeBroken"), 0, "{}", c.log);
        c.reboot(2);
        c.run_for(2 * SECOND);
        assert_eq!(c.counted(2, "CorruptionFound"), 1);
        assert_eq!(c.live(2, KEY), ["v"]);
    }
}

/// The entry is corrupt and its record is missing. The node treats this as a corrupt record, and
/// repairs both from the other replicas.
#[test]
fn a_corrupt_merkle_tree_entry_reveals_a_lost_record() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    lose_record(&c, &c.disks[2], KEY, false);
    let rows = c.disks[2].keys(Family::Trees);
    let row = rows.iter().find(|row| row.ends_with(KEY.as_bytes()));
    assert!(c.disks[2].corrupt(Family::Trees, row.expect("it has an entry")));
    c.reboot(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.counted(2, "CorruptionRepaired"), 1, "{}", c.log);
    assert_eq!(c.live(2, KEY), ["v"]);
}
