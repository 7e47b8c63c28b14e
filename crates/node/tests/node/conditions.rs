//! Conditional writes, which read first: when the condition holds, and when the write is rejected.
//! `exclusive` has writes that race with each other.

use quorate_causal::DotSet;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, Condition, Rejection, Request, Response};

use crate::harness::*;

fn if_absent(request: Request) -> Request {
    request.on_condition(Condition::Absent)
}

fn if_present(request: Request) -> Request {
    request.on_condition(Condition::Present)
}

fn if_dots(request: Request, dots: &[String]) -> Request {
    request.on_condition(Condition::Dots(dots.to_vec()))
}

/// The reason why a conditional write was rejected.
#[track_caller]
fn failed(response: &Response) -> String {
    response.rejection_message(Rejection::ConditionFailed)
}

#[test]
fn if_absent_creates_once() {
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        c.store(coordinator, if_absent(put("k", "first")));
        let why = failed(&c.call((coordinator + 1) % 3, if_absent(put("k", "second"))));
        assert!(
            why.contains("already exists") && why.contains(":1"),
            "{why}"
        );
        assert_eq!(c.read_all("k"), ["first"]);
        // After a delete, the key is absent again.
        c.store(0, delete("k"));
        c.store(1, if_absent(put("k", "third")));
        assert_eq!(c.read_all("k"), ["third"]);
    }
}

#[test]
fn if_present_replaces_all_values_and_creates_none() {
    let mut c = Cluster::of(3);
    let nothing = c.call(0, if_present(put("k", "v")));
    assert_contains(&failed(&nothing), "does not exist");
    for value in ["one", "two"] {
        c.store(0, put("k", value));
    }
    c.store(1, if_present(put("k", "all")));
    assert_eq!(c.read_all("k"), ["all"]);
    c.change(2, if_present(delete("k")));
    assert_contains(
        &failed(&c.call(2, if_present(delete("k")))),
        "does not exist",
    );
}

#[test]
fn a_condition_on_a_dot_replaces_only_that_value() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "first"));
    let first = c.call(1, get("k")).dots();
    c.store(2, if_dots(put("k", "second"), &first));
    assert_eq!(c.read_all("k"), ["second"]);

    // After the value was replaced, the condition fails for puts and for deletes.
    for stale in [put("k", "third"), delete("k")] {
        let why = failed(&c.call(0, if_dots(stale, &first)));
        assert_contains(&why, "version mismatch");
    }
    assert_eq!(c.read_all("k"), ["second"]);

    // The condition fails if the key has siblings, even if it names all of them.
    c.store(0, put("k", "sibling").with_empty_context());
    let both = c.call(1, get("k").with(r(3))).dots();
    assert_eq!(both.len(), 2);
    let why = failed(&c.call(0, if_dots(put("k", "third"), &both)));
    assert!(
        why.contains("2 siblings") && why.contains(&both[1]),
        "{why}"
    );

    // The condition also fails if the value was deleted.
    c.store(0, delete("k"));
    let gone = c.call(0, if_dots(delete("k"), &both));
    assert_contains(&failed(&gone), "no longer exists");
    assert!(c.read_all("k").is_empty());
}

#[test]
fn a_stale_replica_does_not_make_a_condition_hold() {
    // The coordinator has missed the put. It must not decide from its own replica alone.
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        let d = foreign_dot(1);
        c.store_record((coordinator + 1) % 3, "k", &record_with(&[(d, "v")], &[]));
        c.store_record((coordinator + 2) % 3, "k", &record_with(&[(d, "v")], &[]));
        let create = c.call(coordinator, if_absent(put("k", "mine")));
        assert_contains(&failed(&create), "already exists");
        c.store(coordinator, if_dots(put("k", "mine"), &[d.to_string()]));
        assert_eq!(c.read_all("k"), ["mine"]);
    }
}

#[test]
fn a_conditional_put_carries_the_removals_that_it_has_read() {
    // Only n1 knows that the value was removed, and has not synced that yet. A conditional put
    // finds the key absent, and then n1 loses power. So the put must carry the removal, or the old
    // value would return beside the new one.
    for coordinator in [0, 1] {
        let mut c = Cluster::of(3);
        let d = foreign_dot(1);
        c.store_record_on(0..3, "k", &record_with(&[(d, "old")], &[]));
        let removal = c.merge(1, "k", &record_with(&[], &[d]));
        c.inject(2, 1, removal);
        let create = c.submit(coordinator, if_absent(put("k", "new")));
        let other = 1 - coordinator;
        while c.response_to(create).is_none() {
            c.grant_ownership();
            c.wire.retain(|e| !e.involves(2));
            if c.wire.is_empty() {
                c.sync(coordinator);
                c.sync(other);
            }
            if !c.wire.is_empty() {
                c.deliver_nth(0);
            }
        }
        assert!(c.is_written(create));
        c.restart(1, 0);
        for (at, peer) in [(1, 0), (1, 2), (0, 1)] {
            c.up(at, peer);
        }
        c.wire.retain(is_commit_report);
        c.settle();
        assert_eq!(c.read_all("k"), ["new"]);
    }
}

#[test]
fn a_conditional_write_also_removes_the_values_in_its_context() {
    let mut c = Cluster::of(3);
    let seen = c.call(0, put("k", "old")).context();
    let dot = c.first_dot(0, "k");
    // The old value is only on n2, which the write does not ask.
    c.store_record_on([0, 1], "k", &record_with(&[], &[dot]));
    c.store(0, if_absent(put("k", "new").with_context(&seen)).with(r(1)));
    assert_eq!(c.read_all("k"), ["new"]);

    // A context of another key is rejected before any read, regardless of the condition.
    let forged = if_present(put("other", "v").with_context(&seen));
    assert_matches!(c.rejected_immediately(0, forged), Rejection::BadContext(_));
    assert!(c.wire.is_empty());
}

#[test]
fn a_conditional_write_without_a_write_quorum_is_not_started() {
    let mut c = Cluster::of(3);
    c.down(0, 1);
    c.down(0, 2);
    for request in [if_absent(put("k", "v")), if_present(delete("k"))] {
        let rejected = c.rejected_immediately(0, request.with(r(1)));
        assert_matches!(rejected, Rejection::Unavailable { needed: 2, .. });
    }
    let rejected = c.submit(0, if_absent(put("k", "v")).with(w(1).r(1).dw(2)));
    assert!(c.response(rejected).nothing_happened());
    let rejected = c.rejected_immediately(0, if_present(put("k", "v")).with(r(4)));
    assert_matches!(rejected, Rejection::InvalidArgument(_));
    assert!(c.wire.is_empty());
}

#[test]
fn a_write_whose_pre_read_fails_has_a_known_outcome() {
    let mut c = Cluster::of(3);
    let replicas = c.replicas("k");
    let first = replicas[0];
    let create = c.submit(first, if_absent(put("k", "v")));
    for other in &replicas[1..] {
        c.lose(first, *other);
        c.down(first, *other);
    }
    c.pass(700 * MS);
    let response = c.response(create);
    assert!(response.nothing_happened(), "{response:?}");
    c.settle();
    assert!((0..3).all(|at| c.record(at, "k").is_empty()));
}

#[test]
fn a_waiting_conditional_put_counts_for_the_memory_limit() {
    let mut c = Cluster::limited(3, |l| l.requests_bytes_max = 100);
    let large = "x".repeat(200);
    let waiting = c.submit(0, if_absent(put("k", &large)));
    assert_eq!(
        c.rejected_immediately(0, put("other", "v")),
        Rejection::Overloaded
    );
    c.settle();
    assert!(c.is_written(waiting));
    c.store(0, put("other", "v"));
}

#[test]
fn a_forwarded_write_is_not_retried_if_its_condition_fails() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    c.store(0, put(&key, "there").with(w(3)));
    let create = c.call(0, if_absent(put(&key, "mine")));
    assert_contains(&failed(&create), "already exists");
    let replace = if_dots(put(&key, "mine"), &c.call(0, get(&key)).dots());
    c.store(0, replace);
}

#[test]
fn a_conditional_put_can_return_the_value() {
    let mut c = Cluster::of(3);
    let options = with_body();
    let create = c.call(0, if_absent(put("k", "v")).with(options));
    assert_eq!(create.values(), ["v"]);
    let own = c.first_dot(0, "k");
    let context = create.context();
    assert_eq!(c.context_dots("k", &context), DotSet::from_iter([own]));
}

#[test]
fn a_condition_is_checked_again_in_a_new_generation() {
    // The coordinator has missed a drop that the others know. It learns of the drop from the first
    // attempt. The old value does not exist in the new generation. So a write with the condition
    // that it exists must fail.
    let mut c = Cluster::of(3);
    let [first, second, _] = c.primaries("k");
    c.store(first, put("k", "old").with(w(3)));
    let old = c.call(first, get("k")).dots();
    c.submit(second, drop_bucket());
    c.settle_without(|e| e.to == first);
    c.wire.clear();
    let replace = if_dots(put("k", "new"), &old);
    let (response, explanation) = c.call(first, replace.clone().explained()).explained();
    assert_matches!(response.rejection(), Rejection::BucketChanged(_));
    assert!(explanation.replicas.iter().any(|r| !r.steps.is_empty()));
    assert_contains(&failed(&c.call(first, replace)), "no longer exists");
    assert!(c.read_all("k").is_empty());
    c.store(first, if_absent(put("k", "new")));
    assert_eq!(c.read_all("k"), ["new"]);
}

#[test]
fn a_conditional_write_is_not_applied_to_a_later_generation() {
    // The drop happens between the read and the write.
    let mut c = Cluster::of(3);
    c.create_bucket();
    c.store(0, put("k", "old").with(w(3)));
    let replace = c.submit(0, if_present(put("k", "new")));
    c.round_trip(0, 1);
    // n0 has stored the write, and the messages to the others are in flight.
    c.down(1, 0);
    c.submit(1, drop_bucket());
    while let Some(at) = c.wire.iter().position(|e| !e.involves(0)) {
        c.deliver_nth(at);
        c.sync(1);
        c.sync(2);
    }
    c.settle();
    assert!(c.timeout(replace).may_have_written);
    c.up(1, 0);
    c.settle();
    c.create_bucket();
    assert!(c.read_all("k").is_empty());
}

#[test]
fn if_unchanged_replaces_only_what_the_client_has_read() {
    let mut c = Cluster::of(3);
    let unchanged = |value, context| {
        let put = put("k", value).on_condition(Condition::Unchanged);
        put.with_context(context)
    };
    c.store(0, put("k", "a"));
    let seen = c.call(0, get("k")).context();
    c.store(0, unchanged("b", &seen));
    // The client has not read the second value.
    let rejected = c.rejected(0, unchanged("c", &seen));
    assert_matches!(rejected, Rejection::ConditionFailed(_));
    assert_eq!(c.read(2, get("k").with(r(3))), ["b"]);
}

/// A counter, set or map is compared with what a quorum has. n2 has missed the second change.
#[test]
fn if_unchanged_compares_a_crdt_with_what_the_client_has_read() {
    type ChangeBy = fn(i64) -> Request;
    let kinds: [(BucketKind, ChangeBy); 3] = [
        (BucketKind::Counter, increment),
        (BucketKind::Set, |n| elements(&[&n.to_string()], &[])),
        (BucketKind::Map, |n| {
            change(&fields([("a_counter", Operation::Increment(n))]))
        }),
    ];
    for (kind, change) in kinds {
        let mut c = Cluster::of_kind(3, kind);
        let read = |c: &mut Cluster, at| c.call(at, get(KEY)).crdt().context;
        let unchanged = |request: Request, seen| {
            let request = request.with_context(seen);
            request.on_condition(Condition::Unchanged)
        };
        c.change(0, change(1));
        let first = read(&mut c, 0);
        c.close_links(2);
        c.change(0, change(2));
        c.open_links(2);
        for stale in [delete(KEY), change(3)] {
            let rejected = c.rejected(2, unchanged(stale, &first));
            assert_matches!(rejected, Rejection::ConditionFailed(_));
        }
        let second = read(&mut c, 2);
        c.change(2, unchanged(change(3), &second));
        let third = read(&mut c, 1);
        c.change(0, unchanged(delete(KEY), &third));
        assert_eq!(c.call(1, get(KEY)), absent(), "{kind}");
    }
}

/// The first attempt may have lost against a write of another owner.
#[test]
fn a_retry_of_a_counted_increment_checks_its_condition_again() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    c.change(0, increment(1));
    let read = c.call(1, get(KEY)).crdt();
    let add = |again| {
        increment_with_id(2, "sale 1", again)
            .with_context(&read.context)
            .on_condition(Condition::Unchanged)
    };
    c.change(0, add(false));
    assert_matches!(c.rejected(1, add(true)), Rejection::ConditionFailed(_));
    assert_eq!(c.value(0), Some(Value::Counter(3)));
}

/// The coordinator lacks the second value. In a bucket of kind `lww`, its write would hide that
/// value permanently.
#[test]
fn a_stale_coordinator_of_an_lww_bucket_finds_out_that_a_value_has_changed() {
    let mut c = Cluster::of_kind(3, BucketKind::Lww);
    let first = c.replicas(KEY)[0];
    c.store(first, put(KEY, "one").with(w(3)));
    let seen = c.call(first, get(KEY)).context();
    let second = c.submit((first + 1) % 3, put(KEY, "two"));
    c.run_without(MS, |e| e.to == first);
    c.wire.clear();
    assert!(c.is_written(second));
    let replace = put(KEY, "three")
        .with_context(&seen)
        .on_condition(Condition::Unchanged);
    assert_contains(&failed(&c.call(first, replace)), "has changed");
    let values = c.call(first, get(KEY).with(r(3))).siblings();
    assert_eq!(values[0].value.data, "two");
}

#[test]
fn a_write_that_changes_nothing_creates_no_bucket() {
    let mut c = Cluster::of(3);
    let of_unknown = |request: Request| request.in_bucket("unknown");
    let named = if_dots(put("k", "v"), &["a1b2c3d4:1".to_owned()]);
    assert_contains(&failed(&c.call(0, of_unknown(named))), "no longer exists");
    c.change(1, of_unknown(if_absent(delete("k"))));
    c.change(2, of_unknown(delete("k").with_empty_context()));
    for node in &c.nodes {
        assert!(
            node.inspect()
                .buckets()
                .iter()
                .all(|known| known.name != "unknown")
        );
    }
}
