//! Removals from a CRDT without a context. Their delta carries the removals that the pre-read has
//! found, unless a write quorum already stores them.

use quorate_causal::Dot;
use quorate_crdt::Value;
use quorate_protocol::{BucketKind, Message, Options, ReplicaReply, Request};

use crate::harness::*;

fn remove_a(options: Options) -> Request {
    elements(&[], &["a"]).with(options.sloppy(false))
}

/// Returns a cluster in which all replicas have the elements `a` and `b`, and the dot of `a`.
fn with_two_elements() -> (Cluster, Dot) {
    let mut c = Cluster::of_kind(3, BucketKind::Set);
    c.change(0, elements(&["a"], &[]).with(w(3)));
    let dot = c.record(0, KEY).live()[0].range.dot;
    c.change(0, elements(&["b"], &[]).with(w(3)));
    (c, dot)
}

/// Like [`with_two_elements`], after a removal of `a` that n2 has missed.
fn with_missed_removal() -> (Cluster, Dot) {
    let (mut c, dot) = with_two_elements();
    c.disconnected.insert(2);
    c.change(0, remove_a(w(2)));
    c.disconnected.remove(&2);
    (c, dot)
}

fn has_tombstone(c: &Cluster, at: usize, dot: Dot) -> bool {
    c.record(at, KEY).tombstones().contains(dot)
}

#[test]
fn replica_with_an_identical_record_does_not_send_it() {
    let (mut c, _) = with_two_elements();
    let caller = c.submit(0, remove_a(w(2)));
    c.deliver(0, 1);
    assert_matches!(
        c.wire[0].message,
        Message::Reply(_, ReplicaReply::SameRecord)
    );
    assert!(c.wait_for(caller).is_written());
    assert_eq!(c.value(2), set(&["b"]));
}

#[test]
fn repeated_removal_omits_what_a_write_quorum_stores() {
    let (mut c, dot) = with_missed_removal();
    c.change(0, remove_a(w(2)));
    assert!(!has_tombstone(&c, 2, dot));
}

#[test]
fn repeated_removal_with_a_larger_write_quorum_reaches_it() {
    for options in [w(3), w(2).pw(3), w(2).dw(2)] {
        let (mut c, dot) = with_missed_removal();
        c.change(0, remove_a(options));
        assert!(has_tombstone(&c, 2, dot), "{options:?}");
    }
}

#[test]
fn repeated_removal_in_a_session_is_visible_at_a_stale_replica() {
    let (mut c, _) = with_missed_removal();
    let mut session = Session::default();
    c.disconnected.insert(2);
    session.call(&mut c, 0, remove_a(w(2)));
    c.disconnected.remove(&2);

    let response = session.call(&mut c, 2, get(KEY).with(r(1)));
    assert_eq!(Value::decode(&response.crdt().value).ok(), set(&["b"]));
}

#[test]
fn removal_carries_a_tombstone_that_arrives_during_its_read() {
    let (mut c, dot) = with_two_elements();
    let caller = c.submit(0, remove_a(w(2)));
    c.deliver(0, 1);
    let reply = c.take_oldest(1, 0);

    // Only n0 gets this removal, so the first one finds nothing left to remove.
    c.submit(0, remove_a(w(1).r(1)));
    c.lose(0, 1);
    c.lose(0, 2);
    c.arrive(reply);
    assert!(c.wait_for(caller).is_written());
    assert!(has_tombstone(&c, 1, dot));
}

#[test]
fn removal_finds_a_tombstone_that_only_the_other_replica_has() {
    let (mut c, _) = with_two_elements();
    // n0 never gets the element, and n2 misses its removal.
    c.disconnected.insert(0);
    c.change(1, elements(&["c"], &[]));
    c.disconnected.insert(2);
    c.change(1, elements(&[], &["c"]).with(w(1).r(1)));
    c.disconnected.remove(&0);

    c.change(0, elements(&[], &["c"]));
    c.disconnected.remove(&2);
    c.close_links(1);
    assert_eq!(c.value(2), set(&["a", "b"]));
}
