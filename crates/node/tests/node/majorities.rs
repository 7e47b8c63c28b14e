//! An exclusive write needs a majority that has given its permission, so that no partition, stall
//! or cut link lets two of them succeed (rule R19).

use quorate_crdt::redis::Reply;
use quorate_node::Caller;
use quorate_protocol::{BucketKind, Condition, Header, Rejection, Response};

use crate::harness::*;

/// Three nodes whose key has the value 1, in the order of its preference list.
fn counting() -> (Cluster, [usize; 3]) {
    let mut c = Cluster::for_redis(&["here"; 3]);
    assert_eq!(c.redis(0, KEY, "INCR"), Reply::Int(1));
    c.run_for(SECOND);
    let primaries = c.primaries(KEY);
    (c, primaries)
}

/// The numbers that these callers have received, in ascending order.
fn numbers(c: &Cluster, callers: &[Caller]) -> Vec<i64> {
    let numbers = callers.iter().filter_map(|it| match c.response_to(*it)? {
        response @ Response::Keys(_) => match reply_in(response) {
            Reply::Int(number) => Some(number),
            other => panic!("{other:?}"),
        },
        _ => None,
    });
    sorted(numbers.collect())
}

/// Cuts the first primary and both fallbacks off from the other two primaries.
fn cut_off_first_primary(c: &mut Cluster) -> [usize; 3] {
    let primaries = c.primaries(KEY);
    for node in c.fallbacks(KEY).into_iter().chain([primaries[0]]) {
        c.unlink(node, primaries[1]);
        c.unlink(node, primaries[2]);
    }
    primaries
}

#[test]
fn one_primary_with_fallbacks_accepts_no_exclusive_write() {
    let create = put(KEY, "v").on_condition(Condition::Absent);
    let mut cases = vec![
        (BucketKind::MultiValue, create.clone()),
        (BucketKind::MultiValue, create.with(w(1).r(1))),
        (BucketKind::Counter, change(&bounded(1))),
    ];
    for line in [
        "SET v NX",
        "SET v EX 9 get",
        "SETNX v",
        "GETSET v",
        "GETDEL",
        "INCR",
        "HINCRBY f 1",
        "HSETNX f v",
        "ZINCRBY 1 m",
        "ZADD GT 1 m",
        "LPOP",
        "SPOP",
        "ZPOPMIN",
    ] {
        cases.push((BucketKind::Redis, run(KEY, line)));
    }
    for (kind, request) in cases {
        let mut c = Cluster::expiring(5, kind);
        let [alone, second, _] = cut_off_first_primary(&mut c);
        for at in [alone, c.fallbacks(KEY)[0]] {
            assert_unavailable(&c.rejected(at, request.clone()), 2, 1);
        }
        assert!(c.has_no_record(alone, KEY) && c.all_hints() == 0);
        assert_matches!(c.call(second, request), Response::Keys(_));
    }
}

#[test]
fn one_primary_with_fallbacks_accepts_the_other_redis_writes() {
    let mut c = Cluster::expiring(5, BucketKind::Redis);
    let [alone, ..] = cut_off_first_primary(&mut c);
    for line in ["SET nx", "SET v XX", "EXPIRE 9", "DEL", "ZADD 1 gt", "DEL"] {
        assert_eq!(c.redis(alone, KEY, line).error(), None);
    }
}

#[test]
fn two_owners_without_a_link_take_turns() {
    let (mut c, [first, second, _]) = counting();
    c.unlink(first, second);
    let mut callers = Vec::new();
    for _ in 0..5 {
        callers.extend([first, second].map(|at| c.submit(at, run(KEY, "INCR"))));
        c.deliver_nth(c.wire.len() - 1);
    }
    c.run_for(SECOND);
    assert_eq!(numbers(&c, &callers), (2..=11).collect::<Vec<_>>());
}

#[test]
fn a_recall_waits_for_the_holders_writes() {
    let (mut c, [first, second, _]) = counting();
    c.unlink(first, second);
    let callers = [first, second].map(|at| c.submit(at, run(KEY, "INCR")));
    c.run_without(SECOND, is_merge);
    assert_eq!(numbers(&c, &callers), [0; 0]);
    c.run_for(SECOND);
    assert_eq!(numbers(&c, &callers), [2, 3]);
}

#[test]
fn the_late_write_of_a_stalled_owner_is_not_acknowledged() {
    for restarts in [false, true] {
        let (mut c, [first, second, third]) = counting();
        let late = c.submit(first, run(KEY, "INCR"));
        let merges = c.hold(is_merge);
        c.down(second, first);
        let caller = c.submit(second, run(KEY, "INCR"));
        c.run_without(2 * SECOND, |e| e.involves(first));
        assert_eq!(numbers(&c, &[caller]), [2]);
        if restarts {
            c.restart(third, usize::MAX);
            c.link(second, third);
            c.up(third, first);
        }
        c.wire.retain(|e| !e.involves(first));
        for merge in merges {
            c.arrive(merge);
        }
        c.settle();
        assert!(c.timeout(late).may_have_written);
    }
}

/// The first replica has neither noticed the partition, nor received a recall.
#[test]
fn an_owner_that_has_lost_its_permissions_asks_again() {
    let (mut c, [first, second, third]) = counting();
    c.down(second, first);
    c.down(third, first);
    assert_eq!(c.redis(second, KEY, "SETNX v"), Reply::Int(0));
    assert_eq!(c.redis(second, KEY, "INCR"), Reply::Int(2));
    let unaware = c.submit(first, run(KEY, "INCR"));
    c.settle();
    assert!(c.timeout(unaware).may_have_written);
    assert_eq!(c.redis(first, KEY, "INCR"), Reply::Int(4));
}

#[test]
fn a_busy_owner_lets_another_replica_have_its_turn() {
    let (mut c, primaries) = counting();
    let [busy, _, other] = sorted(primaries.to_vec())[..] else {
        unreachable!("there are three primaries");
    };
    let forwarded = || Header {
        forwarded: true,
        ..Header::default()
    };
    c.call_as(busy, forwarded(), run(KEY, "INCR"));
    let caller = c.submit_as(other, forwarded(), run(KEY, "INCR"));
    for _ in 0..12 {
        c.submit_as(busy, forwarded(), run(KEY, "INCR"));
        for _ in 0..c.wire.len() {
            c.deliver_nth(0);
        }
        while c.sync_one() {}
    }
    assert_eq!(numbers(&c, &[caller]).len(), 1);
}

/// The new replica has copied the owner's data before the write is applied.
#[test]
fn a_write_whose_read_overlaps_a_layout_change_asks_the_new_replica() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    let [first, second, _] = c.primaries(KEY);
    let caller = c.submit(first, put(KEY, "v").on_condition(Condition::Absent));
    c.grant_ownership();
    let reads = c.hold(is_read);
    let members = (0..4).filter(|at| *at != second);
    c.submit(first, layout_of(2, members, &[]));
    c.settle_without(is_exchange);
    assert_eq!(c.versions(first), (1, Some(2)));
    for read in reads {
        c.arrive(read);
    }
    c.settle_without(|e| is_exchange(e) || is_ownership_request(e));
    assert!(c.has_no_record(first, KEY) && c.recipients(is_ownership_request).contains(&3));
    c.run_for(SECOND);
    assert!(c.is_written(caller));
}

#[test]
fn a_node_that_was_declared_dead_acknowledges_no_exclusive_write() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    let [first, second, _] = c.primaries(KEY);
    let create = |key| put(key, "v").on_condition(Condition::Absent);
    let in_flight = c.submit(first, create(KEY));
    c.settle_without(is_merge);
    let members = (0..4).filter(|at| *at != first);
    c.submit(second, layout_of(2, members, &[first]));
    c.settle_without(|e| is_merge(e) || is_exchange(e));
    c.unlink(first, second);
    c.link(first, second);
    c.settle_without(|e| is_merge(e) || is_exchange(e));
    assert_eq!(c.versions(first), (1, Some(2)));
    assert!(c.timeout(in_flight).may_have_written);
    let later = c.submit(first, create(KEY));
    c.settle_without(is_exchange);
    assert_eq!(c.rejection(later), Rejection::NodeRemoved);
}

#[test]
fn former_replicas_confirm_a_write_that_outlasts_their_layout() {
    let mut c = Cluster::at_rest_with_spares(3, 2, no_maintenance());
    let first = c.primaries(KEY)[0];
    let stays = |e: &Envelope| !is_merge(e) || e.to > 2;
    c.submit(first, layout_of(2, [first, 3, 4], &[]));
    c.settle_without(is_exchange);
    let caller = c.submit_within(first, 60_000, put(KEY, "v").on_condition(Condition::Absent));
    c.settle_without(|e| is_exchange(e) || !stays(e));
    let to_old_replicas = c.hold(|e| !stays(e));
    assert_eq!(to_old_replicas.len(), 2);
    c.run_for(10 * SECOND);
    assert_eq!(c.versions(first), (2, None));
    for merge in to_old_replicas {
        let former_replica = merge.to;
        assert_eq!(c.versions(former_replica), (2, None));
        c.arrive(merge);
    }
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn the_retry_of_a_decrement_that_has_lost_does_not_succeed() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let [first, second, _] = c.primaries(KEY);
    c.change(first, increment(1));
    let take = |id, retry| change_with_id(&[bounded(-1)], id, retry);
    let stalled = c.submit(first, take("a", false));
    c.settle_without(is_merge);
    c.wire.clear();
    c.disconnect(first);
    c.change(second, take("b", false));
    c.reconnect(first);
    assert!(c.timeout(stalled).may_have_written);
    let retry = c.rejected(first, take("a", true));
    assert_matches!(retry, Rejection::ConditionFailed(_));
}

#[test]
fn new_replicas_confirm_a_write_that_began_before_their_layout() {
    let mut c = Cluster::at_rest_with_spares(3, 2, no_maintenance());
    let first = c.primaries(KEY)[0];
    let caller = c.submit_within(first, 60_000, put(KEY, "v").on_condition(Condition::Absent));
    c.settle_without(|e| is_exchange(e) || is_merge(e));
    let to_old_replicas = c.hold(is_merge);
    c.submit(first, layout_of(2, [first, 3, 4], &[]));
    c.settle_without(|e| is_exchange(e) || is_merge(e));
    let to_new_replicas = c.hold(is_merge);
    assert_eq!(to_new_replicas.len(), 2);
    for merge in to_old_replicas {
        c.arrive(merge);
    }
    c.run_for(10 * SECOND);
    assert_eq!(c.versions(first), (2, None));
    for merge in to_new_replicas {
        c.arrive(merge);
    }
    c.settle();
    assert!(c.is_written(caller));
}
