//! Changes of an expiry time, and the expiry times of every kind of value (rule R16). `ttl` tests
//! how ordinary values expire.

use std::time::Duration;

use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec, Rejection, Request};
use quorate_storage::Family;

use crate::harness::*;

const KINDS: [BucketKind; 5] = [
    BucketKind::MultiValue,
    BucketKind::Lww,
    BucketKind::Counter,
    BucketKind::Set,
    BucketKind::Map,
];

/// A write that creates a value of this kind.
fn write(kind: BucketKind) -> Request {
    match kind {
        BucketKind::MultiValue | BucketKind::Lww => put(KEY, "v"),
        BucketKind::Counter => increment(1),
        BucketKind::Set => elements(&["a"], &[]),
        BucketKind::Redis => change(&command("SET v")),
        BucketKind::Map => change(&fields([("a_counter", Operation::Increment(1))])),
    }
}

#[test]
fn clients_can_change_the_expiry_of_every_kind_of_value() {
    for kind in KINDS {
        let mut c = Cluster::expiring(3, kind);
        let began = c.now_ms();
        let after = |time: Duration| Some(Some(began + ms(time)));
        assert_eq!(c.call(0, touch(TTL)), absent(), "{kind}");
        c.call(0, with_test_ttl(write(kind)).with(w(3)));
        assert_eq!(c.expiry(1, 3), after(TTL), "{kind}");

        c.change(1, touch(3 * TTL));
        assert_eq!(c.expiry(2, 3), after(3 * TTL), "{kind}");
        let touched = c.call(2, touch(2 * TTL).with(with_body()));
        assert_eq!(expiry_in(&touched), after(3 * TTL), "{kind}");
        let touched = c.call(2, touch(4 * TTL).with(with_body()));
        assert_eq!(expiry_in(&touched), after(4 * TTL), "{kind}");

        c.change(0, expire(ExpirySpec::Unlimited));
        assert_eq!(c.expiry(1, 3), Some(None), "{kind}");
        c.change(1, touch(TTL));
        assert_eq!(c.expiry(1, 3), Some(None), "{kind}");
        c.change(1, expire(ExpirySpec::Ms(ms(TTL))));
        assert_eq!(c.expiry(2, 3), after(TTL), "{kind}");

        c.advance_clocks(TTL);
        assert_eq!(c.expiry(0, 3), None, "{kind}");
        assert_eq!(c.call(0, expire(ExpirySpec::Unlimited)), absent(), "{kind}");
        c.advance_clocks(SKEW);
        c.run_for(3 * SECOND);
        // An `lww` value still hides earlier ones.
        assert_eq!(c.is_gone(KEY), kind != BucketKind::Lww, "{kind}");
    }
}

#[test]
fn a_write_can_extend_an_expiry_without_shortening_it() {
    for kind in KINDS {
        let mut c = Cluster::expiring(3, kind);
        let began = c.now_ms();
        let at_least = |time| with_expiry(write(kind), ExpirySpec::MsAtLeast(ms(time))).with(w(3));
        for (asked, kept) in [(2 * TTL, 2 * TTL), (TTL, 2 * TTL), (3 * TTL, 3 * TTL)] {
            c.call(0, at_least(asked));
            let found = c.expiry(1, 3);
            assert_eq!(found, Some(Some(began + ms(kept))), "{kind}");
        }
        c.change(0, expire(ExpirySpec::Unlimited));
        c.call(0, at_least(TTL));
        assert_eq!(c.expiry(1, 3), Some(None), "{kind}");
    }
}

/// n2 is cut off and extends a value. The others pass the old expiry time by hours. `both_extend`
/// says whether a client also extends it there, but for a shorter time.
fn extend_on_a_disconnected_node(kind: BucketKind, both_extend: bool) {
    let mut c = Cluster::expiring(3, kind);
    c.call(0, with_test_ttl(write(kind)).with(w(3)));
    let extended = c.now_ms() + ms(5 * HOUR);
    c.disconnect(2);
    c.change(2, touch(5 * HOUR).with(single_replica()));
    if both_extend {
        c.change(0, expire(ExpirySpec::Ms(ms(2 * TTL))));
    }
    c.advance_clocks(3 * HOUR);
    c.run_for(5 * SECOND);
    assert_eq!(c.expiry(0, 2), None, "{kind}");
    c.reconnect(2);
    // The garbage collection comes before the exchanges.
    c.run_without(2 * SECOND, is_exchange);
    assert!((0..3).all(|at| !c.has_no_record(at, KEY)), "{kind}");
    c.run_for(5 * SECOND);
    for at in 0..3 {
        let found = c.expiry(at, 1);
        assert_eq!(found, Some(Some(extended)), "{kind}");
        assert_eq!(c.record(at, KEY), c.record(2, KEY), "{kind}");
    }
    c.advance_clocks(2 * HOUR + SKEW);
    c.run_for(5 * SECOND);
    assert_eq!(c.expiry(0, 3), None, "{kind}");
    assert_eq!(c.is_gone(KEY), kind != BucketKind::Lww, "{kind}");
}

#[test]
fn a_value_that_a_disconnected_node_has_extended_is_kept() {
    for kind in KINDS {
        extend_on_a_disconnected_node(kind, false);
    }
}

#[test]
fn the_longer_of_two_concurrent_ttl_extensions_wins() {
    for kind in KINDS {
        extend_on_a_disconnected_node(kind, true);
    }
}

/// n2 is cut off and extends a value. Meanwhile, a client shortens its life through n0.
#[test]
fn a_ttl_reduction_wins_over_a_concurrent_extension() {
    for kind in KINDS {
        let mut c = Cluster::expiring(3, kind);
        c.call(0, with_test_ttl(write(kind)).with(w(3)));
        c.disconnect(2);
        c.change(2, touch(5 * HOUR).with(single_replica()));
        c.change(0, expire(ExpirySpec::Ms(1_000)));
        c.reconnect(2);
        c.run_for(5 * SECOND);
        c.advance_clocks(SECOND);
        for at in 0..3 {
            assert_eq!(c.expiry(at, 1), None, "{kind}");
        }
        c.advance_clocks(SKEW);
        c.run_for(5 * SECOND);
        assert_eq!(c.is_gone(KEY), kind != BucketKind::Lww, "{kind}");
    }
}

/// The clock of n2 is a little behind, so its expiry time is earlier than that of n0. This must not
/// count as a shortening, or the extension through n1 would be lost.
#[test]
fn a_slightly_earlier_expiry_is_not_a_ttl_reduction() {
    for kind in KINDS {
        let mut c = Cluster::expiring(3, kind);
        c.call(0, with_test_ttl(write(kind)).with(w(3)));
        let behind = c.now_ms() - 50;
        c.set_clock_to(2, behind);
        c.disconnect(1);
        let extended = c.now_ms() + ms(5 * HOUR);
        c.change(1, touch(5 * HOUR).with(single_replica()));
        c.change(2, expire(ExpirySpec::Ms(ms(TTL))));
        c.reconnect(1);
        c.run_for(5 * SECOND);
        let found = c.expiry(0, 3);
        assert_eq!(found, Some(Some(extended)), "{kind}");
    }
}

/// A replica that was down still has the later expiry time.
#[test]
fn a_value_whose_expiry_was_shortened_does_not_return() {
    for kind in KINDS {
        let mut c = Cluster::expiring(3, kind);
        c.call(0, write(kind).with(w(3)));
        c.disconnect(2);
        c.change(0, expire(ExpirySpec::Ms(1_000)));
        c.advance_clocks(HOUR);
        c.run_for(5 * SECOND);
        assert_eq!(c.expiry(2, 1), Some(None), "{kind}");
        c.reconnect(2);
        assert_eq!(c.expiry(2, 2), None, "{kind}");
        c.run_for(5 * SECOND);
        assert_eq!(c.expiry(2, 1), None, "{kind}");
        assert_eq!(c.is_gone(KEY), kind != BucketKind::Lww, "{kind}");
    }
}

#[test]
fn the_next_write_after_the_expiry_begins_a_new_value() {
    // First the old value is only hidden, and then it is deleted.
    for wait in [TTL, TTL + SKEW] {
        let mut c = Cluster::expiring(3, BucketKind::Counter);
        c.change(0, with_test_ttl(increment(5)).with(w(3)));
        c.advance_clocks(wait);
        c.run_for(3 * SECOND);
        assert_eq!(c.is_gone(KEY), wait > TTL);
        c.change(1, increment(1));
        assert_eq!(c.value(2), Some(Value::Counter(1)));
        assert_eq!(c.expiry(2, 3), Some(None));

        let mut c = Cluster::expiring(3, BucketKind::Set);
        c.change(0, with_test_ttl(elements(&["a"], &[])).with(w(3)));
        c.advance_clocks(wait);
        c.run_for(3 * SECOND);
        c.change(1, elements(&["b"], &[]));
        assert_eq!(c.value(2), set(&["b"]));
        assert_eq!(c.expiry(2, 3), Some(None));
    }
}

#[test]
fn a_counter_with_ttl_if_new_works_as_a_rate_limiter() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let count = |c: &mut Cluster, at: usize| {
        let request = with_expiry(increment(1), ExpirySpec::MsIfNew(ms(TTL)));
        let crdt = c.call(at, request.with(with_body())).crdt();
        (Value::decode(&crdt.value).unwrap(), crdt.expires_ms)
    };
    for _ in 0..2 {
        let end = c.now_ms() + ms(TTL);
        for i in 0..3 {
            let counted = count(&mut c, i);
            assert_eq!(counted, (Value::Counter(i as i128 + 1), Some(end)));
            c.advance_clocks(TTL / 3);
        }
    }
}

/// Replicas remember for a while which operations the deleted counter has counted.
#[test]
fn a_new_counter_does_not_get_the_expiry_of_a_deleted_one() {
    for old in [ExpirySpec::Unlimited, ExpirySpec::Ms(ms(20 * HOUR))] {
        let mut c = Cluster::expiring(3, BucketKind::Counter);
        c.change(0, with_expiry(increment_with_id(5, "a", false), old));
        c.change(0, delete(KEY));
        let end = c.now_ms() + ms(TTL);
        for id in ["b", "c"] {
            let if_new = ExpirySpec::MsIfNew(ms(TTL));
            c.change(0, with_expiry(increment_with_id(1, id, false), if_new));
        }
        assert_eq!(c.value(1), Some(Value::Counter(2)));
        assert_eq!(c.expiry(1, 3), Some(Some(end)));
        c.advance_clocks(TTL);
        assert_eq!(c.value(1), None);
    }
}

/// n2 is cut off and keeps an older value. The others have replaced it with one that expires.
#[test]
fn an_expired_lww_value_hides_older_ones() {
    let mut c = Cluster::expiring_with(3, BucketKind::Lww, scrubbing(with_gc()));
    c.disconnect(2);
    c.store(2, put(KEY, "older").with(single_replica()));
    c.advance_clocks(SECOND);
    c.store(0, with_test_ttl(put(KEY, "newer")));
    c.advance_clocks(HOUR);
    c.run_for(5 * SECOND);
    assert_eq!(c.expiry(2, 1), Some(None));
    c.reconnect(2);
    c.run_for(10 * SECOND);
    for at in 0..3 {
        assert_eq!(c.expiry(at, 1), None);
        assert_eq!(c.record(at, KEY).live().len(), 1);
    }
    c.advance_clocks(24 * HOUR);
    c.run_for(10 * SECOND);
    assert!(c.is_gone(KEY));
}

#[test]
fn a_late_hint_does_not_restore_an_expired_counter() {
    let mut c = Cluster::expiring(4, BucketKind::Counter);
    let p = c.replicas(KEY);
    let fallback = c.fallbacks(KEY)[0];
    c.disconnect(p[2]);
    c.change(p[0], with_test_ttl(increment(1)).with(w(3)));
    assert_eq!(c.hints(fallback), 1);
    c.disconnect(fallback);
    c.reconnect(p[2]);
    c.run_for(SECOND);
    let is_deleted = |c: &Cluster| p.iter().all(|at| c.has_no_record(*at, KEY));
    assert!(!c.has_no_record(p[2], KEY));
    c.advance_clocks(TTL + SKEW);
    c.run_for(3 * SECOND);
    assert!(is_deleted(&c));
    c.reconnect(fallback);
    c.run_for(SECOND / 5);
    assert_eq!(c.hints(fallback), 0);
    assert_eq!(c.value(p[2]), None);
    c.run_for(10 * SECOND);
    assert!(is_deleted(&c));
}

#[test]
fn the_expiry_of_an_emptied_set_does_not_apply_to_new_elements() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, with_test_ttl(elements(&["a"], &[])));
    c.change(1, elements(&[], &["a"]));
    c.change(2, elements(&["b"], &[]));
    c.change(2, elements(&["c"], &[]));
    assert_eq!(c.expiry(0, 3), Some(None));
    c.advance_clocks(TTL + SKEW);
    c.run_for(3 * SECOND);
    assert_eq!(c.value(0), set(&["b", "c"]));
}

/// n2 was cut off and has incremented the counter before its expiry time. The other replicas do not
/// know this part of the value when they delete theirs.
#[test]
fn an_expired_value_is_deleted_with_parts_that_one_replica_has() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.change(0, with_test_ttl(increment(1)).with(w(3)));
    c.disconnect(2);
    c.change(2, increment(1).with(single_replica()));
    c.advance_clocks(TTL + SKEW);
    c.reconnect(2);
    c.run_without(5 * SECOND, is_exchange);
    assert_eq!(c.expiry(2, 1), None);
    c.run_for(10 * SECOND);
    assert!(c.is_gone(KEY));
}

/// n2 was cut off and has added an element before the expiry time. Meanwhile a new set was begun.
#[test]
fn a_new_set_gets_no_elements_of_the_expired_one() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, with_test_ttl(elements(&["a"], &[])).with(w(3)));
    c.disconnect(2);
    c.change(2, elements(&["old"], &[]).with(single_replica()));
    c.advance_clocks(TTL);
    c.change(0, elements(&["new"], &[]));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(2), set(&["new"]));
}

/// A client logs out and in again. Meanwhile another node, which is cut off, changes the session.
#[test]
fn an_element_that_survives_a_delete_keeps_the_expiry() {
    for is_extended in [false, true] {
        let mut c = Cluster::expiring(3, BucketKind::Set);
        c.change(0, with_test_ttl(elements(&["old"], &[])).with(w(3)));
        if is_extended {
            c.change(0, touch(5 * HOUR).with(w(3)));
            c.advance_clocks(2 * HOUR);
            c.run_for(SECOND);
        }
        c.disconnect(2);
        c.change(2, elements(&["survives"], &[]).with(single_replica()));
        c.change(0, delete(KEY));
        c.change(0, elements(&["new"], &[]));
        c.reconnect(2);
        c.run_for(5 * SECOND);
        assert_eq!(c.value(2), set(&["new", "survives"]));
        c.advance_clocks(if is_extended { 3 * HOUR } else { TTL });
        assert_eq!(c.value(2), set(&["new"]));
    }
}

/// An increment replaces the earlier ones of its node by their total. A part of the deleted counter
/// has survived, because n2 was cut off. It has an expiry time, and the new counter has none.
#[test]
fn an_increment_does_not_restore_an_expired_part_of_a_counter() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.change(0, with_test_ttl(increment(5)).with(w(3)));
    c.disconnect(2);
    c.change(2, increment(100).with(single_replica()));
    c.change(0, delete(KEY));
    c.change(0, increment(10));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_eq!(c.value(2), Some(Value::Counter(110)));
    c.advance_clocks(TTL);
    assert_eq!(c.value(2), Some(Value::Counter(10)));
    c.change(2, increment(1));
    assert_eq!(c.value(2), Some(Value::Counter(11)));
}

/// Two nodes begin a counter at the same time. The part with the earlier first expiry time is
/// extended. The next increment replaces this part by a new total.
#[test]
fn an_increment_keeps_the_latest_expiry() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.disconnect(2);
    c.change(0, with_test_ttl(increment(1)));
    c.change(0, expire(ExpirySpec::Unlimited));
    let later = with_expiry(increment(10), ExpirySpec::Ms(ms(2 * TTL)));
    c.change(2, later.with(single_replica()));
    c.reconnect(2);
    c.run_for(5 * SECOND);
    c.change(0, increment(1));
    assert_eq!(c.value(0), Some(Value::Counter(12)));
    c.advance_clocks(3 * TTL);
    assert_eq!(c.value(0), Some(Value::Counter(2)));
}

#[test]
fn an_emptied_set_without_an_expiry_leaves_nothing_behind() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, with_test_ttl(elements(&["a"], &[])));
    c.change(0, expire(ExpirySpec::Unlimited));
    c.change(0, elements(&[], &["a"]));
    c.run_for(10 * SECOND);
    assert!(c.is_gone(KEY));
}

/// A fallback is cut off with a hint. If it extended the value, the extension would be lost: the
/// primaries delete the value after its old expiry time, and then reject the hint.
#[test]
fn a_fallback_does_not_change_expiries() {
    let mut c = Cluster::collecting(4);
    let p = c.replicas(KEY);
    let fallback = c.fallbacks(KEY)[0];
    c.disconnect(p[2]);
    c.store(p[0], with_test_ttl(put(KEY, "v")).with(w(3)));
    c.disconnect(fallback);
    let rejected = c.rejected(
        fallback,
        touch(5 * HOUR).with(single_replica().sloppy(true)),
    );
    assert_matches!(rejected, Rejection::Unavailable { .. });
}

/// One node extends a set while n2 is cut off. Then the old expiry time passes, and a node that
/// does not know the new one changes the set. For this node, the set has expired.
#[test]
fn a_write_through_a_stale_replica_keeps_what_was_extended() {
    let writes = [
        (elements(&["b"], &[]), set(&["a", "b"])),
        (elements(&[], &["x"]), set(&["a"])),
    ];
    for (write, expected) in writes {
        for (extends, stale, is_back) in [(0, 2, false), (0, 2, true), (2, 0, false)] {
            let mut c = Cluster::expiring(3, BucketKind::Set);
            c.change(0, with_test_ttl(elements(&["a"], &[])).with(w(3)));
            c.disconnect(2);
            c.change(extends, touch(5 * HOUR).with(single_replica()));
            c.advance_clocks(TTL);
            if is_back {
                c.reconnect(2);
            }
            c.change(stale, write.clone().with(single_replica()));
            if !is_back {
                c.reconnect(2);
            }
            c.run_for(5 * SECOND);
            assert_eq!(c.value(stale), expected);
        }
    }
}

/// n2 was cut off during the whole life of the first value.
#[test]
fn a_new_value_through_a_replica_that_missed_the_expired_one_is_separate() {
    for is_back in [false, true] {
        let begin = |kind: BucketKind, first: Request, second: Request| {
            let mut c = Cluster::expiring(3, kind);
            c.disconnect(2);
            c.change(0, first);
            c.advance_clocks(TTL);
            assert_eq!(c.value(0), None);
            if is_back {
                c.reconnect(2);
                let written = c.submit(2, second.with(w(3)));
                c.settle_without(is_exchange);
                assert_eq!(c.response_to(written), Some(&changed()));
            } else {
                c.change(2, second.with(single_replica()));
                c.reconnect(2);
                c.run_for(5 * SECOND);
            }
            c
        };
        let limited = |by| with_expiry(increment(by), ExpirySpec::MsIfNew(ms(TTL)));
        let mut c = begin(BucketKind::Counter, limited(100), limited(1));
        assert_eq!(c.value(0), Some(Value::Counter(1)));

        let first = with_test_ttl(elements(&["a"], &[]));
        let mut c = begin(BucketKind::Set, first, elements(&["b"], &[]));
        assert_eq!(c.value(0), set(&["b"]));
        // The new element stays when the replicas delete the expired one.
        c.advance_clocks(SKEW);
        c.run_for(10 * SECOND);
        assert_eq!(c.value(0), set(&["b"]));
        assert_eq!(c.record(0, KEY).live().len(), 1);
    }
}

/// n1 has deleted the expired set, and rejects copies of it from the other replicas.
#[test]
fn clients_can_write_while_replicas_delete_an_expired_value() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, with_test_ttl(elements(&["a"], &[])).with(w(3)));
    c.advance_clocks(TTL + SKEW);
    let stays = |e: &Envelope| is_purge(e) && e.to != 1;
    c.run_without(2 * SECOND, stays);
    let is_deleted: Vec<bool> = (0..3).map(|at| c.has_no_record(at, KEY)).collect();
    assert_eq!(is_deleted, [false, true, false]);
    for (request, expected) in [
        (elements(&[], &["a"]), changed()),
        (touch(TTL), absent()),
        (elements(&["b"], &["a"]), changed()),
    ] {
        let caller = c.submit(1, request.with(r(3)));
        c.settle_without(stays);
        assert_eq!(c.response_to(caller), Some(&expected));
    }
    c.run_for(5 * SECOND);
    assert_eq!(c.value(0), set(&["b"]));
}

#[test]
fn an_expiry_is_stored_only_if_there_is_a_value_and_a_time() {
    let mut c = Cluster::expiring(3, BucketKind::Set);
    c.change(0, with_test_ttl(elements(&[], &["a"])));
    c.change(0, with_test_ttl(change(&Operation::Delete)));
    assert!(c.is_gone(KEY));
    for kind in KINDS.into_iter().filter(|kind| kind.is_crdt()) {
        let mut c = Cluster::expiring(3, kind);
        c.change(0, write(kind));
        let before = c.record(0, KEY);
        c.change(0, expire(ExpirySpec::Unlimited));
        assert_eq!(c.record(0, KEY), before, "{kind}");
    }
}

/// n2 coordinates the put, and has missed the value that the put replaces.
#[test]
fn a_put_keeps_an_expiry_that_its_coordinator_missed() {
    let if_new = ExpirySpec::MsIfNew(ms(TTL));
    let at_least = ExpirySpec::MsAtLeast(ms(TTL));
    for (lifetime, has_context) in [(if_new, false), (if_new, true), (at_least, false)] {
        let mut c = Cluster::collecting(3);
        c.disconnect(2);
        let context = c.call(0, put(KEY, "first")).context();
        c.reconnect(2);
        let mut second = with_expiry(put(KEY, "second"), lifetime);
        if has_context {
            second = second.with_context(&context);
        }
        let stored = c.submit(2, second);
        c.settle_without(is_exchange);
        assert!(c.is_written(stored));
        c.run_for(5 * SECOND);
        assert_eq!(c.live(0, KEY), ["second"]);
        let found = c.expiry(0, 3);
        assert_eq!(found, Some(None));
    }
}

/// n2 does not know the new expiry time yet, and says that there is no value. The session must not
/// take this for a delete.
#[test]
fn a_session_still_sees_a_value_that_it_has_extended() {
    let mut c = Cluster::collecting(3);
    let mut session = Session::default();
    let mut in_session = |c: &mut Cluster, at: usize, request: Request| {
        let caller = session.submit(c, at, request);
        c.settle_without(is_exchange);
        session.receive(c, caller)
    };
    in_session(&mut c, 0, with_test_ttl(put(KEY, "v")).with(w(3)));
    c.disconnect(2);
    // The first change leaves the expiry time as it is. Its response belongs to the session too.
    for time in [SECOND, HOUR] {
        assert_eq!(in_session(&mut c, 0, touch(time)), changed());
    }
    c.advance_clocks(TTL);
    c.reconnect(2);
    in_session(&mut c, 2, get(KEY).with(r(1)));
    c.run_for(20 * SECOND);
    for at in 0..3 {
        let found = in_session(&mut c, at, get(KEY).with(r(1)));
        assert_eq!(found.name(), "Found");
    }
}

/// A node remembers about a thousand keys whose values it may delete. Later scrubs find the others.
#[test]
#[ignore = "slow"]
fn any_number_of_expired_lww_values_is_deleted() {
    let mut c = Cluster::expiring_with(3, BucketKind::Lww, scrubbing(with_gc()));
    let left = |c: &Cluster| c.disks[0].keys(Family::Records).len();
    c.quietly(|c| {
        for i in 0..6_000 {
            c.store(0, with_test_ttl(put(&format!("k{i}"), "v")).with(w(3)));
        }
        assert_eq!(left(c), 6_000);
        c.advance_clocks(25 * HOUR);
        c.run_for(16 * SECOND);
    });
    assert_eq!(left(&c), 0);
}
