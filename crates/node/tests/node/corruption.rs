//! Corrupt and missing records, and temporary read errors. Records are repaired from the other
//! replicas, and writes during the repair are kept. A temporary read error does not count as
//! corruption.

use quorate_protocol::{MaintenanceRequest, Rejection, ReplicaReply};
use quorate_storage::Family;

use crate::harness::*;

/// Whether a message brings records of another replica to n2.
fn brings_records(e: &Envelope) -> bool {
    e.to == 2 && has_dot_statuses(e)
}

/// A cluster in which all nodes had "v", and n2 has lost its record. n2 has asked the others for
/// their records, and their responses are in flight.
fn during_repair() -> Cluster {
    let mut c = Cluster::at_rest(3, scrubbing(no_maintenance()));
    c.store(0, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[2], KEY, false);
    let until = c.now.after(7 * SECOND);
    while c.now < until && c.in_flight(brings_records) < 2 {
        c.run_without(SECOND / 100, brings_records);
    }
    assert_eq!(c.event_count(2, "CorruptionDetected"), 1);
    assert_eq!(c.wire.len(), 2);
    c
}

#[test]
fn a_write_during_the_repair_of_its_key_survives() {
    let mut c = during_repair();
    let write = c.submit(2, put(KEY, "new").with(w(1)));
    c.settle_without(|e| brings_records(e) || is_merge(e));
    assert!(c.is_written(write));
    c.wire.retain(|e| !is_merge(e));
    c.settle();
    assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
    assert_eq!(sorted(c.live(2, KEY)), ["new", "v"]);
    assert_eq!(c.read(2, get(KEY).with(r(1))).len(), 2);
}

#[test]
fn a_delete_during_the_repair_of_its_key_survives() {
    let mut c = during_repair();
    let read = c.submit(0, get(KEY).with(r(1)));
    c.settle_without(brings_records);
    let seen = c.response(read).context();
    let removal = c.submit(2, delete(KEY).with_context(&seen).with(w(1)));
    c.settle_without(|e| brings_records(e) || is_merge(e));
    assert_eq!(c.response_to(removal), Some(&changed()));
    c.wire.retain(|e| !is_merge(e));
    c.settle();
    assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
    assert!(c.live(2, KEY).is_empty());
}

/// A primary and a fallback have stored a write. The primary's record becomes corrupt before the
/// fallback has handed off its hint. Regression test for seed 12000070 of the simulator's profile
/// `regions`, which lost such writes.
#[test]
fn a_corrupt_record_is_also_repaired_from_hints() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let victim = replicas[0];
    let others = &replicas[1..];
    others.iter().for_each(|at| c.disconnect(*at));
    c.store(victim, put(&key, "v").with(w(2)));
    assert!(c.hints(3) > 0);
    c.corrupt(victim, Family::Records, &key);
    others.iter().for_each(|at| c.reconnect(*at));
    c.submit(victim, get(&key).with(r(1)));
    c.run_without(SECOND, is_merge);
    assert_eq!(c.event_count(victim, "CorruptionRepaired"), 1);
    assert_eq!(c.live(victim, &key), ["v"]);
}

/// A fallback still holds a hint with a value that was replaced meanwhile.
#[test]
fn a_repair_restores_no_deleted_value_from_a_hint() {
    let mut c = Cluster::at_rest(4, with_gc());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let victim = replicas[0];
    let other = replicas[1];
    let third = replicas[2];
    c.disconnect(other);
    let is_final_sync = |e: &Envelope| e.from == 3 && is_merge(e);
    let seen = c.call(victim, put(&key, "old").with(w(3))).context();
    assert!(c.hints(3) > 0);
    c.reconnect(other);
    c.run_without(SECOND, is_final_sync);
    c.submit(victim, put(&key, "new").with_context(&seen).with(w(3)));
    // The tombstones are purged.
    c.run_without(3 * SECOND, is_final_sync);
    c.corrupt(victim, Family::Records, &key);
    c.submit(victim, get(&key).with(r(1)));
    c.run_without(2 * SECOND, is_final_sync);
    assert_eq!(c.event_count(victim, "CorruptionRepaired"), 1);
    c.assert_live([victim, other, third], &key, &["new"]);
}

/// Another replica has lost state, and the fallback that may have the only copy is down for a
/// moment.
#[test]
fn a_repair_waits_for_hints_if_another_replica_has_lost_state() {
    let mut c = Cluster::at_rest(4, no_maintenance());
    let key = c.key_not_on(3);
    let replicas = c.replicas(&key);
    let victim = replicas[0];
    let others = &replicas[1..];
    others.iter().for_each(|at| c.disconnect(*at));
    c.store(victim, put(&key, "v").with(w(2)));
    c.corrupt(victim, Family::Records, &key);
    c.disconnect(3);
    for at in others {
        c.restart_unclean(*at);
        c.reconnect(*at);
    }
    c.submit(victim, get(&key).with(r(1)));
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(victim, "CorruptionRepaired"), 0);
    c.reconnect(3);
    c.run_for(5 * SECOND);
    assert_eq!(c.event_count(victim, "CorruptionRepaired"), 1);
    c.assert_live(replicas, &key, &["v"]);
}

/// A dropped bucket is cleaned up by the keys of its records. So the other rows of a lost record
/// have to be found in another way.
#[test]
fn a_dropped_bucket_leaves_no_rows_of_a_lost_record() {
    let mut c = Cluster::at_rest(3, scrubbing(no_maintenance()));
    c.store(0, put(KEY, "v").with(w(3)));
    let entry = c.row(2, Family::Trees, KEY);
    lose_record(&c.disks[2], KEY, false);
    c.submit(0, drop_bucket());
    c.run_for(8 * SECOND);
    assert!(!c.disks[2].keys(Family::Trees).contains(&entry));
    assert_eq!(c.total("CorruptionDetected"), 0);
    assert!(!c.nodes[2].inspect().has_corrupt_record(BUCKET, KEY));
}

/// The Merkle tree in memory has to be updated by a repair.
#[test]
fn a_repair_updates_the_merkle_tree() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    c.start_exchanges(0, 2);
    c.run_for(SECOND);
    c.corrupt(2, Family::Records, KEY);
    c.submit(2, get(KEY).with(r(1)));
    c.run_for(SECOND);
    assert_eq!(c.event_count(2, "CorruptionRepaired"), 1);
    assert_eq!(c.live(2, KEY), ["v"]);
    c.start_exchanges(0, 2);
    let is_difference = |e: &Envelope| {
        matches!(
            e.as_maintenance(),
            Some(MaintenanceRequest::Parts(_) | MaintenanceRequest::Reconcile(_))
        )
    };
    c.run_without(SECOND, is_difference);
    assert!(!c.wire.iter().any(is_difference));
}

#[test]
fn a_temporary_read_error_is_not_corruption() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    let failing = |c: &Cluster, at: usize| c.disks[at].fail_reads(0, 1_000);
    let well = |c: &Cluster, at: usize| c.disks[at].fail_reads(0, 0);

    // The coordinator asks other replicas instead of its own.
    failing(&c, 0);
    assert_eq!(c.read(0, get(KEY).with(r(2))), ["v"]);
    // The coordinator rejects a write before it has sent anything. The client may retry.
    let rejected = c.rejected(0, put(KEY, "w"));
    assert_matches!(rejected, Rejection::ReadFailed(_));
    assert!(rejected.may_succeed_elsewhere());
    assert!((0..3).all(|at| c.live(at, KEY) == ["v"] || at == 0));
    well(&c, 0);

    // A replica that cannot read casts no vote and accepts no writes.
    failing(&c, 2);
    let asked = c.dot_status_request(1 << 40, c.first_dot(1, KEY));
    let replies = c.replies_to(0, 2, asked);
    assert_matches!(
        &replies[..],
        [ReplicaReply::Rejected(Rejection::ReadFailed(_))]
    );
    c.store(0, put(KEY, "w").with(w(2)));
    well(&c, 2);

    // No record was marked as corrupt, so the replica responds again at once.
    let read = c.submit(2, get(KEY).with(r(1)));
    c.settle_without(is_exchange);
    assert_eq!(c.returned_values(read), ["v"]);
    assert!((0..3).all(|at| c.event_count(at, "CorruptionDetected") == 0));
}

/// The trees of the replicas are equal without the leaf, so no exchange finds the value.
#[test]
fn the_scrub_restores_the_lost_leaf_of_an_only_copy() {
    let mut c = Cluster::at_rest(3, scrubbing(no_maintenance()));
    c.store_record(2, KEY, &record_with(&[(foreign_dot(1), "v")], &[]));
    assert!(c.disks[2].lose(Family::Trees, &c.row(2, Family::Trees, KEY)));
    c.run_for(7 * SECOND);
    assert_eq!(c.rows(2, Family::Trees), 1);
}
