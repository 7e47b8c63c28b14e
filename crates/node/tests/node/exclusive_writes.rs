//! Writes that exclude others: of several conditional writes, or of several clients that take the
//! last item of a counter, only one succeeds, through whichever nodes they come.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{
    Action, BucketAction, BucketKind, Change, Condition, Quorum, Rejection, Request,
};

use crate::harness::*;

#[test]
fn only_one_concurrent_conditional_write_succeeds() {
    for regions in [&["eu"; 3][..], &["eu"; 5], &["eu", "us", "eu", "us", "ap"]] {
        let mut c = Cluster::in_regions(regions);
        for (key, absent) in [
            ("a", Condition::Absent),
            ("b", Condition::Absent),
            ("c", Condition::Unchanged),
            ("d", Condition::Unchanged),
        ] {
            let create = |at| put(key, &format!("first {at}")).on_condition(absent.clone());
            assert_eq!(c.count_successes(create), 1);
            let first = Condition::Dots(c.call(0, get(key).with(r(3))).dots());
            let replace = |at| put(key, &format!("second {at}")).on_condition(first.clone());
            assert_eq!(c.count_successes(replace), 1);
            // The value exists once, so only one client can take it.
            let second = Condition::Dots(c.call(0, get(key).with(r(3))).dots());
            let take = |_| delete(key).on_condition(second.clone());
            assert_eq!(c.count_successes(take), 1);
            assert!(c.read_all(key).is_empty());
        }
    }
}

fn set_local_conditions(c: &mut Cluster) {
    let local = properties(|p| p.local_conditions = Some(true));
    c.manage(0, BucketAction::Set(local));
}

/// In such a bucket, a client never waits for another region to find out whether it has won.
#[test]
fn with_local_conditions_one_write_succeeds_in_each_region() {
    let mut c = Cluster::in_regions(&["eu", "us", "eu", "us", "eu", "us"]);
    set_local_conditions(&mut c);
    let within = w(Quorum::Local).r(Quorum::Local);
    let create = |at| put("k", &format!("of {at}")).on_condition(Condition::Absent);
    assert_eq!(c.count_successes(|at| create(at).with(within)), 2);
    let values = c.read_all("k");
    let is_of = |value: &String, nodes: &[&str]| nodes.iter().any(|at| value.ends_with(at));
    assert!(is_of(&values[0], &["0", "2", "4"]) != is_of(&values[1], &["0", "2", "4"]));
}

/// All replicas of the region are down. Another region would not exclude their late writes.
#[test]
fn local_conditions_are_not_decided_in_another_region() {
    let mut c = Cluster::in_regions(&["eu", "eu", "eu", "eu", "eu", "us", "us", "us"]);
    set_local_conditions(&mut c);
    let replicas = c.replicas("k");
    let (down, asked): (Vec<usize>, Vec<usize>) = (0..5).partition(|at| replicas.contains(at));
    down.iter().for_each(|at| c.disconnect(*at));
    assert_eq!(asked.len(), 2);
    let create = put("k", "v").on_condition(Condition::Absent);
    assert_unavailable(&c.rejected(asked[0], create.with(w(1).r(1))), 1, 0);
}

/// An overloaded coordinator rejects some writes and accepts others. Another node must not accept
/// the rejected ones.
#[test]
fn an_exclusive_write_waits_for_its_overloaded_coordinator() {
    let mut c = Cluster::limited(3, |l| l.requests_max = 1);
    let first = c.replicas("k")[0];
    let other = (first + 1) % 3;
    let create = || put("k", "v").on_condition(Condition::Absent);
    let accepted = c.submit(first, create());
    let rejected = c.submit(other, create());
    c.deliver(other, first);
    c.settle();
    assert!(c.is_written(accepted));
    assert_eq!(c.rejection(rejected), Rejection::Overloaded);
}

/// The layout changes while the coordinator reads the replicas. Then another client writes the key.
#[test]
fn a_condition_is_still_checked_after_a_layout_change() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let replicas = c.replicas("k");
    let first = replicas[0];
    let second = replicas[1];
    let create = c.submit(first, put("k", "mine").on_condition(Condition::Absent));
    c.grant_ownership();
    for other in &replicas[1..] {
        if c.wire.iter().any(|e| e.has_endpoints(first, *other)) {
            c.deliver(first, *other);
        }
    }
    let replies = c.hold(|e| e.to == first);
    assert_eq!(replies.len(), 1);
    c.apply(second, layout_of(2, 0..6, &[]));
    assert_eq!(c.versions(first), (1, Some(2)));
    c.store(first, put("k", "theirs"));
    for reply in replies {
        c.arrive(reply);
    }
    c.settle();
    assert_matches!(c.rejection(create), Rejection::ConditionFailed(_));
    assert_eq!(c.read_all("k"), ["theirs"]);
}

fn take(id: Option<&str>, retry: bool) -> Request {
    let change = Change {
        operations: vec![bounded(-1).encode()],
        op_id: id.map(str::to_owned),
        retry,
        lifetime: None,
    };
    write_key(KEY, Action::Change(change))
}

#[test]
fn only_one_bounded_decrement_takes_the_last_item() {
    for nodes in [3, 5] {
        let mut c = Cluster::of_kind(nodes, BucketKind::Counter);
        c.change(0, increment(2));
        assert_eq!(c.count_successes(|_| take(None, false)), 2);
        assert_eq!(c.count_successes(|_| take(None, false)), 0);
        assert_eq!(c.value(1), Some(Value::Counter(0)));
    }
}

/// A counter inside a map has the same bound, and the other fields do not change without it.
#[test]
fn a_bound_holds_inside_a_map() {
    let mut c = Cluster::of_kind(3, BucketKind::Map);
    let order = |by| {
        let buyer = Operation::Assign("ada".to_owned());
        change(&fields([
            ("stock_counter", bounded(by)),
            ("buyer_register", buyer),
        ]))
    };
    assert_eq!(c.count_successes(|_| order(-1)), 0);
    assert_eq!(c.value(0), None);
    assert_eq!(c.count_successes(|_| order(1)), 3);
    assert_eq!(c.count_successes(|_| order(-3)), 1);
}

/// The client does not know whether the first attempt counted. It did, and took the last item.
#[test]
fn a_retried_decrement_to_the_bound_succeeds_and_counts_once() {
    let mut c = Cluster::of_kind(3, BucketKind::Counter);
    c.change(0, increment(1));
    c.change(0, take(Some("order 17"), false));
    for at in 0..3 {
        c.change(at, take(Some("order 17"), true));
    }
    let other = c.call(1, take(Some("order 18"), true));
    assert_contains(
        &other.rejection_message(Rejection::ConditionFailed),
        "value is 0",
    );
    assert_eq!(c.value(2), Some(Value::Counter(0)));
}
