//! Listings: each page is complete although some replicas lack keys, and all pages together contain
//! every key once.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_node::Caller;
use quorate_protocol::{
    BucketId, BucketKind, KeyContent, KeyResponse, LIST_KEYS_DEFAULT, LIST_KEYS_MAX, ListRequest,
    Message, Quorum, Rejection, ReplicaReply, ReplicaRequest, Request, RequestId, Response,
    ScanEntry, ScanPage, ScanRequest,
};
use quorate_ring::Partition;
use quorate_storage::Family;

use crate::harness::*;

/// A listing that begins after a key.
fn from(prefix: &str, after: Option<&str>, limit: u32) -> Request {
    Request::List(ListRequest {
        after: after.map(str::to_owned),
        ..list(prefix, limit)
    })
}

fn all() -> Request {
    from("", None, 1_000)
}

fn keys(c: &mut Cluster, at: usize, request: Request) -> Vec<String> {
    let listing = c.call_and_wait(at, request).listing();
    assert_eq!(listing.next, None);
    listing.keys
}

#[test]
fn every_node_lists_the_keys_with_a_value_in_order() {
    let mut c = Cluster::of(5);
    for key in ["b/2", "a", "b/10", "ü", "c"] {
        c.store(0, put(key, "v"));
    }
    c.store(0, delete("c"));
    for at in 0..5 {
        assert_eq!(keys(&mut c, at, all()), ["a", "b/10", "b/2", "ü"]);
        assert_eq!(keys(&mut c, at, from("b/", None, 10)), ["b/10", "b/2"]);
        assert_eq!(keys(&mut c, at, from("b/", Some("b/10"), 10)), ["b/2"]);
        assert_eq!(keys(&mut c, at, from("b/", Some("a"), 10)), ["b/10", "b/2"]);
        assert_eq!(keys(&mut c, at, from("b/", Some("c"), 10)), [""; 0]);
        assert_eq!(keys(&mut c, at, from("d", None, 10)), [""; 0]);
    }
    assert!(c.nodes.iter().all(|n| n.inspect().is_idle()));
}

#[test]
fn a_full_page_returns_a_continuation_cursor() {
    let mut c = Cluster::of(3);
    for key in ["a", "b", "c"] {
        c.store(0, put(key, "v"));
    }
    let first = c.call_and_wait(1, from("", None, 2)).listing();
    assert_eq!(first.keys, ["a", "b"]);
    let rest = from("", first.next.as_deref(), 2);
    let rest = c.call_and_wait(1, rest).listing();
    assert_eq!((rest.keys, rest.next), (vec!["c".to_owned()], None));
}

#[test]
fn a_listing_is_complete_while_a_node_is_down() {
    let mut c = Cluster::of(3);
    for i in 0..20 {
        c.store(i % 3, put(&format!("key-{i:02}"), "v"));
    }
    c.down(0, 2);
    c.down(1, 2);
    assert_eq!(keys(&mut c, 0, all()).len(), 20);
    let rejected = c.rejected_immediately(0, all().with(r(3)));
    assert_unavailable(&rejected, 3, 2);
}

#[test]
fn a_listing_continues_with_other_replicas_if_one_is_lost() {
    let mut c = Cluster::of(3);
    for i in 0..20 {
        c.store(i % 3, put(&format!("key-{i:02}"), "v"));
    }
    let caller = c.submit(0, all());
    let asked: Vec<usize> = c.recipients(|_| true);
    assert_eq!(
        asked.len(),
        1,
        "a majority of three is this node and one other"
    );
    c.lose(0, asked[0]);
    c.down(0, asked[0]);
    assert_contains(&c.log, "counts ListReplicaLost");
    assert_eq!(c.wait_for(caller).listing().keys.len(), 20);

    // If no other replica is left, the listing fails at once.
    c.pass(MS);
    let caller = c.submit(0, all());
    c.pass(MS);
    let left = c.wire[0].to;
    c.lose(0, left);
    c.down(0, left);
    let response = c.response(caller);
    assert_matches!(
        response,
        Response::QuorumTimeout(t) if (t.needed, t.responded, t.timed_out) == (2, 1, false)
    );
    assert!(c.nodes[0].inspect().is_idle());
}

#[test]
fn a_listing_escalates_to_other_replicas_if_one_is_slow() {
    let mut c = Cluster::of(3);
    c.store(0, put("a", "v"));
    let caller = c.submit(0, all());
    let slow = c.wire[0].to;
    c.lose(0, slow);
    c.pass(SECOND);
    assert_contains(&c.log, "counts ListEscalated");
    assert_eq!(c.wait_for(caller).listing().keys, ["a"]);
}

#[test]
fn a_key_that_one_replica_lacks_is_listed_and_repaired() {
    for stale in 0..3 {
        let mut c = Cluster::of(3);
        let v = record_with(&[(foreign_dot(1), "v")], &[]);
        c.store_record_on((0..3).filter(|at| *at != stale), "k", &v);
        assert_eq!(keys(&mut c, 0, all().with(r(3))), ["k"]);
        assert_contains(&c.log, "counts ListMismatch");
        c.settle();
        assert_eq!(c.record(stale, "k").live().len(), 1, "repaired");
    }
}

#[test]
fn a_deleted_key_is_not_listed_if_one_replica_missed_the_delete() {
    for missed in 0..3 {
        let mut c = Cluster::of(3);
        let d = foreign_dot(1);
        for at in 0..3 {
            c.store_record(at, "k", &record_with(&[(d, "v")], &[]));
            if at != missed {
                c.store_record(at, "k", &record_with(&[], &[d]));
            }
        }
        for at in 0..3 {
            assert_eq!(keys(&mut c, at, all()), [""; 0]);
        }
    }
}

/// A cluster with this many deleted keys before the keys `y` and `z`. n1 has missed the deletes,
/// and n2 is down.
fn with_missed_deletes(deletes: u64) -> Cluster {
    let mut c = Cluster::of(3);
    for key in ["y", "z"] {
        c.store(0, put(key, "v"));
    }
    for number in 1..=deletes {
        let key = format!("{number:05}");
        let dot = foreign_dot(number);
        c.store_record(0, &key, &record_with(&[], &[dot]));
        c.store_record(1, &key, &record_with(&[(dot, "v")], &[]));
    }
    c.down(0, 2);
    c
}

#[test]
#[ignore = "slow"]
fn small_pages_skip_missed_deletes_as_fast_as_default_pages() {
    for (deletes, limit, pages_max) in [(900, 1, 2), (3_600, 1, 5), (3_600, 50, 4)] {
        let mut c = with_missed_deletes(deletes);
        let mut listed = Vec::new();
        let mut after = None;
        for _ in 0..pages_max {
            c.log.clear();
            let request = from("", after.as_deref(), limit);
            let page = c.call_and_wait(0, request).listing();
            assert!(page.keys.len() <= limit as usize);
            let compared = c.total("ListMismatch");
            assert!(
                compared <= (limit + LIST_KEYS_DEFAULT) as usize,
                "{compared}"
            );
            listed.extend(page.keys);
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(listed, ["y", "z"], "{deletes} deletes, limit {limit}");
    }
}

#[test]
fn the_empty_page_is_returned_if_the_wider_scans_fail() {
    let mut c = with_missed_deletes(10);
    let caller = c.submit(0, from("", None, 2));
    let is_wide = |e: &Envelope| match &e.message {
        Message::Replica(_, _, ReplicaRequest::Scan(scan)) => scan.limit == LIST_KEYS_DEFAULT,
        _ => false,
    };
    for _ in 0..20 {
        c.settle_without(is_wide);
        c.pass(MS);
    }
    assert_eq!(c.hold(is_wide).len(), 1);
    c.down(0, 1);
    let page = c.wait_for(caller).listing();
    assert_eq!((page.keys.len(), page.next.as_deref()), (0, Some("00002")));
}

#[test]
fn two_concurrent_deletes_leave_nothing_to_list() {
    // There are two siblings, and each of two replicas knows that the other's value was removed.
    // Each replica has one live value, but together they have none.
    let mut c = Cluster::of(3);
    let d = foreign_dot(1);
    let e = foreign_dot(2);
    c.store_record(0, "k", &record_with(&[(d, "v")], &[e]));
    c.store_record(1, "k", &record_with(&[(e, "w")], &[d]));
    c.store_record(2, "k", &record_with(&[(d, "v"), (e, "w")], &[]));
    c.down(0, 2);
    assert_eq!(keys(&mut c, 0, all()), [""; 0]);
}

#[test]
fn a_listing_shows_only_durable_values() {
    let mut c = Cluster::of(3);
    c.submit(0, put("k", "v"));
    // n0 has not synced the value yet, and no other replica has received it.
    c.lose(0, 1);
    c.lose(0, 2);
    let caller = c.submit(0, all().with(r(1)));
    c.pass(10 * MS);
    assert_eq!(c.response_to(caller), None);
    c.sync(0);
    let response = c.response(caller);
    assert_eq!(response.listing().keys, ["k"]);
}

#[test]
fn a_listing_does_not_skip_a_corrupt_record() {
    let mut c = Cluster::of(3);
    for key in ["a", "b"] {
        c.store(0, put(key, "v"));
    }
    let at = c.disks[0].keys(Family::Records);
    for key in at {
        c.disks[0].corrupt(Family::Records, &key);
    }
    assert_eq!(keys(&mut c, 0, all()), ["a", "b"], "the others have it");
    let response = c.call_and_wait(0, all().with(r(3)));
    assert_matches!(&response, Response::QuorumTimeout(u) if !u.may_have_written);
}

#[test]
fn requests_are_served_between_the_slices_of_a_long_scan() {
    let mut c = Cluster::limited(3, |l| l.slice_units = 20);
    for i in 0..100 {
        c.store(0, put(&format!("{i:03}"), "v"));
    }
    let listing = c.submit(0, all());
    c.settle();
    assert_eq!(c.response_to(listing), None, "not in one go");
    assert_eq!(c.read(0, get("007")), ["v"]);
    assert_eq!(c.response_to(listing), None);
    assert_eq!(c.wait_for(listing).listing().keys.len(), 100);
}

#[test]
fn a_scan_stops_if_its_coordinator_has_given_up() {
    let mut c = Cluster::limited(3, |l| l.slice_units = 9);
    for i in 0..30 {
        c.store(0, put(&format!("{i:03}"), "v"));
    }
    c.submit_within(0, 5, all());
    let other = c.wire[0].to;
    c.deliver(0, other);
    assert!(!c.nodes[other].inspect().is_idle());
    c.pass(6 * MS);
    assert!(c.nodes[0].inspect().is_idle());
    assert!(c.nodes[other].inspect().is_idle());

    c.submit(0, all());
    c.deliver(0, other);
    assert!(!c.nodes[other].inspect().is_idle());
    c.down(other, 0);
    assert!(c.nodes[other].inspect().is_idle());
}

#[test]
fn too_many_scans_are_rejected_as_an_overload() {
    let mut c = Cluster::limited(3, |l| l.slice_units = 9);
    c.store(0, put("k", "v"));
    let callers: Vec<Caller> = (0..40).map(|_| c.submit(0, all().with(r(1)))).collect();
    // If this node is overloaded, it asks other replicas, which respond to all listings.
    c.settle();
    for caller in callers {
        let response = c.wait_for(caller);
        assert_matches!(response, Response::Listed(_));
    }
    c.down(0, 1);
    c.down(0, 2);
    let callers: Vec<Caller> = (0..40).map(|_| c.submit(0, all().with(r(1)))).collect();
    assert_eq!(c.rejection(callers[39]), Rejection::Overloaded);
}

#[test]
fn impossible_listings_are_rejected() {
    let mut c = Cluster::of(3);
    let long = "x".repeat(1025);
    for (request, word) in [
        (from("", None, 0), "limit 0"),
        (from("", None, LIST_KEYS_MAX + 1), "limit 10001"),
        (from(&long, None, 1), "prefix"),
        (from("", Some(&long), 1), "after"),
        (all().with(r(4)), "r=4"),
        (all().with(r(0)), "r=0"),
    ] {
        let caller = c.submit(0, request);
        let why = c
            .response(caller)
            .rejection_message(Rejection::InvalidArgument);
        assert_contains(&why, word);
    }
}

#[test]
fn a_local_quorum_lists_from_one_region_alone() {
    let regions = ["eu", "eu", "eu", "us", "us", "us"];
    let mut c = Cluster::in_regions(&regions);
    c.store(0, put("k", "v"));
    let caller = c.submit(4, all().with(r(Quorum::Local)));
    assert!(c.wire.iter().all(|e| e.to >= 3), "{:?}", c.wire);
    assert_eq!(c.wait_for(caller).listing().keys, ["k"]);
}

/// Lists the bucket page by page, with values. With `partition`, only the keys there.
fn contents(
    c: &mut Cluster,
    at: usize,
    partition: Option<Partition>,
) -> Vec<(String, u64, KeyContent)> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let asked = ListRequest {
            after,
            partition,
            values: true,
            ..list("", 3)
        };
        let page = c.page(at, asked);
        assert_eq!(page.keys.len(), page.contents.len());
        let keys = page.keys.into_iter().zip(page.versions);
        found.extend(keys.zip(page.contents).map(|((k, v), c)| (k, v, c)));
        match page.next {
            Some(next) => after = Some(next),
            None => return found,
        }
    }
}

#[test]
fn a_listing_with_values_returns_what_gets_return() {
    let mut c = Cluster::of(5);
    for i in 0..20 {
        c.store(i % 5, put(&format!("key-{i:02}"), "old"));
    }
    // Some keys have siblings, or were deleted. A replica has missed all of that.
    c.unlink(0, 1);
    for i in 0..5 {
        let key = format!("key-{i:02}");
        c.store(2, put(&key, "new").with_empty_context());
        c.store(2, delete(&format!("key-{:02}", i + 5)));
    }
    c.link(0, 1);
    for at in 0..5 {
        let all = contents(&mut c, at, None);
        assert_eq!(all.len(), 15);
        for (key, _, content) in &all {
            let found = c.call_and_wait(at, get(key));
            let expected = KeyResponse::Found(content.clone());
            assert_eq!(found, expected.into(), "{key}");
        }
        // Together, the partitions have the same keys.
        let partitions = c.layout.partitions();
        let mut parts = Vec::new();
        for partition in (0..partitions).map(Partition) {
            parts.extend(contents(&mut c, at, Some(partition)));
        }
        parts.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(parts, all);
    }
    let before = contents(&mut c, 0, None);
    c.store(0, put("key-19", "old"));
    let changed = contents(&mut c, 0, None);
    let changed: Vec<&String> = changed
        .iter()
        .zip(&before)
        .filter(|(new, old)| new.1 != old.1)
        .map(|(new, _)| &new.0)
        .collect();
    assert_eq!(changed, ["key-19"], "only its version is another one");
    let beyond = Request::List(ListRequest {
        partition: Some(Partition(9_999)),
        ..list("", 1)
    });
    assert_matches!(
        c.rejected_immediately(0, beyond),
        Rejection::InvalidArgument(_)
    );
}

/// The node cannot verify that it has lost no writes, which a listing with `r=1` may miss anyway.
#[test]
fn a_restarted_lone_survivor_lists_with_r_1() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put("k", "v").with(w(3)));
    c.disconnect(0);
    c.stop_and_start(0);
    c.run_for(2 * SECOND);
    let with_pr = |pr| {
        let mut list = list("", 10);
        (list.options.r, list.options.pr) = (Some(Quorum::Count(1)), pr);
        Request::List(list)
    };
    assert_eq!(keys(&mut c, 0, with_pr(None)), ["k"]);
    let strict = c.call_and_wait(0, with_pr(Some(Quorum::Count(1))));
    assert_matches!(strict, Response::QuorumTimeout(_));
}

#[test]
fn a_scan_at_a_node_that_is_no_replica_is_rejected() {
    let mut c = Cluster::of(5);
    let scan = ScanRequest {
        superseded: false,
        strict: true,
        keyspace: c.vnode("k").keyspace,
        bucket: BucketId::new(BUCKET, 0),
        kind: BucketKind::MultiValue,
        partitions: Bytes::from_static(&[0xff]),
        from: Bytes::new(),
        to: None,
        reverse: false,
        limit: 10,
        bytes_max: 1_000,
        records: false,
        listed: Vec::new(),
    };
    let message = Message::Replica(RequestId(1), c.header(), ReplicaRequest::Scan(scan));
    let [ReplicaReply::Rejected(Rejection::Malformed(why))] = &c.replies_to(1, 0, message)[..]
    else {
        panic!("not rejected");
    };
    assert_contains(&why, "not a replica of partition");
}

#[test]
fn a_malformed_scan_reply_is_ignored() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "v"));
    let entry = |key: &'static [u8]| ScanEntry {
        record: Bytes::new(),
        key: Bytes::from_static(key),
        digest: 1,
    };
    for (entries, upto) in [
        (vec![entry(b"z"), entry(b"a")], None),
        (vec![entry(b"a"), entry(b"a")], None),
        (vec![entry(b"\xff")], None),
        (vec![], Some(&b"\xff"[..])),
        (vec![], Some(&b""[..])),
        (vec![entry(b"b")], Some(&b"a"[..])),
    ] {
        let caller = c.submit(0, all());
        let other = c.wire[0].to;
        let Message::Replica(id, ..) = c.wire.remove(0).message else {
            panic!("a scan was asked for");
        };
        let scanned = ScanPage {
            entries,
            upto: upto.map(Bytes::from_static),
        };
        let reply = Message::Reply(id, ReplicaReply::Scanned(scanned));
        c.inject(other, 0, reply);
        assert_eq!(c.wait_for(caller).listing().keys, ["k"]);
    }
}

/// The state of a key on one replica.
#[derive(Clone, Copy, Debug)]
enum ReplicaKeyState {
    Nothing,
    Live,
    Removed,
}

fn copies() -> impl Strategy<Value = [ReplicaKeyState; 3]> {
    let copy = prop_oneof![
        1 => Just(ReplicaKeyState::Nothing),
        3 => Just(ReplicaKeyState::Live),
        1 => Just(ReplicaKeyState::Removed)
    ];
    prop_oneof![
        4 => Just([ReplicaKeyState::Live; 3]),
        2 => Just([ReplicaKeyState::Removed; 3]),
        2 => proptest::array::uniform3(copy),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// All pages together contain exactly the keys that a read of all replicas would find, in order
    /// and without duplicates. This holds for every page size and every slice size, even if
    /// replicas lack keys.
    #[test]
    #[ignore = "slow"]
    fn all_pages_together_are_the_whole_listing(
        bucket in proptest::collection::btree_map("[ab]{1,6}", copies(), 0..120),
        prefix in "[ab]{0,2}",
        limit in 1..60_u32,
        slice_units in 9..200_usize,
        at in 0..3_usize,
    ) {
        let mut c = Cluster::limited(3, |l| l.slice_units = slice_units);
        let mut expected: BTreeMap<&str, bool> = BTreeMap::new();
        for (counter, (key, copies)) in bucket.iter().enumerate() {
            let dot = foreign_dot(counter as u64 + 1);
            for (node, copy) in copies.iter().enumerate() {
                match copy {
                    ReplicaKeyState::Nothing => {}
                    ReplicaKeyState::Live => {
                        c.store_record(node, key, &record_with(&[(dot, "v")], &[]))
                    }
                    ReplicaKeyState::Removed => {
                        c.store_record(node, key, &record_with(&[], &[dot]))
                    }
                }
            }
            let is_live = copies.iter().any(|c| matches!(c, ReplicaKeyState::Live))
                && !copies.iter().any(|c| matches!(c, ReplicaKeyState::Removed));
            expected.insert(key, is_live && key.starts_with(&prefix));
        }
        let expected: Vec<&str> =
            expected.into_iter().filter(|(_, is)| *is).map(|(k, _)| k).collect();

        let mut listed: Vec<String> = Vec::new();
        let mut after: Option<String> = None;
        for _ in 0..300 {
            let request = from(&prefix, after.as_deref(), limit).with(r(3));
            let listing = c.call_and_wait(at, request).listing();
            prop_assert!(listing.keys.len() <= limit as usize);
            prop_assert!(listing.next.is_none() || listing.next > after, "no progress");
            listed.extend(listing.keys);
            after = listing.next;
            if after.is_none() {
                break;
            }
        }
        prop_assert_eq!(after, None, "the listing does not end");
        prop_assert_eq!(listed, expected);
        for node in &c.nodes {
            prop_assert!(node.inspect().is_idle());
        }
    }
}

/// Each page has two values. A replica that sends only digests used to read all remaining ones.
#[test]
fn a_page_of_large_values_reads_few_others() {
    const VALUE_BYTES: usize = 10_000;
    let mut c = Cluster::of(3);
    for number in 0..300 {
        c.store(0, put(&format!("{number:03}"), &"v".repeat(VALUE_BYTES)));
    }
    let read_bytes = |c: &Cluster| c.disks.iter().map(|disk| disk.read_bytes()).sum::<u64>();
    let before = read_bytes(&c);
    let request = Request::List(ListRequest {
        values: true,
        bytes_max: 2 * VALUE_BYTES as u32,
        ..list("", 1_000)
    });
    assert_eq!(c.call_and_wait(0, request).listing().keys, ["000", "001"]);
    let values_read = (read_bytes(&c) - before) as usize / VALUE_BYTES;
    assert!(values_read < 60, "{values_read}");
    assert_eq!(keys(&mut c, 0, all()).len(), 300);
}
