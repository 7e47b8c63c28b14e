//! Changes of a deadline, and the deadlines of every kind of value (rule R16). `ttl` tests how
//! ordinary values expire.

use std::time::Duration;

use quorate_crdt::{Operation, Value};
use quorate_node::Limits;
use quorate_protocol::{
    Action, Answer, BucketKind, KeyAnswer, KeyContent, Lifetime, Options, Quorum, Refusal, Request,
};
use quorate_storage::Family;

use crate::harness::{
    Cluster, Envelope, With, absent, changed, delete, found_typed, get, is_written, put, r, w,
    write_key,
};
use crate::maintenance::{SECOND, is_exchange, with_gc};
use crate::sessions::Session;
use crate::ttl::{
    SKEW, TTL, clock, collecting, collecting_with, is_purge, lasting, lasting_ttl, now_ms, pass,
};
use crate::typed::{KEY, ask, change, create, done, elements, increment, named, value};

pub(crate) const HOUR: Duration = Duration::from_secs(3_600);
const KINDS: [BucketKind; 5] = [
    BucketKind::Register,
    BucketKind::Lww,
    BucketKind::Counter,
    BucketKind::Set,
    BucketKind::Map,
];

pub(crate) fn cluster(kind: BucketKind) -> Cluster {
    of_kind(collecting(3), kind)
}

pub(crate) fn of_kind(mut c: Cluster, kind: BucketKind) -> Cluster {
    c.compares_tables = true;
    if kind != BucketKind::Register {
        create(&mut c, kind);
    }
    pass(&mut c, Duration::ZERO);
    c
}

/// A write that creates a value of this kind.
fn write(kind: BucketKind) -> Request {
    match kind {
        BucketKind::Register | BucketKind::Lww => put(KEY, "v"),
        BucketKind::Counter => increment(1),
        BucketKind::Set => elements(&["a"], &[]),
        BucketKind::Redis => change(&crate::redis::command("SET v")),
        BucketKind::Map => change(&Operation::Update {
            update: [("a_counter".parse().unwrap(), Operation::Increment(1))].into(),
            remove: vec![],
        }),
    }
}

pub(crate) fn ms(time: Duration) -> u64 {
    time.as_millis() as u64
}

pub(crate) fn expire(lifetime: Lifetime) -> Request {
    write_key(KEY, Action::Expire(lifetime))
}

/// Extends a value to at least this time from now on.
pub(crate) fn touch(time: Duration) -> Request {
    expire(Lifetime::MsAtLeast(ms(time)))
}

/// Options for a node that is cut off.
pub(crate) fn alone() -> Options {
    Options {
        sloppy: Some(false),
        r: Some(Quorum::Count(1)),
        ..w(1)
    }
}

fn with_body() -> Options {
    Options {
        return_body: true,
        ..Options::default()
    }
}

/// The deadline of the value in an answer. The outer `None` says that there is no value.
fn ends(answer: &Answer) -> Option<Option<u64>> {
    match answer.clone().of_key() {
        Ok(KeyAnswer::Found(KeyContent::Values { siblings, .. })) => Some(siblings[0].expires_ms),
        Ok(KeyAnswer::Found(KeyContent::Typed(typed))) => Some(typed.expires_ms),
        Ok(KeyAnswer::Absent) => None,
        other => panic!("{other:?}"),
    }
}

/// What [`ends`] says about a read from all reachable replicas.
pub(crate) fn read(c: &mut Cluster, at: usize, replicas: u8) -> Option<Option<u64>> {
    ends(&ask(c, at, get(KEY).with(r(replicas))))
}

pub(crate) fn set(elements: &[&str]) -> Option<Value> {
    let elements = elements.iter().map(|e| (*e).to_owned());
    Some(Value::Set(elements.collect()))
}

/// Whether no replica has anything of the key.
pub(crate) fn is_gone(c: &Cluster) -> bool {
    (0..3).all(|at| c.has_nothing(at, KEY))
}

#[test]
fn clients_can_change_the_deadline_of_every_kind_of_value() {
    for kind in KINDS {
        let mut c = cluster(kind);
        let began = now_ms(&c);
        let after = |time: Duration| Some(Some(began + ms(time)));
        assert_eq!(ask(&mut c, 0, touch(TTL)), absent(), "{kind}");
        ask(&mut c, 0, lasting_ttl(write(kind)).with(w(3)));
        assert_eq!(read(&mut c, 1, 3), after(TTL), "{kind}");

        done(&mut c, 1, touch(3 * TTL));
        assert_eq!(read(&mut c, 2, 3), after(3 * TTL), "{kind}");
        let touched = ask(&mut c, 2, touch(2 * TTL).with(with_body()));
        assert_eq!(ends(&touched), after(3 * TTL), "{kind}");
        let touched = ask(&mut c, 2, touch(4 * TTL).with(with_body()));
        assert_eq!(ends(&touched), after(4 * TTL), "{kind}");

        done(&mut c, 0, expire(Lifetime::Unlimited));
        assert_eq!(read(&mut c, 1, 3), Some(None), "{kind}");
        done(&mut c, 1, touch(TTL));
        assert_eq!(read(&mut c, 1, 3), Some(None), "{kind}");
        done(&mut c, 1, expire(Lifetime::Ms(ms(TTL))));
        assert_eq!(read(&mut c, 2, 3), after(TTL), "{kind}");

        pass(&mut c, TTL);
        assert_eq!(read(&mut c, 0, 3), None, "{kind}");
        let late = ask(&mut c, 0, expire(Lifetime::Unlimited));
        assert_eq!(late, absent(), "{kind}");
        pass(&mut c, SKEW);
        c.run_for(3 * SECOND);
        // An `lww` value still hides earlier ones.
        assert_eq!(is_gone(&c), kind != BucketKind::Lww, "{kind}: {}", c.log);
    }
}

#[test]
fn a_write_can_extend_a_deadline_without_shortening_it() {
    for kind in KINDS {
        let mut c = cluster(kind);
        let began = now_ms(&c);
        let at_least = |time| lasting(write(kind), Lifetime::MsAtLeast(ms(time))).with(w(3));
        for (asked, kept) in [(2 * TTL, 2 * TTL), (TTL, 2 * TTL), (3 * TTL, 3 * TTL)] {
            ask(&mut c, 0, at_least(asked));
            let found = read(&mut c, 1, 3);
            assert_eq!(found, Some(Some(began + ms(kept))), "{kind}");
        }
        done(&mut c, 0, expire(Lifetime::Unlimited));
        ask(&mut c, 0, at_least(TTL));
        assert_eq!(read(&mut c, 1, 3), Some(None), "{kind}");
    }
}

/// n2 is cut off and extends a value. The others pass the old deadline by hours. `both_extend` says
/// whether a client also extends it there, but for a shorter time.
fn extend_on_a_disconnected_node(kind: BucketKind, both_extend: bool) {
    let mut c = cluster(kind);
    ask(&mut c, 0, lasting_ttl(write(kind)).with(w(3)));
    let extended = now_ms(&c) + ms(5 * HOUR);
    c.disconnect(2);
    done(&mut c, 2, touch(5 * HOUR).with(alone()));
    if both_extend {
        done(&mut c, 0, expire(Lifetime::Ms(ms(2 * TTL))));
    }
    pass(&mut c, 3 * HOUR);
    c.run_for(5 * SECOND);
    assert_eq!(read(&mut c, 0, 2), None, "{kind}");
    c.reconnect(2);
    // The garbage collection comes before the exchanges.
    c.run_without(2 * SECOND, is_exchange);
    assert!((0..3).all(|at| !c.has_nothing(at, KEY)), "{kind}");
    c.run_for(5 * SECOND);
    for at in 0..3 {
        let found = read(&mut c, at, 1);
        assert_eq!(found, Some(Some(extended)), "{kind}: {}", c.log);
        assert_eq!(c.record(at, KEY), c.record(2, KEY), "{kind}");
    }
    pass(&mut c, 2 * HOUR + SKEW);
    c.run_for(5 * SECOND);
    assert_eq!(read(&mut c, 0, 3), None, "{kind}");
    assert_eq!(is_gone(&c), kind != BucketKind::Lww, "{kind}: {}", c.log);
}

#[test]
fn a_value_that_a_disconnected_node_has_extended_is_kept() {
    KINDS
        .iter()
        .for_each(|kind| extend_on_a_disconnected_node(*kind, false));
}

#[test]
fn of_two_concurrent_extensions_the_longer_one_counts() {
    KINDS
        .iter()
        .for_each(|kind| extend_on_a_disconnected_node(*kind, true));
}

/// n2 is cut off and extends a value. Meanwhile, a client shortens its life through n0.
#[test]
fn a_shortening_counts_before_a_concurrent_extension() {
    for kind in KINDS {
        let mut c = cluster(kind);
        ask(&mut c, 0, lasting_ttl(write(kind)).with(w(3)));
        c.disconnect(2);
        done(&mut c, 2, touch(5 * HOUR).with(alone()));
        done(&mut c, 0, expire(Lifetime::Ms(1_000)));
        c.reconnect(2);
        c.run_for(5 * SECOND);
        pass(&mut c, SECOND);
        for at in 0..3 {
            assert_eq!(read(&mut c, at, 1), None, "{kind}: {}", c.log);
        }
        pass(&mut c, SKEW);
        c.run_for(5 * SECOND);
        assert_eq!(is_gone(&c), kind != BucketKind::Lww, "{kind}: {}", c.log);
    }
}

/// The clock of n2 is a little behind, so its deadline is earlier than that of n0. This must not
/// count as a shortening, or the extension through n1 would be lost.
#[test]
fn a_slightly_earlier_deadline_is_no_shortening() {
    for kind in KINDS {
        let mut c = cluster(kind);
        ask(&mut c, 0, lasting_ttl(write(kind)).with(w(3)));
        let behind = now_ms(&c) - 50;
        clock(&mut c, 2, behind);
        c.disconnect(1);
        let extended = now_ms(&c) + ms(5 * HOUR);
        done(&mut c, 1, touch(5 * HOUR).with(alone()));
        done(&mut c, 2, expire(Lifetime::Ms(ms(TTL))));
        c.reconnect(1);
        c.run_for(5 * SECOND);
        let found = read(&mut c, 0, 3);
        assert_eq!(found, Some(Some(extended)), "{kind}: {}", c.log);
    }
}

/// A replica that was down still has the later deadline.
#[test]
fn a_value_whose_deadline_was_shortened_does_not_return() {
    for kind in KINDS {
        let mut c = cluster(kind);
        ask(&mut c, 0, write(kind).with(w(3)));
        c.disconnect(2);
        done(&mut c, 0, expire(Lifetime::Ms(1_000)));
        pass(&mut c, HOUR);
        c.run_for(5 * SECOND);
        assert_eq!(read(&mut c, 2, 1), Some(None), "{kind}");
        c.reconnect(2);
        assert_eq!(read(&mut c, 2, 2), None, "{kind}");
        c.run_for(5 * SECOND);
        assert_eq!(read(&mut c, 2, 1), None, "{kind}");
        assert_eq!(is_gone(&c), kind != BucketKind::Lww, "{kind}: {}", c.log);
    }
}

#[test]
fn the_next_write_after_the_deadline_begins_a_new_value() {
    // First the old value is only hidden, and then it is deleted.
    for wait in [TTL, TTL + SKEW] {
        let mut c = cluster(BucketKind::Counter);
        done(&mut c, 0, lasting_ttl(increment(5)).with(w(3)));
        pass(&mut c, wait);
        c.run_for(3 * SECOND);
        assert_eq!(is_gone(&c), wait > TTL);
        done(&mut c, 1, increment(1));
        assert_eq!(value(&mut c, 2), Some(Value::Counter(1)));
        assert_eq!(read(&mut c, 2, 3), Some(None));

        let mut c = cluster(BucketKind::Set);
        done(&mut c, 0, lasting_ttl(elements(&["a"], &[])).with(w(3)));
        pass(&mut c, wait);
        c.run_for(3 * SECOND);
        done(&mut c, 1, elements(&["b"], &[]));
        assert_eq!(value(&mut c, 2), set(&["b"]));
        assert_eq!(read(&mut c, 2, 3), Some(None));
    }
}

#[test]
fn a_counter_with_a_ttl_if_new_limits_a_rate() {
    let mut c = cluster(BucketKind::Counter);
    let count = |c: &mut Cluster, at: usize| {
        let request = lasting(increment(1), Lifetime::MsIfNew(ms(TTL)));
        let typed = found_typed(ask(c, at, request.with(with_body())));
        (Value::decode(&typed.value).unwrap(), typed.expires_ms)
    };
    for _ in 0..2 {
        let end = now_ms(&c) + ms(TTL);
        for i in 0..3 {
            let counted = count(&mut c, i);
            assert_eq!(counted, (Value::Counter(i as i128 + 1), Some(end)));
            pass(&mut c, TTL / 3);
        }
    }
}

/// Replicas remember for a while which operations the deleted counter has counted.
#[test]
fn a_new_counter_does_not_get_the_deadline_of_a_deleted_one() {
    for old in [Lifetime::Unlimited, Lifetime::Ms(ms(20 * HOUR))] {
        let mut c = cluster(BucketKind::Counter);
        done(&mut c, 0, lasting(named(5, "a", false), old));
        done(&mut c, 0, delete(KEY));
        let end = now_ms(&c) + ms(TTL);
        for id in ["b", "c"] {
            done(
                &mut c,
                0,
                lasting(named(1, id, false), Lifetime::MsIfNew(ms(TTL))),
            );
        }
        assert_eq!(value(&mut c, 1), Some(Value::Counter(2)));
        assert_eq!(read(&mut c, 1, 3), Some(Some(end)));
        pass(&mut c, TTL);
        assert_eq!(value(&mut c, 1), None, "{}", c.log);
    }
}

/// n2 is cut off and keeps an older value. The others have replaced it with one that expires.
#[test]
fn an_expired_lww_value_hides_older_ones() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..with_gc()
    };
    let mut c = of_kind(collecting_with(3, limits), BucketKind::Lww);
    c.disconnect(2);
    ask(&mut c, 2, put(KEY, "older").with(alone()));
    pass(&mut c, SECOND);
    ask(&mut c, 0, lasting_ttl(put(KEY, "newer")));
    pass(&mut c, HOUR);
    c.run_for(5 * SECOND);
    assert_eq!(read(&mut c, 2, 1), Some(None));
    c.reconnect(2);
    c.run_for(10 * SECOND);
    for at in 0..3 {
        assert_eq!(read(&mut c, at, 1), None, "{}", c.log);
        assert_eq!(c.record(at, KEY).live().len(), 1, "{}", c.log);
    }
    pass(&mut c, 24 * HOUR);
    c.run_for(10 * SECOND);
    assert!(is_gone(&c), "{}", c.log);
}

#[test]
fn a_late_hint_does_not_restore_an_expired_counter() {
    let mut c = of_kind(collecting(4), BucketKind::Counter);
    let p = c.replicas(KEY);
    let fallback = (0..4).find(|at| !p.contains(at)).expect("one more");
    c.disconnect(p[2]);
    done(&mut c, p[0], lasting_ttl(increment(1)).with(w(3)));
    assert_eq!(c.hints(fallback), 1);
    c.disconnect(fallback);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    let is_gone = |c: &Cluster| p.iter().all(|at| c.has_nothing(*at, KEY));
    assert!(!c.has_nothing(p[2], KEY));
    pass(&mut c, TTL + SKEW);
    c.run_for(3 * SECOND);
    assert!(is_gone(&c), "{}", c.log);

    c.reconnect(fallback);
    c.run_for(SECOND / 5);
    assert_eq!(c.hints(fallback), 0);
    assert_eq!(value(&mut c, p[2]), None);
    c.run_for(10 * SECOND);
    assert!(is_gone(&c), "{}", c.log);
}

#[test]
fn the_deadline_of_an_emptied_set_does_not_apply_to_new_elements() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, lasting_ttl(elements(&["a"], &[])));
    done(&mut c, 1, elements(&[], &["a"]));
    done(&mut c, 2, elements(&["b"], &[]));
    done(&mut c, 2, elements(&["c"], &[]));
    assert_eq!(read(&mut c, 0, 3), Some(None));
    pass(&mut c, TTL + SKEW);
    c.run_for(3 * SECOND);
    assert_eq!(value(&mut c, 0), set(&["b", "c"]));
}

/// n2 was cut off and has incremented the counter before its deadline. The other replicas do not
/// know this part of the value when they delete theirs.
#[test]
fn an_expired_value_is_deleted_with_parts_that_one_replica_has() {
    let mut c = cluster(BucketKind::Counter);
    done(&mut c, 0, lasting_ttl(increment(1)).with(w(3)));
    c.disconnect(2);
    done(&mut c, 2, increment(1).with(alone()));
    pass(&mut c, TTL + SKEW);
    c.reconnect(2);
    c.run_without(5 * SECOND, is_exchange);
    assert_eq!(read(&mut c, 2, 1), None, "{}", c.log);
    c.run_for(10 * SECOND);
    assert!(is_gone(&c), "{}", c.log);
}

/// n2 was cut off and has added an element before the deadline. Meanwhile a new set was begun.
#[test]
fn a_new_set_gets_no_elements_of_the_expired_one() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, lasting_ttl(elements(&["a"], &[])).with(w(3)));
    c.disconnect(2);
    done(&mut c, 2, elements(&["old"], &[]).with(alone()));
    pass(&mut c, TTL);
    done(&mut c, 0, elements(&["new"], &[]));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 2), set(&["new"]), "{}", c.log);
}

/// A client logs out and in again. Meanwhile another node, which is cut off, changes the session.
#[test]
fn an_element_that_survives_a_delete_keeps_the_deadline() {
    for is_extended in [false, true] {
        let mut c = cluster(BucketKind::Set);
        done(&mut c, 0, lasting_ttl(elements(&["old"], &[])).with(w(3)));
        if is_extended {
            done(&mut c, 0, touch(5 * HOUR).with(w(3)));
            pass(&mut c, 2 * HOUR);
            c.run_for(SECOND);
        }
        c.disconnect(2);
        done(&mut c, 2, elements(&["survives"], &[]).with(alone()));
        done(&mut c, 0, delete(KEY));
        done(&mut c, 0, elements(&["new"], &[]));
        c.reconnect(2);
        c.run_for(5 * SECOND);
        assert_eq!(value(&mut c, 2), set(&["new", "survives"]), "{}", c.log);
        pass(&mut c, if is_extended { 3 * HOUR } else { TTL });
        assert_eq!(value(&mut c, 2), set(&["new"]), "{}", c.log);
    }
}

/// An increment replaces the earlier ones of its node by their total. A part of the deleted counter
/// has survived, because n2 was cut off. It has a deadline, and the new counter has none.
#[test]
fn an_increment_does_not_restore_an_expired_part_of_a_counter() {
    let mut c = cluster(BucketKind::Counter);
    done(&mut c, 0, lasting_ttl(increment(5)).with(w(3)));
    c.disconnect(2);
    done(&mut c, 2, increment(100).with(alone()));
    done(&mut c, 0, delete(KEY));
    done(&mut c, 0, increment(10));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 2), Some(Value::Counter(110)));
    pass(&mut c, TTL);
    assert_eq!(value(&mut c, 2), Some(Value::Counter(10)));
    done(&mut c, 2, increment(1));
    assert_eq!(value(&mut c, 2), Some(Value::Counter(11)), "{}", c.log);
}

/// Two nodes begin a counter at the same time. The part with the earlier first deadline is
/// extended. The next increment replaces this part by a new total.
#[test]
fn an_increment_keeps_the_latest_deadline() {
    let mut c = cluster(BucketKind::Counter);
    c.disconnect(2);
    done(&mut c, 0, lasting_ttl(increment(1)));
    done(&mut c, 0, expire(Lifetime::Unlimited));
    let later = lasting(increment(10), Lifetime::Ms(ms(2 * TTL)));
    done(&mut c, 2, later.with(alone()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    done(&mut c, 0, increment(1));
    assert_eq!(value(&mut c, 0), Some(Value::Counter(12)));
    pass(&mut c, 3 * TTL);
    assert_eq!(value(&mut c, 0), Some(Value::Counter(2)), "{}", c.log);
}

#[test]
fn an_emptied_set_without_a_deadline_leaves_nothing_behind() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, lasting_ttl(elements(&["a"], &[])));
    done(&mut c, 0, expire(Lifetime::Unlimited));
    done(&mut c, 0, elements(&[], &["a"]));
    c.run_for(10 * SECOND);
    assert!(is_gone(&c), "{}", c.log);
}

/// A fallback is cut off with a hint. If it extended the value, the extension would be lost: the
/// primaries delete the value after its old deadline, and then reject the hint.
#[test]
fn a_fallback_does_not_change_deadlines() {
    let mut c = collecting(4);
    let p = c.replicas(KEY);
    let fallback = (0..4).find(|at| !p.contains(at)).expect("one more");
    c.disconnect(p[2]);
    ask(&mut c, p[0], lasting_ttl(put(KEY, "v")).with(w(3)));
    c.disconnect(fallback);
    let options = Options {
        sloppy: Some(true),
        ..alone()
    };
    let refused = ask(&mut c, fallback, touch(5 * HOUR).with(options));
    assert!(
        matches!(refused, Answer::Refused(Refusal::Unavailable { .. })),
        "{refused:?}"
    );
}

/// A fallback may change a typed value, and then sets a new deadline. The primaries delete the old
/// value meanwhile. They must not reject the new part when the hint arrives.
#[test]
fn a_typed_write_through_a_fallback_outlives_the_old_deadline() {
    for ends in [true, false] {
        let mut c = of_kind(collecting(4), BucketKind::Set);
        let p = c.replicas(KEY);
        let fallback = (0..4).find(|at| !p.contains(at)).expect("one more");
        c.disconnect(p[2]);
        done(&mut c, p[0], lasting_ttl(elements(&["a"], &[])).with(w(3)));
        c.disconnect(fallback);
        let extended = ends.then(|| now_ms(&c) + ms(5 * HOUR));
        let lifetime = if ends {
            Lifetime::Ms(ms(5 * HOUR))
        } else {
            Lifetime::Unlimited
        };
        let write = lasting(elements(&["b"], &[]), lifetime);
        let options = Options {
            sloppy: Some(true),
            ..alone()
        };
        done(&mut c, fallback, write.with(options));
        c.reconnect(p[2]);
        c.run_for(2 * SECOND);
        pass(&mut c, TTL + SKEW);
        c.run_for(5 * SECOND);
        assert!(p.iter().all(|at| c.has_nothing(*at, KEY)), "{}", c.log);

        c.reconnect(fallback);
        c.run_for(5 * SECOND);
        assert_eq!(value(&mut c, p[0]), set(&["b"]), "{}", c.log);
        let found = read(&mut c, p[0], 3);
        assert_eq!(found, Some(extended));
    }
}

/// One node extends a set while n2 is cut off. Then the old deadline passes, and a node that does
/// not know the new one changes the set. For this node, the set has expired.
#[test]
fn a_write_through_a_stale_replica_keeps_what_was_extended() {
    let writes = [
        (elements(&["b"], &[]), set(&["a", "b"])),
        (elements(&[], &["x"]), set(&["a"])),
    ];
    for (write, expected) in writes {
        for (extends, stale, is_back) in [(0, 2, false), (0, 2, true), (2, 0, false)] {
            let mut c = cluster(BucketKind::Set);
            done(&mut c, 0, lasting_ttl(elements(&["a"], &[])).with(w(3)));
            c.disconnect(2);
            done(&mut c, extends, touch(5 * HOUR).with(alone()));
            pass(&mut c, TTL);
            if is_back {
                c.reconnect(2);
            }
            done(&mut c, stale, write.clone().with(alone()));
            if !is_back {
                c.reconnect(2);
            }
            c.run_for(5 * SECOND);
            assert_eq!(value(&mut c, stale), expected, "{}", c.log);
        }
    }
}

/// n2 was cut off during the whole life of the first value.
#[test]
fn a_new_value_through_a_replica_that_missed_the_expired_one_is_separate() {
    for is_back in [false, true] {
        let begin = |kind: BucketKind, first: Request, second: Request| {
            let mut c = cluster(kind);
            c.disconnect(2);
            done(&mut c, 0, first);
            pass(&mut c, TTL);
            assert_eq!(value(&mut c, 0), None);
            if is_back {
                c.reconnect(2);
                let written = c.ask(2, second.with(w(3)));
                c.settle_without(&mut { is_exchange });
                assert_eq!(c.answer_to(written), Some(&changed()));
            } else {
                done(&mut c, 2, second.with(alone()));
                c.reconnect(2);
                c.run_for(5 * SECOND);
            }
            c
        };
        let limited = |by| lasting(increment(by), Lifetime::MsIfNew(ms(TTL)));
        let mut c = begin(BucketKind::Counter, limited(100), limited(1));
        assert_eq!(value(&mut c, 0), Some(Value::Counter(1)), "{}", c.log);

        let first = lasting_ttl(elements(&["a"], &[]));
        let mut c = begin(BucketKind::Set, first, elements(&["b"], &[]));
        assert_eq!(value(&mut c, 0), set(&["b"]), "{}", c.log);
        // The new element stays when the replicas delete the expired one.
        pass(&mut c, SKEW);
        c.run_for(10 * SECOND);
        assert_eq!(value(&mut c, 0), set(&["b"]), "{}", c.log);
        assert_eq!(c.record(0, KEY).live().len(), 1, "{}", c.log);
    }
}

/// n1 has deleted the expired set, and rejects copies of it from the other replicas.
#[test]
fn clients_can_write_while_replicas_delete_an_expired_value() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, lasting_ttl(elements(&["a"], &[])).with(w(3)));
    pass(&mut c, TTL + SKEW);
    let stays = |e: &Envelope| is_purge(e) && e.to != 1;
    c.run_without(2 * SECOND, stays);
    let is_deleted: Vec<bool> = (0..3).map(|at| c.has_nothing(at, KEY)).collect();
    assert_eq!(is_deleted, [false, true, false]);
    for (request, expected) in [
        (elements(&[], &["a"]), changed()),
        (touch(TTL), absent()),
        (elements(&["b"], &["a"]), changed()),
    ] {
        let caller = c.ask(1, request.with(r(3)));
        c.settle_without(&mut { stays });
        assert_eq!(c.answer_to(caller), Some(&expected), "{}", c.log);
    }
    c.run_for(5 * SECOND);
    assert_eq!(value(&mut c, 0), set(&["b"]), "{}", c.log);
}

#[test]
fn a_deadline_is_stored_only_if_there_is_a_value_and_a_time() {
    let mut c = cluster(BucketKind::Set);
    done(&mut c, 0, lasting_ttl(elements(&[], &["a"])));
    done(&mut c, 0, lasting_ttl(change(&Operation::Delete)));
    assert!(is_gone(&c), "{}", c.log);
    for kind in KINDS.into_iter().filter(|kind| kind.is_typed()) {
        let mut c = cluster(kind);
        done(&mut c, 0, write(kind));
        let before = c.record(0, KEY);
        done(&mut c, 0, expire(Lifetime::Unlimited));
        assert_eq!(c.record(0, KEY), before, "{kind}");
    }
}

/// n2 coordinates the put, and has missed the value that the put replaces.
#[test]
fn a_put_keeps_a_deadline_that_its_coordinator_missed() {
    let if_new = Lifetime::MsIfNew(ms(TTL));
    let at_least = Lifetime::MsAtLeast(ms(TTL));
    for (lifetime, has_context) in [(if_new, false), (if_new, true), (at_least, false)] {
        let mut c = collecting(3);
        c.disconnect(2);
        let first = c.ask(0, put(KEY, "first"));
        c.settle();
        let context = c.context_of(first);
        c.reconnect(2);
        let mut second = lasting(put(KEY, "second"), lifetime);
        if has_context {
            second = second.having_seen(&context);
        }
        let stored = c.ask(2, second);
        c.settle_without(&mut { is_exchange });
        let answer = c.answer_to(stored);
        assert!(answer.is_some_and(is_written), "{answer:?}");
        c.run_for(5 * SECOND);
        assert_eq!(c.live(0, KEY), ["second"], "{}", c.log);
        let found = read(&mut c, 0, 3);
        assert_eq!(found, Some(None), "{}", c.log);
    }
}

/// n2 does not know the new deadline yet, and says that there is no value. The session must not
/// take this for a delete.
#[test]
fn a_session_still_sees_a_value_that_it_has_extended() {
    let mut c = collecting(3);
    let mut session = Session::default();
    let mut ask = |c: &mut Cluster, at: usize, request: Request| {
        let caller = session.ask(c, at, request);
        c.settle_without(&mut { is_exchange });
        session.receive(c, caller)
    };
    ask(&mut c, 0, lasting_ttl(put(KEY, "v")).with(w(3)));
    c.disconnect(2);
    // The first change leaves the deadline as it is. Its answer belongs to the session too.
    for time in [SECOND, HOUR] {
        assert_eq!(ask(&mut c, 0, touch(time)), changed());
    }
    pass(&mut c, TTL);
    c.reconnect(2);
    ask(&mut c, 2, get(KEY).with(r(1)));
    c.run_for(20 * SECOND);
    for at in 0..3 {
        let found = ask(&mut c, at, get(KEY).with(r(1)));
        assert_eq!(found.name(), "Found");
    }
}

/// A node remembers about a thousand keys whose values it may delete. Later scrubs find the others.
#[test]
fn any_number_of_expired_lww_values_is_deleted() {
    let limits = Limits {
        scrub_interval: 4 * SECOND,
        ..with_gc()
    };
    let mut c = of_kind(collecting_with(3, limits), BucketKind::Lww);
    let left = |c: &Cluster| c.disks[0].keys(Family::Records).len();
    c.quietly(|c| {
        for i in 0..6_000 {
            ask(c, 0, lasting_ttl(put(&format!("k{i}"), "v")).with(w(3)));
        }
        assert_eq!(left(c), 6_000);
        pass(c, 25 * HOUR);
        c.run_for(16 * SECOND);
    });
    assert_eq!(left(&c), 0);
}
