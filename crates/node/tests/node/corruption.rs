//! Corrupt and missing records, and temporary read errors. Records are repaired from the other
//! replicas, and writes during the repair are kept. A temporary read error does not count as
//! corruption.

use quorate_node::Limits;
use quorate_protocol::{
    BucketAction, BucketRequest, DotStatusRequest, MaintenanceReply, MaintenanceRequest, Message,
    Refusal, ReplicaReply, ReplicaRequest, Request, RequestId,
};
use quorate_storage::Family;

use crate::harness::{BUCKET, Cluster, Envelope, With, changed, delete, get, put, r, refusal, w};
use crate::maintenance::{SECOND, calm, is_exchange, with_gc};

const KEY: &str = "k";

/// The row of the key.
fn row(c: &Cluster, at: usize, family: Family) -> bytes::Bytes {
    let rows = c.disks[at].keys(family);
    let mut rows = rows.into_iter();
    rows.find(|row| row.ends_with(KEY.as_bytes()))
        .unwrap_or_else(|| panic!("there is no {family:?} of {KEY}: {}", c.log))
}

/// Whether a message brings records of another replica to `to`.
fn brings_records(e: &Envelope, to: usize) -> bool {
    match &e.message {
        Message::Reply(_, ReplicaReply::Maintenance(reply)) => {
            e.to == to && matches!(**reply, MaintenanceReply::DotStatuses(_))
        }
        _ => false,
    }
}

fn is_merge(e: &Envelope) -> bool {
    matches!(&e.message, Message::Replica(_, _, ReplicaRequest::Merge(_)))
}

/// A cluster in which all nodes had "v", and n2 has lost its record. n2 has asked the others for
/// their records, and their answers are in flight.
fn during_repair() -> Cluster {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..calm()
    };
    let mut c = Cluster::at_rest(3, limits);
    let first = c.ask(0, put(KEY, "v").with(w(3)));
    c.settle();
    assert!(c.answer_to(first).is_some());
    assert!(c.disks[2].lose(Family::Records, &row(&c, 2, Family::Records)));
    let until = c.now.after(7 * SECOND);
    while c.now < until && c.wire.iter().filter(|e| brings_records(e, 2)).count() < 2 {
        c.run_without(SECOND / 100, |e| brings_records(e, 2));
    }
    assert_eq!(c.counted(2, "CorruptionFound"), 1, "{}", c.log);
    assert_eq!(c.wire.len(), 2, "{}", c.log);
    c
}

#[test]
fn a_write_during_the_repair_of_its_key_survives() {
    let mut c = during_repair();
    let write = c.ask(2, put(KEY, "new").with(w(1)));
    c.settle_without(&mut |e| brings_records(e, 2) || is_merge(e));
    assert!(c.is_written(write), "{}", c.log);
    c.wire.retain(|e| !is_merge(e));
    c.settle();
    assert_eq!(c.counted(2, "CorruptionRepaired"), 1, "{}", c.log);
    let mut live = c.live(2, KEY);
    live.sort_unstable();
    assert_eq!(live, ["new", "v"]);
    let read = c.ask(2, get(KEY).with(r(1)));
    c.settle();
    assert_eq!(c.shown(read).len(), 2, "{}", c.log);
}

#[test]
fn a_delete_during_the_repair_of_its_key_survives() {
    let mut c = during_repair();
    let read = c.ask(0, get(KEY).with(r(1)));
    c.settle_without(&mut |e| brings_records(e, 2));
    let seen = c.context_of(read);
    let removal = c.ask(2, delete(KEY).having_seen(&seen).with(w(1)));
    c.settle_without(&mut |e| brings_records(e, 2) || is_merge(e));
    assert_eq!(c.answer_to(removal), Some(&changed()), "{}", c.log);
    c.wire.retain(|e| !is_merge(e));
    c.settle();
    assert_eq!(c.counted(2, "CorruptionRepaired"), 1, "{}", c.log);
    assert!(c.live(2, KEY).is_empty(), "{}", c.log);
}

/// A primary and a fallback have stored a write. The primary's record becomes corrupt before the
/// fallback has handed off its hint. Regression test for seed 12000070 of the simulator's profile
/// `regions`, which lost such writes.
#[test]
fn a_corrupt_record_is_also_repaired_from_hints() {
    let mut c = Cluster::at_rest(4, calm());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let (victim, others) = (replicas[0], &replicas[1..]);
    others.iter().for_each(|at| c.disconnect(*at));
    let write = c.ask(victim, put(&key, "v").with(w(2)));
    c.settle();
    assert!(c.is_written(write), "{}", c.log);
    assert!(c.hints(3) > 0, "{}", c.log);
    let rows = c.disks[victim].keys(Family::Records);
    let row = rows.into_iter().find(|row| row.ends_with(key.as_bytes()));
    assert!(c.disks[victim].corrupt(Family::Records, &row.expect("it has the record")));
    others.iter().for_each(|at| c.reconnect(*at));
    c.ask(victim, get(&key).with(r(1)));
    c.run_without(SECOND, is_merge);
    assert_eq!(c.counted(victim, "CorruptionRepaired"), 1, "{}", c.log);
    assert_eq!(c.live(victim, &key), ["v"], "{}", c.log);
}

/// A fallback still holds a hint with a value that was replaced meanwhile.
#[test]
fn a_repair_restores_no_deleted_value_from_a_hint() {
    let mut c = Cluster::at_rest(4, with_gc());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let (victim, other, third) = (replicas[0], replicas[1], replicas[2]);
    c.disconnect(other);
    let hands_over = |e: &Envelope| e.from == 3 && is_merge(e);
    let first = c.ask(victim, put(&key, "old").with(w(3)));
    c.settle();
    assert!(c.hints(3) > 0, "{}", c.log);
    c.reconnect(other);
    c.run_without(SECOND, hands_over);
    let seen = c.context_of(first);
    c.ask(victim, put(&key, "new").having_seen(&seen).with(w(3)));
    // The tombstones are purged.
    c.run_without(3 * SECOND, hands_over);
    let rows = c.disks[victim].keys(Family::Records);
    let row = rows.into_iter().find(|row| row.ends_with(key.as_bytes()));
    assert!(c.disks[victim].corrupt(Family::Records, &row.expect("it has the record")));
    c.ask(victim, get(&key).with(r(1)));
    c.run_without(2 * SECOND, hands_over);
    assert_eq!(c.counted(victim, "CorruptionRepaired"), 1, "{}", c.log);
    for at in [victim, other, third] {
        assert_eq!(c.live(at, &key), ["new"], "n{at}: {}", c.log);
    }
}

/// Another replica has lost state, and the fallback that may have the only copy is down for a
/// moment.
#[test]
fn a_repair_waits_for_hints_if_another_replica_has_lost_state() {
    let mut c = Cluster::at_rest(4, calm());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let (victim, others) = (replicas[0], &replicas[1..]);
    others.iter().for_each(|at| c.disconnect(*at));
    c.ask(victim, put(&key, "v").with(w(2)));
    c.settle();
    let rows = c.disks[victim].keys(Family::Records);
    let row = rows.into_iter().find(|row| row.ends_with(key.as_bytes()));
    assert!(c.disks[victim].corrupt(Family::Records, &row.expect("it has the record")));
    c.disconnect(3);
    for at in others {
        c.restart_unclean(*at);
        c.reconnect(*at);
    }
    c.ask(victim, get(&key).with(r(1)));
    c.run_for(3 * SECOND);
    assert_eq!(c.counted(victim, "CorruptionRepaired"), 0, "{}", c.log);
    c.reconnect(3);
    c.run_for(5 * SECOND);
    assert_eq!(c.counted(victim, "CorruptionRepaired"), 1, "{}", c.log);
    for at in replicas {
        assert_eq!(c.live(at, &key), ["v"], "n{at}: {}", c.log);
    }
}

/// A dropped bucket is cleaned up by the keys of its records. So the other rows of a lost record
/// have to be found in another way.
#[test]
fn a_dropped_bucket_leaves_no_rows_of_a_lost_record() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..calm()
    };
    let mut c = Cluster::at_rest(3, limits);
    c.ask(0, put(KEY, "v").with(w(3)));
    c.settle();
    let entry = row(&c, 2, Family::Trees);
    assert!(c.disks[2].lose(Family::Records, &row(&c, 2, Family::Records)));
    c.ask(
        0,
        Request::Bucket(BucketRequest {
            bucket: BUCKET.to_owned(),
            action: BucketAction::Drop,
        }),
    );
    c.run_for(8 * SECOND);
    assert!(
        !c.disks[2].keys(Family::Trees).contains(&entry),
        "{}",
        c.log
    );
    assert!(!c.nodes[2].has_corrupt_record(BUCKET, KEY));
}

/// The Merkle tree in memory has to be updated by a repair.
#[test]
fn a_repair_updates_the_merkle_tree() {
    let mut c = Cluster::at_rest(3, calm());
    c.ask(0, put(KEY, "v").with(w(3)));
    c.settle();
    c.start_exchanges(0, 2);
    c.run_for(SECOND);
    assert!(c.disks[2].corrupt(Family::Records, &row(&c, 2, Family::Records)));
    c.ask(2, get(KEY).with(r(1)));
    c.run_for(SECOND);
    assert_eq!(c.counted(2, "CorruptionRepaired"), 1, "{}", c.log);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.start_exchanges(0, 2);
    let is_difference = |e: &Envelope| {
        let Message::Replica(_, _, ReplicaRequest::Maintenance(asked)) = &e.message else {
            return false;
        };
        matches!(
            **asked,
            MaintenanceRequest::Parts(_) | MaintenanceRequest::Reconcile(_)
        )
    };
    c.run_without(SECOND, is_difference);
    assert!(!c.wire.iter().any(is_difference), "{}", c.log);
}

#[test]
fn a_temporary_read_error_is_not_corruption() {
    let mut c = Cluster::at_rest(3, calm());
    c.ask(0, put(KEY, "v").with(w(3)));
    c.settle();
    let failing = |c: &Cluster, at: usize| c.disks[at].fail_reads(0, 1_000);
    let well = |c: &Cluster, at: usize| c.disks[at].fail_reads(0, 0);

    // The coordinator asks other replicas instead of its own.
    failing(&c, 0);
    let read = c.ask(0, get(KEY).with(r(2)));
    c.settle();
    assert_eq!(c.shown(read), ["v"], "{}", c.log);
    // The coordinator rejects a write before it has sent anything. The client may retry.
    let write = c.ask(0, put(KEY, "w"));
    c.settle();
    let refused = refusal(c.answer_to(write));
    assert!(matches!(refused, Refusal::ReadFailed(_)), "{refused:?}");
    assert!(refused.may_succeed_elsewhere());
    assert!((0..3).all(|at| c.live(at, KEY) == ["v"] || at == 0));
    well(&c, 0);

    // A replica that cannot read casts no vote and accepts no writes.
    failing(&c, 2);
    let vnode = c.vnode(KEY);
    let dots = c.record(1, KEY).live()[0].range.dot;
    let asked = DotStatusRequest {
        vnode,
        bucket: quorate_protocol::BucketId::new(BUCKET, 0),
        key: KEY.into(),
        dots: vec![(dots.actor.0, dots.counter)],
    };
    let asked = ReplicaRequest::Maintenance(Box::new(MaintenanceRequest::DotStatuses(asked)));
    let message = Message::Replica(RequestId(1 << 40), c.header(), asked);
    c.arrive(Envelope {
        from: 0,
        to: 2,
        message,
    });
    let reply = c.wire.pop().expect("a reply").message;
    assert!(
        matches!(
            reply,
            Message::Reply(_, ReplicaReply::Refused(Refusal::ReadFailed(_)))
        ),
        "{reply:?}"
    );
    let write = c.ask(0, put(KEY, "w").with(w(2)));
    c.settle();
    assert!(c.is_written(write));
    well(&c, 2);

    // No record was marked as corrupt, so the replica answers again at once.
    let read = c.ask(2, get(KEY).with(r(1)));
    c.settle_without(&mut is_exchange);
    assert_eq!(c.shown(read), ["v"], "{}", c.log);
    assert!(
        (0..3).all(|at| c.counted(at, "CorruptionFound") == 0),
        "{}",
        c.log
    );
}
