//! The properties, quorums and kinds of linearizable buckets.

use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    BucketAction, BucketKind, Condition, Consistency, Get, Options, PropertyChanges, Quorum,
    Rejection, Request, Response,
};

use super::{caught_up, current, empty, stocked};
use crate::harness::*;

fn with_groups() -> PropertyChanges {
    PropertyChanges {
        group_by: Some("/".to_owned()),
        ..linearizable(BucketKind::MultiValue)
    }
}

#[test]
fn l1_the_consistency_is_fixed_at_creation() {
    let (mut c, _) = empty(BucketKind::MultiValue);
    let eventual = properties(|p| p.consistency = Some(Consistency::Eventual));
    let response = c.call_and_wait(0, bucket(BUCKET, BucketAction::Set(eventual)));
    assert_contains(
        &response.rejection_message(Rejection::Conflict),
        "consistency",
    );
}

#[test]
fn l1_the_creation_needs_all_nodes() {
    let mut c = Cluster::of(5);
    let create = || {
        let action = BucketAction::Create(linearizable(BucketKind::MultiValue));
        bucket(BUCKET, action)
    };
    c.disconnect(4);
    let response = c.call_and_wait(0, create());
    assert!(response.nothing_happened(), "{response:?}");
    c.reconnect(4);
    let created = c.call_and_wait(0, create()).bucket();
    assert_eq!(created.consistency, Consistency::Linearizable);
    assert_eq!(created.regions, Some(vec!["here".to_owned()]));
}

#[test]
fn l1_a_flush_needs_only_a_majority() {
    for absent in 0..3 {
        let (mut c, primaries) = caught_up();
        let down = primaries[absent];
        let up = primaries[(absent + 1) % 3];
        c.disconnect(down);
        let flushed = c.call_and_wait(up, bucket(BUCKET, BucketAction::Clear));
        assert_eq!(flushed.bucket().consistency, Consistency::Linearizable);
        c.run_for(10 * SECOND);
        assert!(c.call_and_wait(up, put(KEY, "new")).is_written());

        // The node that missed the flush still treats the bucket as linearizable.
        assert!(
            !c.call_and_wait(down, put(KEY, "stale").with(w(1)))
                .is_written()
        );
        c.reconnect(down);
        c.run_for(10 * SECOND);
        assert_eq!(current(&mut c, down), ["new"]);
    }
}

#[test]
fn l7_an_owner_that_missed_a_drop_or_flush_does_not_use_the_old_generation() {
    for action in [BucketAction::Drop, BucketAction::Clear] {
        for request in [get(KEY), put(KEY, "lost")] {
            let (mut c, [owner, second, _]) = caught_up();
            let change = c.submit(second, bucket(BUCKET, action.clone()));
            c.settle_without(|e| e.to == owner);
            c.response(change).bucket();
            c.wire.clear();
            let response = c.call_and_wait(owner, request).name();
            assert!(
                ["Rejected", "QuorumTimeout"].contains(&response),
                "{response}"
            );
            c.run_for(SECOND);
            if action == BucketAction::Drop {
                let response = c.call_and_wait(owner, get(KEY));
                assert!(response.rejection().is_bucket_not_found());
            } else {
                assert!(current(&mut c, owner).is_empty());
            }
        }
    }
}

#[test]
fn l1_no_batch_mixes_linearizable_and_ordinary_buckets() {
    let mut c = Cluster::of(3).with_bucket(with_groups());
    let ordinary = PropertyChanges {
        consistency: None,
        regions: Some(vec!["here".to_owned()]),
        ..with_groups()
    };
    let create = bucket("ordinary", BucketAction::Create(ordinary));
    c.call_and_wait(0, create).bucket();
    let mut writes = [put("g/1", "v"), put("g/2", "v").in_bucket("ordinary")];
    for _ in 0..2 {
        let response = c.call_and_wait(0, batch(&writes));
        assert_contains(
            &response.rejection_message(Rejection::InvalidArgument),
            "consistency",
        );
        writes.reverse();
    }
    assert!(c.is_gone("g/1"));
}

#[test]
fn l2_properties_that_would_weaken_the_bucket_are_rejected() {
    let mut c = Cluster::of(3);
    for (name, value) in [
        ("r", "1"),
        ("w", "2"),
        ("pr", "0"),
        ("pw", "1"),
        ("dw", "0"),
        ("sloppy", "true"),
        ("local_conditions", "true"),
        ("max_siblings", "5"),
    ] {
        let mut weak = linearizable(BucketKind::MultiValue);
        weak.set(name, value).unwrap();
        let response = c.call_and_wait(0, bucket(BUCKET, BucketAction::Create(weak)));
        let why = response.rejection_message(Rejection::InvalidArgument);
        assert!(why.starts_with(name), "{why}");
        assert_contains(&why, "not supported in a linearizable bucket");
    }
}

#[test]
fn l2_fallbacks_replace_no_primary() {
    let mut c = Cluster::of(5).with_bucket(linearizable(BucketKind::MultiValue));
    let [owner, second, third] = c.primaries(KEY);
    c.disconnect(third);
    c.store(owner, put(KEY, "old").with(w(2)));
    c.disconnect(second);
    let rejection = c.rejected(owner, put(KEY, "new").with(w(2)));
    assert_matches!(rejection, Rejection::Unavailable { .. });
    c.disconnect(owner);
    let fallback = c.fallbacks(KEY)[0];
    c.rejected(fallback, put(KEY, "new").with(w(1)));
    assert_eq!(c.all_hints(), 0);
}

#[test]
fn l2_small_quorums_are_raised_to_a_majority() {
    let (mut c, [owner, ..]) = stocked();
    c.store(owner, put(KEY, "new").with(w(1).dw(0)));
    c.disconnect(owner);
    for request in [put(KEY, "alone"), get(KEY)] {
        let rejection = c.rejected(owner, request.with(single_replica()));
        assert_matches!(rejection, Rejection::Unavailable { needed: 2, .. });
    }
    assert_eq!(c.live(owner, KEY), ["new"]);
}

#[test]
fn l2_redis_has_one_owner_for_all_regions() {
    let mut c = Cluster::in_regions(&EU_AND_US).with_bucket(PropertyChanges {
        regions: Some(vec!["eu".to_owned(), "us".to_owned()]),
        ..linearizable(BucketKind::Redis)
    });
    let callers = [0, 3].map(|at| c.submit(at, run(KEY, "INCR")));
    let replies = callers.map(|caller| reply_in(&c.wait_for(caller)));
    assert!(replies.contains(&Reply::Int(1)) && replies.contains(&Reply::Int(2)));
    assert_eq!(c.total("OwnershipAcquired"), 1);
}

#[test]
fn w_all_waits_for_the_last_replica() {
    let (mut c, [owner, _, third]) = stocked();
    let caller = c.submit(owner, put(KEY, "new").with(w(Quorum::All)));
    c.settle_without(|e| e.to == third);
    assert_eq!(c.response_to(caller), None);
    c.settle();
    c.response(caller).token();
    c.assert_live(0..3, KEY, &["new"]);
}

#[test]
fn r_all_waits_for_the_last_replica() {
    let (mut c, [owner, _, third]) = caught_up();
    let caller = c.submit(owner, get(KEY).with(r(Quorum::All)));
    c.settle_without(|e| e.to == third);
    assert_eq!(c.response_to(caller), None);
    c.settle();
    assert_eq!(c.returned_values(caller), ["old"]);
}

#[test]
fn quorums_of_all_replicas_are_rejected_while_one_is_down() {
    let (mut c, [owner, _, third]) = stocked();
    c.disconnect(third);
    let write = put(KEY, "new").with(w(Quorum::All));
    for request in [write, get(KEY).with(r(Quorum::All))] {
        assert_unavailable(&c.rejected(owner, request), 3, 2);
    }
    assert_eq!(current(&mut c, owner), ["old"]);
}

#[test]
fn multi_value_and_lww_keys_are_overwritten_and_deleted() {
    for kind in [BucketKind::MultiValue, BucketKind::Lww] {
        let (mut c, _) = empty(kind);
        for (at, value) in ["c", "b", "a"].into_iter().enumerate() {
            c.store(at, put(KEY, value));
            assert_eq!(c.read((at + 1) % 3, get(KEY)), [value], "{kind}");
        }
        c.change(0, delete(KEY));
        assert_eq!(c.call(1, get(KEY)), absent(), "{kind}");
    }
}

#[test]
fn a_bounded_counter_never_passes_its_bound() {
    let (mut c, _) = empty(BucketKind::Counter);
    c.write(0, increment(2));
    let callers = [0, 1, 2].map(|at| c.submit(at, change(&bounded(-1))));
    c.settle();
    let is_done = |caller| matches!(c.response(caller), Response::FencedKeys { .. });
    assert_eq!(callers.into_iter().filter(|one| is_done(*one)).count(), 2);
    assert_eq!(c.value(1), Some(Value::Counter(0)));
}

#[test]
fn a_set_adds_and_removes_elements() {
    let (mut c, _) = empty(BucketKind::Set);
    c.write(0, elements(&["a", "b"], &[]));
    c.write(1, elements(&["c"], &["a"]));
    assert_eq!(c.value(2), set(&["b", "c"]));
}

#[test]
fn a_map_changes_its_fields() {
    let (mut c, _) = empty(BucketKind::Map);
    for (at, text) in ["old", "new"].into_iter().enumerate() {
        let assign = fields([("a_register", Operation::Assign(text.into()))]);
        c.write(at, change(&assign));
    }
    let field = ("a_register".parse().unwrap(), Value::Register("new".into()));
    assert_eq!(c.value(2), Some(Value::Map([field].into())));
}

#[test]
fn a_redis_lock_has_one_holder() {
    let (mut c, _) = empty(BucketKind::Redis);
    assert_eq!(c.redis(0, KEY, "SET ada NX"), Reply::ok());
    assert_eq!(c.redis(1, KEY, "SET bob NX"), Reply::Nil);
    assert_eq!(c.redis(2, KEY, "DEL"), Reply::Int(1));
    assert_eq!(c.redis(1, KEY, "SET bob NX"), Reply::ok());
}

#[test]
fn a_batch_writes_all_its_keys_or_none() {
    let mut c = Cluster::of(3).with_bucket(with_groups());
    let insert = |key, value| put(key, value).on_condition(Condition::Absent);
    let response = c.call(0, batch(&[insert("g/1", "v"), insert("g/2", "v")]));
    assert_eq!(response.all_written().len(), 2);
    assert_eq!(c.log_entries(), 3, "each acceptor has one entry");

    let rejection = c.rejected(1, batch(&[insert("g/3", "w"), insert("g/2", "w")]));
    assert_matches!(rejection, Rejection::ConditionFailed(_));
    assert_eq!(c.read(2, get("g/2")), ["v"]);
    assert_eq!(c.call(2, get("g/3")), absent());
}

/// The creation needs only the members. A node that joins later may not know the bucket yet.
#[test]
fn l1_a_node_that_has_not_joined_stores_no_write_as_a_fallback() {
    let mut c = Cluster::at_rest_with_spares(3, 1, quorate_node::Limits::default());
    c.disconnect(3);
    let action = BucketAction::Create(linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, bucket(BUCKET, action)).bucket();
    let mut request = put(KEY, "v");
    *request.options_mut().unwrap() = w(1);
    let response = c.call_and_wait(3, request);
    assert!(response.nothing_happened(), "{response:?}");
}

/// Nobody tells such a node about new buckets, but it needs them to find the owner.
#[test]
fn a_node_that_has_not_joined_learns_a_bucket_at_its_first_request() {
    let spare = 3;
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    c.set_clocks(0);
    c.run_for(2 * SECOND);
    let action = BucketAction::Create(linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, bucket("new", action)).bucket();
    assert_eq!(c.event_count(spare, "BucketLearned"), 0);

    let get = Get::new("new", KEY, Options::default());
    assert_eq!(c.call_and_wait(spare, Request::Get(get)), absent());
    assert_eq!(c.event_count(spare, "BucketLearned"), 1);
}
