//! Session guarantees: a client never reads older data than it has already seen in its session.

use quorate_protocol::{BucketKind, Header, Rejection};

use crate::harness::*;

/// One replica has all values that the session has seen, but sends only its digest. The records of
/// the other replicas lack some of these values. So the coordinator cannot respond yet.
#[test]
fn a_single_digest_does_not_satisfy_a_session() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.store(1, put("k", "old").with(w(3)));
    let read = session.call(&mut c, 0, get("k").with(r(1)));
    assert_eq!(read.values(), ["old"]);
    // n0 replaces the value twice, and no other node receives that.
    session.call_isolated(&mut c, 0, put("k", "new").with(w(1)));
    let before = session.clone();
    session.call_isolated(&mut c, 0, put("k", "newest").with(w(1)));

    let read = before.submit(&mut c, 1, get("k").with(r(2)));
    c.round_trip(1, 0);
    // The digest differs, so the coordinator asks n0 for the record. That request is lost.
    c.lose(1, 0);
    c.pass(200 * MS);
    c.deliver_all(|e| !e.involves(0));
    assert_eq!(
        c.response_to(read),
        None,
        "two of three have only 'old', and the session has seen more"
    );
    c.pass(10 * SECOND);
    assert_eq!(c.rejection(read), Rejection::SessionNotSatisfied);
}

#[test]
fn a_read_asks_other_replicas_for_values_that_the_session_saw() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    session.call_isolated(&mut c, 0, put("k", "v").with(w(1)));
    let read = session.submit(&mut c, 1, get("k").with(r(1)));
    assert_eq!(c.response_to(read), None);
    c.settle();
    assert_eq!(session.receive(&c, read).values(), ["v"]);
    // A client without a session gets the response of that one replica.
    let read = c.submit(2, get("k").with(r(1)));
    assert_eq!(c.returned_values(read), [""; 0]);
}

/// One replica, n1, has silently lost the value `old`, and has taken `later` since. A session that
/// has seen `later` reads at n0, which has neither. Regression test for seed 930052631: the read
/// did not return `old`, so the client's next write did not replace it.
#[test]
fn a_read_returns_a_value_that_another_replica_has_lost() {
    let mut c = Cluster::of(3);
    c.submit(1, put("k", "old").with(w(2)));
    c.lose(1, 0);
    c.settle();
    lose_record(&c.disks[1], "k", true);
    let mut session = Session::default();
    session.call_isolated(&mut c, 1, put("k", "later").with(w(1)));
    let read = session.submit(&mut c, 0, get("k").with(r(1)));
    for node in [2, 1] {
        c.round_trip(0, node);
    }
    assert_eq!(sorted(session.receive(&c, read).values()), ["later", "old"]);
}

/// One replica has silently lost a value that the session wrote, another one never had it, and the
/// third one is down. The value was not deleted, because all replicas see a delete before they
/// forget it. Another cause of the failure in seed 930052631.
#[test]
fn a_value_that_one_replica_never_saw_does_not_count_as_deleted() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    let write = session.submit(&mut c, 1, put("k", "v").with(w(2)));
    c.lose(1, 0);
    c.settle();
    session.receive(&c, write);
    lose_record(&c.disks[1], "k", true);
    c.down(0, 2);
    let read = session.submit(&mut c, 0, get("k").with(r(1)));
    c.settle();
    c.pass(10 * SECOND);
    assert_eq!(c.rejection(read), Rejection::SessionNotSatisfied);
    c.up(0, 2);
    let read = session.call(&mut c, 0, get("k").with(r(1)));
    assert_eq!(read.values(), ["v"]);
}

#[test]
fn a_value_seen_as_deleted_is_not_shown_again() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.store(0, put("k", "v").with(w(3)));
    let context = session.call(&mut c, 0, get("k")).context();
    session.call_isolated(&mut c, 0, delete("k").with_context(&context).with(w(1)));
    let read = session.submit(&mut c, 1, get("k").with(r(1)));
    let other = c.submit(1, get("k").with(r(1)));
    c.settle();
    assert_eq!(c.returned_values(other), ["v"]);
    assert_eq!(session.receive(&c, read), absent());
}

/// The response to a put must not contain a removed value either, although it shows the record of
/// the node that accepted the put. Regression test for seed 8865845.
#[test]
fn a_put_does_not_return_a_value_seen_as_deleted() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.store(0, put("k", "old").with(w(3)));
    session.call(&mut c, 0, get("k"));
    session.call_isolated(&mut c, 0, put("k", "new").with(w(1)));
    let beside = session.call_isolated(&mut c, 1, put("k", "newest").with(w(1).return_body()));
    assert_eq!(beside.values(), ["newest"]);
}

/// Without a context, a put in a session replaces only what the session has seen. A delete removes
/// everything.
#[test]
fn a_delete_removes_values_that_its_session_has_not_seen() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    session.call(&mut c, 0, put("k", "seen").with(w(3)));
    c.store(1, put("k", "unseen").with_empty_context().with(w(3)));
    let removal = session.call(&mut c, 0, delete("k"));
    assert_eq!(removal, changed());
    assert_eq!(c.read(2, get("k").with(r(3))), [""; 0]);
}

/// A write to an `lww` bucket wins over every value that its session has seen, even if the
/// coordinator's clock is behind, and even if the client sends a context. Regression test for seeds
/// 8896280 and 8898470.
#[test]
fn an_lww_write_is_later_than_all_that_its_session_has_seen() {
    let mut c = Cluster::of_kind(3, BucketKind::Lww);
    let mut session = Session::default();
    let first = session.call(&mut c, 0, put("k", "first"));
    assert!(first.is_written());
    let context = first.context();
    // The peers would correct a larger skew.
    c.set_clock(0, 4_000);
    c.settle();
    session.call_isolated(&mut c, 0, put("k", "second").with(w(1)));
    // n1 knows only the first value, and the client's context covers only that one.
    let third = put("k", "third").with_context(&context).with(w(1));
    session.call_isolated(&mut c, 1, third);
    let read = session.call(&mut c, 0, get("k").with(r(3)));
    assert_eq!(read.values(), ["third"]);
}

#[test]
fn a_session_shows_no_values_from_before_a_drop() {
    let mut c = Cluster::of(3);
    c.create_bucket();
    let mut session = Session::default();
    session.call_isolated(&mut c, 0, put("k", "v").with(w(1)));
    c.submit(0, drop_bucket());
    // n2 does not learn of the drop.
    c.lose(0, 2);
    c.deliver(0, 1);
    c.sync(0);
    c.sync(1);
    c.settle();
    let options = r(1).and(|options| options.allow_missing_bucket = true);
    let read = session.call(&mut c, 0, get("k").with(options));
    assert_eq!(read, absent());
}

/// Two replicas that agree that a value was deleted are enough. The read does not wait for a third
/// one that does not respond.
#[test]
fn a_majority_confirms_a_delete_whose_tombstone_was_purged() {
    let mut c = Cluster::at_rest(3, purging_overwrites(with_gc()));
    c.run_for(2 * SECOND);
    let mut session = Session::default();
    c.store(0, put("k", "v").with(w(3)));
    let context = session.call(&mut c, 0, get("k")).context();
    c.submit(0, put("k", "other").with_context(&context).with(w(3)));
    c.run_for(20 * SECOND);
    assert!(c.record(1, "k").tombstones().is_empty(), "it was collected");

    let read = session.submit(&mut c, 1, get("k").with(r(1)));
    c.lose(1, 2);
    c.deliver_all(|e| !e.involves(2));
    assert_eq!(session.receive(&c, read).values(), ["other"]);
}

/// A node has missed a drop, and the client's session contains a later value. The node rejects the
/// read, requests the bucket table, and responds to the next read.
#[test]
fn a_node_learns_of_a_missed_drop_from_a_session() {
    let mut c = Cluster::of(3);
    let mut session = Session::default();
    c.store(0, put("k", "v").with(w(3)));
    c.down(0, 2);
    c.down(1, 2);
    c.call(0, drop_bucket());
    session.call_isolated(&mut c, 0, put("k", "new").with(w(1)));
    c.compares_tables = true;
    let other = c.submit(2, get("k").with(r(1)));
    assert_eq!(c.returned_values(other), ["v"]);
    let read = session.submit(&mut c, 2, get("k").with(r(1)));
    assert_eq!(c.rejection(read), Rejection::SessionNotSatisfied);
    c.settle();
    let read = session.call(&mut c, 2, get("k").with(r(1)));
    assert_eq!(read.values(), ["new"]);
}

#[test]
fn a_session_of_another_key_is_rejected() {
    let mut c = Cluster::of(1);
    let mut session = Session::default();
    session.call_isolated(&mut c, 0, put("k", "v"));
    let other = session.submit(&mut c, 0, get("other"));
    assert_matches!(c.rejection(other), Rejection::BadContext(_));
}

#[test]
fn a_session_of_another_format_is_rejected() {
    let mut c = Cluster::of(1);
    // Bucket generation 0, format 2, and enough bytes for the other fields.
    let token = [&[0, 2][..], &[0; 32]].concat();
    let header = Header {
        session: Some(vec![token.into()]),
        ..Header::default()
    };
    let caller = c.submit_as(0, header, get("k"));
    let message = "invalid session token: unsupported format 2; start a new session";
    assert_eq!(
        c.rejection(caller),
        Rejection::BadContext(message.to_owned())
    );
}

/// A token begins with a bucket generation, which may be earlier or later than the current one.
#[test]
fn a_malformed_session_is_rejected_whatever_its_generation() {
    let mut c = Cluster::of(1);
    c.create_bucket();
    c.call_and_wait(0, drop_bucket());
    c.create_bucket();
    for token in [
        &b"garbage"[..],
        b"\0garbage",
        b"\xff\xff\xff\xff\x7fgarbage",
    ] {
        for request in [get("k"), put("k", "v")] {
            let header = Header {
                session: Some(vec![token.into()]),
                ..Header::default()
            };
            let caller = c.submit_as(0, header, request);
            assert_matches!(c.rejection(caller), Rejection::BadContext(_));
        }
    }
}
