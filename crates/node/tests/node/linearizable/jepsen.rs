//! Faults that Jepsen and others have found in the lightweight transactions of Cassandra and
//! ScyllaDB. Each test runs the schedule that would show the fault here.
//!
//! - Kingsbury, *Jepsen: Cassandra* (2013), <https://aphyr.com/posts/294-jepsen-cassandra>
//! - Kingsbury, *Scylla 4.2-rc3* (2020), <https://jepsen.io/analyses/scylla-4.2-rc3>

use quorate_crdt::Value;
use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Condition, PropertyChanges, Rejection};

use super::{accept_alone, choose_unnoticed, current, empty, fenced, is_ahead, stock, stocked};
use crate::harness::*;

/// Cassandra, 2013: timestamps ordered the writes. So an acknowledged write was lost if an earlier
/// write came from a faster clock.
#[test]
fn a_later_write_wins_against_a_faster_clock() {
    let (mut c, [owner, second, _]) = empty(BucketKind::Lww);
    // With a skew of five seconds, the owner would step aside.
    c.set_clock_to(owner, c.now_ms() + ms(4 * SECOND));
    let earlier = fenced(&mut c, owner, put(KEY, "earlier"));
    c.disconnect(owner);
    fenced(&mut c, second, put(KEY, "later"));
    assert!(is_ahead(&c, earlier));
    c.reconnect(owner);
    assert_eq!(current(&mut c, owner), ["later"]);
}

/// Cassandra, 2013, and ScyllaDB 4.2-rc3: two writes with the same timestamp were compared cell by
/// cell. So a row could have cells of both.
#[test]
fn batches_of_the_same_millisecond_are_not_mixed() {
    let mut c = Cluster::of(3).with_bucket(PropertyChanges {
        group_by: Some("/".to_owned()),
        ..linearizable(BucketKind::Lww)
    });
    c.submit(0, batch(&[put("row/a", "1"), put("row/b", "2")]));
    c.submit(1, batch(&[put("row/a", "2"), put("row/b", "1")]));
    c.settle();
    let cells = ["row/a", "row/b"].map(|key| c.read(2, get(key)));
    assert_eq!(sorted(cells.concat()), ["1", "2"]);
}

/// Cassandra, 2013: counters drifted during partitions, because increments were lost or repeated.
#[test]
fn a_counter_has_each_increment_once_while_its_owner_changes() {
    let (mut c, [owner, second, third]) = empty(BucketKind::Counter);
    for _ in 0..3 {
        choose_unnoticed(&mut c, owner, third, increment(1));
        c.disconnect(owner);
        fenced(&mut c, second, increment(100));
        c.reconnect(owner);
        fenced(&mut c, owner, increment(10_000));
    }
    assert_eq!(c.value(third), Some(Value::Counter(30_303)));
}

/// Cassandra, 2013: transactions lost acknowledged writes, and applied writes that had failed. A
/// proposer must not finish an old proposal after a later one was chosen.
#[test]
fn an_old_proposal_does_not_replace_an_acknowledged_write() {
    let (mut c, [owner, second, _]) = stocked();
    let seen = c.call(owner, get(KEY)).context();
    accept_alone(&mut c, owner, put(KEY, "unknown").with_context(&seen));
    fenced(&mut c, second, put(KEY, "acknowledged").with_context(&seen));
    c.run_for(SECOND);
    c.disconnect(second);
    c.reconnect(owner);
    assert_eq!(current(&mut c, owner), ["acknowledged"]);
}

/// CASSANDRA-12126 and scylladb/scylladb#6299: one acceptor has a write. A read misses it, and a
/// later read finishes it. So two reads differ, although no write ran between them.
#[test]
fn a_write_that_a_get_has_missed_never_takes_effect() {
    let (mut c, [owner, second, _]) = stocked();
    accept_alone(&mut c, owner, put(KEY, "new"));
    assert_eq!(current(&mut c, second), ["old"]);
    c.disconnect(second);
    c.reconnect(owner);
    assert_eq!(current(&mut c, owner), ["old"]);
}

/// scylladb/scylladb#6299: the same happened after a failed condition, which proposed nothing.
#[test]
fn a_write_that_a_failed_condition_has_missed_never_takes_effect() {
    let (mut c, [owner, second, _]) = stocked();
    accept_alone(&mut c, owner, delete(KEY));
    let insert = put(KEY, "new").on_condition(Condition::Absent);
    let rejection = c.call_and_wait(second, insert).rejection();
    assert_matches!(rejection, Rejection::ConditionFailed(_));
    c.disconnect(second);
    c.reconnect(owner);
    assert_eq!(current(&mut c, owner), ["old"]);
}

/// scylladb/scylladb#7258: writes failed with "not enough replicas", which means that nothing has
/// happened. Later reads showed them.
#[test]
fn a_write_that_takes_effect_is_never_rejected_as_unavailable() {
    for finished_rounds in 0..2 {
        let (mut c, [owner, second, third]) = stocked();
        let caller = c.propose(owner, put(KEY, "new"));
        for _ in 0..finished_rounds {
            c.finish_round();
        }
        let accept = c.take_accept(third);
        c.reply_to_proposer(accept);
        c.disconnect(owner);
        assert!(c.timeout(caller).may_have_written);
        let rejection = c.rejected(owner, put(KEY, "rejected"));
        assert_matches!(rejection, Rejection::Unavailable { .. });

        assert_eq!(current(&mut c, second), ["new"]);
        c.reconnect(owner);
        assert_eq!(current(&mut c, owner), ["new"]);
    }
}

/// scylladb/scylladb#7116 and #4567: the digest of a row left out the cells after an empty one. So
/// a stale replica seemed current, and appends to a list forked.
#[test]
fn a_stale_replica_does_not_fork_a_list() {
    let (mut c, [owner, second, _]) = empty(BucketKind::Redis);
    assert_eq!(c.redis(owner, KEY, "RPUSH a"), Reply::Int(1));
    c.disconnect(second);
    assert_eq!(c.redis(owner, KEY, "RPUSH b"), Reply::Int(2));
    c.run_for(SECOND);
    c.disconnect(owner);
    c.reconnect(second);
    let response = c.call_and_wait(second, run(KEY, "RPUSH c"));
    assert_eq!(reply_in(&response), Reply::Int(3));
}

/// ScyllaDB 4.2-rc3: the response to a conditional batch lacked some of its rows.
#[test]
fn the_response_to_a_batch_has_all_its_keys_in_order() {
    let mut c = Cluster::of(3).with_bucket(PropertyChanges {
        group_by: Some("/".to_owned()),
        ..linearizable(BucketKind::MultiValue)
    });
    let writes = [put("g/3", "v"), delete("g/2"), put("g/1", "v")];
    let contexts = c.call(0, batch(&writes)).all_written();
    let are_puts: Vec<bool> = contexts.iter().map(|context| !context.is_empty()).collect();
    assert_eq!(are_puts, [true, false, true]);
    c.store(1, put("g/3", "w").with_context(&contexts[0]));
}

/// scylladb/scylladb#5251: new replicas got the data, but not the state of Paxos. So they missed a
/// write that was chosen and not applied yet.
#[test]
fn a_chosen_write_survives_the_replacement_of_all_replicas() {
    let (mut c, [owner, _, third]) = stock(Cluster::at_rest_with_spares(3, 3, no_maintenance()));
    choose_unnoticed(&mut c, owner, third, put(KEY, "new"));
    let chosen = c.acceptor(third).accepted.version();
    c.disconnect(owner);
    c.reconnect(owner);
    c.apply(owner, layout_of(2, 3..6, &[]));
    for _ in 0..300 {
        c.run_for(100 * MS);
        let is_bootstrapped = |at: &usize| {
            c.versions(*at) != (1, None) && c.nodes[*at].inspect().incomplete_vnodes() == 0
        };
        for at in (3..6).filter(is_bootstrapped) {
            assert!(c.acceptor(at).accepted.version() >= chosen, "n{at}");
        }
    }
    assert!((3..6).all(|at| c.versions(at) == (2, None)));
    for at in 0..3 {
        c.disconnect(at);
    }
    assert_eq!(current(&mut c, 3), ["new"]);
}

/// scylladb/scylladb#7243: nodes were added and removed during partitions. Nodes with different
/// views of the cluster then kept two histories of one key.
#[test]
fn an_owner_that_has_missed_its_removal_grants_no_second_lock() {
    let (mut c, [owner, second, third]) =
        stock(Cluster::at_rest_with_spares(3, 1, no_maintenance()));
    let seen = c.call(owner, get(KEY)).context();
    c.isolate(owner);
    c.apply(second, layout_of(2, [second, third, 3], &[owner]));
    c.run_for(20 * SECOND);
    fenced(&mut c, second, put(KEY, "ada").with_context(&seen));

    c.end_isolation(owner);
    let caller = c.submit(owner, put(KEY, "bob").with_context(&seen));
    c.run_for(15 * SECOND);
    assert!(!c.response(caller).is_written());
    assert_eq!(current(&mut c, second), ["ada"]);
}
