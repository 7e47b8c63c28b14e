//! Puts of several values, as when a key is restored from a backup. They replace the values that
//! the client has read, in a single change of the record.

use bytes::Bytes;
use quorate_crdt::SIBLINGS_SHOWN_MAX;
use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{
    Action, BucketKind, Lifetime, NewValue, PUT_VALUES_MAX, Refusal, Request, Value,
};

use crate::harness::{Cluster, With, get, put, r, refusal, w, write_key};
use crate::hints::{KEY, Stage, a_while, all_hints, disconnect, reconnect, stage_with};
use crate::ttl::lasting;
use crate::typed;

fn restore(values: &[&str]) -> Request {
    let restored = |value: &&str| NewValue {
        value: Value::new((*value).to_owned()),
        lifetime: None,
    };
    write_key(KEY, Action::Put(values.iter().map(restored).collect()))
}

/// A cluster with this limit on siblings.
fn cluster(max_siblings: usize) -> Cluster {
    let limits = Limits {
        max_siblings,
        ..Limits::default()
    };
    Cluster::with(&["here"; 3], BucketDefaults::default(), limits)
}

fn shown_by_all(c: &mut Cluster) -> Vec<String> {
    let read = c.ask(0, get(KEY).with(r(3)));
    c.settle();
    let mut shown = c.shown(read);
    shown.sort();
    shown
}

#[test]
fn a_restore_may_exceed_the_sibling_limit() {
    let mut c = cluster(3);
    for value in ["old-1", "old-2", "old-3"] {
        c.ask(0, put(KEY, value).keeping_all());
        c.settle();
    }
    let read = c.ask(1, get(KEY));
    c.settle();
    let seen = c.context_of(read);

    let values = ["a", "b", "c", "d"];
    let restored = c.ask(1, restore(&values).having_seen(&seen));
    c.settle();
    let own = c.context_of(restored);
    assert_eq!(shown_by_all(&mut c), values);
    for at in 0..3 {
        assert_eq!(c.record(at, KEY), c.record(0, KEY), "on node {at}");
    }

    // A put that would add another sibling is still rejected. The context of the answer covers all
    // restored values.
    let more = c.ask(0, put(KEY, "e").keeping_all());
    c.settle();
    let refused = refusal(c.answer_to(more));
    assert!(matches!(refused, Refusal::TooManySiblings { .. }));
    let resolved = c.ask(2, put(KEY, "one").having_seen(&own).with(w(3)));
    c.settle();
    assert!(c.is_written(resolved));
    assert_eq!(shown_by_all(&mut c), ["one"]);
}

#[test]
fn a_write_between_read_and_restore_becomes_a_sibling() {
    let mut c = cluster(2);
    c.ask(0, put(KEY, "old"));
    c.settle();
    let read = c.ask(0, get(KEY));
    c.settle();
    c.ask(2, put(KEY, "meanwhile"));
    c.settle();
    let seen = c.context_of(read);
    c.ask(0, restore(&["a", "b"]).having_seen(&seen));
    c.settle();
    assert_eq!(shown_by_all(&mut c), ["a", "b", "meanwhile"]);
}

#[test]
fn a_primary_lost_during_a_restore_gets_all_values_later() {
    let Stage {
        mut c,
        primaries: p,
        fallbacks: f,
    } = stage_with(&["here"; 4], Limits::default());
    c.ask(p[0], restore(&["a", "b"]));
    // The primary goes down before the change arrives. So the coordinator builds the change again
    // for the fallback.
    disconnect(&mut c, p[2]);
    c.settle();
    assert_eq!(c.hinted(f[0], KEY).live().len(), 2);
    reconnect(&mut c, p[2]);
    a_while(&mut c);
    assert_eq!(all_hints(&c), 0);
    assert_eq!(c.record(p[2], KEY), c.record(p[0], KEY));
    assert_eq!(c.record(p[2], KEY).live().len(), 2);
}

#[test]
fn invalid_restores_are_refused_and_change_nothing() {
    assert_eq!(PUT_VALUES_MAX, SIBLINGS_SHOWN_MAX, "what one answer shows");
    let mut c = cluster(64);
    typed::set_clock(&mut c, 0, 0);
    c.ask(0, put(KEY, "old"));
    c.settle();
    let ended = lasting(restore(&["a", "b"]), Lifetime::Until(1));
    for (request, is_refused) in [
        (restore(&[]), "give 1 to 1024"),
        (restore(&[""; PUT_VALUES_MAX + 1]), "give 1 to 1024"),
        (ended, "has expired already"),
        (
            restore(&["a", "b"]).having_seen(&Bytes::from_static(b"no context")),
            "malformed",
        ),
    ] {
        let asked = c.ask(0, request);
        c.settle();
        let why = refusal(c.answer_to(asked)).to_string();
        assert!(why.contains(is_refused), "{why}");
    }
    let large = "x".repeat(5 << 20);
    let large = large.as_str();
    let asked = c.ask(0, restore(&[large; 7]));
    c.settle();
    let refused = refusal(c.answer_to(asked));
    assert!(
        matches!(refused, Refusal::SiblingsTooLarge { .. }),
        "{refused}"
    );
    assert_eq!(shown_by_all(&mut c), ["old"]);
}

#[test]
fn an_lww_key_accepts_only_one_restored_value() {
    let mut c = typed::cluster(3, BucketKind::Lww);
    let two = c.ask(0, restore(&["a", "b"]));
    let one = c.ask(0, restore(&["a"]));
    c.settle();
    let why = refusal(c.answer_to(two)).to_string();
    assert!(why.contains("kind lww"), "{why}");
    assert!(c.is_written(one));
    assert_eq!(shown_by_all(&mut c), ["a"]);
}
