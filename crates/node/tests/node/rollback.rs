//! Disks that have lost state: rolled back to an old copy, with a missing record, or with a corrupt
//! one. A replica never reports lost data as absent, and recovers it from the others.

use quorate_protocol::{DotStatus, ExpirySpec, Header, Response};
use quorate_storage::Family;

use crate::harness::*;

/// Lets time pass until the other nodes know this node's last commit. Call it after a write.
fn await_commit_reports(c: &mut Cluster) {
    c.run_for(3 * SECOND / 2);
}

#[test]
fn a_rolled_back_replica_serves_no_reads_until_recovered() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put("early", "v").with(w(3)));
    let copy = c.disks[2].copy();
    // The write reaches n1 and n2. n0 is down.
    c.disconnect(0);
    c.store(1, put(KEY, "v").with(w(2)));
    // n0 does not receive the write after its return either. But it learns how many commits the
    // others have made.
    c.reconnect(0);
    c.run_without(3 * SECOND / 2, is_exchange);
    c.disconnect(1);
    c.roll_back(2, copy);

    let early = c.call(2, get("early").with(r(1)));
    assert_eq!(early.values(), ["v"], "a read with r=1 is answered");
    let strict = c.submit_within(2, 1_000, get("early").with(r(2)));
    c.run_for(SECOND);
    assert!(
        !matches!(c.response_to(strict), Some(Response::Keys(_))),
        "no other node has confirmed its state yet"
    );

    // n0 reports the lost commits. But n2 cannot recover the value from n0, which never had it.
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 8);
    assert!(c.has_no_record(2, KEY));
    for at in [0, 2] {
        let read = c.submit_within(at, 1_000, get(KEY).with(r(2)));
        c.run_for(SECOND);
        assert_ne!(
            c.response_to(read),
            Some(&absent()),
            "n{at} misses an acknowledged value"
        );
    }

    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    assert_eq!(c.event_count(2, "Recovered"), 8);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.disconnect(1);
    assert_eq!(c.read(0, get(KEY).with(r(2))), ["v"]);

    // The same loss is not reported again after a restart.
    c.reconnect(1);
    await_commit_reports(&mut c);
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
}

#[test]
fn a_new_expiry_shows_no_deleted_value_of_a_rolled_back_coordinator() {
    let mut c = Cluster::collecting(3).comparing_tables();
    c.store(0, put(KEY, "deleted").with(w(3)));
    let copy = c.disks[2].copy();
    c.store(0, delete(KEY).with(w(3)));
    c.run_for(30 * SECOND);
    assert!(c.is_gone(KEY), "it is purged");
    c.store(1, put(KEY, "new").with(w(3)));
    await_commit_reports(&mut c);
    c.roll_back(2, copy);
    c.reconnect(2);
    c.run_without(2 * SECOND, is_exchange);
    c.advance_clocks(SECOND / 100);
    c.settle_without(is_exchange);
    assert_eq!(c.live(2, KEY), ["deleted"]);

    let forwarded = Header {
        forwarded: true,
        ..Header::default()
    };
    let caller = c.submit_as(
        2,
        forwarded,
        expire(ExpirySpec::Ms(ms(HOUR))).with(r(2).return_body()),
    );
    c.settle_without(is_exchange);
    assert_eq!(c.returned_values(caller), ["new"]);
}

/// n2 was rolled back to before a write, and is not connected to any other node yet. n1 is cut off,
/// too.
fn with_a_rolled_back_node() -> Cluster {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let copy = c.disks[2].copy();
    c.store(1, put(KEY, "v").with(w(3)));
    await_commit_reports(&mut c);
    c.disconnect(1);
    c.roll_back(2, copy);
    c
}

/// Until n2 has compared itself with n1, it must not respond to reads that could miss its lost
/// write.
#[test]
fn recovery_continues_after_a_restart() {
    let mut c = with_a_rolled_back_node();
    c.reconnect(2);
    // No exchange has taken place yet.
    c.run_without(2 * SECOND, is_exchange);
    let is_rejected = |c: &mut Cluster| {
        let read = c.submit(0, get(KEY));
        c.run_without(SECOND, is_exchange);
        c.response(read).nothing_happened()
    };
    assert!(is_rejected(&mut c));
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert!(is_rejected(&mut c));
    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert_eq!(c.read(2, get(KEY).with(r(3))), ["v"]);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
}

/// The disk fails, and then the node finds its loss. A failed disk may keep what the node commits
/// afterwards. Regression test for seed 3721 of the simulator's profile `regions`.
#[test]
fn a_loss_that_is_found_after_a_disk_failure_is_not_forgotten() {
    let mut c = with_a_rolled_back_node();
    c.disks[2].fail_next_sync();
    c.call(2, put("other", "v").with(w(1)));
    c.reconnect(2);
    c.settle();
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    c.restart(2, usize::MAX);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 8);
}

#[test]
fn a_rolled_back_node_generates_no_dot_twice() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(2, put(KEY, "a").with(w(3)));
    let copy = c.disks[2].copy();
    c.store(2, put(KEY, "b").with_empty_context().with(w(3)));
    await_commit_reports(&mut c);
    c.roll_back(2, copy);
    c.reconnect(2);
    c.store(2, put(KEY, "c").with_empty_context().with(w(3)));
    c.run_for(3 * SECOND);
    for at in 0..3 {
        let shown = sorted(c.live(at, KEY));
        assert_eq!(shown, ["a", "b", "c"], "n{at}");
    }
}

/// A value was deleted and its tombstone purged, while an old copy of one disk still contained it.
#[test]
fn a_rollback_does_not_restore_deleted_values() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.store(0, put(KEY, "v").with(w(3)));
    c.store(0, put("other", "v").with(w(3)));
    let copy = c.disks[2].copy();
    c.store(0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!(c.is_gone(KEY));
    await_commit_reports(&mut c);
    c.roll_back(2, copy);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.reconnect(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    assert!((0..3).all(|at| c.live(at, KEY).is_empty()));
    c.assert_live(0..3, "other", &["v"]);
    assert_eq!(c.call(2, get(KEY).with(r(3))), absent());
}

/// The old copy contains a value that the others have deleted. Recovery does not finish before a
/// missing-value check has decided about it.
#[test]
fn recovery_waits_for_missing_value_checks() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.store(0, put(KEY, "v").with(w(3)));
    let copy = c.disks[2].copy();
    c.store(0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!(c.is_gone(KEY));
    await_commit_reports(&mut c);
    c.roll_back(2, copy);
    c.reconnect(2);
    c.run_without(3 * SECOND, has_dot_statuses);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert_eq!(
        c.nodes[2].inspect().incomplete_vnodes(),
        1,
        "the others have nothing of this kind"
    );
    let read = c.submit(2, get(KEY).with(r(2)));
    c.settle_without(has_dot_statuses);
    assert_eq!(c.response_to(read), Some(&absent()));
    c.run_for(3 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    assert!(c.live(2, KEY).is_empty());
}

/// All replicas remember that a check has found the value deleted, but the removal has failed.
/// Regression test for seed 179846810101897 of `rollbacks`.
#[test]
fn a_missing_value_check_is_repeated_if_its_removal_fails() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.store(0, put(KEY, "v").with(w(3)));
    let copy = c.disks[2].copy();
    c.store(0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    for failing_reads in [0, 100] {
        assert!(c.is_gone(KEY));
        await_commit_reports(&mut c);
        c.roll_back(2, copy.copy());
        c.reconnect(2);
        c.run_without(3 * SECOND, has_dot_statuses);
        c.disks[2].fail_reads(0, failing_reads);
        c.deliver_all(has_dot_statuses);
        c.disks[2].fail_reads(0, 0);
        assert_eq!(c.live(2, KEY).is_empty(), failing_reads == 0);
        c.run_for(10 * SECOND);
        assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    }
    assert!(c.is_gone(KEY));
}

#[test]
fn a_lost_record_is_restored() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    let dot = c.first_dot(0, KEY);
    c.disconnect(2);
    c.disks[2].crash(usize::MAX);
    lose_record(&c.disks[2], KEY, true);
    c.start(2);
    assert!(c.has_no_record(2, KEY) && c.dot_clock(2).contains(dot));
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert_eq!(c.event_count(2, "ValueRestored"), 1);
    assert_eq!(
        c.event_count(2, "LossDetected"),
        0,
        "its commits are all there"
    );
}

/// One replica has lost a value without noticing. Another one still holds it, but was rolled back
/// to an old copy. The third has never seen it. A tombstone is only purged after all replicas have
/// seen the value. So the value was lost, not deleted. Regression test for seed 9809999, in which
/// the last copy was deleted.
#[test]
fn a_value_that_one_replica_never_saw_is_not_deleted() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.disconnect(2);
    c.store(0, put(KEY, "v").with(w(2)));
    let copy = c.disks[1].copy();
    c.store(0, put("later", "v").with(w(2)));
    await_commit_reports(&mut c);
    lose_record(&c.disks[0], KEY, true);
    c.reboot(0);
    c.roll_back(1, copy);
    c.reconnect(1);
    c.reconnect(2);
    // n2 must not receive the value before the other two have finished.
    c.run_without(2 * SECOND, |e| is_exchange(e) && e.involves(2));
    assert_eq!(c.event_count(1, "LossDetected"), 1);
    assert_eq!(c.live(1, KEY), ["v"]);
    c.run_for(3 * SECOND);
    c.assert_live(0..3, KEY, &["v"]);
}

/// One replica has lost a value without noticing, and the other two have not received it yet. So no
/// replica holds it, but it was not deleted.
#[test]
fn a_value_that_is_still_being_replicated_is_not_deleted() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    c.disconnect(1);
    c.disconnect(2);
    c.store_record(0, KEY, &record);
    lose_record(&c.disks[0], KEY, true);
    c.reboot(0);
    c.reconnect(1);
    c.reconnect(2);
    // The hint is sent again, because its holder received no acknowledgement.
    let hint = c.merge(u64::MAX, KEY, &record);
    c.inject(1, 0, hint);
    c.run_for(SECOND);
    assert!(c.event_count(0, "MissingValueInconclusive") > 0);
    c.store_record_on([1, 2], KEY, &record);
    // A reconnect makes the replicas compare their data.
    c.disconnect(0);
    c.reconnect(0);
    c.run_for(3 * SECOND);
    c.assert_live(0..3, KEY, &["v"]);
}

/// A delete arrives while a lost value is being restored. The delete wins.
#[test]
fn a_delete_during_a_restore_wins() {
    let mut c = Cluster::at_rest(3, with_gc());
    c.store(0, put(KEY, "v").with(w(3)));
    c.disconnect(2);
    c.disks[2].crash(usize::MAX);
    lose_record(&c.disks[2], KEY, true);
    c.start(2);
    c.reconnect(2);
    let dot_statuses = |e: &Envelope| e.to == 2 && has_dot_statuses(e);
    c.run_without(2 * SECOND, dot_statuses);
    assert_eq!(c.in_flight(dot_statuses), 2);
    // The tombstone is purged before the responses of the check arrive. So n2 must remember that it
    // has seen a delete since the check started.
    let deleted = c.submit(0, delete(KEY).with(w(3)));
    c.run_without(2 * SECOND, dot_statuses);
    assert_eq!(c.response_to(deleted), Some(&changed()));
    assert!(c.is_gone(KEY));
    assert_eq!(c.in_flight(dot_statuses), 2);
    c.run_for(SECOND);
    assert_eq!(c.event_count(2, "ValueRestored"), 0);
    assert!(c.live(2, KEY).is_empty());
}

/// The checksum of a record is wrong when the record is read.
#[test]
fn a_corrupt_record_is_not_returned_and_is_repaired() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    c.corrupt(2, Family::Records, KEY);
    c.disconnect(0);
    c.disconnect(1);
    let alone = c.submit_within(2, 500, get(KEY).with(r(1)));
    c.run_for(SECOND);
    let response = c.response_to(alone);
    assert!(!matches!(response, Some(Response::Keys(_))), "{response:?}");
    // A restart does not forget the corruption, and neither do later writes to the key.
    c.restart(2, usize::MAX);
    let alone = c.submit_within(2, 500, get(KEY).with(r(1)));
    c.run_for(SECOND);
    let response = c.response_to(alone);
    assert!(!matches!(response, Some(Response::Keys(_))), "{response:?}");
    c.reconnect(0);
    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert!(c.event_count(2, "CorruptionRepaired") > 0);
    assert_eq!(c.live(2, KEY), ["v"]);
    let record = c.record(0, KEY);
    assert!(c.all_have(&[1, 2], KEY, &record));
    assert_eq!(c.read(2, get(KEY).with(r(3))), ["v"]);
}

/// A bucket is dropped while the repair of a corrupt record is in progress. Regression test for
/// seed 4665496, in which the repaired record was never deleted.
#[test]
fn a_repaired_record_of_a_dropped_bucket_is_deleted() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    c.corrupt(2, Family::Records, KEY);
    let read = c.submit(2, get(KEY).with(r(1)));
    let is_record = |e: &Envelope| e.to == 2 && has_dot_statuses(e);
    c.run_without(2 * SECOND, is_record);
    assert!(c.response_to(read).is_some());
    assert!(c.wire.iter().any(is_record));
    let dropped = c.submit(0, drop_bucket());
    c.run_without(2 * SECOND, is_record);
    assert_matches!(c.response(dropped), Response::Bucket(_));
    c.run_for(3 * SECOND);
    assert!(c.disks[2].keys(Family::Records).is_empty());
}

/// A record is missing, and only its entry in the Merkle tree shows that.
#[test]
fn the_merkle_tree_reveals_a_missing_record() {
    let mut c = Cluster::at_rest(3, scrubbing(no_maintenance()));
    c.store(0, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[2], KEY, false);
    c.run_for(7 * SECOND);
    assert_eq!(c.event_count(2, "CorruptionDetected"), 1);
    assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert!(c.event_count(2, "VnodeScrubbed") >= 8);
    assert_eq!(
        c.event_count(0, "CorruptionDetected") + c.event_count(1, "CorruptionDetected"),
        0
    );
}

/// The scrub has found a missing record, but no other node is up to repair it.
#[test]
fn a_missing_record_is_not_reported_as_absent() {
    let mut c = Cluster::at_rest(3, scrubbing(no_maintenance()));
    c.store(0, put(KEY, "v").with(w(3)));
    c.disconnect(0);
    c.disconnect(1);
    lose_record(&c.disks[2], KEY, false);
    c.run_for(7 * SECOND);
    assert_eq!(c.event_count(2, "CorruptionDetected"), 1);
    for restarted in [false, true] {
        if restarted {
            c.restart(2, usize::MAX);
        }
        let alone = c.submit_within(2, 100, get(KEY).with(r(1)));
        c.run_for(SECOND / 5);
        assert_ne!(c.response_to(alone), Some(&absent()));
    }
}

/// Two of three disks have lost a record: one without noticing, the other because it was rolled
/// back. The replica that was rolled back knows that it has lost state, so it abstains. Otherwise a
/// majority would lack the record, and the last copy would be deleted.
#[test]
fn a_recovering_replica_abstains_from_missing_value_checks() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    let dot = c.first_dot(0, KEY);
    let copy = c.disks[2].copy();
    lose_record(&copy, KEY, true);
    c.store(0, put("later", "v").with(w(3)));
    await_commit_reports(&mut c);
    assert_eq!(c.dot_status(2, 0, dot), Some(DotStatus::Live));

    c.roll_back(2, copy);
    assert!(c.dot_clock(2).contains(dot) && c.has_no_record(2, KEY));
    // At first, the node that still has the record is down.
    c.disconnect(1);
    lose_record(&c.disks[0], KEY, true);
    c.reboot(0);
    c.reconnect(2);
    assert_eq!(
        c.dot_status(2, 0, dot),
        None,
        "it has no report from another node yet"
    );
    c.run_for(SECOND);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.dot_status(0, 2, dot), Some(DotStatus::Missing));
    assert_eq!(c.dot_status(2, 0, dot), Some(DotStatus::Unknown));

    c.reconnect(1);
    c.run_for(5 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    c.assert_live(0..3, KEY, &["v"]);
}

/// A node that has lost state confirms no removal. It may lack the removed value now and receive it
/// again later.
#[test]
fn a_recovering_replica_confirms_no_tombstones() {
    let mut c = Cluster::at_rest(3, with_gc());
    let copy = c.disks[2].copy();
    c.store(0, put(KEY, "v").with(w(3)));
    await_commit_reports(&mut c);
    c.roll_back(2, copy);
    c.reconnect(2);
    // Complete exchanges with one peer are not enough.
    let from_one = |e: &Envelope| is_exchange(e) && e.involves(1);
    c.run_without(SECOND, from_one);
    assert_eq!(c.event_count(2, "LossDetected"), 1);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 8);
    let deleted = c.submit(0, delete(KEY).with(w(3)));
    c.run_without(4 * SECOND, from_one);
    assert_eq!(c.response_to(deleted), Some(&changed()));
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 8);
    for at in [0, 1] {
        assert!(!c.record(at, KEY).tombstones().is_empty(), "n{at}");
    }
    c.run_for(20 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    assert!(c.is_gone(KEY));
}

/// Writes during the recovery succeed, and are not confused with lost data.
#[test]
fn writes_succeed_while_a_node_recovers() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store_record(1, "other", &record_with(&[(foreign_dot(1), "v")], &[]));
    let copy = c.disks[2].copy();
    c.store(0, put(KEY, "old").with(w(3)));
    await_commit_reports(&mut c);
    c.disconnect(1);
    c.roll_back(2, copy);
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 8);
    c.store(0, put("during", "new").with(w(2)));
    assert_eq!(c.live(2, "during"), ["new"]);
    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    assert_eq!(c.live(2, "during"), ["new"]);
    assert_eq!(c.live(2, KEY), ["old"]);
    assert_eq!(c.live(2, "other"), ["v"]);
}

/// A replica has lost its last write and shows the value that this write had replaced. Then the
/// write arrives again, with the removal of the old value. The replica rejects the whole message,
/// including other values in it, until it knows that the write was lost. Then it applies both the
/// new value and the removal.
#[test]
fn a_removal_is_applied_together_with_the_lost_value() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let old = record_with(&[(foreign_dot(1), "old")], &[]);
    let new = record_with(&[(foreign_dot(2), "new")], &[foreign_dot(1)]);
    c.store_record(2, KEY, &record_with(&[(foreign_dot(2), "new")], &[]));
    lose_record(&c.disks[2], KEY, true);
    c.reboot(2);
    c.store_record(2, KEY, &old);
    assert!(c.dot_clock(2).contains(foreign_dot(2)));
    let third = record_with(
        &[(foreign_dot(2), "new"), (foreign_dot(3), "third")],
        &[foreign_dot(1)],
    );
    for record in [&new, &third] {
        let message = c.merge(u64::MAX, KEY, record);
        c.disconnect(0);
        c.disconnect(1);
        c.inject(0, 2, message);
        c.settle();
        assert_eq!(c.live(2, KEY), ["old"]);
    }
    c.store_record(0, KEY, &new);
    c.store_record(1, KEY, &new);
    for at in 0..3 {
        c.reconnect(at);
    }
    c.run_for(3 * SECOND);
    c.assert_live(0..3, KEY, &["new"]);
    assert_eq!(c.event_count(2, "ValueRestored"), 1);
}

/// A restored value comes with the rest of the record that held it. Regression test for seed
/// 4423769: a replica restored a value together with the removals of that record, but without the
/// values that had replaced the removed ones. So a read from it and another replica that had missed
/// both returned neither.
#[test]
fn a_restored_value_comes_with_its_siblings() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "lost").with(w(3)));
    lose_record(&c.disks[2], KEY, true);
    c.reboot(2);
    c.run_without(3 * SECOND / 2, is_exchange);
    let caller = c.submit(0, put(KEY, "replaced").with_empty_context().with(w(3)));
    c.settle_without(is_exchange);
    let seen = c.response(caller).context();
    c.disconnect(2);
    c.store(0, put(KEY, "new").with_context(&seen).with(w(2)));
    c.reconnect(2);

    for _ in 0..400 {
        c.run_for(SECOND / 200);
        let shown = c.live(2, KEY);
        let is_whole = shown.iter().any(|v| v == "replaced" || v == "new");
        assert!(is_whole, "{shown:?}");
    }
    assert_eq!(c.live(2, KEY).len(), 2, "{:?}: {}", c.live(2, KEY), c.log);
    assert!(c.event_count(2, "ValueRestored") > 0);
}

/// A restored value also comes with its removals. Regression test for seeds 9002393 and 9442058.
/// The removals had been lost with the record. So a read from this replica and one that had missed
/// the value returned the value beside the one that it had replaced.
#[test]
fn a_restored_value_comes_with_its_tombstones() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let seen = c.call(0, put(KEY, "old").with(w(3))).context();
    c.disconnect(1);
    c.store(0, put(KEY, "new").with_context(&seen).with(w(2)));
    c.disconnect(2);
    c.disks[2].crash(usize::MAX);
    lose_record(&c.disks[2], KEY, true);
    c.start(2);
    c.reconnect(2);
    // n1 responds to the check, but does not receive the new value yet.
    c.reconnect(1);
    // An exchange with n1 may have started before. It times out after 5 s.
    c.run_without(7 * SECOND, |e| is_exchange(e) && e.involves(1));
    assert_eq!(c.event_count(2, "ValueRestored"), 1);
    assert_eq!(c.live(1, KEY), ["old"]);
    let old = c.first_dot(1, KEY);
    assert!(c.record(2, KEY).tombstones().contains(old));
}

/// A bucket is dropped during a missing-value check. A value that was restored into the old
/// generation would never be deleted. Regression test for seed 9161175.
#[test]
fn nothing_is_restored_into_an_old_generation() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[2], KEY, true);
    c.reboot(2);
    c.run_without(2 * SECOND, has_dot_statuses);
    assert!(
        c.wire.iter().any(has_dot_statuses),
        "a missing-value check is in progress"
    );
    c.submit(0, drop_bucket());
    c.run_without(2 * SECOND, has_dot_statuses);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(2, "ValueRestored"), 0);
    assert_eq!(
        c.nodes[2].inspect().stored_in_generation(BUCKET, 0, KEY),
        None
    );
}
