//! Listings while new keys keep reaching one replica: a page neither shows nor omits a key that the
//! other replica has not confirmed.

use quorate_protocol::{ListRequest, Message, ReplicaRequest, Request, Response};

use crate::harness::*;

fn is_scan(envelope: &Envelope) -> bool {
    matches!(
        envelope.message,
        Message::Replica(_, _, ReplicaRequest::Scan(_))
    )
}

/// A cluster with one partition, in which n0 reaches only n1.
fn with_keys(keys: &[&str]) -> Cluster {
    let mut c = Cluster::with_partitions(&["here"; 3], 1, no_maintenance());
    c.store(0, put("other", "v"));
    for key in keys {
        c.store(0, put(key, "v"));
    }
    c.down(0, 2);
    c
}

/// Lists the keys with the prefix `k` at n0. Just before each scan, the next of the `late` keys
/// reaches n1. With `are_deleted`, n0 has their tombstones. Also returns the keys that n1 has got.
fn list_with_late_keys(
    c: &mut Cluster,
    reverse: bool,
    late: impl Iterator<Item = u64>,
    are_deleted: bool,
) -> (Response, Vec<String>) {
    let request = ListRequest {
        reverse,
        ..list("k", 1_000)
    };
    let caller = c.submit_within(0, 100, Request::List(request));
    let mut arrived = Vec::new();
    for number in late {
        c.settle_without(is_scan);
        if c.response_to(caller).is_some() {
            break;
        }
        let key = format!("k{number:03}");
        let dot = foreign_dot(number);
        if are_deleted {
            c.store_record(0, &key, &record_with(&[], &[dot]));
        }
        c.store_record(1, &key, &record_with(&[(dot, "v")], &[]));
        arrived.push(key);
        for scan in c.hold(is_scan) {
            c.arrive(scan);
        }
        c.pass(MS);
    }
    (c.wait_for(caller), arrived)
}

#[test]
fn a_page_ends_before_a_key_that_may_be_deleted() {
    for (reverse, first) in [(false, "k"), (true, "kz")] {
        let mut c = with_keys(&["k", "kz"]);
        let (response, arrived) = list_with_late_keys(&mut c, reverse, 1..50, true);
        let page = response.listing();
        assert_eq!(page.keys, [first]);
        assert_eq!(arrived.len(), 5, "one scan and four rescans");
        let rest = ListRequest {
            reverse,
            after: Some(page.next.expect("a cursor")),
            ..list("k", 1_000)
        };
        assert_eq!(c.page(0, rest).keys.len(), 1);
    }
}

#[test]
fn a_page_does_not_pass_an_unconfirmed_key() {
    let mut c = with_keys(&["kz"]);
    let (response, mut arrived) = list_with_late_keys(&mut c, false, 1..50, false);
    let page = response.listing();
    arrived.pop();
    assert_eq!(page.keys, arrived);
    assert_eq!(page.next.as_ref(), arrived.last());
}

#[test]
fn a_listing_rescans_until_its_first_key_is_confirmed() {
    let mut c = with_keys(&["kz"]);
    let (response, _) = list_with_late_keys(&mut c, false, (1..10).rev(), true);
    assert_eq!(response.listing().keys, ["kz"]);
}

#[test]
fn a_listing_times_out_if_its_first_key_is_never_confirmed() {
    let mut c = with_keys(&["kz"]);
    let (response, _) = list_with_late_keys(&mut c, false, (1..500).rev(), true);
    assert_matches!(response, Response::QuorumTimeout(t) if t.timed_out);
}
