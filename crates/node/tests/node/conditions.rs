//! Conditional writes, which read first: when the condition holds, and when the write is rejected.
//! `exclusive` has writes that race with each other.

use std::time::Duration;

use quorate_causal::DotSet;
use quorate_crdt::{Operation, Value};
use quorate_node::Input;
use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Condition, Options, Quorum, Refusal, Request,
};
use quorate_ring::NodeId;

use crate::buckets::created;
use crate::harness::{
    BUCKET, Cluster, With, absent, changed, delete, foreign, found, found_typed, get,
    nothing_happened, put, r, record_with, refusal, w,
};
use crate::hints::{disconnect, reconnect};
use crate::typed::{self, KEY, ask, done, elements, increment};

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
fn failed(answer: Option<&Answer>) -> &str {
    match refusal(answer) {
        Refusal::ConditionFailed(why) => why,
        other => panic!("{other:?}"),
    }
}

/// The values on all replicas together, after all messages have arrived.
fn all_values(c: &mut Cluster) -> Vec<String> {
    c.settle();
    let read = c.ask(0, get("k").with(r(3)));
    c.settle();
    c.shown(read)
}

#[test]
fn if_absent_creates_once() {
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        let first = c.ask(coordinator, if_absent(put("k", "first")));
        c.settle();
        assert!(c.is_written(first));
        let second = c.ask((coordinator + 1) % 3, if_absent(put("k", "second")));
        c.settle();
        let why = failed(c.answer_to(second));
        assert!(why.contains("not absent") && why.contains(":1"), "{why}");
        assert_eq!(all_values(&mut c), ["first"]);
        // After a delete, the key is absent again.
        c.ask(0, delete("k"));
        c.settle();
        let third = c.ask(1, if_absent(put("k", "third")));
        c.settle();
        assert!(c.is_written(third));
        assert_eq!(all_values(&mut c), ["third"]);
    }
}

#[test]
fn if_present_replaces_all_values_and_creates_none() {
    let mut c = Cluster::of(3);
    let nothing = c.ask(0, if_present(put("k", "v")));
    c.settle();
    assert!(failed(c.answer_to(nothing)).contains("has no value"));
    for value in ["one", "two"] {
        c.ask(0, put("k", value));
        c.settle();
    }
    let replacing = c.ask(1, if_present(put("k", "all")));
    c.settle();
    assert!(c.is_written(replacing));
    assert_eq!(all_values(&mut c), ["all"]);
    let removing = c.ask(2, if_present(delete("k")));
    c.settle();
    assert_eq!(c.answer_to(removing), Some(&changed()));
    let again = c.ask(2, if_present(delete("k")));
    c.settle();
    assert!(failed(c.answer_to(again)).contains("has no value"));
}

#[test]
fn a_condition_on_a_dot_replaces_only_that_value() {
    let mut c = Cluster::of(3);
    c.ask(0, put("k", "first"));
    c.settle();
    let read = c.ask(1, get("k"));
    c.settle();
    let first = c.dots(read);
    let next = c.ask(2, if_dots(put("k", "second"), &first));
    c.settle();
    assert!(c.is_written(next));
    assert_eq!(all_values(&mut c), ["second"]);

    // After the value was replaced, the condition fails for puts and for deletes.
    for stale in [put("k", "third"), delete("k")] {
        let stale = c.ask(0, if_dots(stale, &first));
        c.settle();
        let why = failed(c.answer_to(stale));
        assert!(why.contains("does not name"), "{why}");
    }
    assert_eq!(all_values(&mut c), ["second"]);

    // The condition fails if the key has siblings, even if it names all of them.
    c.ask(0, put("k", "sibling").keeping_all());
    c.settle();
    let read = c.ask(1, get("k").with(r(3)));
    c.settle();
    let both = c.dots(read);
    assert_eq!(both.len(), 2);
    let write = c.ask(0, if_dots(put("k", "third"), &both));
    c.settle();
    let why = failed(c.answer_to(write));
    assert!(why.contains("2 values") && why.contains(&both[1]), "{why}");

    // The condition also fails if the value was deleted.
    c.ask(0, delete("k"));
    c.settle();
    let gone = c.ask(0, if_dots(delete("k"), &both));
    c.settle();
    assert!(failed(c.answer_to(gone)).contains("no value any more"));
    assert!(all_values(&mut c).is_empty());
}

#[test]
fn a_stale_replica_does_not_make_a_condition_hold() {
    // The coordinator has missed the put. It must not decide from its own replica alone.
    for coordinator in 0..3 {
        let mut c = Cluster::of(3);
        let d = foreign(1);
        c.store_record((coordinator + 1) % 3, "k", &record_with(&[(d, "v")], &[]));
        c.store_record((coordinator + 2) % 3, "k", &record_with(&[(d, "v")], &[]));
        let create = c.ask(coordinator, if_absent(put("k", "mine")));
        c.settle();
        assert!(failed(c.answer_to(create)).contains("not absent"));
        let replace = c.ask(coordinator, if_dots(put("k", "mine"), &[d.to_string()]));
        c.settle();
        assert!(c.is_written(replace));
        assert_eq!(all_values(&mut c), ["mine"]);
    }
}

#[test]
fn a_conditional_put_carries_the_removals_that_it_has_read() {
    // Only n1 knows that the value was removed, and has not synced that yet. A conditional put
    // finds the key absent, and then n1 loses power. So the put must carry the removal, or the old
    // value would return beside the new one.
    for coordinator in [0, 1] {
        let mut c = Cluster::of(3);
        let d = foreign(1);
        for at in 0..3 {
            c.store_record(at, "k", &record_with(&[(d, "old")], &[]));
        }
        let removal = c.merge(1, "k", &record_with(&[], &[d]));
        c.input(1, Input::Message(NodeId(2), removal));
        let create = c.ask(coordinator, if_absent(put("k", "new")));
        let other = 1 - coordinator;
        while c.answer_to(create).is_none() {
            c.grant_leads();
            c.wire.retain(|e| e.from != 2 && e.to != 2);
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
        c.wire.clear();
        assert_eq!(all_values(&mut c), ["new"]);
    }
}

#[test]
fn a_context_beside_a_condition_removes_its_values_too() {
    let mut c = Cluster::of(3);
    let old = c.ask(0, put("k", "old"));
    c.settle();
    let seen = c.context_of(old);
    let dot = c.record(0, "k").live()[0].range.dot;
    // The old value is only on n2, which the write does not ask.
    for at in [0, 1] {
        c.store_record(at, "k", &record_with(&[], &[dot]));
    }
    let create = c.ask(0, if_absent(put("k", "new").having_seen(&seen)).with(r(1)));
    c.settle();
    assert!(c.is_written(create));
    assert_eq!(all_values(&mut c), ["new"]);

    // A context of another key is rejected before any read, regardless of the condition.
    let forged = if_present(put("other", "v").having_seen(&seen));
    let forged = c.ask(0, forged);
    assert!(matches!(
        refusal(c.answer_to(forged)),
        Refusal::BadContext(_)
    ));
    assert!(c.wire.is_empty());
}

#[test]
fn a_conditional_write_without_a_write_quorum_is_not_started() {
    let mut c = Cluster::of(3);
    c.down(0, 1);
    c.down(0, 2);
    for request in [if_absent(put("k", "v")), if_present(delete("k"))] {
        let refused = c.ask(0, request.with(r(1)));
        assert!(matches!(
            refusal(c.answer_to(refused)),
            Refusal::Unavailable { needed: 2, .. }
        ));
    }
    let synced = Options {
        r: Some(Quorum::Count(1)),
        w: Some(Quorum::Count(1)),
        dw: Some(Quorum::Count(2)),
        ..Options::default()
    };
    let refused = c.ask(0, if_absent(put("k", "v")).with(synced));
    assert!(nothing_happened(c.answer_to(refused).expect("an answer")));
    let impossible = c.ask(0, if_absent(put("k", "v")).with(r(4)));
    assert!(matches!(
        refusal(c.answer_to(impossible)),
        Refusal::Impossible(_)
    ));
    assert!(c.wire.is_empty());
}

#[test]
fn a_write_that_fails_while_it_reads_has_a_known_outcome() {
    let mut c = Cluster::of(3);
    let replicas = c.replicas("k");
    let first = replicas[0];
    let create = c.ask(first, if_absent(put("k", "v")));
    for other in &replicas[1..] {
        c.lose(first, *other);
        c.down(first, *other);
    }
    c.pass(Duration::from_millis(700));
    let answer = c.answer_to(create).expect("an answer");
    assert!(nothing_happened(answer), "{answer:?}");
    c.settle();
    assert!((0..3).all(|at| c.record(at, "k").is_empty()));
}

#[test]
fn a_waiting_conditional_put_counts_for_the_memory_limit() {
    let limits = quorate_node::Limits {
        requests_bytes_max: 100,
        ..quorate_node::Limits::default()
    };
    let defaults = quorate_node::BucketDefaults::default();
    let mut c = Cluster::with(&["here"; 3], defaults, limits);
    let large = "x".repeat(200);
    let waiting = c.ask(0, if_absent(put("k", &large)));
    let refused = c.ask(0, put("other", "v"));
    assert_eq!(refusal(c.answer_to(refused)), &Refusal::Overloaded);
    c.settle();
    assert!(c.is_written(waiting));
    let next = c.ask(0, put("other", "v"));
    c.settle();
    assert!(c.is_written(next));
}

#[test]
fn a_forwarded_write_is_not_retried_if_its_condition_fails() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(0);
    c.ask(0, put(&key, "there").with(w(3)));
    c.settle();
    let create = c.ask(0, if_absent(put(&key, "mine")));
    c.settle();
    assert!(failed(c.answer_to(create)).contains("not absent"));
    let read = c.ask(0, get(&key));
    c.settle();
    let replace = if_dots(put(&key, "mine"), &c.dots(read));
    let replace = c.ask(0, replace);
    c.settle();
    assert!(c.is_written(replace));
}

#[test]
fn a_conditional_put_can_return_the_value() {
    let mut c = Cluster::of(3);
    let options = Options {
        return_body: true,
        ..Options::default()
    };
    let create = c.ask(0, if_absent(put("k", "v")).with(options));
    c.settle();
    assert_eq!(c.shown(create), ["v"]);
    let own = c.record(0, "k").live()[0].range.dot;
    let context = c.context_of(create);
    assert_eq!(c.opened("k", &context), DotSet::from_iter([own]));
}

#[test]
fn a_condition_is_checked_again_in_a_new_generation() {
    // The coordinator has missed a drop that the others know. It learns of the drop from the first
    // attempt. The old value does not exist in the new generation. So a write with the condition
    // that it exists must fail.
    let mut c = Cluster::of(3);
    let replicas = c.replicas("k");
    let (first, second) = (replicas[0], replicas[1]);
    created(&mut c);
    c.ask(first, put("k", "old").with(w(3)));
    c.settle();
    let read = c.ask(first, get("k"));
    c.settle();
    let old = c.dots(read);
    c.down(second, first);
    let drop = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Drop,
    });
    c.ask(second, drop);
    c.settle();
    c.up(second, first);
    c.wire.clear();
    let replace = if_dots(put("k", "new"), &old);
    let attempt = c.ask(first, replace.clone().explained());
    c.settle();
    let (answer, explanation) = c.explained(attempt);
    assert!(
        matches!(&answer, Answer::Refused(Refusal::BucketChanged(_))),
        "{answer:?}"
    );
    assert!(explanation.replicas.iter().any(|r| !r.steps.is_empty()));
    let again = c.ask(first, replace);
    c.settle();
    assert!(failed(c.answer_to(again)).contains("no value any more"));
    assert!(all_values(&mut c).is_empty());
    let create = c.ask(first, if_absent(put("k", "new")));
    c.settle();
    assert!(c.is_written(create));
    assert_eq!(all_values(&mut c), ["new"]);
}

#[test]
fn a_conditional_write_is_not_applied_to_a_later_generation() {
    // The drop happens between the read and the write.
    let mut c = Cluster::of(3);
    created(&mut c);
    c.ask(0, put("k", "old").with(w(3)));
    c.settle();
    let replace = c.ask(0, if_present(put("k", "new")));
    c.deliver(0, 1);
    c.deliver(1, 0);
    // n0 has stored the write, and the messages to the others are in flight.
    c.down(1, 0);
    let drop = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Drop,
    });
    c.ask(1, drop);
    while let Some(at) = c.wire.iter().position(|e| e.from != 0 && e.to != 0) {
        c.deliver_nth(at);
        c.sync(1);
        c.sync(2);
    }
    c.settle();
    let answer = c.answer_to(replace).expect("an answer");
    assert!(
        matches!(answer, Answer::QuorumTimeout(timeout) if timeout.may_have_written),
        "{answer:?}"
    );
    c.up(1, 0);
    assert!(all_values(&mut c).is_empty());
}

#[test]
fn if_unchanged_replaces_only_what_the_client_has_read() {
    let mut c = Cluster::of(3);
    let unchanged = |value, context| {
        let put = put("k", value).on_condition(Condition::Unchanged);
        put.having_seen(context)
    };
    c.ask(0, put("k", "a"));
    c.settle();
    let read = c.ask(0, get("k"));
    c.settle();
    let seen = c.context_of(read);
    let next = c.ask(0, unchanged("b", &seen));
    c.settle();
    assert!(c.is_written(next));
    // The client has not read the second value.
    let late = c.ask(0, unchanged("c", &seen));
    c.settle();
    assert!(matches!(
        refusal(c.answer_to(late)),
        Refusal::ConditionFailed(_)
    ));
    let read = c.ask(2, get("k").with(r(3)));
    c.settle();
    assert_eq!(c.shown(read), ["b"]);
}

/// A counter, set or map is compared with what a quorum has. n2 has missed the second change.
#[test]
fn if_unchanged_compares_a_typed_value_with_what_the_client_has_read() {
    type ChangeBy = fn(i64) -> Request;
    let kinds: [(BucketKind, ChangeBy); 3] = [
        (BucketKind::Counter, increment),
        (BucketKind::Set, |n| elements(&[&n.to_string()], &[])),
        (BucketKind::Map, |n| {
            typed::change(&Operation::Update {
                update: [("a_counter".parse().unwrap(), Operation::Increment(n))].into(),
                remove: Vec::new(),
            })
        }),
    ];
    for (kind, change) in kinds {
        let mut c = typed::cluster(3, kind);
        let read = |c: &mut Cluster, at| found_typed(ask(c, at, get(KEY))).context;
        let unchanged = |request: Request, seen| {
            let request = request.having_seen(seen);
            request.on_condition(Condition::Unchanged)
        };
        done(&mut c, 0, change(1));
        let first = read(&mut c, 0);
        disconnect(&mut c, 2);
        done(&mut c, 0, change(2));
        reconnect(&mut c, 2);
        for stale in [delete(KEY), change(3)] {
            let refused = ask(&mut c, 2, unchanged(stale, &first));
            let refusal = refusal(Some(&refused));
            assert!(
                matches!(refusal, Refusal::ConditionFailed(_)),
                "{kind}: {refusal:?}"
            );
        }
        let second = read(&mut c, 2);
        done(&mut c, 2, unchanged(change(3), &second));
        let third = read(&mut c, 1);
        done(&mut c, 0, unchanged(delete(KEY), &third));
        assert_eq!(ask(&mut c, 1, get(KEY)), absent(), "{kind}");
    }
}

/// The first answer to the increment was lost. Its condition was true then.
#[test]
fn a_retry_of_a_counted_increment_succeeds_in_spite_of_its_condition() {
    let mut c = typed::cluster(3, BucketKind::Counter);
    done(&mut c, 0, increment(1));
    let read = found_typed(ask(&mut c, 1, get(KEY)));
    let add = |again| {
        typed::named(2, "sale 1", again)
            .having_seen(&read.context)
            .on_condition(Condition::Unchanged)
    };
    for (at, again) in [(0, false), (1, true), (2, true)] {
        done(&mut c, at, add(again));
    }
    assert_eq!(typed::value(&mut c, 0), Some(Value::Counter(3)));
}

/// The coordinator lacks the second value. In a bucket of kind `lww`, its write would hide that
/// value for good.
#[test]
fn a_stale_coordinator_of_an_lww_bucket_finds_out_that_a_value_has_changed() {
    let mut c = typed::cluster(3, BucketKind::Lww);
    let first = c.replicas(KEY)[0];
    ask(&mut c, first, put(KEY, "one").with(w(3)));
    let (_, seen) = found(ask(&mut c, first, get(KEY)));
    let second = c.ask((first + 1) % 3, put(KEY, "two"));
    c.run_without(Duration::from_millis(1), |e| e.to == first);
    c.wire.clear();
    assert!(c.is_written(second));
    let replace = put(KEY, "three")
        .having_seen(&seen)
        .on_condition(Condition::Unchanged);
    let refused = ask(&mut c, first, replace);
    assert!(failed(Some(&refused)).contains("has changed"));
    let (values, _) = found(ask(&mut c, first, get(KEY).with(r(3))));
    assert_eq!(values[0].value.data, "two");
}

#[test]
fn a_write_that_changes_nothing_creates_no_bucket() {
    let mut c = Cluster::of(3);
    let of_unknown = |request: Request| request.in_bucket("unknown");
    let named = if_dots(put("k", "v"), &["a1b2c3d4:1".to_owned()]);
    let refused = ask(&mut c, 0, of_unknown(named));
    assert!(failed(Some(&refused)).contains("no value any more"));
    done(&mut c, 1, of_unknown(if_absent(delete("k"))));
    done(&mut c, 2, of_unknown(delete("k").keeping_all()));
    for node in &c.nodes {
        assert!(node.buckets().iter().all(|known| known.name != "unknown"));
    }
}
