//! Named situations and their expected results.

use std::time::Duration;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_node::Input;
use quorate_protocol::{
    Answer, Condition, Message, Options, Quorum, Refusal, ReplicaReply, ReplicaRequest, Request,
    RequestId,
};
use quorate_ring::NodeId;

use crate::harness::{
    Cluster, Envelope, With, absent, changed, delete, foreign, get, nothing_happened, put, r,
    record_with, refusal, w,
};

/// Sends a peer's message to a node, and returns the replies.
pub(crate) fn replies(
    c: &mut Cluster,
    at: usize,
    from: usize,
    message: Message,
) -> Vec<ReplicaReply> {
    let before = c.wire.len();
    c.input(at, Input::Message(NodeId(from as u64), message));
    replies_since(c, before)
}

/// Removes the replies that were sent since `before` from the wire.
fn replies_since(c: &mut Cluster, before: usize) -> Vec<ReplicaReply> {
    let sent = c.wire.split_off(before);
    sent.into_iter()
        .map(|e| match e.message {
            Message::Reply(_, reply) => reply,
            other => panic!("not a reply: {other:?}"),
        })
        .collect()
}

pub(crate) fn reply(from: usize, to: usize, id: RequestId, reply: ReplicaReply) -> Envelope {
    let message = Message::Reply(id, reply);
    Envelope { from, to, message }
}

/// The id of the request that a node sent to another.
pub(crate) fn asked(c: &Cluster, from: usize, to: usize) -> RequestId {
    let of = |e: &&Envelope| e.from == from && e.to == to;
    match c.wire.iter().find(of).map(|e| &e.message) {
        Some(Message::Replica(id, ..) | Message::Request(id, ..)) => *id,
        other => panic!("n{from} asked n{to} nothing: {other:?}"),
    }
}

// ---- Reads ----

#[test]
fn tombstones_count_even_if_digests_are_equal() {
    // n0 and n1 have no live values, so their digests are equal. But only n1 knows that the value
    // was removed.
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        let d = foreign(1);
        let holds = |i: usize| (coordinator + i) % 3;
        c.store_record(holds(1), "k", &record_with(&[], &[d]));
        c.store_record(holds(2), "k", &record_with(&[(d, "removed")], &[]));
        let read = c.ask(coordinator, get("k").with(r(3)));
        c.settle();
        assert_eq!(c.answer_to(read), Some(&absent()));
        assert!(c.record(holds(2), "k").live().is_empty(), "repaired");
    }
}

#[test]
fn a_healthy_read_writes_nothing() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "v"));
    c.settle();
    let before: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    let read = c.ask(1, get("k").with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    let after: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(before, after);
}

#[test]
fn a_late_record_counts_even_if_its_node_is_down() {
    let mut c = Cluster::of(3);
    c.store_record(1, "k", &record_with(&[(foreign(1), "v")], &[]));
    let read = c.ask(0, get("k"));
    c.deliver(0, 1);
    c.deliver(1, 0);
    // The digest of n1 differs, so the coordinator asks for its record. The record is in flight
    // when n1 goes down.
    c.deliver(0, 1);
    c.down(0, 1);
    assert_eq!(c.answer_to(read), None, "n2 is asked now");
    c.deliver(1, 0);
    assert_eq!(c.shown(read), ["v"]);
    c.settle();
}

#[test]
fn a_lost_replica_counts_only_while_digests_agree() {
    let mut c = Cluster::of(3);
    c.store_record(2, "k", &record_with(&[(foreign(1), "v")], &[]));
    let read = c.ask(0, get("k").with(r(2)));
    // Like n0, n1 has no value. That is enough for the quorum.
    c.deliver(0, 1);
    c.deliver(1, 0);
    assert_eq!(c.answer_to(read), Some(&absent()));

    let read = c.ask(0, get("k").with(r(3)));
    c.deliver(0, 1);
    c.deliver(1, 0);
    c.down(0, 1);
    assert_eq!(c.answer_to(read), None);
    c.deliver(0, 2);
    c.deliver(2, 0);
    assert_eq!(c.answer_to(read), None, "n1 may come back");
    c.pass(Duration::from_millis(700));
    let answer = c.answer_to(read).expect("an answer");
    let Answer::QuorumTimeout(timeout) = answer else {
        panic!("{answer:?}");
    };
    assert!(
        !timeout.may_have_written && !timeout.timed_out,
        "{answer:?}"
    );
    c.settle();
}

#[test]
fn a_corrupt_record_affects_only_its_own_replica() {
    for digest_first in [false, true] {
        let mut c = Cluster::of(3);
        c.ask(0, put("k", "v").with(w(3)));
        c.settle();
        let victim = usize::from(digest_first);
        let key = c.disks[victim].keys(quorate_storage::Family::Records)[0].clone();
        assert!(c.disks[victim].corrupt(quorate_storage::Family::Records, &key));
        let read = c.ask(0, get("k"));
        c.settle();
        assert_eq!(c.shown(read), ["v"]);
        // A write at the node with the corrupt record fails as well.
        let write = c.ask(victim, put("k", "w"));
        c.settle();
        assert!(matches!(refusal(c.answer_to(write)), Refusal::Corrupt(_)));
        let all = c.ask(0, get("k").with(r(3)));
        c.settle();
        let answer = c.answer_to(all).expect("an answer");
        assert!(nothing_happened(answer), "{answer:?}");
    }
}

#[test]
fn an_unresponsive_replica_delays_only_the_first_read() {
    let mut c = Cluster::of(3);
    let mut waited = 0;
    for _ in 0..20 {
        let read = c.ask(0, get("k"));
        // n1 never answers, and n2 answers at once.
        c.lose(0, 1);
        c.settle();
        if c.answer_to(read).is_none() {
            waited += 1;
            c.pass(Duration::from_millis(100));
            c.lose(0, 1);
            c.settle();
        }
        assert_eq!(c.answer_to(read), Some(&absent()));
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
    let local = Options {
        r: Some(Quorum::Local),
        w: Some(Quorum::Local),
        ..Options::default()
    };
    let read = c.ask(3, get("k").with(local));
    assert!(c.wire.iter().all(|e| e.to >= 3), "{:?}", c.wire);
    c.settle();
    assert_eq!(c.answer_to(read), Some(&absent()));

    // A put goes to all six replicas and waits for two in its region. Three acknowledgements from
    // the other region do not replace them.
    let write = c.ask(0, put("k", "v").with(local));
    let (relay, others) = west(&c);
    c.deliver(0, relay);
    for to in others {
        c.deliver(relay, to);
        c.sync(to);
    }
    c.sync(relay);
    c.sync(0);
    assert_eq!(c.answer_to(write), None);
    c.deliver(0, 2);
    c.sync(2);
    c.deliver(2, 0);
    assert!(c.is_written(write));
    c.settle();
}

#[test]
fn an_each_quorum_needs_every_region() {
    let regions = ["east", "east", "east", "west", "west", "west"];
    let mut c = Cluster::in_regions(&regions);
    let each = Options {
        r: Some(Quorum::Each),
        w: Some(Quorum::Each),
        ..Options::default()
    };
    let write = c.ask(0, put("k", "v").with(each));
    let (relay, others) = west(&c);
    for to in [1, 2, relay] {
        c.deliver(0, to);
        c.sync(to);
        c.deliver(to, 0);
    }
    c.sync(0);
    assert_eq!(c.answer_to(write), None, "one of three in the west");
    c.deliver(relay, others[0]);
    c.sync(others[0]);
    c.deliver(others[0], 0);
    assert!(c.is_written(write));
    c.settle();
    c.down(0, 3);
    c.down(0, 4);
    let refused = c.ask(0, get("k").with(each));
    assert!(matches!(
        refusal(c.answer_to(refused)),
        Refusal::Unavailable { .. }
    ));
}

// ---- Writes ----

#[test]
fn a_repeated_merge_is_not_acknowledged_before_the_sync() {
    let mut c = Cluster::of(3);
    let record = record_with(&[(foreign(1), "v")], &[]);
    let (first, again) = (c.merge(1, "k", &record), c.merge(2, "k", &record));
    assert_eq!(replies(&mut c, 0, 1, first), []);
    assert_eq!(
        replies(&mut c, 0, 1, again),
        [],
        "it changes nothing, yet the disk has nothing"
    );
    let before = c.wire.len();
    c.sync(0);
    let merged = ReplicaReply::Merged { synced: true };
    assert_eq!(
        replies_since(&mut c, before),
        [merged.clone(), merged.clone()]
    );
    let third = c.merge(3, "k", &record);
    assert_eq!(replies(&mut c, 0, 1, third), [merged]);
}

#[test]
fn a_durable_merge_of_a_written_record_requests_a_sync() {
    let mut c = Cluster::of(3);
    let record = record_with(&[(foreign(1), "v")], &[]);
    let first = c.merge(1, "k", &record);
    assert_eq!(replies(&mut c, 0, 1, first), []);
    let before = c.wire.len();
    c.write(0);
    let written = ReplicaReply::Merged { synced: false };
    assert_eq!(replies_since(&mut c, before), [written]);
    let Message::Replica(id, header, ReplicaRequest::Merge(mut merge)) = c.merge(2, "k", &record)
    else {
        unreachable!("the message is a merge");
    };
    merge.durable = true;
    let message = Message::Replica(id, header, ReplicaRequest::Merge(merge));
    assert_eq!(replies(&mut c, 0, 1, message), []);
    let pending = c.disks[0].pending();
    assert_eq!(pending.sync_requested, pending.last);
    let before = c.wire.len();
    c.sync(0);
    assert_eq!(
        replies_since(&mut c, before),
        [ReplicaReply::Merged { synced: true }]
    );
}

#[test]
fn a_late_acknowledgement_counts_even_if_its_node_is_down() {
    let mut c = Cluster::of(3);
    let write = c.ask(0, put("k", "v"));
    c.sync(0);
    c.deliver(0, 1);
    c.sync(1);
    c.down(0, 1);
    assert_eq!(c.answer_to(write), None, "n2 may still take it");
    c.deliver(1, 0);
    assert!(c.is_written(write));
    c.settle();
}

#[test]
fn a_replica_counts_once_however_often_it_answers() {
    let mut c = Cluster::of(3);
    let write = c.ask(0, put("k", "v").with(w(3)));
    let id = asked(&c, 0, 1);
    c.sync(0);
    for _ in 0..5 {
        c.arrive(reply(1, 0, id, ReplicaReply::Merged { synced: true }));
    }
    assert_eq!(c.answer_to(write), None);
    // Nodes that are no replicas of the key do not count either.
    let mut c = Cluster::of(5);
    let key = c.key_not_on(4);
    let replicas = c.replicas(&key);
    let write = c.ask(replicas[0], put(&key, "v").with(w(3)));
    let id = asked(&c, replicas[0], replicas[1]);
    c.sync(replicas[0]);
    for stranger in (0..5).filter(|i| !replicas.contains(i)) {
        c.arrive(reply(
            stranger,
            replicas[0],
            id,
            ReplicaReply::Merged { synced: true },
        ));
    }
    assert_eq!(c.answer_to(write), None);

    let read = c.ask(replicas[0], get(&key).with(r(3)));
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
        c.arrive(reply(replicas[1], replicas[0], id, nothing));
    }
    assert_eq!(c.answer_to(read), None);
    c.settle();
}

#[test]
fn answers_from_before_a_restart_are_ignored() {
    let mut c = Cluster::of(3);
    let lost = c.ask(0, put("k", "v").with(w(3)));
    let former = asked(&c, 0, 1);
    c.restart(0, 0);
    c.up(0, 1);
    c.up(0, 2);
    c.wire.clear();
    let write = c.ask(0, put("k", "w").with(w(3)));
    assert_ne!(asked(&c, 0, 1), former);
    c.sync(0);
    for from in [1, 2] {
        c.arrive(reply(
            from,
            0,
            former,
            ReplicaReply::Merged { synced: true },
        ));
    }
    assert_eq!(c.answer_to(write), None);
    assert_eq!(c.answer_to(lost), None);
    c.settle();
}

#[test]
fn a_restarted_node_generates_no_dot_twice() {
    let mut c = Cluster::of(3);
    let mut seen = DotSet::new();
    for start in 0..5 {
        let write = c.ask(0, put("k", "v").with(w(1)));
        c.sync(0);
        let context = c.context_of(write);
        let dots = c.opened("k", &context);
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
    let write = c.ask(0, put("k", "v"));
    assert!(matches!(
        refusal(c.answer_to(write)),
        Refusal::Unavailable {
            needed: 2,
            answered: 1,
            ..
        }
    ));
    assert_eq!(c.record(0, "k"), Record::new());
    assert!(c.wire.is_empty());
}

#[test]
fn a_put_is_stored_even_if_its_value_cannot_be_returned() {
    // A record contains a payload that is no valid value, for example from a faulty peer. The put
    // has happened, so the answer must not be "rejected". Otherwise a forwarding node would send
    // the put to another coordinator, and it would happen twice.
    let mut c = Cluster::of(3);
    let mut broken = record_with(&[(foreign(1), "")], &[]);
    let mut sibling = broken.live()[0].clone();
    sibling.payload = Bytes::from_static(b"\xc1");
    broken = Record::from_parts(vec![sibling], broken.tombstones().clone());
    c.store_record(0, "k", &broken);
    let options = Options {
        return_body: true,
        ..Options::default()
    };
    let write = c.ask(0, put("k", "v").keeping_all().with(options));
    c.settle();
    let context = c.context_of(write);
    assert!(c.is_written(write));
    let stored = c.record(1, "k");
    assert_eq!(stored.live().len(), 1);
    let own = stored.live()[0].range.dot;
    assert_eq!(c.opened("k", &context), DotSet::from_iter([own]));
}

// ---- Deletes without a context ----

#[test]
fn a_blind_delete_stores_a_removal_that_only_one_replica_has() {
    // n1 has received a removal that no other replica has, and has not synced it. A delete without
    // a context finds no live value. If it wrote nothing, a power failure of n1 would undo the
    // delete.
    for coordinator in [0, 1] {
        let mut c = Cluster::of(3);
        let d = foreign(1);
        let value = record_with(&[(d, "v")], &[]);
        for at in 0..3 {
            c.store_record(at, "k", &value);
        }
        let removal = c.merge(1, "k", &record_with(&[], &[d]));
        c.input(1, Input::Message(NodeId(2), removal));
        let blind = c.ask(coordinator, delete("k"));
        // Only these two nodes exchange messages, and no repair arrives.
        let other = 1 - coordinator;
        while c.answer_to(blind).is_none() {
            c.wire.retain(|e| e.from != 2 && e.to != 2);
            if c.wire.is_empty() {
                c.sync(coordinator);
                c.sync(other);
            }
            if !c.wire.is_empty() {
                c.deliver_nth(0);
            }
        }
        assert_eq!(c.answer_to(blind), Some(&changed()));
        let copies = (0..3).filter(|at| c.on_disk(*at, "k").tombstones().contains(d));
        assert!(copies.count() >= 2, "acknowledged with w=2");
        c.restart(1, 0);
        for (at, peer) in [(1, 0), (1, 2), (0, 1)] {
            c.up(at, peer);
        }
        c.wire.clear();
        let read = c.ask(2, get("k"));
        c.settle();
        assert_eq!(c.answer_to(read), Some(&absent()), "it stays deleted");
    }
}

#[test]
fn a_blind_delete_finds_removals_behind_equal_digests() {
    // n0 never had the value. n1 has removed it but has not synced that. n2 still has it.
    let mut c = Cluster::of(3);
    let (d, e) = (foreign(1), foreign(2));
    let shared = record_with(&[(e, "kept")], &[]);
    c.store_record(0, "k", &shared);
    c.store_record(1, "k", &record_with(&[(e, "kept"), (d, "v")], &[]));
    c.store_record(2, "k", &record_with(&[(e, "kept"), (d, "v")], &[]));
    let removal = c.merge(1, "k", &record_with(&[], &[d]));
    c.input(1, Input::Message(NodeId(2), removal));
    c.down(0, 2);
    let blind = c.ask(0, delete("k"));
    c.settle();
    assert_eq!(c.answer_to(blind), Some(&changed()));
    for dot in [d, e] {
        assert!(c.on_disk(0, "k").tombstones().contains(dot), "{dot}");
        assert!(c.on_disk(1, "k").tombstones().contains(dot), "{dot}");
    }
}

// ---- Disks ----

#[test]
fn a_failed_disk_acknowledges_no_writes_and_can_be_read() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "v").with(w(3)));
    c.settle();
    let write = c.ask(0, put("other", "w").with(w(3)));
    c.deliver(0, 1);
    c.disks[1].fail_next_sync();
    c.sync(1);
    // The coordinator learns that n1 cannot store the write.
    c.sync(0);
    c.deliver(1, 0);
    let answer = c.answer_to(write).expect("an answer");
    assert!(!nothing_happened(answer), "{answer:?}");

    let later = c.merge(9, "k", &record_with(&[(foreign(1), "x")], &[]));
    let refused = replies(&mut c, 1, 0, later);
    assert!(
        matches!(refused[..], [ReplicaReply::Refused(Refusal::DiskFailed(_))]),
        "{refused:?}"
    );
    let before = c.wire.len();
    c.sync(1);
    assert_eq!(replies_since(&mut c, before), []);

    let own = c.ask(1, put("k", "y"));
    assert!(matches!(refusal(c.answer_to(own)), Refusal::DiskFailed(_)));
    let blind = c.ask(1, delete("k"));
    assert!(matches!(
        refusal(c.answer_to(blind)),
        Refusal::DiskFailed(_)
    ));
    let read = c.ask(1, get("k"));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
    assert!(c.nodes[1].ready().is_err());
    assert!(
        c.record(1, "k").live().len() == 1,
        "what came after is not there"
    );
}

#[test]
fn a_coordinator_whose_disk_fails_does_not_count_itself() {
    let mut c = Cluster::of(3);
    let write = c.ask(0, put("k", "v"));
    c.deliver(0, 1);
    c.sync(1);
    c.deliver(1, 0);
    c.disks[0].fail_next_sync();
    c.sync(0);
    assert_eq!(c.answer_to(write), None);
    c.deliver(0, 2);
    c.sync(2);
    c.deliver(2, 0);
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
    let begun = c.ask(0, put("k", "v"));
    c.input(0, Input::Drain);
    let refused = c.ask(0, get("k"));
    assert_eq!(refusal(c.answer_to(refused)), &Refusal::Draining);
    assert!(c.nodes[0].ready().is_err());
    let described = c.ask(0, Request::Describe);
    assert!(matches!(c.answer_to(described), Some(Answer::Described(_))));
    c.settle();
    assert!(c.is_written(begun));
    let other = c.ask(1, put("k", "w").with(w(3)));
    c.settle();
    assert!(c.is_written(other));
}

#[test]
fn a_read_waits_for_lost_replicas_until_its_timeout() {
    let mut c = Cluster::of(3);
    let read = c.ask_within(0, 200, get("k"));
    c.down(0, 1);
    c.down(0, 2);
    c.pass(Duration::from_millis(199));
    assert_eq!(c.answer_to(read), None);
    c.pass(Duration::from_millis(1));
    assert!(matches!(c.answer_to(read), Some(Answer::QuorumTimeout(timeout)) if timeout.timed_out));
    assert!(c.nodes[0].is_idle());
}

#[test]
fn a_conditional_write_survives_lost_replicas_while_it_reads() {
    let mut c = Cluster::of(3);
    let replicas = c.replicas("k");
    let first = replicas[0];
    let write = c.ask(first, put("k", "v").on_condition(Condition::Absent));
    c.grant_leads();
    for other in &replicas[1..] {
        c.lose(first, *other);
        c.down(first, *other);
    }
    assert_eq!(c.answer_to(write), None);
    for other in &replicas[1..] {
        c.up(first, *other);
    }
    c.settle();
    assert!(c.is_written(write));
    let read = c.ask(1, get("k"));
    c.settle();
    assert_eq!(c.shown(read), ["v"]);
}

#[test]
fn a_read_fails_at_once_if_too_many_replicas_refuse() {
    let mut c = Cluster::of(3);
    let read = c.ask(0, get("k").with(r(3)));
    c.down(0, 1);
    assert_eq!(c.answer_to(read), None);
    let Message::Replica(id, ..) = c.wire[0].message else {
        panic!("a read is under way");
    };
    let refused = ReplicaReply::Refused(Refusal::Overloaded);
    c.input(0, Input::Message(NodeId(2), Message::Reply(id, refused)));
    assert!(
        matches!(c.answer_to(read), Some(Answer::QuorumTimeout(timeout)) if !timeout.timed_out)
    );
}

#[test]
fn clusters_of_one_or_two_nodes_work_with_the_defaults() {
    let mut c = Cluster::of(2);
    let write = c.ask(0, put("k", "v"));
    c.settle();
    assert!(c.is_written(write));
    let one = Cluster::of(1);
    let mut c = one;
    let write = c.ask(0, put("k", "v"));
    assert_eq!(c.answer_to(write), None);
    c.settle();
    assert!(c.is_written(write));
}
