//! A request handles a bounded number of items in one step, however large its sets are.

use quorate_causal::{Actor, DotSet, Record};
use quorate_crdt::Value;
use quorate_protocol::{
    BucketAction, BucketKind, KeyContent, ListRequest, Listing, Request, Response,
};

use crate::harness::*;

/// The number of elements in each set.
const ELEMENTS: usize = 9_900;

fn key(number: usize) -> String {
    format!("ada/{number:03}")
}

fn at(number: usize, request: Request) -> Request {
    request.with_keys(|write| write.key = key(number))
}

/// Three nodes with this number of large sets in one group.
fn large_sets(sets: usize) -> Cluster {
    // The tests count disk reads, which the cache would hide.
    let mut c = Cluster::limited(3, |limits| limits.record_cache_bytes = 0)
        .comparing_tables()
        .with_clocks();
    let mut grouped_sets = with_kind(BucketKind::Set);
    grouped_sets.group_by = Some("/".to_owned());
    c.manage(0, BucketAction::Create(grouped_sets));
    (0..sets).for_each(|number| fill(&mut c, number));
    c
}

fn fill(c: &mut Cluster, number: usize) {
    let all: Vec<String> = (0..ELEMENTS).map(|n| n.to_string()).collect();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let write = at(number, elements(&all, &[])).with(w(3));
    c.quietly(|c| c.change(0, write));
}

/// The response to a request, and how many bytes its coordinator has read from the disk for it.
fn call_and_measure(c: &mut Cluster, request: Request) -> (Response, u64) {
    let before = c.disks[0].read_bytes();
    let response = c.quietly(|c| c.call_and_wait(0, request));
    (response, c.disks[0].read_bytes() - before)
}

fn all_of(sets: usize, write: &Request) -> Request {
    let writes: Vec<Request> = (0..sets).map(|number| at(number, write.clone())).collect();
    batch(&writes)
}

#[test]
#[ignore = "slow"]
fn a_batch_of_many_large_sets_is_rejected_before_it_reads_all_of_them() {
    let mut c = large_sets(48);
    // A removal reads its keys from a quorum first, and an addition does not.
    for write in [elements(&["new"], &[]), elements(&[], &["0"])] {
        let [few, many] = [24, 48].map(|sets| {
            let (response, bytes) = call_and_measure(&mut c, all_of(sets, &write));
            assert_contains(&response.rejection(), "30000 elements and fields");
            bytes
        });
        assert_eq!(few, many);
        assert_eq!(c.record(0, &key(0)).live().len(), ELEMENTS);
    }
    let three = all_of(3, &elements(&["new"], &[]));
    c.call(0, three).all_written();
}

/// Merges can make a set larger than a batch may be.
#[test]
#[ignore = "slow"]
fn a_single_key_is_deleted_whatever_its_size() {
    let mut c = Cluster::of_kind(3, BucketKind::Set);
    fill(&mut c, 0);
    let first = c.record(0, &key(0));
    for actor in 1..4 {
        let live = first.live().iter().cloned().map(|mut item| {
            item.range.dot.actor = Actor(actor);
            item
        });
        let other = Record::from_parts(live.collect(), DotSet::new());
        (0..3).for_each(|node| c.store_record(node, &key(0), &other));
    }
    assert_eq!(c.record(0, &key(0)).live().len(), 4 * ELEMENTS);
    c.change(0, delete(&key(0)));
    assert_eq!(c.record(0, &key(0)).live().len(), 0);
}

fn page(c: &mut Cluster, prefix: &str, values: bool, after: Option<String>) -> Listing {
    let list = ListRequest {
        values,
        after,
        ..list(prefix, 1_000)
    };
    call_and_measure(c, Request::List(list).with(r(3)))
        .0
        .listing()
}

#[test]
#[ignore = "slow"]
fn a_page_of_large_sets_ends_early() {
    for sets in [6, 12] {
        let mut c = large_sets(sets);
        for prefix in ["", "ada/"] {
            let mut keys = Vec::new();
            let mut after = None;
            loop {
                let page = page(&mut c, prefix, true, after);
                assert!(page.keys.len() <= 4, "{:?}", page.keys);
                for content in &page.contents {
                    let KeyContent::Crdt(crdt) = content else {
                        panic!("{content:?}");
                    };
                    let value = Value::decode(&crdt.value);
                    assert_matches!(value, Ok(Value::Set(set)) if set.len() == ELEMENTS);
                }
                keys.extend(page.keys);
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
            assert_eq!(keys, (0..sets).map(key).collect::<Vec<_>>());
        }
    }
}

/// The coordinator has to merge the sets, although the client wants only their keys.
#[test]
#[ignore = "slow"]
fn a_page_ends_early_if_replicas_disagree_about_large_sets() {
    let mut c = large_sets(6);
    c.disconnect(2);
    for number in 0..6 {
        c.change(0, at(number, elements(&["new"], &[])));
    }
    c.reconnect(2);
    let page = page(&mut c, "ada/", false, None);
    assert_eq!((page.keys, page.next), (vec![key(0), key(1)], Some(key(1))));
}

#[test]
#[ignore = "slow"]
fn a_scan_reads_one_large_set_in_each_slice() {
    let mut c = large_sets(6);
    let one = c.record(0, &key(0)).encode().len() as u64;
    let before = c.disks[0].read_bytes();
    c.submit(0, Request::List(list("ada/", 1_000)));
    let read = c.disks[0].read_bytes() - before;
    assert!((one..2 * one).contains(&read), "{read} bytes of {one}");
}
