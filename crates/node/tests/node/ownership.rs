//! The first replica of a key changes, and exclusive writes stay exact: one replica is the owner,
//! and a node tells the others before it stops.

use quorate_causal::Record;
use quorate_crdt::redis::Reply;
use quorate_node::{Caller, Input};
use quorate_protocol::{
    Condition, Header, Message, Rejection, ReplicaReply, ReplicaRequest, Request,
};

use crate::harness::*;

/// Three nodes whose key `n` has the value 1, in the order of its preference list.
fn counting() -> (Cluster, [usize; 3]) {
    let mut c = Cluster::for_redis(&["here"; 3]);
    assert_eq!(c.redis(0, "n", "INCR"), Reply::Int(1));
    c.run_for(SECOND);
    let replicas = c.primaries("n");
    (c, replicas)
}

/// Sends a request to a replica that another node takes for the first one.
fn submit_as_first(c: &mut Cluster, at: usize, request: Request) -> Caller {
    let header = Header {
        forwarded: true,
        ..Header::default()
    };
    c.submit_as(at, header, request)
}

#[track_caller]
fn number(c: &Cluster, caller: Caller) -> i64 {
    match reply_in(c.response(caller)) {
        Reply::Int(number) => number,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_established_owner_sends_no_ownership_requests_or_reads() {
    let (mut c, [first, ..]) = counting();
    c.submit(first, run("n", "INCR"));

    assert!(c.wire.len() == 2 && c.wire.iter().all(is_merge));
}

#[test]
fn increments_through_all_replicas_return_unique_values() {
    for newest_first in [false, true] {
        let (mut c, replicas) = counting();
        let mut callers = Vec::new();
        for _ in 0..4 {
            callers.extend(replicas.map(|at| submit_as_first(&mut c, at, run("n", "INCR"))));
            for _ in 0..5 {
                match c.wire.len() {
                    0 => _ = c.sync_one(),
                    count => c.deliver_nth(if newest_first { count - 1 } else { 0 }),
                }
            }
        }
        // A question that was overtaken is repeated.
        c.run_for(SECOND);
        let mut numbers: Vec<i64> = callers.iter().map(|caller| number(&c, *caller)).collect();
        numbers.sort_unstable();
        assert_eq!(numbers, (2..=13).collect::<Vec<_>>());
    }
}

/// Its own replica would be enough for this condition, if it had all writes.
#[test]
fn a_replica_that_gets_ownership_back_reads_what_it_has_missed() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let [first, second, _] = c.primaries("k");
    let create = |value| put("k", value).on_condition(Condition::Unchanged);
    c.run_for(SECOND);
    let won = submit_as_first(&mut c, second, create("a"));
    let is_missed = |e: &Envelope| e.to == first && is_merge(e);
    c.settle_without(is_missed);
    c.wire.clear();
    assert!(c.is_written(won) && c.record(first, "k").is_empty());
    assert_matches!(
        c.rejected(first, create("b")),
        Rejection::ConditionFailed(_)
    );
}

/// The write has to get ownership back after the reservation. The next reservation must not
/// overtake it meanwhile.
#[test]
fn a_write_waits_for_only_one_reservation_although_ownership_changes() {
    let (mut c, [first, second, _]) = counting();
    for reservation in [7, 8] {
        c.submit(first, get("n").with(reserving(reservation)));
    }
    let increment = c.submit(first, run("n", "INCR"));
    submit_as_first(&mut c, second, run("n", "INCR"));
    c.run_for(3 * SECOND / 10);
    assert_eq!(number(&c, increment), 3);
}

/// The first replica is back, and has dialled the second one. The second one has not dialled it
/// yet.
#[test]
fn a_replica_waits_for_its_connection_to_the_one_that_has_ownership() {
    let (mut c, [first, second, _]) = counting();
    c.down(second, first);
    assert_eq!(c.redis(second, "n", "INCR"), Reply::Int(2));
    c.down(first, second);
    c.up(first, second);
    assert_eq!(c.redis(first, "n", "INCR"), Reply::Int(3));
    let waiting = c.submit(second, run("n", "INCR"));
    c.settle();
    assert_eq!(c.response_to(waiting), None);
    let later = c.submit(first, run("n", "INCR"));
    c.up(second, first);
    c.settle();
    assert_eq!(sorted(vec![number(&c, waiting), number(&c, later)]), [4, 5]);
}

#[test]
fn a_lost_ownership_request_is_retried_and_a_down_replica_is_skipped() {
    let (mut c, [first, second, third]) = counting();
    let caller = submit_as_first(&mut c, second, run("n", "INCR"));
    c.lose(second, first);
    c.lose(second, third);
    c.run_without(SECOND / 2, |e| e.to == first);
    assert_eq!(c.response_to(caller), None);
    c.disconnect(first);
    c.settle();
    assert_eq!(number(&c, caller), 2);
}

#[test]
fn a_write_that_times_out_waiting_for_ownership_stores_nothing() {
    let (mut c, [_, second, _]) = counting();
    let header = Header {
        forwarded: true,
        timeout_ms: 1_000,
        ..Header::default()
    };
    let caller = c.submit_as(second, header, run("n", "INCR"));
    c.run_without(2 * SECOND, is_ownership_request);
    let missed = c.timeout(caller);
    assert!(missed.timed_out && !missed.may_have_written);
    c.settle();
    assert_eq!(c.redis(second, "n", "INCR"), Reply::Int(2));
}

#[test]
fn a_node_stops_only_after_it_has_responded_to_all_forwarded_requests() {
    let (mut c, [first, second, third]) = counting();
    let accepted = c.submit(first, run("n", "INCR"));
    let under_way = c.submit(third, run("n", "INCR"));
    c.input(first, Input::Drain);
    let is_to_first = |e: &Envelope| e.to == first && is_forwarded(e);
    c.settle_without(is_to_first);
    assert_eq!(number(&c, accepted), 2);
    assert!(!c.nodes[first].is_drained());
    c.settle();
    assert!(c.nodes[first].is_drained());
    assert_eq!(number(&c, under_way), 3);

    let later = [second, third].map(|at| c.submit(at, run("n", "INCR")));
    assert!(!c.wire.iter().any(is_to_first));
    c.disconnect(first);
    c.settle();
    assert_eq!(later.map(|caller| number(&c, caller)), [4, 5]);
}

/// Responds to all messages on the wire as a node does that cannot read them.
fn reject_as_unreadable(c: &mut Cluster) {
    for Envelope { from, to, message } in std::mem::take(&mut c.wire) {
        let frame = message.encode();
        let unknown = quorate_protocol::DecodeError::Kind(frame[0]);
        c.inject(to, from, Message::failure(&frame, &unknown).unwrap());
    }
    c.settle();
}

#[test]
fn a_rejection_does_not_grant_ownership() {
    let (mut c, [_, second, _]) = counting();
    let caller = submit_as_first(&mut c, second, run("n", "INCR"));
    assert_eq!(c.wire.len(), 2);
    reject_as_unreadable(&mut c);
    assert_eq!(c.response_to(caller), None);
    c.run_for(SECOND / 2);
    assert_eq!(number(&c, caller), 2);
}

#[test]
fn a_rejection_does_not_acknowledge_a_shutdown() {
    let (mut c, [_, second, _]) = counting();
    c.input(second, Input::Drain);
    assert_eq!(c.wire.len(), 2);
    reject_as_unreadable(&mut c);
    assert!(!c.nodes[second].is_drained());
}

/// The node reaches one other node, and must not use its own replica yet. Another node can respond.
#[test]
fn a_get_just_after_the_start_is_rejected_and_may_succeed_elsewhere() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.restart(0, usize::MAX);
    c.up(0, 1);
    c.wire.clear();
    assert_matches!(c.rejected(0, get("k").with(r(2))), Rejection::Recovering(_));
}

/// The node has just started, and reaches only the other node that is no replica of the key.
#[test]
fn a_node_that_has_just_started_is_no_fallback_for_exclusive_writes() {
    let mut c = Cluster::of(5);
    let replicas = c.replicas("k");
    let others: Vec<usize> = (0..5).filter(|at| !replicas.contains(at)).collect();
    c.restart(others[0], usize::MAX);
    c.up(others[0], others[1]);
    let rejected = c.rejected(others[0], put("k", "v").on_condition(Condition::Absent));
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

/// A replica that is being bootstrapped would reject the other fields while it copies them.
#[test]
fn a_command_whose_read_finds_nothing_new_sends_only_its_change() {
    let (mut c, [_, second, _]) = counting();
    for line in ["DEL", "HSET other 1", "HSET more 1", "HDEL more"] {
        c.redis(0, "n", line);
    }
    submit_as_first(&mut c, second, run("n", "HSET field 1"));
    let mut sent = None;
    c.settle_without(|e: &Envelope| {
        if let Some(merge) = e.as_merge() {
            sent = Some(Record::decode(&merge.changes[0].record).unwrap());
        }
        false
    });
    assert_eq!(sent.unwrap().live().len(), 1);
}

/// For example, a write of the other replica waits for a disk that hangs.
#[test]
fn a_replica_that_never_grants_its_permission_stops_no_writes() {
    let (mut c, [first, second, _]) = counting();
    for expected in [2, 3] {
        let caller = submit_as_first(&mut c, second, run("n", "INCR"));
        c.run_without(3 * SECOND, |e| e.to == first && is_ownership_request(e));
        assert_eq!(number(&c, caller), expected);
    }
}

#[test]
fn a_replica_with_a_full_disk_does_not_take_ownership_only_to_reject() {
    let (mut c, [_, second, _]) = counting();
    c.set_free_bytes(second, 0);
    let caller = submit_as_first(&mut c, second, run("n", "INCR"));
    assert_matches!(c.rejection(caller), Rejection::DiskFull { .. });
    assert!(!c.wire.iter().any(is_ownership_request));
}

#[test]
fn a_connection_to_a_non_replica_does_not_affect_ownership() {
    let mut c = Cluster::for_redis(&["here"; 4]);
    let replicas = c.replicas("n");
    let other = (0..4).find(|at| !replicas.contains(at)).unwrap();
    c.redis(0, "n", "INCR");
    c.run_for(SECOND);
    c.down(replicas[0], other);
    c.up(replicas[0], other);
    c.run_for(SECOND);
    c.submit(replicas[0], run("n", "INCR"));

    assert!(c.wire.len() == 2 && c.wire.iter().all(is_merge));
}

/// One primary is down. The other one is connected, but its disk hangs or has failed.
#[test]
fn a_fallback_replaces_an_unhealthy_primary_for_a_plain_redis_write() {
    for has_failed in [false, true] {
        let mut c = Cluster::for_redis(&["here"; 4]);
        let [first, sick, down] = c.primaries("n");
        c.redis(0, "n", "RPUSH a");
        c.disconnect(down);
        let caller = c.submit(first, run("n", "RPUSH b"));
        let is_withheld = |e: &Envelope| e.to == sick && (is_merge(e) || has_failed && is_read(e));
        c.settle_without(is_withheld);
        if has_failed {
            let at = c.wire.iter().position(is_withheld).unwrap();
            let Message::Replica(id, _, ReplicaRequest::Read(_)) = c.wire.remove(at).message else {
                panic!("a read is withheld");
            };
            let rejected = ReplicaReply::Rejected(Rejection::DiskFailed("it is broken".to_owned()));
            c.inject_reply(sick, first, id, rejected);
        }
        c.run_without(2 * SECOND, is_withheld);
        assert_eq!(number(&c, caller), 2);
    }
}

/// The owner gets a request before it notices that the others have closed its connections.
#[test]
fn an_owner_that_was_stalled_does_not_add_to_a_deleted_value() {
    let (mut c, [first, second, third]) = counting();
    c.down(second, first);
    c.down(third, first);
    assert_eq!(c.redis(second, "n", "DEL"), Reply::Int(1));
    c.now = c.now.after(3 * SECOND);
    let caller = c.submit(first, run("n", "INCR"));
    c.up(second, first);
    c.up(third, first);
    c.run_for(SECOND);
    assert_eq!(number(&c, caller), 1);
}
