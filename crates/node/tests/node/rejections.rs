//! Requests, contexts and records that a node rejects. Nothing is stored then.

use bytes::Bytes;
use quorate_causal::{Dot, Record};
use quorate_protocol::{Header, Message, Options, Rejection, ReplicaReply, RequestId, Response};

use crate::harness::*;

#[track_caller]
fn assert_malformed(replies: &[ReplicaReply]) {
    assert_matches!(replies, [ReplicaReply::Rejected(Rejection::Malformed(_))]);
}

#[test]
fn requests_with_another_layout_version_are_rejected() {
    let mut c = Cluster::of(3);
    let version = c.layout.version();
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    // A writer with an older layout may miss replicas of the new one, so its write is rejected. A
    // writer with a newer layout may write. Reads with any other layout version are rejected.
    let of_version = |mut message, wrong| {
        if let Message::Replica(_, header, _) = &mut message {
            header.layout_version = wrong;
        }
        message
    };
    let wrong_layout = ReplicaReply::Rejected(Rejection::LayoutMismatch { version });
    let old = of_version(c.merge(1, "k", &record), version - 1);
    assert_eq!(c.replies_to(1, 0, old), std::slice::from_ref(&wrong_layout));
    assert_eq!(c.record(0, "k"), Record::new());
    for wrong in [version - 1, version + 1] {
        let read = of_version(c.read_message(2, "k", false), wrong);
        let rejected = c.replies_to(1, 0, read);
        assert_eq!(rejected, std::slice::from_ref(&wrong_layout), "{wrong}");
    }
    let new = of_version(c.merge(3, "k", &record), version + 1);
    c.inject(1, 0, new);
    c.settle();
    assert_eq!(c.record(0, "k"), record);
    // A node accepts a forwarded request with any layout version. A client that names an unknown
    // version receives an error.
    let header = Header {
        layout_version: version + 1,
        ..Header::default()
    };
    let of_client = Message::Request(RequestId(5), header, put("k", "v"));
    c.inject(1, 0, of_client);
    let sent = c.wire.pop().expect("a response").message;
    let rejected = Response::Rejected(Rejection::LayoutMismatch { version });
    assert_eq!(sent, Message::Response(RequestId(5), rejected));
}

/// Rejects the write in flight to `primary`, and completes the exchange of layouts.
fn reject_with_layout_mismatch(c: &mut Cluster, primary: usize) {
    let request = c.hold(|e| is_merge(e) && e.to == primary).remove(0);
    let Message::Replica(id, ..) = request.message else {
        panic!("not a replica request");
    };
    let version = c.layout.version();
    let reply = ReplicaReply::Rejected(Rejection::LayoutMismatch { version });
    c.inject_reply(primary, request.from, id, reply);
    c.settle_without(is_merge);
}

#[test]
fn repeated_layout_mismatches_delay_only_the_retries_to_that_primary() {
    let (mut c, [coordinator, delayed, other], _) = with_roles(Cluster::of(3));
    let caller = c.submit(coordinator, put(KEY, "v").with(w(2)));
    c.settle_without(is_merge);
    for _ in 0..4 {
        reject_with_layout_mismatch(&mut c, delayed);
    }
    assert_eq!(c.recipients(is_merge), [other]);

    reject_with_layout_mismatch(&mut c, other);
    // No time passes, so the retry timer does not fire.
    c.settle();
    assert!(c.is_written(caller));
}

#[test]
fn a_forwarded_request_is_not_forwarded_again() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    let header = Header {
        forwarded: true,
        ..c.header()
    };
    c.inject(0, 3, Message::Request(RequestId(5), header, get(&key)));
    let sent = c.wire.pop().expect("a response").message;
    assert_matches!(
        sent,
        Message::Response(_, Response::Rejected(Rejection::LayoutMismatch { .. }))
    );
}

#[test]
fn a_node_stores_nothing_for_partitions_that_it_does_not_own() {
    let mut c = Cluster::of(4);
    let key = c.key_not_on(3);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    let beyond = c.merge_as(2, &key, &record, |merge| merge.vnode.partition.0 = u16::MAX);
    let messages = [
        c.merge(1, &key, &record),
        beyond,
        c.read_message(3, &key, false),
        c.read_message(4, &key, true),
    ];
    let last_commit = c.disks[3].pending().last;
    for message in messages {
        assert_malformed(&c.replies_to(0, 3, message));
    }
    assert_eq!(c.disks[3].pending().last, last_commit);
}

#[test]
fn a_record_with_an_unknown_dot_of_this_node_is_rejected() {
    let mut c = Cluster::of(3);
    c.store(0, put("k", "v"));
    let own = c.first_dot(0, "k");
    let next = Dot {
        counter: own.counter + 1,
        ..own
    };
    let last = Dot {
        counter: u64::MAX,
        ..own
    };
    for record in [
        record_with(&[(next, "never")], &[]),
        record_with(&[], &[next]),
        record_with(&[], &[last]),
    ] {
        let message = c.merge(1, "k", &record);
        assert_malformed(&c.replies_to(1, 0, message));
    }
    assert_eq!(c.record(0, "k").live().len(), 1);
    // A dot that this node did generate is accepted.
    let message = c.merge(2, "k", &record_with(&[], &[own]));
    c.replies_to(1, 0, message);
    assert!(c.record(0, "k").live().is_empty());
}

#[test]
fn malformed_records_are_rejected() {
    let mut c = Cluster::of(3);
    for bytes in [&b""[..], b"\xff", b"\x01\x01", &[1; 100]] {
        let message = c.merge_bytes(1, "k", Bytes::copy_from_slice(bytes));
        assert_malformed(&c.replies_to(1, 0, message));
    }
    // A reply with such bytes counts as a failure of its sender, and has no other effect.
    let read = c.submit(0, get("k").with(r(3)));
    let id = c.request_id(0, 1);
    let malformed = ReplicaReply::Record(Bytes::from_static(b"\xff"));
    c.inject_reply(1, 0, id, malformed);
    assert!(c.response(read).nothing_happened());
}

#[test]
fn a_context_of_another_key_or_bucket_or_cluster_is_rejected() {
    let mut c = Cluster::of(3);
    let context = c.call(0, put("k", "v")).context();
    let mut altered = context.to_vec();
    altered[8] ^= 1;
    for request in [
        put("l", "w").with_context(&context),
        delete("l").with_context(&context),
        put("k", "w").with_context(&context).in_bucket("c"),
        put("k", "w").with_context(&Bytes::from(altered)),
        put("k", "w").with_context(&context.slice(..context.len() - 1)),
    ] {
        let sent = c.wire.len();
        assert_matches!(c.rejected_immediately(0, request), Rejection::BadContext(_));
        assert_eq!(c.wire.len(), sent);
    }
    c.store(2, put("k", "w").with_context(&context));
}

#[test]
fn impossible_requests_are_rejected_before_anything_is_sent() {
    let mut c = Cluster::limited(3, |l| l.value_bytes_max = 10);
    let pr = Options::default().pr(4);
    let dw = Options::default().dw(4);
    for (request, reason) in [
        (put("k", "v").with(w(4)), "w=4"),
        (put("k", "v").with(w(0)), "w=0"),
        (get("k").with(r(4)), "r=4"),
        (get("k").with(pr), "pr=4"),
        (put("k", "v").with(dw), "dw=4"),
        (delete("k").with(dw), "dw=4"),
        (delete("k").with(r(4)), "r=4"),
        (put("", "v"), "key is empty"),
        (get(&"k".repeat(1025)), "1025 bytes"),
        (put("k", "eleven byte"), "11 bytes"),
    ] {
        assert_contains(&c.rejected_immediately(0, request), reason);
    }
    let long = c.submit_within(0, 301_000, get("k"));
    assert_matches!(c.rejection(long), Rejection::Malformed(_));
    assert!(c.wire.is_empty());
    assert_eq!(c.nodes[0].in_flight(), 0);
}

#[test]
fn requests_above_the_limit_are_rejected_at_once() {
    let mut c = Cluster::limited(3, |l| l.requests_max = 2);
    let first = c.submit(0, put("k", "v"));
    c.submit(0, get("k").with(r(3)));
    assert_eq!(c.rejected_immediately(0, get("k")), Rejection::Overloaded);
    c.settle();
    assert!(c.is_written(first));
    assert_eq!(c.read(0, get("k")), ["v"]);
}
