//! Disks that have lost state: rolled back to an old copy, with a missing record, or with a corrupt
//! one. A replica never reports lost data as absent, and recovers it from the others.

use quorate_causal::DotSet;
use quorate_node::{Input, Limits};
use quorate_protocol::{
    Answer, BucketAction, BucketId, BucketRequest, DotStatus, DotStatusRequest, Lifetime,
    MaintenanceReply, MaintenanceRequest, Message, Options, ReplicaReply, ReplicaRequest, Request,
    RequestId,
};
use quorate_ring::NodeId;
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use crate::deadlines::{HOUR, expire, ms};
use crate::harness::{
    BUCKET, Cluster, Envelope, With, absent, changed, delete, foreign, get, is_written,
    nothing_happened, put, r, record_with, w,
};
use crate::maintenance::{SECOND, calm, has_dot_statuses, is_exchange, with_gc};
use crate::ttl::{collecting, pass};

pub(crate) const KEY: &str = "k";

pub(crate) fn done(c: &mut Cluster, at: usize, request: Request) {
    let caller = c.ask(at, request);
    c.settle();
    let answer = c.answer_to(caller);
    assert!(answer.is_some_and(is_written), "{answer:?}");
}

/// Lets time pass until the other nodes know this node's last commit. Call it after a write.
fn await_commit_reports(c: &mut Cluster) {
    c.run_for(3 * SECOND / 2);
}

/// Rolls a node's disk back to an old copy, and restarts the node. It is not connected to any other
/// node yet.
fn roll_back(c: &mut Cluster, at: usize, copy: MemoryDisk) {
    c.disconnect(at);
    c.disks[at].crash(0);
    c.disks[at] = copy;
    c.start(at);
}

/// Removes a key's record from a disk. With `entry_too`, also removes its entry in the Merkle tree,
/// so that nothing tells of the loss.
pub(crate) fn lose_record(c: &Cluster, disk: &MemoryDisk, key: &str, entry_too: bool) {
    for (family, lose) in [(Family::Records, true), (Family::Trees, entry_too)] {
        let rows = disk.keys(family);
        let row = rows.iter().find(|row| row.ends_with(key.as_bytes()));
        let row = row.unwrap_or_else(|| panic!("there is no {family:?} of {key}: {}", c.log));
        assert!(!lose || disk.lose(family, row));
    }
}

pub(crate) fn clock(c: &Cluster, at: usize) -> DotSet {
    c.nodes[at].clock_of(BUCKET, KEY).expect("a sound disk")
}

pub(crate) fn incomplete(c: &mut Cluster, at: usize) -> usize {
    c.nodes[at].incomplete_vnodes()
}

#[test]
fn a_rolled_back_replica_answers_no_reads_until_recovered() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put("early", "v").with(w(3)));
    let copy = c.disks[2].copy();
    // The write reaches n1 and n2. n0 is down.
    c.disconnect(0);
    done(&mut c, 1, put(KEY, "v").with(w(2)));
    // n0 does not receive the write after its return either. But it learns how many commits the
    // others have made.
    c.reconnect(0);
    c.run_without(3 * SECOND / 2, is_exchange);
    c.disconnect(1);
    roll_back(&mut c, 2, copy);

    let early = c.ask(2, get("early").with(r(1)));
    c.settle();
    assert_eq!(c.shown(early), ["v"], "a read with r=1 is answered");
    let strict = c.ask_within(2, 1_000, get("early").with(r(2)));
    c.run_for(SECOND);
    assert!(
        !matches!(c.answer_to(strict), Some(Answer::Keys(_))),
        "no other node has confirmed its state yet"
    );

    // n0 reports the lost commits. But n2 cannot recover the value from n0, which never had it.
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.counted(2, "LossFound"), 1, "{}", c.log);
    assert_eq!(incomplete(&mut c, 2), 8);
    assert!(c.has_nothing(2, KEY));
    for at in [0, 2] {
        let read = c.ask_within(at, 1_000, get(KEY).with(r(2)));
        c.run_for(SECOND);
        assert_ne!(
            c.answer_to(read),
            Some(&absent()),
            "n{at} misses an acknowledged value"
        );
    }

    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0);
    assert_eq!(c.counted(2, "Recovered"), 8);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.disconnect(1);
    let read = c.ask(0, get(KEY).with(r(2)));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);

    // The same loss is not reported again after a restart.
    c.reconnect(1);
    await_commit_reports(&mut c);
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(incomplete(&mut c, 2), 0);
}

#[test]
fn a_new_deadline_shows_no_deleted_value_of_a_rolled_back_coordinator() {
    let mut c = collecting(3);
    done(&mut c, 0, put(KEY, "deleted").with(w(3)));
    let copy = c.disks[2].copy();
    done(&mut c, 0, delete(KEY).with(w(3)));
    c.run_for(30 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, KEY)), "it is purged");
    done(&mut c, 1, put(KEY, "new").with(w(3)));
    await_commit_reports(&mut c);
    roll_back(&mut c, 2, copy);
    c.reconnect(2);
    c.run_without(2 * SECOND, is_exchange);
    pass(&mut c, SECOND / 100);
    c.settle_without(&mut is_exchange);
    assert_eq!(c.live(2, KEY), ["deleted"]);

    let options = Options {
        return_body: true,
        ..r(2)
    };
    let caller = c.ask(2, expire(Lifetime::Ms(ms(HOUR))).with(options));
    c.settle_without(&mut is_exchange);
    assert_eq!(c.shown(caller), ["new"]);
}

/// n2 was rolled back to before a write, and is not connected to any other node yet. n1 is cut off,
/// too.
fn with_a_rolled_back_node() -> Cluster {
    let mut c = Cluster::at_rest(3, calm());
    let copy = c.disks[2].copy();
    done(&mut c, 1, put(KEY, "v").with(w(3)));
    await_commit_reports(&mut c);
    c.disconnect(1);
    roll_back(&mut c, 2, copy);
    c
}

/// Until n2 has compared itself with n1, it must not answer reads that could miss its lost write.
#[test]
fn recovery_continues_after_a_restart() {
    let mut c = with_a_rolled_back_node();
    c.reconnect(2);
    // No exchange has taken place yet.
    c.run_without(2 * SECOND, is_exchange);
    let is_refused = |c: &mut Cluster| {
        let read = c.ask(0, get(KEY));
        c.run_without(SECOND, is_exchange);
        c.answer_to(read).is_some_and(nothing_happened)
    };
    assert!(is_refused(&mut c));
    c.reboot(2);
    c.run_for(2 * SECOND);
    assert!(is_refused(&mut c));
    c.reconnect(1);
    c.run_for(3 * SECOND);
    let read = c.ask(2, get(KEY).with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    assert_eq!(c.counted(2, "LossFound"), 1);
}

/// The disk fails, and then the node finds its loss. A failed disk may keep what the node commits
/// afterwards. Regression test for seed 3721 of the simulator's profile `regions`.
#[test]
fn a_loss_that_is_found_after_a_disk_failure_is_not_forgotten() {
    let mut c = with_a_rolled_back_node();
    c.disks[2].fail_next_sync();
    c.ask(2, put("other", "v").with(w(1)));
    c.settle();
    c.reconnect(2);
    c.settle();
    assert_eq!(c.counted(2, "LossFound"), 1, "{}", c.log);
    c.restart(2, usize::MAX);
    assert_eq!(incomplete(&mut c, 2), 8, "{}", c.log);
}

#[test]
fn a_rolled_back_node_generates_no_dot_twice() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 2, put(KEY, "a").with(w(3)));
    let copy = c.disks[2].copy();
    done(&mut c, 2, put(KEY, "b").keeping_all().with(w(3)));
    await_commit_reports(&mut c);
    roll_back(&mut c, 2, copy);
    c.reconnect(2);
    done(&mut c, 2, put(KEY, "c").keeping_all().with(w(3)));
    c.run_for(3 * SECOND);
    for at in 0..3 {
        let mut shown = c.live(at, KEY);
        shown.sort();
        assert_eq!(shown, ["a", "b", "c"], "n{at}");
    }
}

/// A value was deleted and its tombstone purged, while an old copy of one disk still contained it.
#[test]
fn a_rollback_does_not_restore_deleted_values() {
    let mut c = Cluster::at_rest(3, with_gc());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    done(&mut c, 0, put("other", "v").with(w(3)));
    let copy = c.disks[2].copy();
    done(&mut c, 0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, KEY)));
    await_commit_reports(&mut c);
    roll_back(&mut c, 2, copy);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.reconnect(2);
    c.run_for(3 * SECOND);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(incomplete(&mut c, 2), 0);
    assert!((0..3).all(|at| c.live(at, KEY).is_empty()), "{}", c.log);
    assert!((0..3).all(|at| c.live(at, "other") == ["v"]));
    let read = c.ask(2, get(KEY).with(r(3)));
    c.settle();
    assert_eq!(c.answer_to(read), Some(&absent()));
}

/// The old copy contains a value that the others have deleted. Recovery does not finish before a
/// missing-value check has decided about it.
#[test]
fn recovery_waits_for_missing_value_checks() {
    let mut c = Cluster::at_rest(3, with_gc());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let copy = c.disks[2].copy();
    done(&mut c, 0, delete(KEY).with(w(3)));
    c.run_for(2 * SECOND);
    assert!((0..3).all(|at| c.has_nothing(at, KEY)));
    await_commit_reports(&mut c);
    roll_back(&mut c, 2, copy);
    c.reconnect(2);
    c.run_without(3 * SECOND, has_dot_statuses);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert_eq!(
        incomplete(&mut c, 2),
        1,
        "the others have nothing of this kind"
    );
    let read = c.ask(2, get(KEY).with(r(2)));
    c.settle_without(&mut has_dot_statuses);
    assert_eq!(c.answer_to(read), Some(&absent()));
    c.run_for(3 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0);
    assert!(c.live(2, KEY).is_empty());
}

#[test]
fn a_lost_record_is_restored() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let dot = c.record(0, KEY).live()[0].range.dot;
    c.disconnect(2);
    let disk = c.disks[2].clone();
    disk.crash(usize::MAX);
    lose_record(&c, &disk, KEY, true);
    c.start(2);
    assert!(c.has_nothing(2, KEY) && clock(&c, 2).contains(dot));
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert_eq!(c.counted(2, "ValueRestored"), 1);
    assert_eq!(c.counted(2, "LossFound"), 0, "its commits are all there");
}

/// One replica has lost a value without noticing. Another one still holds it, but was rolled back
/// to an old copy. The third has never seen it. A tombstone is only purged after all replicas have
/// seen the value. So the value was lost, not deleted. Regression test for seed 9809999, in which
/// the last copy was deleted.
#[test]
fn a_value_that_one_replica_never_saw_is_not_deleted() {
    let mut c = Cluster::at_rest(3, calm());
    c.disconnect(2);
    done(&mut c, 0, put(KEY, "v").with(w(2)));
    let copy = c.disks[1].copy();
    done(&mut c, 0, put("later", "v").with(w(2)));
    await_commit_reports(&mut c);
    let disk = c.disks[0].clone();
    lose_record(&c, &disk, KEY, true);
    c.reboot(0);
    roll_back(&mut c, 1, copy);
    c.reconnect(1);
    c.reconnect(2);
    // n2 must not receive the value before the other two have finished.
    c.run_without(2 * SECOND, |e| is_exchange(e) && (e.from == 2 || e.to == 2));
    assert_eq!(c.counted(1, "LossFound"), 1, "{}", c.log);
    assert_eq!(c.live(1, KEY), ["v"]);
    c.run_for(3 * SECOND);
    for at in 0..3 {
        assert_eq!(c.live(at, KEY), ["v"], "n{at}: {}", c.log);
    }
}

/// One replica has lost a value without noticing, and the other two have not received it yet. So no
/// replica holds it, but it was not deleted.
#[test]
fn a_value_that_is_still_being_replicated_is_not_deleted() {
    let mut c = Cluster::at_rest(3, calm());
    let record = record_with(&[(foreign(1), "v")], &[]);
    c.disconnect(1);
    c.disconnect(2);
    c.store_record(0, KEY, &record);
    let disk = c.disks[0].clone();
    lose_record(&c, &disk, KEY, true);
    c.reboot(0);
    c.reconnect(1);
    c.reconnect(2);
    // The hint is sent again, because its holder received no acknowledgement.
    let hint = c.merge(u64::MAX, KEY, &record);
    c.input(0, Input::Message(NodeId(1), hint));
    c.run_for(SECOND);
    assert!(c.counted(0, "MissingValueInconclusive") > 0, "{}", c.log);
    for at in [1, 2] {
        c.store_record(at, KEY, &record);
    }
    // A reconnect makes the replicas compare their data.
    c.disconnect(0);
    c.reconnect(0);
    c.run_for(3 * SECOND);
    for at in 0..3 {
        assert_eq!(c.live(at, KEY), ["v"], "n{at}: {}", c.log);
    }
}

/// A delete arrives while a lost value is being restored. The delete wins.
#[test]
fn a_delete_during_a_restore_wins() {
    let mut c = Cluster::at_rest(3, with_gc());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    c.disconnect(2);
    let disk = c.disks[2].clone();
    disk.crash(usize::MAX);
    lose_record(&c, &disk, KEY, true);
    c.start(2);
    c.reconnect(2);
    let dot_statuses = |e: &Envelope| e.to == 2 && has_dot_statuses(e);
    c.run_without(2 * SECOND, dot_statuses);
    assert_eq!(c.wire.iter().filter(|e| dot_statuses(e)).count(), 2);
    // The tombstone is purged before the answers of the check arrive. So n2 must remember that it
    // has seen a delete since the check started.
    let deleted = c.ask(0, delete(KEY).with(w(3)));
    c.run_without(2 * SECOND, dot_statuses);
    assert_eq!(c.answer_to(deleted), Some(&changed()));
    assert!((0..3).all(|at| c.has_nothing(at, KEY)), "{}", c.log);
    assert_eq!(c.wire.iter().filter(|e| dot_statuses(e)).count(), 2);
    c.run_for(SECOND);
    assert_eq!(c.counted(2, "ValueRestored"), 0);
    assert!(c.live(2, KEY).is_empty());
}

/// The checksum of a record is wrong when the record is read.
#[test]
fn a_corrupt_record_is_not_returned_and_is_repaired() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let rows = c.disks[2].keys(Family::Records);
    let row = rows.iter().find(|row| row.ends_with(KEY.as_bytes()));
    assert!(c.disks[2].corrupt(Family::Records, row.expect("it was stored")));
    c.disconnect(0);
    c.disconnect(1);
    let alone = c.ask_within(2, 500, get(KEY).with(r(1)));
    c.run_for(SECOND);
    let answer = c.answer_to(alone);
    assert!(!matches!(answer, Some(Answer::Keys(_))), "{answer:?}");
    // A restart does not forget the corruption, and neither do later writes to the key.
    c.restart(2, usize::MAX);
    let alone = c.ask_within(2, 500, get(KEY).with(r(1)));
    c.run_for(SECOND);
    let answer = c.answer_to(alone);
    assert!(!matches!(answer, Some(Answer::Keys(_))), "{answer:?}");
    c.reconnect(0);
    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert!(c.counted(2, "CorruptionRepaired") > 0, "{}", c.log);
    assert_eq!(c.live(2, KEY), ["v"]);
    let record = c.record(0, KEY);
    assert!(c.all_have(&[1, 2], KEY, &record));
    let whole = c.ask(2, get(KEY).with(r(3)));
    c.settle();
    assert_eq!(c.shown(whole), ["v"]);
}

/// A bucket is dropped while the repair of a corrupt record is in progress. Regression test for
/// seed 4665496, in which the repaired record was never deleted.
#[test]
fn a_repaired_record_of_a_dropped_bucket_is_deleted() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let rows = c.disks[2].keys(Family::Records);
    let row = rows.iter().find(|row| row.ends_with(KEY.as_bytes()));
    assert!(c.disks[2].corrupt(Family::Records, row.expect("it was stored")));
    let read = c.ask(2, get(KEY).with(r(1)));
    let is_record = |e: &Envelope| {
        let Message::Reply(_, ReplicaReply::Maintenance(reply)) = &e.message else {
            return false;
        };
        matches!(**reply, MaintenanceReply::DotStatuses(_)) && e.to == 2
    };
    c.run_without(2 * SECOND, is_record);
    assert!(c.answer_to(read).is_some(), "{}", c.log);
    assert!(c.wire.iter().any(is_record), "{}", c.log);
    let dropped = c.ask(
        0,
        Request::Bucket(BucketRequest {
            bucket: BUCKET.to_owned(),
            action: BucketAction::Drop,
        }),
    );
    c.run_without(2 * SECOND, is_record);
    assert!(
        matches!(c.answer_to(dropped), Some(Answer::Bucket(_))),
        "{}",
        c.log
    );
    c.run_for(3 * SECOND);
    assert!(c.disks[2].keys(Family::Records).is_empty(), "{}", c.log);
}

/// A record is missing, and only its entry in the Merkle tree shows that.
#[test]
fn the_merkle_tree_reveals_a_missing_record() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..calm()
    };
    let mut c = Cluster::at_rest(3, limits);
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let disk = c.disks[2].clone();
    lose_record(&c, &disk, KEY, false);
    c.run_for(7 * SECOND);
    assert_eq!(c.counted(2, "CorruptionFound"), 1, "{}", c.log);
    assert_eq!(c.counted(2, "CorruptionRepaired"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
    assert!(c.counted(2, "VnodeScrubbed") >= 8);
    assert_eq!(
        c.counted(0, "CorruptionFound") + c.counted(1, "CorruptionFound"),
        0
    );
}

/// The scrub has found a missing record, but no other node is up to repair it.
#[test]
fn a_missing_record_is_not_reported_as_absent() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..calm()
    };
    let mut c = Cluster::at_rest(3, limits);
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    c.disconnect(0);
    c.disconnect(1);
    let disk = c.disks[2].clone();
    lose_record(&c, &disk, KEY, false);
    c.run_for(7 * SECOND);
    assert_eq!(c.counted(2, "CorruptionFound"), 1);
    for restarted in [false, true] {
        if restarted {
            c.restart(2, usize::MAX);
        }
        let alone = c.ask_within(2, 100, get(KEY).with(r(1)));
        c.run_for(SECOND / 5);
        assert_ne!(c.answer_to(alone), Some(&absent()));
    }
}

/// Asks a node what it knows of these dots.
pub(crate) fn dot_statuses(
    c: &mut Cluster,
    of: usize,
    by: usize,
    dot: quorate_causal::Dot,
) -> Option<Vec<DotStatus>> {
    let asked = DotStatusRequest {
        vnode: c.vnode(KEY),
        bucket: BucketId::new(BUCKET, 0),
        key: KEY.into(),
        dots: vec![(dot.actor.0, dot.counter)],
    };
    let request = ReplicaRequest::Maintenance(Box::new(MaintenanceRequest::DotStatuses(asked)));
    let id = RequestId(u64::MAX);
    let header = c.header();
    c.arrive(Envelope {
        from: by,
        to: of,
        message: Message::Replica(id, header, request),
    });
    c.sync(of);
    let at = c.wire.iter().position(|e| match &e.message {
        Message::Reply(reply, _) => *reply == id,
        _ => false,
    });
    match c.wire.remove(at.expect("it answers")).message {
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => match *reply {
            MaintenanceReply::DotStatuses(told) => Some(told.statuses),
            other => panic!("{other:?}"),
        },
        _ => None,
    }
}

/// Two of three disks have lost a record: one without noticing, the other because it was rolled
/// back. The replica that was rolled back knows that it has lost state, so it abstains. Otherwise a
/// majority would lack the record, and the last copy would be deleted.
#[test]
fn a_recovering_replica_abstains_from_missing_value_checks() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    let dot = c.record(0, KEY).live()[0].range.dot;
    let copy = c.disks[2].copy();
    lose_record(&c, &copy, KEY, true);
    done(&mut c, 0, put("later", "v").with(w(3)));
    await_commit_reports(&mut c);
    assert_eq!(dot_statuses(&mut c, 2, 0, dot), Some(vec![DotStatus::Live]));

    roll_back(&mut c, 2, copy);
    assert!(clock(&c, 2).contains(dot) && c.has_nothing(2, KEY));
    // At first, the node that still has the record is down.
    c.disconnect(1);
    let disk = c.disks[0].clone();
    lose_record(&c, &disk, KEY, true);
    c.reboot(0);
    c.reconnect(2);
    assert_eq!(
        dot_statuses(&mut c, 2, 0, dot),
        None,
        "it has no report from another node yet"
    );
    c.run_for(SECOND);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(
        dot_statuses(&mut c, 0, 2, dot),
        Some(vec![DotStatus::Missing])
    );
    assert_eq!(
        dot_statuses(&mut c, 2, 0, dot),
        Some(vec![DotStatus::Unknown])
    );

    c.reconnect(1);
    c.run_for(5 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0);
    for at in 0..3 {
        assert_eq!(c.live(at, KEY), ["v"], "n{at}");
    }
}

/// A node that has lost state confirms no removal. It may lack the removed value now and receive it
/// again later.
#[test]
fn a_recovering_replica_confirms_no_tombstones() {
    let mut c = Cluster::at_rest(3, with_gc());
    let copy = c.disks[2].copy();
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    await_commit_reports(&mut c);
    roll_back(&mut c, 2, copy);
    c.reconnect(2);
    // Complete exchanges with one peer are not enough.
    let from_one = |e: &Envelope| is_exchange(e) && (e.from == 1 || e.to == 1);
    c.run_without(SECOND, from_one);
    assert_eq!(c.counted(2, "LossFound"), 1);
    assert_eq!(incomplete(&mut c, 2), 8);
    let deleted = c.ask(0, delete(KEY).with(w(3)));
    c.run_without(4 * SECOND, from_one);
    assert_eq!(c.answer_to(deleted), Some(&changed()));
    assert_eq!(incomplete(&mut c, 2), 8);
    for at in [0, 1] {
        assert!(
            !c.record(at, KEY).tombstones().is_empty(),
            "n{at}: {}",
            c.log
        );
    }
    c.run_for(20 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0);
    assert!((0..3).all(|at| c.has_nothing(at, KEY)), "{}", c.log);
}

/// Writes during the recovery succeed, and are not confused with lost data.
#[test]
fn writes_succeed_while_a_node_recovers() {
    let mut c = Cluster::at_rest(3, calm());
    c.store_record(1, "other", &record_with(&[(foreign(1), "v")], &[]));
    let copy = c.disks[2].copy();
    done(&mut c, 0, put(KEY, "old").with(w(3)));
    await_commit_reports(&mut c);
    c.disconnect(1);
    roll_back(&mut c, 2, copy);
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 8);
    done(&mut c, 0, put("during", "new").with(w(2)));
    assert_eq!(c.live(2, "during"), ["new"]);
    c.reconnect(1);
    c.run_for(3 * SECOND);
    assert_eq!(incomplete(&mut c, 2), 0);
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
    let mut c = Cluster::at_rest(3, calm());
    let old = record_with(&[(foreign(1), "old")], &[]);
    let new = record_with(&[(foreign(2), "new")], &[foreign(1)]);
    c.store_record(2, KEY, &record_with(&[(foreign(2), "new")], &[]));
    lose_record(&c, &c.disks[2].clone(), KEY, true);
    c.reboot(2);
    c.store_record(2, KEY, &old);
    assert!(clock(&c, 2).contains(foreign(2)));
    let third = record_with(&[(foreign(2), "new"), (foreign(3), "third")], &[foreign(1)]);
    for record in [&new, &third] {
        let message = c.merge(u64::MAX, KEY, record);
        let (from, to) = (0, 2);
        c.disconnect(0);
        c.disconnect(1);
        c.arrive(Envelope { from, to, message });
        c.settle();
        assert_eq!(c.live(2, KEY), ["old"]);
    }
    c.store_record(0, KEY, &new);
    c.store_record(1, KEY, &new);
    for at in 0..3 {
        c.reconnect(at);
    }
    c.run_for(3 * SECOND);
    for at in 0..3 {
        assert_eq!(c.live(at, KEY), ["new"], "n{at}");
    }
    assert_eq!(c.counted(2, "ValueRestored"), 1);
}

/// A restored value comes with the rest of the record that held it. Regression test for seed
/// 4423769: a replica restored a value together with the removals of that record, but without the
/// values that had replaced the removed ones. So a read from it and another replica that had missed
/// both returned neither.
#[test]
fn a_restored_value_comes_with_its_siblings() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "lost").with(w(3)));
    lose_record(&c, &c.disks[2], KEY, true);
    c.reboot(2);
    c.run_without(3 * SECOND / 2, is_exchange);
    let caller = c.ask(0, put(KEY, "replaced").keeping_all().with(w(3)));
    c.settle_without(&mut is_exchange);
    let seen = c.context_of(caller);
    c.disconnect(2);
    done(&mut c, 0, put(KEY, "new").having_seen(&seen).with(w(2)));
    c.reconnect(2);
    let shows = |c: &Cluster| {
        let record = c.record(2, KEY);
        let values = record.live().iter();
        let values = values.map(|s| quorate_protocol::decode_value(&s.payload).expect("a value"));
        let values = values.map(|v| String::from_utf8_lossy(&v.data).into_owned());
        values.collect::<Vec<_>>()
    };
    for _ in 0..400 {
        c.run_for(SECOND / 200);
        let shown = shows(&c);
        let is_whole = shown.iter().any(|v| v == "replaced" || v == "new");
        assert!(is_whole, "{shown:?}: {}", c.log);
    }
    assert_eq!(shows(&c).len(), 2, "{:?}: {}", shows(&c), c.log);
    assert!(c.counted(2, "ValueRestored") > 0, "{}", c.log);
}

/// A restored value also comes with its removals. Regression test for seeds 9002393 and 9442058.
/// The removals had been lost with the record. So a read from this replica and one that had missed
/// the value returned the value beside the one that it had replaced.
#[test]
fn a_restored_value_comes_with_its_tombstones() {
    let mut c = Cluster::at_rest(3, calm());
    let caller = c.ask(0, put(KEY, "old").with(w(3)));
    c.settle();
    let seen = c.context_of(caller);
    c.disconnect(1);
    done(&mut c, 0, put(KEY, "new").having_seen(&seen).with(w(2)));
    c.disconnect(2);
    let disk = c.disks[2].clone();
    disk.crash(usize::MAX);
    lose_record(&c, &disk, KEY, true);
    c.start(2);
    c.reconnect(2);
    // n1 answers the check, but does not receive the new value yet.
    c.reconnect(1);
    // An exchange with n1 may have started before. It times out after 5 s.
    c.run_without(7 * SECOND, |e| is_exchange(e) && (e.from == 1 || e.to == 1));
    assert_eq!(c.counted(2, "ValueRestored"), 1, "{}", c.log);
    assert_eq!(c.live(1, KEY), ["old"]);
    let old = c.record(1, KEY).live()[0].range.dot;
    assert!(c.record(2, KEY).tombstones().contains(old));
}

/// A bucket is dropped during a missing-value check. A value that was restored into the old
/// generation would never be deleted. Regression test for seed 9161175.
#[test]
fn nothing_is_restored_into_an_old_generation() {
    let mut c = Cluster::at_rest(3, calm());
    done(&mut c, 0, put(KEY, "v").with(w(3)));
    lose_record(&c, &c.disks[2], KEY, true);
    c.reboot(2);
    c.run_without(2 * SECOND, has_dot_statuses);
    assert!(
        c.wire.iter().any(has_dot_statuses),
        "a missing-value check is in progress"
    );
    let bucket = BUCKET.to_owned();
    let action = BucketAction::Drop;
    c.ask(0, Request::Bucket(BucketRequest { bucket, action }));
    c.run_without(2 * SECOND, has_dot_statuses);
    c.run_for(2 * SECOND);
    assert_eq!(c.counted(2, "ValueRestored"), 0, "{}", c.log);
    assert_eq!(c.nodes[2].stored_in(BUCKET, 0, KEY), None);
}
