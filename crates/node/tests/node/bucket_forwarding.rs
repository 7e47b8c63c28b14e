//! Bucket changes reach the nodes that are cut off from their coordinator. No time passes after a
//! change, so the periodic table comparison cannot deliver it.

use quorate_protocol::{
    BucketAction, BucketEntry, BucketKind, ExpirySpec, Message, PropertyChanges, Quorum,
    ReplicaReply, ReplicaRequest, Request, RequestId, Response,
};

use crate::harness::*;

fn is_entry(e: &Envelope) -> bool {
    matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_)))
}

fn is_proposal(e: &Envelope) -> bool {
    matches!(e.message, Message::Replica(_, _, ReplicaRequest::Bucket(_)))
}

fn create(name: &str) -> Request {
    bucket(name, BucketAction::Create(PropertyChanges::default()))
}

fn update() -> Request {
    let changes = properties(|p| p.r = Some(Quorum::All));
    bucket(BUCKET, BucketAction::Update(changes))
}

/// One request for each way to change the table, in an order in which all succeed.
fn changes() -> [Request; 6] {
    [
        put(KEY, "v").in_bucket("implicit"),
        create(BUCKET),
        update(),
        bucket(BUCKET, BucketAction::Clear),
        drop_bucket(),
        bucket("lww", BucketAction::Create(with_kind(BucketKind::Lww))),
    ]
}

#[track_caller]
fn assert_equal_tables(c: &Cluster) {
    let expected = c.nodes[0].inspect().buckets();
    for (at, node) in c.nodes.iter().enumerate() {
        assert_eq!(node.inspect().buckets(), expected, "n{at}");
    }
}

#[test]
fn a_removed_ttl_does_not_apply_to_puts_behind_a_cut_link() {
    let mut c = Cluster::of(3).with_clocks();
    let with_ttl = |ttl| properties(|p| p.ttl = Some(ttl));
    c.manage(0, BucketAction::Set(with_ttl(ExpirySpec::Ms(60_000))));
    c.unlink(0, 2);
    c.manage(0, BucketAction::Update(with_ttl(ExpirySpec::Unlimited)));
    c.store(2, put(KEY, "v"));
    assert_eq!(expiry_in(&c.call(1, get(KEY))), Some(None));
}

#[test]
fn every_kind_of_change_passes_a_cut_link() {
    let mut c = Cluster::of(3);
    c.unlink(0, 2);
    for request in changes() {
        let before = c.nodes[0].inspect().buckets();
        c.call_and_wait(0, request);
        assert_ne!(c.nodes[0].inspect().buckets(), before);
        assert_equal_tables(&c);
    }
}

#[test]
fn a_change_passes_a_cut_link_that_is_not_detected_yet() {
    let mut c = Cluster::of(3);
    for request in [create(BUCKET), update(), drop_bucket()] {
        let caller = c.submit(0, request);
        c.settle_without(|e| e.involves(0) && e.involves(2));
        assert_matches!(c.response(caller), Response::Bucket(_));
        assert_equal_tables(&c);
    }
}

#[test]
fn a_change_is_forwarded_over_several_hops() {
    let mut c = Cluster::of(12);
    c.create_bucket();
    // Each node monitors only its four neighbours. The outcome of the update is unknown.
    c.submit(0, update());
    c.settle_without(|e| e.involves(0) && !e.involves(1));
    assert_equal_tables(&c);
}

/// Each node monitors only the node with its position on the other machine.
#[test]
fn a_change_is_forwarded_within_a_machine() {
    let mut c = Cluster::on_machines(&["a", "a", "b", "b"]);
    c.create_bucket();
    c.submit(0, update());
    c.settle_without(|e| e.involves(0) && e.involves(2));
    assert_equal_tables(&c);
}

/// If every node forwarded to all others, the messages would grow with the square of the size.
#[test]
fn forwarding_costs_at_most_four_messages_per_node() {
    for size in [8, 24] {
        let mut c = Cluster::of(size);
        // A first write and a drop are also announced to all peers.
        for (request, announcements) in [
            (put(KEY, "v").in_bucket("implicit"), size - 1),
            (create(BUCKET), 0),
            (update(), 0),
            (drop_bucket(), size - 1),
        ] {
            c.submit(0, request);
            let mut messages = 0;
            while !c.wire.is_empty() || c.sync_one() {
                if let Some(envelope) = c.wire.pop() {
                    messages += usize::from(is_entry(&envelope));
                    c.arrive(envelope);
                }
            }
            assert_equal_tables(&c);
            println!("{size} nodes: {messages} messages");
            assert!(messages <= announcements + 4 * size, "{messages}");
        }
    }
}

#[test]
fn a_node_that_catches_up_forwards_nothing() {
    let mut c = Cluster::of(3);
    let entries = (0..100).map(|i| BucketEntry {
        version: 1,
        ..BucketEntry::implicit(&format!("old-{i}"))
    });
    let table = ReplicaReply::Buckets(Some(entries.collect()));
    c.inject_reply(0, 1, RequestId(7), table);
    assert_eq!(c.in_flight(is_entry), 0);
}

#[test]
fn a_change_is_forwarded_although_a_table_has_overtaken_its_proposal() {
    let mut c = Cluster::of(3);
    c.call(0, create("other"));
    c.unlink(0, 2);
    c.submit(0, create(BUCKET));
    let table = ReplicaReply::Buckets(Some(c.nodes[0].inspect().buckets()));
    c.inject_reply(0, 1, RequestId(7), table);
    c.settle();
    assert_equal_tables(&c);
}

/// Node 2 would reject the proposal of a drop that it already knows, and each retry would begin
/// another generation.
#[test]
fn forwarded_entries_do_not_make_a_change_retry() {
    let mut c = Cluster::of(3);
    for request in changes() {
        c.submit(0, request);
        for _ in 0..100 {
            // Deliver the proposal to node 2 after everything that node 1 forwards, but before any
            // node has confirmed it.
            c.deliver_all(|e| !(is_proposal(e) && e.to == 2));
            c.settle();
            c.pass(MS);
        }
        assert_equal_tables(&c);
    }
    assert_eq!(c.total("BucketChangeRetried"), 0);
}

#[test]
fn a_late_announcement_does_not_forward_the_next_drop() {
    let mut c = Cluster::of(3);
    c.create_bucket();
    c.submit(0, bucket(BUCKET, BucketAction::Clear));
    c.settle_without(is_entry);
    let announcements = c.hold(is_entry);
    c.submit(0, bucket(BUCKET, BucketAction::Clear));
    c.deliver(0, 1);
    for announcement in announcements {
        c.arrive(announcement);
    }
    c.deliver_all(is_entry);
    c.settle();
    assert_eq!(c.total("BucketChangeRetried"), 0);
}
