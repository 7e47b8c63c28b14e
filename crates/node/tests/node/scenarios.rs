//! Named situations and their expected results.

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_node::Input;
use quorate_protocol::{Condition, Message, Quorum, Rejection, ReplicaReply, Request, Response};
use quorate_storage::Family;

use crate::harness::*;

/// The acknowledgement of a write that is on disk.
const SYNCED: ReplicaReply = ReplicaReply::Merged { synced: true };

// ---- Reads ----

#[test]
fn tombstones_count_even_if_digests_are_equal() {
    // n0 and n1 have no live values, so their digests are equal. But only n1 knows that the value
    // was removed.
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        let d = foreign_dot(1);
        let holds = |i: usize| (coordinator + i) % 3;
        c.store_record(holds(1), "k", &record_with(&[], &[d]));
        c.store_record(holds(2), "k", &record_with(&[(d, "removed")], &[]));
        assert_eq!(c.call(coordinator, get("k").with(r(3))), absent());
        assert!(c.record(holds(2), "k").live().is_empty(), "repaired");
    }
}

#[test]
fn a_healthy_read_writes_nothing() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "v"));
    let before: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(c.read(1, get("k").with(r(3))), ["v"]);
    let after: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(before, after);
}

#[test]
fn a_late_record_counts_even_if_its_node_is_down() {
    let mut c = Cluster::of(3);
    c.store_record(1, "k", &record_with(&[(foreign_dot(1), "v")], &[]));
    let read = c.submit(0, get("k"));
    c.round_trip(0, 1);
    // The digest of n1 differs, so the coordinator asks for its record. The record is in flight
    // when n1 goes down.
    c.deliver(0, 1);
    c.down(0, 1);
    assert_eq!(c.response_to(read), None, "n2 is asked now");
    c.deliver(1, 0);
    assert_eq!(c.returned_values(read), ["v"]);
    c.settle();
}

#[test]
fn a_lost_replica_counts_only_while_digests_agree() {
    let mut c = Cluster::of(3);
    c.store_record(2, "k", &record_with(&[(foreign_dot(1), "v")], &[]));
    let read = c.submit(0, get("k").with(r(2)));
    // Like n0, n1 has no value. That is enough for the quorum.
    c.round_trip(0, 1);
    assert_eq!(c.response_to(read), Some(&absent()));

    let read = c.submit(0, get("k").with(r(3)));
    c.round_trip(0, 1);
    c.down(0, 1);
    assert_eq!(c.response_to(read), None);
    c.round_trip(0, 2);
    assert_eq!(c.response_to(read), None, "n1 may come back");
    c.pass(700 * MS);
    let timeout = c.timeout(read);
    assert!(!timeout.may_have_written && !timeout.timed_out);
    c.settle();
}

#[test]
fn a_corrupt_record_affects_only_its_own_replica() {
    for digest_first in [false, true] {
        let mut c = Cluster::of(3);
        c.store(0, put("k", "v").with(w(3)));
        let victim = usize::from(digest_first);
        c.corrupt(victim, Family::Records, "k");
        assert_eq!(c.read(0, get("k")), ["v"]);
        // A write at the node with the corrupt record fails as well.
        assert_matches!(c.rejected(victim, put("k", "w")), Rejection::Corrupt(_));
        let response = c.call(0, get("k").with(r(3)));
        assert!(response.nothing_happened(), "{response:?}");
    }
}

#[test]
fn an_unresponsive_replica_delays_only_the_first_read() {
    let mut c = Cluster::of(3);
    let mut waited = 0;
    for _ in 0..20 {
        let read = c.submit(0, get("k"));
        // n1 never responds, and n2 responds at once.
        c.lose(0, 1);
        c.settle();
        if c.response_to(read).is_none() {
            waited += 1;
            c.pass(100 * MS);
            c.lose(0, 1);
            c.settle();
        }
        assert_eq!(c.response_to(read), Some(&absent()));
    }
    assert_eq!(waited, 1, "the first read finds out");
}

/// Of the last three nodes of six: the relay of a write, and the replicas to which it passes the
/// write on.
fn west(c: &Cluster) -> (usize, Vec<usize>) {
    let sent = c.wire.iter().find(|e| e.to >= 3);
    let relay = sent.expect("the write was sent there").to;
    (relay, (3..6).filter(|at| *at != relay).collect())
}

#[test]
fn a_local_quorum_needs_no_other_region() {
    let regions = ["east", "east", "east", "west", "west", "west"];
    let mut c = Cluster::in_regions(&regions);
    let local = w(Quorum::Local).r(Quorum::Local);
    let read = c.submit(3, get("k").with(local));
    assert!(c.wire.iter().all(|e| e.to >= 3), "{:?}", c.wire);
    c.settle();
    assert_eq!(c.response_to(read), Some(&absent()));

    // A put goes to all six replicas and waits for two in its region. Three acknowledgements from
    // the other region do not replace them.
    let write = c.submit(0, put("k", "v").with(local));
    let (relay, others) = west(&c);
    c.deliver(0, relay);
    for to in others {
        c.deliver(relay, to);
        c.sync(to);
    }
    c.sync(relay);
    c.sync(0);
    assert_eq!(c.response_to(write), None);
    c.replicate(0, 2);
    assert!(c.is_written(write));
    c.settle();
}

#[test]
fn an_each_quorum_needs_every_region() {
    let regions = ["east", "east", "east", "west", "west", "west"];
    let mut c = Cluster::in_regions(&regions);
    let each = w(Quorum::Each).r(Quorum::Each);
    let write = c.submit(0, put("k", "v").with(each));
    let (relay, others) = west(&c);
    for to in [1, 2, relay] {
        c.replicate(0, to);
    }
    c.sync(0);
    assert_eq!(c.response_to(write), None, "one of three in the west");
    c.deliver(relay, others[0]);
    c.sync(others[0]);
    c.deliver(others[0], 0);
    assert!(c.is_written(write));
    c.settle();
    c.down(0, 3);
    c.down(0, 4);
    let rejected = c.rejected_immediately(0, get("k").with(each));
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

// ---- Writes ----

#[test]
fn a_repeated_merge_is_not_acknowledged_before_the_sync() {
    let mut c = Cluster::of(3);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    let first = c.merge(1, "k", &record);
    let again = c.merge(2, "k", &record);
    assert_eq!(c.replies_to(1, 0, first), []);
    assert_eq!(
        c.replies_to(1, 0, again),
        [],
        "it changes nothing, yet the disk has nothing"
    );
    assert_eq!(c.replies_after(|c| c.sync(0)), [SYNCED, SYNCED]);
    let third = c.merge(3, "k", &record);
    assert_eq!(c.replies_to(1, 0, third), [SYNCED]);
}

#[test]
fn a_durable_merge_of_a_written_record_requests_a_sync() {
    let mut c = Cluster::of(3);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    let first = c.merge(1, "k", &record);
    assert_eq!(c.replies_to(1, 0, first), []);
    let written = ReplicaReply::Merged { synced: false };
    assert_eq!(c.replies_after(|c| c.write_disk(0)), [written]);
    let message = c.merge_as(2, "k", &record, |merge| merge.durable = true);
    assert_eq!(c.replies_to(1, 0, message), []);
    let pending = c.disks[0].pending();
    assert_eq!(pending.sync_requested, pending.last);
    assert_eq!(c.replies_after(|c| c.sync(0)), [SYNCED]);
}

#[test]
fn a_late_acknowledgement_counts_even_if_its_node_is_down() {
    let mut c = Cluster::of(3);
    let write = c.submit(0, put("k", "v"));
    c.sync(0);
    c.deliver(0, 1);
    c.sync(1);
    c.down(0, 1);
    assert_eq!(c.response_to(write), None, "n2 may still take it");
    c.deliver(1, 0);
    assert!(c.is_written(write));
    c.settle();
}

#[test]
fn a_replica_counts_once_however_often_it_responds() {
    let mut c = Cluster::of(3);
    let write = c.submit(0, put("k", "v").with(w(3)));
    let id = c.request_id(0, 1);
    c.sync(0);
    for _ in 0..5 {
        c.inject_reply(1, 0, id, SYNCED);
    }
    assert_eq!(c.response_to(write), None);
    // Nodes that are no replicas of the key do not count either.
    let mut c = Cluster::of(5);
    let key = c.key_not_on(4);
    let replicas = c.replicas(&key);
    let write = c.submit(replicas[0], put(&key, "v").with(w(3)));
    let id = c.request_id(replicas[0], replicas[1]);
    c.sync(replicas[0]);
    for stranger in (0..5).filter(|i| !replicas.contains(i)) {
        c.inject_reply(stranger, replicas[0], id, SYNCED);
    }
    assert_eq!(c.response_to(write), None);

    let read = c.submit(replicas[0], get(&key).with(r(3)));
    let at = c
        .wire
        .iter()
        .rposition(|e| e.to == replicas[1])
        .expect("asked");
    let Message::Replica(id, ..) = c.wire[at].message else {
        panic!("not asked");
    };
    for _ in 0..3 {
        let nothing = ReplicaReply::Record(Bytes::new());
        c.inject_reply(replicas[1], replicas[0], id, nothing);
    }
    assert_eq!(c.response_to(read), None);
    c.settle();
}

#[test]
fn responses_from_before_a_restart_are_ignored() {
    let mut c = Cluster::of(3);
    let lost = c.submit(0, put("k", "v").with(w(3)));
    let former = c.request_id(0, 1);
    c.restart(0, 0);
    c.up(0, 1);
    c.up(0, 2);
    c.wire.clear();
    let write = c.submit(0, put("k", "w").with(w(3)));
    assert_ne!(c.request_id(0, 1), former);
    c.sync(0);
    for from in [1, 2] {
        c.inject_reply(from, 0, former, SYNCED);
    }
    assert_eq!(c.response_to(write), None);
    assert_eq!(c.response_to(lost), None);
    c.settle();
}

#[test]
fn a_restarted_node_generates_no_dot_twice() {
    let mut c = Cluster::of(3);
    let mut seen = DotSet::new();
    for start in 0..5 {
        let write = c.submit(0, put("k", "v").with(w(1)));
        c.sync(0);
        let context = c.response(write).context();
        let dots = c.context_dots("k", &context);
        assert!(seen.intersection(&dots).is_empty(), "{dots:?} twice");
        seen.join(&dots);
        // The restart may keep all commits or lose some.
        c.restart(0, start % 2);
    }
}

#[test]
fn a_write_without_a_reachable_quorum_is_not_stored() {
    let mut c = Cluster::of(3);
    c.down(0, 1);
    c.down(0, 2);
    let rejected = c.rejected_immediately(0, put("k", "v"));
    assert_unavailable(&rejected, 2, 1);
    assert_eq!(c.record(0, "k"), Record::new());
    assert!(c.wire.is_empty());
}

#[test]
fn a_put_is_stored_even_if_its_value_cannot_be_returned() {
    // A record contains a payload that is no valid value, for example from a faulty peer. The put
    // has happened, so the response must not be "rejected". Otherwise a forwarding node would send
    // the put to another coordinator, and it would happen twice.
    let mut c = Cluster::of(3);
    let mut broken = record_with(&[(foreign_dot(1), "")], &[]);
    let mut sibling = broken.live()[0].clone();
    sibling.payload = Bytes::from_static(b"\xc1");
    broken = Record::from_parts(vec![sibling], broken.tombstones().clone());
    c.store_record(0, "k", &broken);
    let options = with_body();
    let write = c.call(0, put("k", "v").with_empty_context().with(options));
    let context = write.context();
    assert!(write.is_written());
    let stored = c.record(1, "k");
    assert_eq!(stored.live().len(), 1);
    let own = stored.live()[0].range.dot;
    assert_eq!(c.context_dots("k", &context), DotSet::from_iter([own]));
}

// ---- Deletes without a context ----

#[test]
fn a_blind_delete_stores_a_removal_that_only_one_replica_has() {
    // n1 has received a removal that no other replica has, and has not synced it. A delete without
    // a context finds no live value. If it wrote nothing, a power failure of n1 would undo the
    // delete.
    for coordinator in [0, 1] {
        let mut c = Cluster::of(3);
        let d = foreign_dot(1);
        let value = record_with(&[(d, "v")], &[]);
        c.store_record_on(0..3, "k", &value);
        let removal = c.merge(1, "k", &record_with(&[], &[d]));
        c.inject(2, 1, removal);
        let blind = c.submit(coordinator, delete("k"));
        // Only these two nodes exchange messages, and no repair arrives.
        let other = 1 - coordinator;
        while c.response_to(blind).is_none() {
            c.wire.retain(|e| !e.involves(2));
            if c.wire.is_empty() {
                c.sync(coordinator);
                c.sync(other);
            }
            if !c.wire.is_empty() {
                c.deliver_nth(0);
            }
        }
        assert_eq!(c.response_to(blind), Some(&changed()));
        let copies = (0..3).filter(|at| c.on_disk(*at, "k").tombstones().contains(d));
        assert!(copies.count() >= 2, "acknowledged with w=2");
        c.restart(1, 0);
        for (at, peer) in [(1, 0), (1, 2), (0, 1)] {
            c.up(at, peer);
        }
        c.wire.clear();
        assert_eq!(c.call(2, get("k")), absent(), "it stays deleted");
    }
}

#[test]
fn a_blind_delete_finds_removals_behind_equal_digests() {
    // n0 never had the value. n1 has removed it but has not synced that. n2 still has it.
    let mut c = Cluster::of(3);
    let d = foreign_dot(1);
    let e = foreign_dot(2);
    let shared = record_with(&[(e, "kept")], &[]);
    c.store_record(0, "k", &shared);
    c.store_record(1, "k", &record_with(&[(e, "kept"), (d, "v")], &[]));
    c.store_record(2, "k", &record_with(&[(e, "kept"), (d, "v")], &[]));
    let removal = c.merge(1, "k", &record_with(&[], &[d]));
    c.inject(2, 1, removal);
    c.down(0, 2);
    c.change(0, delete("k"));
    for dot in [d, e] {
        assert!(c.on_disk(0, "k").tombstones().contains(dot), "{dot}");
        assert!(c.on_disk(1, "k").tombstones().contains(dot), "{dot}");
    }
}

// ---- Disks ----

#[test]
fn a_failed_disk_acknowledges_no_writes_and_can_be_read() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "v").with(w(3)));
    let write = c.submit(0, put("other", "w").with(w(3)));
    c.deliver(0, 1);
    c.disks[1].fail_next_sync();
    c.sync(1);
    // The coordinator learns that n1 cannot store the write.
    c.sync(0);
    c.deliver(1, 0);
    let response = c.response(write);
    assert!(!response.nothing_happened(), "{response:?}");

    let later = c.merge(9, "k", &record_with(&[(foreign_dot(1), "x")], &[]));
    let rejected = c.replies_to(0, 1, later);
    assert_matches!(
        rejected[..],
        [ReplicaReply::Rejected(Rejection::DiskFailed(_))]
    );
    assert_eq!(c.replies_after(|c| c.sync(1)), []);

    assert_matches!(
        c.rejected_immediately(1, put("k", "y")),
        Rejection::DiskFailed(_)
    );
    assert_matches!(
        c.rejected_immediately(1, delete("k")),
        Rejection::DiskFailed(_)
    );
    assert_eq!(c.read(1, get("k")), ["v"]);
    assert!(c.nodes[1].ready().is_err());
    assert!(
        c.record(1, "k").live().len() == 1,
        "what came after is not there"
    );
}

#[test]
fn a_coordinator_whose_disk_fails_does_not_count_itself() {
    let mut c = Cluster::of(3);
    let write = c.submit(0, put("k", "v"));
    c.replicate(0, 1);
    c.disks[0].fail_next_sync();
    c.sync(0);
    assert_eq!(c.response_to(write), None);
    c.replicate(0, 2);
    assert!(c.is_written(write));
    assert_eq!(c.on_disk(0, "k"), Record::new());
    for at in [1, 2] {
        assert_eq!(c.on_disk(at, "k").live().len(), 1);
    }
}

// ---- Closing, lost replicas, small clusters ----

#[test]
fn a_draining_node_finishes_requests_and_remains_a_replica() {
    let mut c = Cluster::of(3);
    let begun = c.submit(0, put("k", "v"));
    c.input(0, Input::Drain);
    assert_eq!(c.rejected_immediately(0, get("k")), Rejection::Draining);
    assert!(c.nodes[0].ready().is_err());
    let described = c.submit(0, Request::Describe);
    assert_matches!(c.response(described), Response::Described(_));
    c.settle();
    assert!(c.is_written(begun));
    c.store(1, put("k", "w").with(w(3)));
}

#[test]
fn a_read_waits_for_lost_replicas_until_its_timeout() {
    let mut c = Cluster::of(3);
    let read = c.submit_within(0, 200, get("k"));
    c.down(0, 1);
    c.down(0, 2);
    c.pass(199 * MS);
    assert_eq!(c.response_to(read), None);
    c.pass(MS);
    assert!(c.timeout(read).timed_out);
    assert!(c.nodes[0].inspect().is_idle());
}

#[test]
fn a_conditional_write_survives_lost_replicas_while_it_reads() {
    let mut c = Cluster::of(3);
    let replicas = c.replicas("k");
    let first = replicas[0];
    let write = c.submit(first, put("k", "v").on_condition(Condition::Absent));
    c.grant_ownership();
    for other in &replicas[1..] {
        c.lose(first, *other);
        c.down(first, *other);
    }
    assert_eq!(c.response_to(write), None);
    for other in &replicas[1..] {
        c.up(first, *other);
    }
    c.settle();
    assert!(c.is_written(write));
    assert_eq!(c.read(1, get("k")), ["v"]);
}

#[test]
fn a_read_fails_at_once_if_too_many_replicas_reject() {
    let mut c = Cluster::of(3);
    let read = c.submit(0, get("k").with(r(3)));
    c.down(0, 1);
    assert_eq!(c.response_to(read), None);
    let id = c.request_id(0, 1);
    let rejected = ReplicaReply::Rejected(Rejection::Overloaded);
    c.inject_reply(2, 0, id, rejected);
    assert!(!c.timeout(read).timed_out);
}

#[test]
fn clusters_of_one_or_two_nodes_work_with_the_defaults() {
    let mut c = Cluster::of(2);
    c.store(0, put("k", "v"));
    let mut c = Cluster::of(1);
    let write = c.submit(0, put("k", "v"));
    assert_eq!(c.response_to(write), None);
    c.settle();
    assert!(c.is_written(write));
}
