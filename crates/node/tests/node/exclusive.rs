//! Writes that exclude others: of several conditional writes, or of several clients that take the
//! last item of a counter, only one succeeds, through whichever nodes they come.

use quorate_crdt::{Bound, Operation, Value};
use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{
    Action, Answer, BucketAction, BucketKind, BucketRequest, Change, Condition, Options,
    PropertyChanges, Quorum, Refusal, Request,
};

use crate::harness::{
    BUCKET, Cluster, With, delete, get, is_written, put, r, refusal, w, write_key,
};
use crate::layouts::{layout_of, stage, version};
use crate::typed::{KEY, ask, change, cluster, done, increment, value};

/// Sends one request to each node, before any message arrives. Returns how many succeed. All others
/// must be refused because of their condition.
pub(crate) fn winners(c: &mut Cluster, request: impl Fn(usize) -> Request) -> usize {
    let asked: Vec<_> = (0..c.nodes.len())
        .map(|at| c.ask(at, request(at)))
        .collect();
    c.settle();
    let won = asked.iter().filter(|caller| match c.answer_to(**caller) {
        Some(Answer::Refused(Refusal::ConditionFailed(_))) => false,
        Some(Answer::Keys(_)) => true,
        other => panic!("{other:?}"),
    });
    won.count()
}

fn values(c: &mut Cluster, key: &str) -> Vec<String> {
    let read = c.ask(0, get(key).with(r(3)));
    c.settle();
    c.shown(read)
}

#[test]
fn of_conditional_writes_through_all_nodes_one_succeeds() {
    for regions in [&["eu"; 3][..], &["eu"; 5], &["eu", "us", "eu", "us", "ap"]] {
        let mut c = Cluster::in_regions(regions);
        for (key, absent) in [
            ("a", Condition::Absent),
            ("b", Condition::Absent),
            ("c", Condition::Unchanged),
            ("d", Condition::Unchanged),
        ] {
            let create = |at| put(key, &format!("first {at}")).on_condition(absent.clone());
            assert_eq!(winners(&mut c, create), 1, "{}", c.log);
            let read = c.ask(0, get(key).with(r(3)));
            c.settle();
            let first = Condition::Dots(c.dots(read));
            let replace = |at| put(key, &format!("second {at}")).on_condition(first.clone());
            assert_eq!(winners(&mut c, replace), 1, "{}", c.log);
            let read = c.ask(0, get(key).with(r(3)));
            c.settle();
            // The value exists once, so only one client can take it.
            let second = Condition::Dots(c.dots(read));
            let take = |_| delete(key).on_condition(second.clone());
            assert_eq!(winners(&mut c, take), 1, "{}", c.log);
            assert!(values(&mut c, key).is_empty());
        }
    }
}

fn set_local_conditions(c: &mut Cluster) {
    let local = PropertyChanges {
        local_conditions: Some(true),
        ..PropertyChanges::default()
    };
    let changed = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Set(local),
    });
    let changed = ask(c, 0, changed);
    assert!(matches!(changed, Answer::Bucket(_)), "{changed:?}");
}

/// In such a bucket, a client never waits for another region to find out whether it has won.
#[test]
fn with_local_conditions_one_write_succeeds_in_each_region() {
    let mut c = Cluster::in_regions(&["eu", "us", "eu", "us", "eu", "us"]);
    set_local_conditions(&mut c);
    let within = Options {
        r: Some(Quorum::Local),
        w: Some(Quorum::Local),
        ..Options::default()
    };
    let create = |at| put("k", &format!("of {at}")).on_condition(Condition::Absent);
    assert_eq!(
        winners(&mut c, |at| create(at).with(within)),
        2,
        "{}",
        c.log
    );
    let mut values = values(&mut c, "k");
    values.sort();
    let is_of = |value: &String, nodes: &[&str]| nodes.iter().any(|at| value.ends_with(at));
    assert!(is_of(&values[0], &["0", "2", "4"]) != is_of(&values[1], &["0", "2", "4"]));
}

/// All replicas of the region are down. Its other nodes use a replica elsewhere, and do not
/// coordinate as fallbacks, because each of them could then accept one of the writes.
#[test]
fn without_replicas_in_the_region_local_conditions_hold_everywhere() {
    let mut c = Cluster::in_regions(&["eu", "eu", "eu", "eu", "eu", "us", "us", "us"]);
    set_local_conditions(&mut c);
    let replicas = c.replicas("k");
    let (down, asked): (Vec<usize>, Vec<usize>) = (0..5).partition(|at| replicas.contains(at));
    down.iter().for_each(|at| c.disconnect(*at));
    assert_eq!(asked.len(), 2);
    let one = Options {
        r: Some(Quorum::Count(1)),
        ..w(1)
    };
    let create = |at: usize| put("k", &format!("of {at}")).on_condition(Condition::Absent);
    let won = asked
        .iter()
        .filter(|at| is_written(&ask(&mut c, **at, create(**at).with(one))));
    assert_eq!(won.count(), 1, "{}", c.log);
}

/// Neither side can ask the other one. Both writes are acknowledged, and neither is lost.
#[test]
fn nodes_that_cannot_reach_each_other_may_both_accept() {
    let mut c = Cluster::of(3);
    let first = c.replicas("k")[0];
    let others = [(first + 1) % 3, (first + 2) % 3];
    for other in others {
        c.down(first, other);
        c.down(other, first);
    }
    let one = Options {
        r: Some(Quorum::Count(1)),
        ..w(1)
    };
    for at in [first, others[0]] {
        let create = c.ask(at, put("k", "v").on_condition(Condition::Absent).with(one));
        c.settle();
        let answer = c.answer_to(create);
        assert!(answer.is_some_and(is_written), "{answer:?}");
    }
    for other in others {
        c.up(first, other);
        c.up(other, first);
    }
    assert_eq!(values(&mut c, "k").len(), 2);
}

/// An overloaded coordinator refuses some writes and accepts others. Another node must not accept
/// the refused ones.
#[test]
fn an_exclusive_write_waits_for_its_overloaded_coordinator() {
    let limits = Limits {
        requests_max: 1,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    let first = c.replicas("k")[0];
    let other = (first + 1) % 3;
    let create = || put("k", "v").on_condition(Condition::Absent);
    let accepted = c.ask(first, create());
    let refused = c.ask(other, create());
    c.deliver(other, first);
    c.settle();
    assert!(c.is_written(accepted));
    assert_eq!(refusal(c.answer_to(refused)), &Refusal::Overloaded);
}

/// The layout changes while the coordinator reads the replicas. Then another client writes the key.
#[test]
fn a_condition_is_still_checked_after_a_layout_change() {
    let mut c = stage(1);
    let replicas = c.replicas("k");
    let (first, second) = (replicas[0], replicas[1]);
    let create = c.ask(first, put("k", "mine").on_condition(Condition::Absent));
    c.grant_leads();
    for other in &replicas[1..] {
        if c.wire.iter().any(|e| (e.from, e.to) == (first, *other)) {
            c.deliver(first, *other);
        }
    }
    let replies: Vec<_> = c.wire.extract_if(.., |e| e.to == first).collect();
    assert_eq!(replies.len(), 1, "{}", c.log);
    c.ask(second, layout_of(0..6, &[]));
    c.settle();
    assert_eq!(version(&c, first), (1, Some(2)));
    c.ask(first, put("k", "theirs"));
    c.settle();
    for reply in replies {
        c.arrive(reply);
    }
    c.settle();
    assert!(
        matches!(
            c.answer_to(create),
            Some(Answer::Refused(Refusal::ConditionFailed(_)))
        ),
        "{}",
        c.log
    );
    assert_eq!(values(&mut c, "k"), ["theirs"]);
}

fn bounded(by: i64) -> Operation {
    let bound = Bound::Min(0);
    Operation::BoundedIncrement { by, bound }
}

fn take(id: Option<&str>, again: bool) -> Request {
    let change = Change {
        operations: vec![bounded(-1).encode()],
        op_id: id.map(str::to_owned),
        again,
        lifetime: None,
    };
    write_key(KEY, Action::Change(change))
}

#[test]
fn the_last_item_is_taken_once() {
    for nodes in [3, 5] {
        let mut c = cluster(nodes, BucketKind::Counter);
        done(&mut c, 0, increment(2));
        assert_eq!(winners(&mut c, |_| take(None, false)), 2, "{}", c.log);
        assert_eq!(winners(&mut c, |_| take(None, false)), 0);
        assert_eq!(value(&mut c, 1), Some(Value::Counter(0)));
    }
}

/// A counter inside a map has the same bound, and the other fields do not change without it.
#[test]
fn a_bound_holds_inside_a_map() {
    let mut c = cluster(3, BucketKind::Map);
    let order = |by| {
        let stock = bounded(by);
        let fields = [
            ("stock_counter", stock),
            ("buyer_register", Operation::Assign("ada".to_owned())),
        ];
        let fields = fields.map(|(name, operation)| (name.parse().expect("a field"), operation));
        change(&Operation::Update {
            update: fields.into(),
            remove: Vec::new(),
        })
    };
    assert_eq!(winners(&mut c, |_| order(-1)), 0);
    assert_eq!(value(&mut c, 0), None);
    assert_eq!(winners(&mut c, |_| order(1)), 3);
    assert_eq!(winners(&mut c, |_| order(-3)), 1);
}

/// The client does not know whether the first attempt counted. It did, and took the last item.
#[test]
fn a_retry_of_the_last_sale_counts_once_and_succeeds() {
    let mut c = cluster(3, BucketKind::Counter);
    done(&mut c, 0, increment(1));
    done(&mut c, 0, take(Some("order 17"), false));
    for at in 0..3 {
        done(&mut c, at, take(Some("order 17"), true));
    }
    let other = ask(&mut c, 1, take(Some("order 18"), true));
    let Answer::Refused(Refusal::ConditionFailed(why)) = &other else {
        panic!("{other:?}");
    };
    assert!(why.contains("is at 0"), "{why}");
    assert_eq!(value(&mut c, 2), Some(Value::Counter(0)));
}
