//! Reads in which some replicas have a value and others lack it: which values are shown, and which
//! removals count.

use quorate_causal::Dot;
use quorate_protocol::{MaintenanceRequest, Message};

use crate::harness::*;

/// The first primary had the hidden value, and still shows "old". So the hidden value cannot have
/// replaced "old", because this primary would know that. Another write must have removed "old",
/// which only the fallback knows. The read applies this removal.
#[test]
fn a_removal_counts_if_no_hidden_value_explains_it() {
    let old = foreign_dot(1);
    let hidden = foreign_dot(2);
    let new = foreign_dot(3);
    for kept in [
        vec![(hidden, "hidden")],
        vec![(hidden, "hidden"), (new, "new")],
    ] {
        let (mut c, p, f) = with_roles(Cluster::at_rest(4, no_maintenance()));
        c.store_record(p[0], KEY, &record_with(&[(hidden, "hidden")], &[]));
        c.store_record(p[0], KEY, &record_with(&[(old, "old")], &[hidden]));
        purge(&mut c, p[0], &[hidden]);
        c.disconnect(p[1]);
        c.disconnect(p[2]);
        let hinted = record_with(&kept, &[old]);
        c.inject(p[0], f[0], c.hint(u64::MAX, &hinted, p[1]));
        c.settle();
        let read = c.submit(p[0], get(KEY).with(r(2)));
        c.settle();
        assert_eq!(c.event_count(p[0], "FallbackRead"), 1);
        match kept.len() {
            1 => assert_eq!(c.response_to(read), Some(&absent())),
            _ => assert_eq!(c.returned_values(read), ["new"]),
        }
    }
}

/// The first primary replies with "old". Then "old" is removed on all replicas, and its tombstone
/// is purged. Only a fallback still has the tombstone, together with a hidden value.
#[test]
fn a_primary_is_asked_again_about_a_value_removed_meanwhile() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, no_maintenance()));
    let old = foreign_dot(1);
    let hidden = foreign_dot(2);
    let new = foreign_dot(3);
    let kept = record_with(&[(hidden, "hidden"), (new, "new")], &[old]);
    c.inject(p[0], f[0], c.hint(u64::MAX, &kept, p[2]));
    c.disconnect(p[2]);
    c.settle();
    c.store_record(p[0], KEY, &record_with(&[(old, "old")], &[]));
    let read = c.submit(p[0], get(KEY).with(r(3)));
    c.store_record(p[1], KEY, &kept);
    c.store_record(p[1], KEY, &record_with(&[], &[hidden]));
    purge(&mut c, p[1], &[old, hidden]);
    c.store_record(p[0], KEY, &record_with(&[(new, "new")], &[old]));
    purge(&mut c, p[0], &[old]);
    c.settle();
    assert_eq!(c.event_count(p[0], "FallbackRead"), 1);
    assert_eq!(c.returned_values(read), ["new"]);
}

/// A primary replies to the read. Then it receives the value that a fallback holds as a hint, and
/// another value that replaces this one.
#[test]
fn a_primary_is_asked_again_if_it_received_a_hint_meanwhile() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, no_maintenance()));
    let old = foreign_dot(1);
    let new = foreign_dot(2);
    let newer = foreign_dot(3);
    let beside = foreign_dot(4);
    let before = record_with(&[(old, "old"), (beside, "beside")], &[]);
    c.store_record(p[0], KEY, &before);
    let kept = record_with(&[(new, "new"), (beside, "beside")], &[old]);
    c.inject(p[0], f[0], c.hint(u64::MAX, &kept, p[1]));
    c.sync(f[0]);
    let read = c.submit(p[0], get(KEY).with(r(2)));
    c.store_record(p[0], KEY, &record_with(&[(new, "new")], &[old]));
    c.store_record(p[0], KEY, &record_with(&[(newer, "newer")], &[new]));
    c.disconnect(p[1]);
    c.disconnect(p[2]);
    c.settle();
    c.pass(SECOND);
    c.settle();
    assert_eq!(c.event_count(p[0], "FallbackRead"), 1);
    assert_eq!(c.returned_values(read), ["newer", "beside"]);
}

/// The same, but a duplicate of the first reply arrives after the second question. It must not
/// count as the second reply.
#[test]
fn a_duplicate_reply_does_not_count_for_a_second_query() {
    let (mut c, p, f) = with_roles(Cluster::at_rest(4, no_maintenance()));
    let old = foreign_dot(1);
    let new = foreign_dot(2);
    let newer = foreign_dot(3);
    c.store_record(p[1], KEY, &record_with(&[(old, "old")], &[]));
    let kept = record_with(&[(new, "new")], &[old]);
    c.inject(p[1], f[0], c.hint(u64::MAX, &kept, p[2]));
    c.sync(f[0]);
    c.disconnect(p[2]);
    let is_reply = |e: &Envelope| e.from == p[1] && matches!(e.message, Message::Reply(..));
    let is_other_read = |e: &Envelope| is_read(e) && e.to != p[1];
    let read = c.submit(p[0], get(KEY).with(r(3)));
    c.settle_without(|e| is_other_read(e) || is_reply(e));
    let first = c.wire.iter().find(|e| is_reply(e)).cloned();
    c.settle_without(is_other_read);
    c.store_record(p[1], KEY, &kept);
    c.store_record(p[1], KEY, &record_with(&[(newer, "newer")], &[new]));
    let again = |e: &Envelope| e.to == p[1] && is_read(e);
    c.settle_without(again);
    assert_eq!(c.in_flight(again), 1);
    c.arrive(first.expect("a reply"));
    assert_eq!(c.response_to(read), None);
    c.settle();
    assert_eq!(c.returned_values(read), ["newer"]);
}

/// Makes a replica purge these tombstones, as after a confirmation by all replicas.
fn purge(c: &mut Cluster, at: usize, dots: &[Dot]) {
    let asked = MaintenanceRequest::PurgeTombstones(c.tombstones(dots));
    c.deliver_silently(at, c.maintenance(u64::MAX, asked));
    c.run_due_steps(at);
    c.sync(at);
    assert!(c.record(at, KEY).tombstones().is_empty());
}

/// A hint has a value that every replica had and has deleted, and a tombstone for a value that they
/// still show. They put off the hint until they have checked that the value was deleted. By the
/// next attempt, the tombstone of the deleted value is purged again. The hint must not wait for
/// the second check. Regression test for seed 406 of `changes`.
#[test]
fn a_hint_with_a_deleted_value_is_deferred_only_once() {
    let deleted = foreign_dot(1);
    let shown = foreign_dot(3);
    let new = foreign_dot(5);
    let mut c = Cluster::at_rest(3, with_gc());
    for at in 0..3 {
        c.store_record(at, KEY, &record_with(&[(deleted, "deleted")], &[]));
        c.store_record(at, KEY, &record_with(&[(shown, "shown")], &[deleted]));
    }
    c.run_for(10 * SECOND);
    assert!(c.all_have(&[0, 1, 2], KEY, &record_with(&[(shown, "shown")], &[])));
    let late = record_with(&[(deleted, "deleted"), (new, "new")], &[shown]);
    for id in 1..=2 {
        let message = c.merge(id, KEY, &late);
        c.inject(1, 0, message);
        c.run_for(10 * SECOND);
        let expected = if id == 1 { "shown" } else { "new" };
        c.assert_live(0..3, KEY, &[expected]);
    }
    assert_eq!(c.event_count(0, "MissingValueChecked"), 2);
}
