//! Buckets with groups: the keys of a group are on the same replicas, are read from there in one
//! range, and can be written in one batch.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_crdt::Value;
use quorate_node::Limits;
use quorate_protocol::{
    BucketAction, BucketKind, Condition, KeyChange, ListRequest, Rejection, Request, Response,
};

use crate::harness::*;

/// A cluster of five nodes whose bucket has groups, with three replicas of each key.
fn five_with_groups() -> Cluster {
    Cluster::limited(5, |l| l.slice_units = 100).grouped()
}

#[test]
fn the_scrub_finds_the_largest_group() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..Limits::default()
    };
    let mut c = Cluster::at_rest(3, limits).grouped();
    for i in 0..50 {
        c.store(0, put(&format!("customer{i}/order"), "tea").with(w(3)));
        c.store(0, put(&format!("ada/{i}"), "tea").with(w(3)));
    }
    c.run_for(10 * SECOND);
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
    let mut c = five_with_groups();
    for group in ["ada", "bob", "eve"] {
        for number in 0..10 {
            let key = format!("{group}/{number}/x");
            c.store(number % 5, put(&key, "v").with(w(3)));
        }
        let first = holders(&c, &format!("{group}/0/x"));
        assert_eq!(first.len(), 3);
        for number in 1..10 {
            assert_eq!(holders(&c, &format!("{group}/{number}/x")), first);
        }
    }
}

#[test]
fn a_range_scan_within_a_group_queries_only_its_replicas() {
    let mut c = five_with_groups();
    for number in 0..20 {
        c.store(0, put(&format!("ada/{number:02}"), "v").with(w(3)));
    }
    let holders = holders(&c, "ada/00");
    let last = ListRequest {
        reverse: true,
        limit: 3,
        values: true,
        ..list("ada/", 100)
    };
    let caller = c.submit(holders[0], Request::List(last));
    let asked: Vec<usize> = c.recipients(|_| true);
    assert!(asked.len() == 1 && holders.contains(&asked[0]), "{asked:?}");
    let listing = c.wait_for(caller).listing();
    assert_eq!(listing.keys, ["ada/19", "ada/18", "ada/17"]);
    assert_eq!(
        (listing.contents.len(), listing.next.as_deref()),
        (3, Some("ada/17"))
    );
}

/// Each group is larger than a partition's share of the page.
#[test]
fn large_groups_do_not_shorten_the_pages_of_a_bucket() {
    let mut c = five_with_groups();
    let mut keys = Vec::new();
    for group in 0..6 {
        for number in 0..80 {
            keys.push(format!("{group}/{number:02}"));
            c.store(0, put(keys.last().unwrap(), "v").with(w(3)));
        }
    }
    for reverse in [false, true] {
        let mut next = ListRequest {
            reverse,
            ..list("", 100)
        };
        let mut listed = Vec::new();
        for _ in 0..7 {
            let page = c.page(0, next.clone());
            listed.extend(page.keys);
            next.after = page.next;
            if next.after.is_none() {
                break;
            }
        }
        assert_eq!(listed, keys);
        keys.reverse();
    }
}

#[test]
fn the_separator_is_fixed() {
    let mut c = five_with_groups();
    let rejected = c.call_and_wait(1, group_by("-"));
    assert_matches!(rejected.rejection(), Rejection::Conflict(why) if why.contains("group_by"));
}

/// The node was away when the bucket got groups. It would look for the key in another partition.
#[test]
fn a_node_that_does_not_know_the_groups_gives_no_wrong_response() {
    let mut c = Cluster::of(4);
    c.close_links(3);
    c.call_and_wait(0, group_by("/"));
    c.store(0, put("ada/1", "v"));
    c.open_links(3);
    for key in ["ada/1", "ada/2"] {
        match c.call_and_wait(3, get(key)) {
            // The client asks again, and the node has learned of the change by then.
            Response::Rejected(rejection) => assert!(rejection.may_succeed_elsewhere()),
            found => assert_eq!(found != absent(), key == "ada/1", "{found:?}"),
        }
    }
}

#[test]
fn each_replica_that_acknowledges_a_batch_has_all_of_it() {
    let mut c = five_with_groups();
    c.store(0, put("ada/old", "v").with(w(3)));
    let writes = [put("ada/1", "a"), put("ada/2", "b"), delete("ada/old")];
    let contexts = c.call(1, batch(&writes).with(w(3))).all_written();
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
    // Each response has the context of its own key.
    c.store(0, put("ada/2", "new").with_context(&contexts[1]));
    assert_eq!(c.read(2, get("ada/2").with(r(3))), ["new"]);
}

#[test]
fn a_replica_stores_a_batch_in_one_commit() {
    let mut c = five_with_groups();
    let writes: Vec<Request> = (0..4).map(|n| put(&format!("ada/{n}"), "v")).collect();
    let first = holders_of_group(&mut c);
    c.submit(first, batch(&writes));
    for keep in 0..4 {
        c.restart(first, keep);
        let there = (0..4)
            .filter(|n| !c.record(first, &format!("ada/{n}")).live().is_empty())
            .count();
        assert!(there == 0 || there == 4, "{there} of 4 writes survived");
    }
}

/// A replica of the group `ada`.
fn holders_of_group(c: &mut Cluster) -> usize {
    c.store(0, put("ada/probe", "v").with(w(3)));
    holders(c, "ada/probe")[0]
}

#[test]
fn if_one_condition_fails_nothing_of_a_batch_is_stored() {
    let mut c = five_with_groups();
    c.store(0, put("ada/2", "old").with(w(3)));
    let at = holders(&c, "ada/2")[0];
    let clock = |c: &Cluster| {
        c.nodes[at]
            .inspect()
            .dot_clock_for_key(BUCKET, "ada/1")
            .expect("a clock")
    };
    for condition in [Condition::Absent, Condition::Dots(vec!["x".to_owned()])] {
        let writes = [
            put("ada/1", "a"),
            put("ada/2", "b").on_condition(condition),
            put("ada/3", "c"),
        ];
        let before = clock(&c);
        let why = c
            .call(at, batch(&writes))
            .rejection_message(Rejection::ConditionFailed);
        assert!(why.starts_with("'b/ada/2': "), "{why}");
        assert!(holders(&c, "ada/1").is_empty() && holders(&c, "ada/3").is_empty());
        assert_eq!(clock(&c), before);
    }
    // The condition `Unchanged` is checked when the replica makes the write. The dots of the first
    // write must not be lost then, because they would leave a gap in every clock.
    let stale = put("ada/2", "b")
        .with_empty_context()
        .on_condition(Condition::Unchanged);
    let rejected = c.rejected(at, batch(&[put("ada/1", "a"), stale]));
    assert_matches!(rejected, Rejection::ConditionFailed(_));
    c.store(at, put("ada/1", "a").with(w(3)));
    let clock = clock(&c);
    for (_, dots) in clock.iter() {
        assert_eq!(dots.len(), 1, "the clock has a gap: {clock:?}");
    }
}

/// The change of a CRDT, for another key than the one of `crdt`.
fn at_key(key: &str, request: Request) -> Request {
    request.with_keys(|write| key.clone_into(&mut write.key))
}

/// Two stocks and an order: if one stock is empty, the other one is not changed either.
#[test]
fn changes_of_counters_succeed_or_fail_together() {
    let mut c = Cluster::of(5).with_clocks();
    let mut counters = with_kind(BucketKind::Counter);
    counters.group_by = Some("/".to_owned());
    c.manage(0, BucketAction::Set(counters));
    let take = |key: &str| at_key(key, change(&bounded(-1)));
    let add = |key: &str, by| at_key(key, increment(by));
    let count = |c: &mut Cluster, key: &str| {
        let shown = c.call(1, get(key)).crdt();
        let ends = shown.expires_ms.is_some();
        (Value::decode(&shown.value).expect("a value"), ends)
    };
    let stocked = [add("ada/tea", 2), add("ada/milk", 1)];
    c.call(0, batch(&stocked)).all_written();

    let order = batch(&[
        take("ada/tea"),
        with_test_ttl(add("ada/orders", 1)),
        take("ada/milk"),
    ]);
    c.call(0, order.clone()).all_written();
    let why = c
        .call(2, order)
        .rejection_message(Rejection::ConditionFailed);
    assert!(why.starts_with("'b/ada/milk': "), "{why}");
    assert_eq!(count(&mut c, "ada/tea"), (Value::Counter(1), false));
    assert_eq!(count(&mut c, "ada/milk"), (Value::Counter(0), false));
    assert_eq!(count(&mut c, "ada/orders"), (Value::Counter(1), true));
}

#[test]
fn a_value_of_a_batch_can_expire() {
    let mut c = five_with_groups().with_clocks();
    let writes = [
        with_test_ttl(put("ada/lock", "v")),
        put("ada/1", "a").on_condition(Condition::Absent),
    ];
    c.call(0, batch(&writes)).all_written();
    assert_matches!(c.rejected(0, batch(&writes)), Rejection::ConditionFailed(_));
    let after = TTL.as_millis() as i64 + 1;
    c.set_clocks(after);
    assert_eq!(c.call(1, get("ada/lock")), absent());
    assert_eq!(c.page(1, list("ada/", 100)).keys, ["ada/1"]);
}

#[test]
fn a_batch_reads_keys_that_need_it_first() {
    let mut c = five_with_groups();
    c.store(0, put("ada/1", "old").with(w(3)));
    let holders = holders(&c, "ada/1");
    // The first replica lacks the latest value.
    c.close_links(holders[0]);
    c.store(holders[1], put("ada/1", "new").with(w(2)));
    c.open_links(holders[0]);
    c.call(
        holders[0],
        batch(&[delete("ada/1"), put("ada/2", "v")]).with(w(2)),
    );
    assert_eq!(c.call(holders[1], get("ada/1").with(r(3))), absent());
}

#[test]
fn batches_that_cannot_be_atomic_are_rejected() {
    let mut c = five_with_groups();

    let two_groups = batch(&[put("ada/1", "v"), put("bob/1", "v")]);
    assert_contains(&c.rejected(0, two_groups), "must have the same prefix");
    let twice = batch(&[put("ada/1", "v"), delete("ada/1")]);
    assert_contains(&c.rejected(0, twice), "duplicate key");
    assert_contains(&c.rejected(0, batch(&[])), "0 keys");
    let mut c = Cluster::of(3);
    let no_groups = batch(&[put("ada/1", "v"), put("ada/2", "v")]);
    assert_contains(&c.rejected(0, no_groups), "no group_by");
    c.store(0, put("ada/1", "v"));
}

#[test]
fn a_merge_with_a_key_twice_is_rejected() {
    let mut c = Cluster::of(3);
    let values = [
        record_with(&[(foreign_dot(1), "a")], &[]),
        record_with(&[(foreign_dot(2), "b")], &[]),
    ];
    let message = c.merge_as(5, "k", &values[0], |merge| {
        merge.changes.push(KeyChange {
            record: values[1].encode(),
            ..merge.changes[0].clone()
        });
    });
    c.inject(0, 1, message);
    assert!(c.record(1, "k").live().is_empty());
}

#[test]
fn a_separator_that_is_too_long_is_rejected() {
    let mut c = Cluster::of(3);
    let rejected = c.call_and_wait(0, group_by(&"/".repeat(17)));
    assert_contains(&rejected.rejection(), "17 bytes");
}

/// The node has all values of a batch's keys in memory at the same time.
#[test]
fn a_batch_whose_keys_are_too_large_together_has_no_effect() {
    let mut c = Cluster::limited(3, |l| l.siblings_bytes_max = 100);
    c.call_and_wait(0, group_by("/"));
    for key in ["ada/1", "ada/2"] {
        c.store(0, put(key, &"v".repeat(60)).with(w(3)));
    }
    let writes = [put("ada/1", "new"), put("ada/2", "new")];
    for writes in [writes.clone(), writes.map(RequestExt::with_empty_context)] {
        assert_contains(&c.rejected(0, batch(&writes)), "split the batch");
    }
    assert!(c.record(0, "ada/1").live()[0].payload.len() > 60);
    c.call(0, batch(&[put("ada/1", "new"), put("ada/3", "new")]));
}

#[test]
fn a_returning_primary_gets_the_whole_batch() {
    let mut c = five_with_groups();
    c.store(0, put("ada/0", "v").with(w(3)));
    let holders = holders(&c, "ada/0");
    c.close_links(holders[2]);
    let writes = [put("ada/1", "a"), delete("ada/0"), put("ada/2", "b")];
    c.call(holders[0], batch(&writes).with(w(3))).all_written();
    assert_eq!(c.all_hints(), 3, "a fallback keeps one hint for each key");
    c.open_links(holders[2]);
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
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
    let mut c = five_with_groups();
    let caller = c.submit(0, batch(&[put("ada/1", "a"), put("ada/2", "b")]).with(w(3)));
    let mut merges = c.wire.iter().filter_map(Envelope::as_merge);
    assert!(merges.all(|merge| merge.changes.len() == 2));
    c.wait_for(caller);
    assert_eq!(holders(&c, "ada/1"), holders(&c, "ada/2"));
}

/// Scans skip the ranges that earlier scans have found to be empty.
#[test]
fn reading_the_end_of_a_group_costs_little_after_many_deletes() {
    let mut c = five_with_groups();
    let key = |number: usize| format!("ada/{number:04}");
    for number in 0..300 {
        c.store(0, put(&key(number), "v").with(w(3)));
    }
    for number in 100..300 {
        c.store(0, delete(&key(number)).with(w(3)));
    }
    let last = ListRequest {
        reverse: true,
        limit: 5,
        ..list("ada/", 100)
    };
    let read = |c: &mut Cluster| {
        let before: u64 = c.disks.iter().map(|disk| disk.read_bytes()).sum();
        let keys = c.page(0, last.clone()).keys;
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
    c.store(0, put(&key(200), "new").with(w(3)));
    let (keys, third) = read(&mut c);
    assert_eq!(keys[..2], [key(200), key(99)]);
    assert!(third * 5 < first, "{third} bytes after {first}");
}

#[derive(Clone, Debug)]
struct RangeQuery {
    prefix: &'static str,
    start: Option<&'static str>,
    end: Option<&'static str>,
    reverse: bool,
    limit: u32,
}

fn question() -> impl Strategy<Value = RangeQuery> {
    let text = || proptest::sample::select(vec!["", "a", "a/", "a/2", "a/5x", "b", "b/1", "c"]);
    let bound = || proptest::option::of(text());
    (text(), bound(), bound(), any::<bool>(), 1..5_u32).prop_map(
        |(prefix, start, end, reverse, limit)| RangeQuery {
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
    let mut c = five_with_groups();
    let mut all: Vec<String> = ["a", "a/1", "a/2", "a/3", "a/5", "a/9", "b/1", "b/2", "c"]
        .map(str::to_owned)
        .to_vec();
    for key in &all {
        c.store(1, put(key, "v").with(w(3)));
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
        let mut list = ListRequest {
            start: question.start.map(str::to_owned),
            end: question.end.map(str::to_owned),
            reverse: question.reverse,
            ..list(question.prefix, question.limit)
        };
        let mut found = Vec::new();
        loop {
            let listing = c.borrow_mut().page(at, list.clone());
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
    let mut c = five_with_groups();
    for number in 0..10 {
        let value = "x".repeat(1_000);
        c.store(0, put(&format!("ada/{number}"), &value).with(w(3)));
    }
    let list = ListRequest {
        values: true,
        bytes_max: 2_500,
        ..list("ada/", 100)
    };
    let first = c.page(0, list.clone());
    assert_eq!(first.keys, ["ada/0", "ada/1", "ada/2"]);
    let rest = ListRequest {
        after: first.next,
        bytes_max: 1,
        ..list
    };
    assert_eq!(c.page(0, rest).keys, ["ada/3"]);
}
