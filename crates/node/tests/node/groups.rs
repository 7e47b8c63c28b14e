//! Buckets with groups: the keys of a group are on the same replicas, are read from there in one
//! range, and can be written in one batch.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_crdt::{Bound, Operation, Value};
use quorate_node::{BucketDefaults, Input, Limits};
use quorate_protocol::{
    Answer, BucketAction, BucketKind, BucketRequest, Condition, KeyAnswer, KeyChange, List,
    Listing, Message, PropertyChanges, Refusal, ReplicaRequest, Request,
};
use quorate_ring::NodeId;

use crate::harness::{
    BUCKET, Cluster, With, absent, batch, delete, foreign, found_typed, get, is_written, put, r,
    record_with, refusal, w,
};
use crate::hints::{a_while, all_hints, disconnect, reconnect};
use crate::listing::finish;
use crate::ttl::{TTL, lasting_ttl};
use crate::typed;

/// Asks a node, and delivers messages until it answers.
pub(crate) fn done(c: &mut Cluster, at: usize, request: Request) -> Answer {
    let caller = c.ask(at, request);
    finish(c, caller)
}

pub(crate) fn group_by(separator: &str) -> Request {
    Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Set(PropertyChanges {
            group_by: Some(separator.to_owned()),
            ..PropertyChanges::default()
        }),
    })
}

/// A cluster of five nodes whose bucket has groups, with three replicas of each key.
fn cluster() -> Cluster {
    let limits = Limits {
        slice_units: 100,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 5], BucketDefaults::default(), limits);
    c.compares_tables = true;
    let created = done(&mut c, 0, group_by("/"));
    assert!(matches!(created, Answer::Bucket(_)), "{created:?}");
    c
}

/// Asserts that a write of several keys has succeeded. Returns the context in the answer about each
/// key.
#[track_caller]
pub(crate) fn all_written(answer: Answer) -> Vec<Bytes> {
    let Answer::Keys(keys) = answer else {
        panic!("{answer:?}");
    };
    let context = |key: KeyAnswer| match key {
        KeyAnswer::Written { context } => context,
        other => panic!("{other:?}"),
    };
    keys.into_iter().map(context).collect()
}

fn of_group(group: &str) -> List {
    List {
        bucket: BUCKET.to_owned(),
        prefix: format!("{group}/"),
        limit: 100,
        ..List::default()
    }
}

fn page(c: &mut Cluster, at: usize, list: List) -> Listing {
    match done(c, at, Request::List(list)) {
        Answer::Listed(listing) => listing,
        other => panic!("not a page: {other:?}"),
    }
}

#[test]
fn the_scrub_finds_the_largest_group() {
    let limits = Limits {
        scrub_interval: Duration::from_secs(4),
        ..Limits::default()
    };
    let mut c = Cluster::at_rest(3, limits);
    c.compares_tables = true;
    let created = done(&mut c, 0, group_by("/"));
    assert!(matches!(created, Answer::Bucket(_)), "{created:?}");
    for i in 0..50 {
        done(
            &mut c,
            0,
            put(&format!("customer{i}/order"), "tea").with(w(3)),
        );
        done(&mut c, 0, put(&format!("ada/{i}"), "tea").with(w(3)));
    }
    c.run_for(Duration::from_secs(10));
    let largest = c.nodes[0].largest_partition().expect("it was scrubbed");
    let group = largest.group.expect("the bucket has groups");
    assert_eq!((&*group.bucket, &*group.group), (BUCKET, "ada"));
    let bytes: usize = (0..50).map(|i| format!("ada/{i}").len() + 3).sum();
    assert!(group.bytes >= bytes as u64, "{group:?}");
    assert!(group.bytes <= largest.bytes && largest.average_bytes < largest.bytes);
}

/// The nodes that have a value of this key.
fn holders(c: &Cluster, key: &str) -> Vec<usize> {
    let has = |at: &usize| !c.record(*at, key).live().is_empty();
    (0..c.nodes.len()).filter(has).collect()
}

#[test]
fn the_keys_of_a_group_are_on_the_same_replicas() {
    let mut c = cluster();
    for group in ["ada", "bob", "eve"] {
        for number in 0..10 {
            let key = format!("{group}/{number}/x");
            done(&mut c, number % 5, put(&key, "v").with(w(3)));
        }
        let first = holders(&c, &format!("{group}/0/x"));
        assert_eq!(first.len(), 3);
        for number in 1..10 {
            assert_eq!(holders(&c, &format!("{group}/{number}/x")), first);
        }
    }
}

#[test]
fn a_range_of_a_group_asks_only_its_replicas() {
    let mut c = cluster();
    for number in 0..20 {
        done(&mut c, 0, put(&format!("ada/{number:02}"), "v").with(w(3)));
    }
    let holders = holders(&c, "ada/00");
    let last = List {
        reverse: true,
        limit: 3,
        values: true,
        ..of_group("ada")
    };
    let caller = c.ask(holders[0], Request::List(last));
    let asked: Vec<usize> = c.wire.iter().map(|e| e.to).collect();
    assert!(asked.len() == 1 && holders.contains(&asked[0]), "{asked:?}");
    let Answer::Listed(listing) = finish(&mut c, caller) else {
        panic!("no page");
    };
    assert_eq!(listing.keys, ["ada/19", "ada/18", "ada/17"]);
    assert_eq!(
        (listing.contents.len(), listing.next.as_deref()),
        (3, Some("ada/17"))
    );
}

#[test]
fn the_separator_can_change_only_while_the_bucket_is_empty() {
    let mut c = cluster();
    done(&mut c, 0, put("ada/1", "v"));
    let refused = done(&mut c, 1, group_by("-"));
    assert!(matches!(refusal(Some(&refused)), Refusal::Conflict(why) if why.contains("groups")));
    done(&mut c, 0, delete("ada/1"));
    let Answer::Bucket(changed) = done(&mut c, 1, group_by("")) else {
        panic!("not changed");
    };
    assert_eq!((changed.generation, changed.group_by), (2, None));
}

/// The node was away when the bucket got groups. It would look for the key in another partition.
#[test]
fn a_node_that_does_not_know_the_groups_gives_no_wrong_answer() {
    let mut c = Cluster::of(4);
    disconnect(&mut c, 3);
    done(&mut c, 0, group_by("/"));
    done(&mut c, 0, put("ada/1", "v"));
    reconnect(&mut c, 3);
    for key in ["ada/1", "ada/2"] {
        let caller = c.ask(3, get(key));
        let found = finish(&mut c, caller);
        match found {
            // The client asks again, and the node has learnt of the change by then.
            Answer::Refused(refusal) => assert!(refusal.may_succeed_elsewhere()),
            found => assert_eq!(found != absent(), key == "ada/1", "{found:?}"),
        }
    }
}

#[test]
fn each_replica_that_acknowledges_a_batch_has_all_of_it() {
    let mut c = cluster();
    done(&mut c, 0, put("ada/old", "v").with(w(3)));
    let writes = [put("ada/1", "a"), put("ada/2", "b"), delete("ada/old")];
    let contexts = all_written(done(&mut c, 1, batch(&writes).with(w(3))));
    let is_empty: Vec<bool> = contexts.iter().map(Bytes::is_empty).collect();
    assert_eq!(is_empty, [false, false, true]);
    let replicas = holders(&c, "ada/1");
    assert_eq!(replicas.len(), 3);
    for at in 0..5 {
        let has = |key| usize::from(!c.record(at, key).live().is_empty());
        let expected = if replicas.contains(&at) {
            (1, 1, 0)
        } else {
            (0, 0, 0)
        };
        assert_eq!((has("ada/1"), has("ada/2"), has("ada/old")), expected);
    }
    // Each answer has the context of its own key.
    done(&mut c, 0, put("ada/2", "new").having_seen(&contexts[1]));
    let read = c.ask(2, get("ada/2").with(r(3)));
    finish(&mut c, read);
    assert_eq!(c.shown(read), ["new"]);
}

#[test]
fn a_replica_stores_a_batch_in_one_commit() {
    let mut c = cluster();
    let writes: Vec<Request> = (0..4).map(|n| put(&format!("ada/{n}"), "v")).collect();
    let first = holders_of_group(&mut c);
    c.ask(first, batch(&writes));
    for keep in 0..4 {
        c.restart(first, keep);
        let there = (0..4).filter(|n| !c.record(first, &format!("ada/{n}")).live().is_empty());
        let there = there.count();
        assert!(there == 0 || there == 4, "{there} of 4 writes survived");
    }
}

/// A replica of the group `ada`.
fn holders_of_group(c: &mut Cluster) -> usize {
    done(c, 0, put("ada/probe", "v").with(w(3)));
    holders(c, "ada/probe")[0]
}

#[test]
fn if_one_condition_fails_nothing_of_a_batch_is_stored() {
    let mut c = cluster();
    done(&mut c, 0, put("ada/2", "old").with(w(3)));
    let at = holders(&c, "ada/2")[0];
    let clock = |c: &Cluster| c.nodes[at].clock_of(BUCKET, "ada/1").expect("a clock");
    for condition in [Condition::Absent, Condition::Dots(vec!["x".to_owned()])] {
        let writes = [
            put("ada/1", "a"),
            put("ada/2", "b").on_condition(condition),
            put("ada/3", "c"),
        ];
        let before = clock(&c);
        let refused = done(&mut c, at, batch(&writes));
        let Refusal::ConditionFailed(why) = refusal(Some(&refused)) else {
            panic!("{refused:?}");
        };
        assert!(why.starts_with("'b/ada/2': "), "{why}");
        assert!(holders(&c, "ada/1").is_empty() && holders(&c, "ada/3").is_empty());
        assert_eq!(clock(&c), before);
    }
    // The condition `Unchanged` is checked when the replica makes the write. The dots of the first
    // write must not be lost then, because they would leave a gap in every clock.
    let stale = put("ada/2", "b")
        .keeping_all()
        .on_condition(Condition::Unchanged);
    let refused = done(&mut c, at, batch(&[put("ada/1", "a"), stale]));
    assert!(matches!(
        refusal(Some(&refused)),
        Refusal::ConditionFailed(_)
    ));
    done(&mut c, at, put("ada/1", "a").with(w(3)));
    let clock = clock(&c);
    for (_, dots) in clock.iter() {
        assert_eq!(dots.len(), 1, "the clock has a gap: {clock:?}");
    }
}

/// The change of a typed value, for another key than the one of `typed`.
fn at_key(key: &str, request: Request) -> Request {
    request.with_keys(|write| key.clone_into(&mut write.key))
}

/// Two stocks and an order: if one stock is empty, the other one is not changed either.
#[test]
fn changes_of_counters_succeed_or_fail_together() {
    let mut c = cluster();
    for at in 0..5 {
        typed::set_clock(&mut c, at, 0);
    }
    let counters = Request::Bucket(BucketRequest {
        bucket: BUCKET.to_owned(),
        action: BucketAction::Set(PropertyChanges {
            kind: Some(BucketKind::Counter),
            ..PropertyChanges::default()
        }),
    });
    assert!(matches!(done(&mut c, 0, counters), Answer::Bucket(_)));
    let take = |key: &str| {
        let operation = Operation::BoundedIncrement {
            by: -1,
            bound: Bound::Min(0),
        };
        at_key(key, typed::change(&operation))
    };
    let add = |key: &str, by| at_key(key, typed::increment(by));
    let count = |c: &mut Cluster, key: &str| {
        let shown = found_typed(done(c, 1, get(key)));
        let ends = shown.expires_ms.is_some();
        (Value::decode(&shown.value).expect("a value"), ends)
    };
    let stocked = [add("ada/tea", 2), add("ada/milk", 1)];
    all_written(done(&mut c, 0, batch(&stocked)));

    let order = batch(&[
        take("ada/tea"),
        lasting_ttl(add("ada/orders", 1)),
        take("ada/milk"),
    ]);
    all_written(done(&mut c, 0, order.clone()));
    let refused = done(&mut c, 2, order);
    let Refusal::ConditionFailed(why) = refusal(Some(&refused)) else {
        panic!("{refused:?}");
    };
    assert!(why.starts_with("'b/ada/milk': "), "{why}");
    assert_eq!(count(&mut c, "ada/tea"), (Value::Counter(1), false));
    assert_eq!(count(&mut c, "ada/milk"), (Value::Counter(0), false));
    assert_eq!(count(&mut c, "ada/orders"), (Value::Counter(1), true));
}

#[test]
fn a_value_of_a_batch_can_expire() {
    let mut c = cluster();
    for at in 0..5 {
        typed::set_clock(&mut c, at, 0);
    }
    let writes = [
        lasting_ttl(put("ada/lock", "v")),
        put("ada/1", "a").on_condition(Condition::Absent),
    ];
    all_written(done(&mut c, 0, batch(&writes)));
    let refused = done(&mut c, 0, batch(&writes));
    assert!(matches!(
        refusal(Some(&refused)),
        Refusal::ConditionFailed(_)
    ));
    let after = TTL.as_millis() as i64 + 1;
    for at in 0..5 {
        typed::set_clock(&mut c, at, after);
    }
    assert_eq!(done(&mut c, 1, get("ada/lock")), absent());
    assert_eq!(page(&mut c, 1, of_group("ada")).keys, ["ada/1"]);
}

#[test]
fn a_batch_reads_keys_that_need_it_first() {
    let mut c = cluster();
    done(&mut c, 0, put("ada/1", "old").with(w(3)));
    let holders = holders(&c, "ada/1");
    // The first replica lacks the latest value.
    disconnect(&mut c, holders[0]);
    done(&mut c, holders[1], put("ada/1", "new").with(w(2)));
    reconnect(&mut c, holders[0]);
    done(
        &mut c,
        holders[0],
        batch(&[delete("ada/1"), put("ada/2", "v")]).with(w(2)),
    );
    let read = c.ask(holders[1], get("ada/1").with(r(3)));
    finish(&mut c, read);
    assert_eq!(c.answer_to(read), Some(&absent()));
}

#[test]
fn batches_that_cannot_be_atomic_are_refused() {
    let mut c = cluster();
    let refused = |c: &mut Cluster, request| match done(c, 0, request) {
        Answer::Refused(refusal) => refusal.to_string(),
        other => panic!("{other:?}"),
    };
    let two_groups = batch(&[put("ada/1", "v"), put("bob/1", "v")]);
    assert!(refused(&mut c, two_groups).contains("different groups"));
    let twice = batch(&[put("ada/1", "v"), delete("ada/1")]);
    assert!(refused(&mut c, twice).contains("twice"));
    assert!(refused(&mut c, batch(&[])).contains("0 keys"));
    let mut c = Cluster::of(3);
    let no_groups = batch(&[put("ada/1", "v"), put("ada/2", "v")]);
    assert!(refused(&mut c, no_groups).contains("no groups"));
    assert!(is_written(&done(&mut c, 0, put("ada/1", "v"))));
}

#[test]
fn a_merge_with_a_key_twice_is_refused() {
    let mut c = Cluster::of(3);
    let values = [
        record_with(&[(foreign(1), "a")], &[]),
        record_with(&[(foreign(2), "b")], &[]),
    ];
    let Message::Replica(id, header, ReplicaRequest::Merge(mut merge)) =
        c.merge(5, "k", &values[0])
    else {
        unreachable!("it is a merge");
    };
    merge.changes.push(KeyChange {
        record: values[1].encode(),
        ..merge.changes[0].clone()
    });
    let message = Message::Replica(id, header, ReplicaRequest::Merge(merge));
    c.input(1, Input::Message(NodeId(0), message));
    assert!(c.record(1, "k").live().is_empty());
}

#[test]
fn a_separator_that_is_too_long_is_refused() {
    let mut c = Cluster::of(3);
    let refused = done(&mut c, 0, group_by(&"/".repeat(17)));
    assert!(refusal(Some(&refused)).to_string().contains("17 bytes"));
}

/// The node has all values of a batch's keys in memory at the same time.
#[test]
fn a_batch_whose_keys_are_too_large_together_has_no_effect() {
    let limits = Limits {
        siblings_bytes_max: 100,
        ..Limits::default()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits);
    done(&mut c, 0, group_by("/"));
    for key in ["ada/1", "ada/2"] {
        done(&mut c, 0, put(key, &"v".repeat(60)).with(w(3)));
    }
    let writes = [put("ada/1", "new"), put("ada/2", "new")];
    for writes in [writes.clone(), writes.map(With::keeping_all)] {
        let refused = done(&mut c, 0, batch(&writes));
        let why = refusal(Some(&refused)).to_string();
        assert!(why.contains("divide the batch"), "{why}");
    }
    assert!(c.record(0, "ada/1").live()[0].payload.len() > 60);
    done(
        &mut c,
        0,
        batch(&[put("ada/1", "new"), put("ada/3", "new")]),
    );
}

#[test]
fn a_primary_that_was_away_gets_the_whole_batch() {
    let mut c = cluster();
    done(&mut c, 0, put("ada/0", "v").with(w(3)));
    let holders = holders(&c, "ada/0");
    disconnect(&mut c, holders[2]);
    let writes = [put("ada/1", "a"), delete("ada/0"), put("ada/2", "b")];
    all_written(done(&mut c, holders[0], batch(&writes).with(w(3))));
    assert_eq!(all_hints(&c), 3, "a fallback keeps one hint for each key");
    reconnect(&mut c, holders[2]);
    a_while(&mut c);
    assert_eq!(all_hints(&c), 0);
    for key in ["ada/0", "ada/1", "ada/2"] {
        assert_eq!(
            c.record(holders[2], key),
            c.record(holders[0], key),
            "{key}"
        );
    }
}

/// The batch arrives before the entry of its bucket. All of it must wait together.
#[test]
fn a_batch_for_an_unknown_bucket_waits_as_a_whole() {
    let mut c = cluster();
    let caller = c.ask(0, batch(&[put("ada/1", "a"), put("ada/2", "b")]).with(w(3)));
    let merges = c.wire.iter().filter_map(|e| match &e.message {
        Message::Replica(_, _, ReplicaRequest::Merge(merge)) => Some(merge.changes.len()),
        _ => None,
    });
    assert!(merges.into_iter().all(|changes| changes == 2));
    finish(&mut c, caller);
    assert_eq!(holders(&c, "ada/1"), holders(&c, "ada/2"));
}

/// Scans skip the ranges that earlier scans have found to be empty.
#[test]
fn reading_the_end_of_a_group_costs_little_after_many_deletes() {
    let mut c = cluster();
    let key = |number: usize| format!("ada/{number:04}");
    for number in 0..300 {
        done(&mut c, 0, put(&key(number), "v").with(w(3)));
    }
    for number in 100..300 {
        done(&mut c, 0, delete(&key(number)).with(w(3)));
    }
    let last = List {
        reverse: true,
        limit: 5,
        ..of_group("ada")
    };
    let read = |c: &mut Cluster| {
        let before: u64 = c.disks.iter().map(|disk| disk.read_bytes()).sum();
        let keys = page(c, 0, last.clone()).keys;
        let after: u64 = c.disks.iter().map(|disk| disk.read_bytes()).sum();
        (keys, after - before)
    };
    let expected: Vec<String> = (95..100).rev().map(key).collect();
    let (keys, first) = read(&mut c);
    assert_eq!(keys, expected);
    let (keys, second) = read(&mut c);
    assert_eq!(keys, expected);
    assert!(second * 5 < first, "{second} bytes after {first}");
    // A new value in the middle of the empty range is found.
    done(&mut c, 0, put(&key(200), "new").with(w(3)));
    let (keys, third) = read(&mut c);
    assert_eq!(keys[..2], [key(200), key(99)]);
    assert!(third * 5 < first, "{third} bytes after {first}");
}

#[derive(Clone, Debug)]
struct Question {
    prefix: &'static str,
    start: Option<&'static str>,
    end: Option<&'static str>,
    reverse: bool,
    limit: u32,
}

fn question() -> impl Strategy<Value = Question> {
    let text = || proptest::sample::select(vec!["", "a", "a/", "a/2", "a/5x", "b", "b/1", "c"]);
    let bound = || proptest::option::of(text());
    (text(), bound(), bound(), any::<bool>(), 1..5_u32).prop_map(
        |(prefix, start, end, reverse, limit)| Question {
            prefix,
            start,
            end,
            reverse,
            limit,
        },
    )
}

#[test]
fn pages_continue_exactly_where_the_last_one_ended() {
    let mut c = cluster();
    let mut all: Vec<String> = ["a", "a/1", "a/2", "a/3", "a/5", "a/9", "b/1", "b/2", "c"]
        .map(str::to_owned)
        .to_vec();
    for key in &all {
        done(&mut c, 1, put(key, "v").with(w(3)));
    }
    all.sort();
    let c = std::cell::RefCell::new(c);
    proptest!(ProptestConfig::with_cases(128), |(question in question(), at in 0..5_usize)| {
        let is_asked = |key: &&String| {
            key.starts_with(question.prefix)
                && question.start.is_none_or(|start| key.as_str() >= start)
                && question.end.is_none_or(|end| key.as_str() < end)
        };
        let mut expected: Vec<String> = all.iter().filter(is_asked).cloned().collect();
        if question.reverse {
            expected.reverse();
        }
        let mut list = List {
            bucket: BUCKET.to_owned(),
            prefix: question.prefix.to_owned(),
            start: question.start.map(str::to_owned),
            end: question.end.map(str::to_owned),
            reverse: question.reverse,
            limit: question.limit,
            ..List::default()
        };
        let mut found = Vec::new();
        loop {
            let listing = page(&mut c.borrow_mut(), at, list.clone());
            prop_assert!(listing.keys.len() <= question.limit as usize);
            found.extend(listing.keys);
            match listing.next {
                Some(next) => list.after = Some(next),
                None => break,
            }
        }
        prop_assert_eq!(found, expected);
    });
}

#[test]
fn a_page_ends_after_a_number_of_bytes() {
    let mut c = cluster();
    for number in 0..10 {
        let value = "x".repeat(1_000);
        done(&mut c, 0, put(&format!("ada/{number}"), &value).with(w(3)));
    }
    let list = List {
        values: true,
        bytes_max: 2_500,
        ..of_group("ada")
    };
    let first = page(&mut c, 0, list.clone());
    assert_eq!(first.keys, ["ada/0", "ada/1", "ada/2"]);
    let rest = List {
        after: first.next,
        bytes_max: 1,
        ..list
    };
    assert_eq!(page(&mut c, 0, rest).keys, ["ada/3"]);
}
