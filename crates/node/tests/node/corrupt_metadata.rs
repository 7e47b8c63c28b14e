//! Corrupt clocks of vnodes and corrupt entries of Merkle trees. A node rebuilds both from its
//! records and the other replicas.

use quorate_protocol::{DotStatus, Rejection, Response};
use quorate_storage::Family;

use crate::harness::*;

/// A vnode without a clock serves no reads, casts no votes and accepts no writes. It rebuilds the
/// clock from its records and recovers from the others. A deleted value whose tombstone was purged
/// stays deleted.
#[test]
fn a_corrupt_clock_is_rebuilt_and_its_vnode_recovers() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.store(0, put(KEY, "old").with(w(3)));
    let removed = c.first_dot(0, KEY);
    c.store(0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!(c.is_gone(KEY));
    c.store(0, put(KEY, "v").with(w(3)));
    let live = c.first_dot(0, KEY);
    c.corrupt_clock(2);
    assert!(c.nodes[2].inspect().dot_clock_for_key(BUCKET, KEY).is_err());

    c.reconnect(2);
    c.run_without(2 * SECOND, is_exchange);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert!(c.dot_clock(2).contains(live) && !c.dot_clock(2).contains(removed));
    assert!(c.nodes[2].inspect().incomplete_vnodes() > 0);
    assert_eq!(c.dot_status(2, 0, removed), Some(DotStatus::Unknown));

    c.run_for(5 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    // A late copy of the deleted value.
    let late = record_with(&[(removed, "old")], &[]);
    let message = c.merge(u64::MAX, KEY, &late);
    c.inject(0, 2, message);
    c.run_for(2 * SECOND);
    c.assert_live(0..3, KEY, &["v"]);
    // The new clock is on disk, so the loss is not reported again.
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
}

/// Until the clock is rebuilt, the vnode accepts no writes. After a crash, the rebuild starts
/// again.
#[test]
fn a_vnode_without_a_clock_accepts_no_writes() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    let live = c.first_dot(0, KEY);
    c.corrupt_clock(2);
    for _ in 0..2 {
        let rejected = c.submit_within(2, 100, put(KEY, "new").with(w(1)));
        c.settle();
        let rejected = c.rejection(rejected);
        assert_matches!(rejected, Rejection::Recovering(_));
        assert!(rejected.may_succeed_elsewhere());
        assert_eq!(c.live(2, KEY), ["v"]);
        let read = c.submit_within(2, 100, get(KEY).with(r(1)));
        c.settle();
        let response = c.response_to(read);
        assert!(!matches!(response, Some(Response::Keys(_))), "{response:?}");
        assert!(c.nodes[2].inspect().dot_clock_for_key(BUCKET, KEY).is_err());
        c.restart(2, usize::MAX);
    }
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert!(c.dot_clock(2).contains(live));
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    c.store(2, put("other", "v").with(w(3)));
}

#[test]
fn a_fallback_replaces_a_replica_without_a_clock() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    let primaries = c.replicas(KEY);
    let fallback = (0..4).find(|at| !primaries.contains(at)).expect("one more");
    c.store(primaries[0], put(KEY, "v").with(w(3)));
    c.corrupt_clock(primaries[2]);
    c.reconnect(primaries[2]);
    assert_eq!(c.hints(fallback), 0);
    c.store(
        primaries[0],
        put(KEY, "new").with_empty_context().with(w(3)),
    );
    assert_eq!(c.hints(fallback), 1);
    c.run_for(10 * SECOND);
    assert_eq!(c.hints(fallback), 0);
    assert_eq!(c.live(primaries[2], KEY).len(), 2);
}

/// An entry of the Merkle tree is corrupt, but its record is intact. The node rewrites the entry
/// from the record, whether the scrub finds it or the first exchange after a restart.
#[test]
fn a_corrupt_merkle_tree_entry_is_rewritten() {
    for verified in [false, true] {
        let limits = if verified {
            scrubbing(no_maintenance())
        } else {
            no_maintenance()
        };
        let mut c = Cluster::at_rest(3, limits);
        c.store(0, put(KEY, "v").with(w(3)));
        c.corrupt(2, Family::Trees, KEY);
        if verified {
            c.run_for(7 * SECOND);
            assert!(c.event_count(2, "VnodeScrubbed") >= 8);
        } else {
            // The tree in memory is intact. The node reads the corrupt entry after a restart.
            c.reboot(2);
            c.run_for(2 * SECOND);
        }
        assert_eq!(c.event_count(2, "CorruptionDetected"), 1);
        assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
        assert_eq!(c.event_count(2, "ExchangeInterrupted"), 0);
        c.reboot(2);
        c.run_for(2 * SECOND);
        assert_eq!(c.event_count(2, "CorruptionDetected"), 1);
        assert_eq!(c.live(2, KEY), ["v"]);
    }
}

/// The entry is corrupt and its record is missing. The node treats this as a corrupt record, and
/// repairs both from the other replicas.
#[test]
fn a_corrupt_merkle_tree_entry_reveals_a_lost_record() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[2], KEY, false);
    c.corrupt(2, Family::Trees, KEY);
    c.reboot(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
}
