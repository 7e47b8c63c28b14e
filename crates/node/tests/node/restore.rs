//! Puts of several values, as when a key is restored from a backup. They replace the values that
//! the client has read, in a single change of the record.

use bytes::Bytes;
use quorate_crdt::SIBLINGS_SHOWN_MAX;
use quorate_protocol::{
    Action, BucketKind, ExpirySpec, NewValue, PUT_VALUES_MAX, Rejection, Request, Value,
};

use crate::harness::*;

fn restore(values: &[&str]) -> Request {
    let restored = |value: &&str| NewValue {
        value: Value::new((*value).to_owned()),
        lifetime: None,
    };
    write_key(KEY, Action::Put(values.iter().map(restored).collect()))
}

#[test]
fn a_restore_may_exceed_the_sibling_limit() {
    let mut c = Cluster::limited(3, |l| l.max_siblings = 3);
    for value in ["old-1", "old-2", "old-3"] {
        c.store(0, put(KEY, value).with_empty_context());
    }
    let seen = c.call(1, get(KEY)).context();

    let values = ["a", "b", "c", "d"];
    let own = c.call(1, restore(&values).with_context(&seen)).context();
    assert_eq!(c.read_all(KEY), values);
    for at in 0..3 {
        assert_eq!(c.record(at, KEY), c.record(0, KEY), "on node {at}");
    }

    // A put that would add another sibling is still rejected. The context of the response covers
    // all restored values.
    let rejected = c.rejected(0, put(KEY, "e").with_empty_context());
    assert_matches!(rejected, Rejection::TooManySiblings { .. });
    c.store(2, put(KEY, "one").with_context(&own).with(w(3)));
    assert_eq!(c.read_all(KEY), ["one"]);
}

#[test]
fn a_write_between_read_and_restore_becomes_a_sibling() {
    let mut c = Cluster::limited(3, |l| l.max_siblings = 2);
    c.store(0, put(KEY, "old"));
    let seen = c.call(0, get(KEY)).context();
    c.store(2, put(KEY, "meanwhile"));
    c.store(0, restore(&["a", "b"]).with_context(&seen));
    assert_eq!(c.read_all(KEY), ["a", "b", "meanwhile"]);
}

#[test]
fn a_primary_lost_during_a_restore_gets_all_values_later() {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.submit(p[0], restore(&["a", "b"]));
    // The primary goes down before the change arrives. So the coordinator builds the change again
    // for the fallback.
    c.close_links(p[2]);
    c.settle();
    assert_eq!(c.hinted(f[0], KEY).live().len(), 2);
    c.open_links(p[2]);
    c.run_for_handoff();
    assert_eq!(c.all_hints(), 0);
    assert_eq!(c.record(p[2], KEY), c.record(p[0], KEY));
    assert_eq!(c.record(p[2], KEY).live().len(), 2);
}

#[test]
fn invalid_restores_are_rejected_and_change_nothing() {
    assert_eq!(
        PUT_VALUES_MAX, SIBLINGS_SHOWN_MAX,
        "what one response shows"
    );
    let mut c = Cluster::limited(3, |l| l.max_siblings = 64).with_clocks();
    c.store(0, put(KEY, "old"));
    let ended = with_expiry(restore(&["a", "b"]), ExpirySpec::Until(1));
    for (request, is_rejected) in [
        (restore(&[]), "must be 1 to 1024"),
        (restore(&[""; PUT_VALUES_MAX + 1]), "must be 1 to 1024"),
        (ended, "already expired"),
        (
            restore(&["a", "b"]).with_context(&Bytes::from_static(b"no context")),
            "malformed",
        ),
    ] {
        assert_contains(&c.rejected(0, request), is_rejected);
    }
    let large = "x".repeat(5 << 20);
    let rejected = c.rejected(0, restore(&[large.as_str(); 7]));
    assert_matches!(rejected, Rejection::SiblingsTooLarge { .. });
    assert_eq!(c.read_all(KEY), ["old"]);
}

#[test]
fn an_lww_key_accepts_only_one_restored_value() {
    let mut c = Cluster::of_kind(3, BucketKind::Lww);
    let two = c.submit(0, restore(&["a", "b"]));
    let one = c.submit(0, restore(&["a"]));
    c.settle();
    assert_contains(&c.rejection(two), "lww key");
    assert!(c.is_written(one));
    assert_eq!(c.read_all(KEY), ["a"]);
}

fn oversized(request: Request) -> Request {
    request.with(w(2).and(|options| options.allow_oversized = true))
}

#[test]
fn oversized_writes_are_limited_by_the_record_size() {
    let mut c = Cluster::limited(3, |limits| {
        limits.value_bytes_max = 100;
        limits.record_bytes_max = 2_500;
    });
    let part = put(KEY, &"x".repeat(1_000)).with_empty_context();
    assert_matches!(c.rejected(0, part.clone()), Rejection::TooLarge { .. });
    c.store(0, oversized(part.clone()));
    c.close_links(2);
    c.store(0, oversized(part.clone()));
    c.open_links(2);
    assert_eq!(c.record(2, KEY).live().len(), 1, "node 2 lacks a part");
    for at in [2, 0] {
        assert_contains(
            &c.call(at, oversized(part.clone()))
                .rejection_message(Rejection::LimitExceeded),
            "too large to replicate",
        );
    }
    assert_eq!(c.read_all(KEY).len(), 2);
}

#[test]
fn batches_and_redis_commands_cannot_be_oversized() {
    let mut c = Cluster::of_kind(3, BucketKind::Redis);
    for request in [
        run(KEY, "SETRANGE 500000000 x"),
        batch(&[put("a", "1"), put("b", "2")]),
    ] {
        assert_contains(&c.rejected(0, oversized(request)), "requires a single");
    }
}
