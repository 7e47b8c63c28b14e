//! Values with an expiry time: they are hidden at the expiry time, deleted later, and never return
//! (rule R16). `expiry` tests changes of an expiry time, and the other kinds of values.

use quorate_node::{BucketDefaults, Limits};
use quorate_protocol::{BucketAction, Condition, ExpirySpec, Rejection};
use quorate_storage::Family;

use crate::harness::*;

/// Three nodes that know the time. They delete nothing.
fn keeping() -> Cluster {
    Cluster::limited(3, |l| l.ttl_skew_max = SKEW).with_clocks()
}

#[test]
fn an_expired_value_is_hidden_first_and_deleted_later() {
    let mut c = Cluster::collecting(3);
    let ends = c.now_ms() + 60_000;
    c.store(0, with_test_ttl(put("k", "v")));
    c.advance_clocks(TTL - SECOND);
    assert_eq!(c.call(1, get("k")).siblings()[0].expires_ms, Some(ends));
    assert_eq!(c.page(0, list("", 100)).keys, ["k"]);

    c.pass(SECOND);
    assert_eq!(c.call(1, get("k")), absent());
    assert_eq!(c.page(0, list("", 100)).keys, [""; 0]);
    c.run_for(SKEW / 2);
    for at in 0..3 {
        assert_eq!(c.record(at, "k").live().len(), 1, "hidden, and there yet");
        assert_eq!(c.rows(at, Family::Expiries), 1);
    }

    c.advance_clocks(SKEW);
    c.run_for(2 * SECOND);
    assert_contains(&c.log, "counts ExpiredHidden");
    for at in 0..3 {
        assert_eq!(c.event_count(at, "ExpiredDropped"), 1);
        assert!(c.has_no_record(at, "k"), "without a trace");
        assert_eq!(c.rows(at, Family::Expiries), 0);
    }
}

/// One replica may know a later expiry time than the others. A replica deletes only the data of
/// large values early, because a node can be away for days.
#[test]
fn an_expired_value_is_kept_while_one_primary_is_down() {
    let mut c = Cluster::collecting(3);
    let large = "v".repeat(1_000);
    c.store(0, with_test_ttl(put("k", &large)).with(w(3)));
    c.store(0, with_test_ttl(put("k2", "v")).with(w(3)));
    c.disconnect(2);
    c.advance_clocks(TTL + SKEW);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        for (key, has_no_data) in [("k", true), ("k2", false)] {
            let record = c.record(at, key);
            let [value] = record.live() else {
                panic!("n{at}: {record:?}");
            };
            assert_eq!(value.has_no_data(), has_no_data, "n{at} {key}");
        }
    }
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert!(c.is_gone("k"));
    assert!(c.is_gone("k2"));
}

/// n2 has missed the second sibling. The garbage collection comes before the exchanges.
#[test]
fn expired_siblings_are_deleted_even_if_one_replica_lacks_one() {
    let mut c = Cluster::collecting(3);
    c.store(0, with_test_ttl(put("k", "a")).with(w(3)));
    c.disconnect(2);
    c.store(0, with_test_ttl(put("k", "b").with_empty_context()));
    assert_eq!(c.record(0, "k").live().len(), 2);
    assert_eq!(c.record(2, "k").live().len(), 1);
    c.advance_clocks(TTL + SKEW);
    c.run_for(2 * SECOND);
    c.reconnect(2);
    c.run_without(3 * SECOND, is_exchange);
    assert!(c.is_gone("k"));
}

/// The sweep has already passed the value on to the garbage collection. Then the two nodes disagree
/// about the time, so neither may delete anything.
#[test]
fn an_expired_value_is_kept_while_clocks_differ_and_deleted_later() {
    let mut c = Cluster::collecting(2);
    c.store(0, with_test_ttl(put("k", "v")).with(w(2)));
    c.disconnect(1);
    c.advance_clocks(TTL + SKEW);
    c.run_for(2 * SECOND);
    assert_eq!(c.rows(0, Family::Expiries), 0);
    let a_year_ago = c.now_ms() - 365 * 86_400_000;
    c.set_clock_to(1, a_year_ago);
    c.reconnect(1);
    c.run_for(10 * SECOND);
    for at in 0..2 {
        assert_eq!(c.record(at, "k").live().len(), 1, "n{at}");
        assert_eq!(
            c.rows(at, Family::Expiries),
            1,
            "the sweep will find it again"
        );
    }
    c.advance_clocks(SECOND);
    // The corrected clock counts once the other node has reported its time again.
    c.run_for(2 * SECOND);
    c.advance_clocks(SECOND);
    c.run_for(60 * SECOND);
    assert!((0..2).all(|at| c.has_no_record(at, "k")));
}

/// The removal of an earlier value and an expired value wait for the same replica.
#[test]
fn an_expired_value_is_deleted_after_the_tombstones_of_its_key() {
    let mut c = Cluster::collecting(3);
    c.store(0, put("k", "first").with(w(3)));
    c.disconnect(2);
    c.store(0, with_test_ttl(put("k", "second")));
    c.advance_clocks(TTL + SKEW);
    c.run_for(2 * SECOND);
    assert!(!c.record(0, "k").tombstones().is_empty());
    c.reconnect(2);
    c.run_for(10 * SECOND);
    assert!(c.is_gone("k"));
}

#[test]
fn a_late_write_of_an_expired_value_is_hidden_and_deleted() {
    let mut c = Cluster::collecting(3);
    // n2 receives the write after its value has expired everywhere.
    let context = c.call(0, put("k", "old").with(w(3))).context();
    c.submit(
        0,
        with_test_ttl(put("k", "v"))
            .with_context(&context)
            .with(w(2)),
    );
    c.sync(0);
    c.replicate(0, 1);
    let is_late = |e: &Envelope| e.to == 2 && is_merge(e);
    c.advance_clocks(TTL + SKEW);
    c.run_without(2 * SECOND, is_late);
    assert_eq!(c.record(0, "k").live().len(), 1, "n2 has not confirmed");
    c.run_for(SECOND / 100);
    assert_eq!(c.read(2, get("k").with(r(3))), [""; 0]);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(c.has_no_record(at, "k"), "n{at}");
        assert_eq!(c.rows(at, Family::Expiries), 0);
    }
}

#[test]
fn read_repair_neither_extends_nor_restores_expired_values() {
    let mut c = Cluster::collecting(3);
    let ends = c.now_ms() + 60_000;
    c.store_record(0, "k", &expiring_record(1, "v", ends));
    c.advance_clocks(TTL / 2);
    assert_eq!(c.read(1, get("k").with(r(3))), ["v"]);
    for at in 0..3 {
        let repaired = c.record(at, "k");
        assert_eq!(repaired.live()[0].expiry.at_ms(), Some(ends), "n{at}");
    }
    // n1 deletes the value before the other replicas do. It rejects their copies.
    c.advance_clocks(TTL / 2 + SKEW);
    let stays = |e: &Envelope| is_purge(e) && e.to != 1;
    c.run_without(2 * SECOND, stays);
    for coordinator in 0..3 {
        assert!(c.has_no_record(1, "k"));
        let read = c.submit(coordinator, get("k").with(r(3)));
        c.settle_without(stays);
        assert_eq!(c.returned_values(read), [""; 0]);
    }
    let has_value = |c: &Cluster| (0..3).filter(|at| !c.has_no_record(*at, "k")).count();
    assert!(has_value(&c) > 0, "the purge has not reached the others");
    c.run_for(5 * SECOND);
    assert_eq!(has_value(&c), 0);
    let before: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(c.read(0, get("k").with(r(3))), [""; 0]);
    let after: Vec<_> = c.disks.iter().map(|d| d.pending().last).collect();
    assert_eq!(
        before, after,
        "all is gone everywhere, so a read writes nothing"
    );
}

#[test]
fn a_put_over_an_expired_value_removes_it() {
    for condition in [None, Some(Condition::Absent)] {
        let mut c = keeping();
        c.store(0, with_test_ttl(put("k", "first")).with(w(3)));
        let create = || put("k", "second").on_condition(Condition::Absent);
        assert_matches!(c.rejected(1, create()), Rejection::ConditionFailed(_));
        c.advance_clocks(TTL);
        let second = match condition {
            None => put("k", "second"),
            Some(_) => create(),
        };
        c.store(1, second.with(w(3)));
        for at in 0..3 {
            let record = c.record(at, "k");
            assert_eq!(record.live().len(), 1, "n{at}: {record:?}");
            assert!(!record.tombstones().is_empty());
            assert_eq!(c.rows(at, Family::Expiries), 0, "its row went with it");
        }
        // Even a node whose clock is behind does not show the old value again.
        c.set_clock_to(2, NOON);
        assert_eq!(c.read(2, get("k").with(r(3))), ["second"]);
    }
}

#[test]
fn a_value_expires_despite_a_restart() {
    let mut c = Cluster::collecting(3);
    c.store(0, with_test_ttl(put("k", "v")).with(w(3)));
    c.store(0, put("stays", "v").with(w(3)));
    c.reboot(0);
    // The node does not know the time after its restart. So no value expires, and puts with a TTL
    // are rejected.
    let rejected = c.rejected(0, with_test_ttl(put("k", "w")));
    assert_eq!(rejected, Rejection::Overloaded);
    c.advance_clocks(TTL);
    c.run_for(SECOND);
    assert_eq!(c.read(0, get("k").with(r(3))), [""; 0]);
    c.reboot(0);
    c.advance_clocks(SKEW);
    c.run_for(5 * SECOND);
    for at in 0..3 {
        assert!(c.has_no_record(at, "k"), "n{at}");
        assert_eq!(c.rows(at, Family::Expiries), 0);
    }
    assert_eq!(c.read(0, get("stays").with(r(3))), ["v"]);
}

#[test]
fn the_context_of_an_expired_value_removes_no_other_value() {
    let mut c = Cluster::collecting(3);
    let first = c.call(0, with_test_ttl(put("k", "first")).with(w(3)));
    let context = first.context();
    let late = c.record(2, "k");
    c.advance_clocks(TTL + SKEW);
    c.run_for(2 * SECOND);
    assert!(c.has_no_record(2, "k"));
    c.store(1, put("k", "second").with(w(3)));
    // The client of this put had read the value that has been deleted since. So the put replaces
    // only that value, and becomes a sibling of the new one.
    c.store(2, put("k", "third").with_context(&context).with(w(3)));
    assert_eq!(sorted(c.read(0, get("k").with(r(3)))), ["second", "third"]);
    // A late copy of the expired value is rejected.
    c.store_record(2, "k", &late);
    assert_eq!(c.record(2, "k").live().len(), 2);
}

#[test]
fn the_context_of_a_response_covers_only_visible_values() {
    let mut c = keeping();
    c.store(0, put("k", "stays").with(w(3)));
    c.store(
        0,
        with_test_ttl(put("k", "ends").with_empty_context()).with(w(3)),
    );
    assert_eq!(c.read(0, get("k").with(r(3))).len(), 2);
    c.advance_clocks(TTL);
    let (response, explanation) = c.call(1, get("k").explained()).explained();
    let siblings = response.siblings();
    let context = response.context();
    assert_eq!(siblings.len(), 1);
    assert_eq!(explanation.siblings.len(), 1, "{explanation:?}");
    assert!(explanation.siblings[0].contains("expired at 2030-03-17T"));
    // The context covers only the value that was shown (rule R8). A delete with this context does
    // not remove the hidden one.
    c.store(0, delete("k").with_context(&context).with(w(3)));
    assert_eq!(c.record(0, "k").live().len(), 1);
    assert_eq!(c.call(0, get("k")), absent());
    // A delete without a context removes all values.
    c.store(0, delete("k").with(w(3)));
    assert!(c.record(0, "k").live().is_empty());
    assert_eq!(c.rows(0, Family::Expiries), 0);
}

#[test]
fn puts_without_a_ttl_use_the_bucket_default() {
    let mut c = keeping();
    let set = |ttl| {
        let changes = properties(|p| p.ttl = Some(ttl));
        bucket(BUCKET, BucketAction::Set(changes))
    };
    let expires = |c: &mut Cluster, key: &str| c.call(1, get(key)).siblings()[0].expires_ms;
    let made = c.call(0, set(ExpirySpec::Ms(30_000)));
    assert_eq!(made.bucket().ttl_ms, Some(30_000));
    c.store(0, put("bucket-s", "v"));
    c.store(0, with_test_ttl(put("own", "v")));
    c.store(0, with_expiry(put("none", "v"), ExpirySpec::Unlimited));
    let until = ExpirySpec::Until(NOON + 5_000);
    c.store(0, with_expiry(put("until", "v"), until));
    assert_eq!(expires(&mut c, "bucket-s"), Some(NOON + 30_000));
    assert_eq!(expires(&mut c, "own"), Some(NOON + 60_000));
    assert_eq!(expires(&mut c, "none"), None);
    assert_eq!(expires(&mut c, "until"), Some(NOON + 5_000));
    for impossible in [
        ExpirySpec::Ms(999),
        ExpirySpec::Ms(u64::MAX),
        ExpirySpec::Until(NOON),
        ExpirySpec::Until(u64::MAX),
    ] {
        let rejected = c.rejected(0, with_expiry(put("k", "v"), impossible));
        assert_matches!(rejected, Rejection::InvalidArgument(_));
    }
    for impossible in [ExpirySpec::Ms(999), ExpirySpec::Until(NOON + 30_000)] {
        assert_matches!(
            c.rejected(0, set(impossible)),
            Rejection::InvalidArgument(_)
        );
    }
    // Existing values keep their expiry times.
    c.call(0, set(ExpirySpec::Unlimited));
    c.store(0, put("later", "v"));
    assert_eq!(expires(&mut c, "later"), None);
    assert_eq!(expires(&mut c, "bucket-s"), Some(NOON + 30_000));
}

#[test]
fn expired_values_are_found_in_slices_despite_clock_jumps() {
    let limits = Limits {
        ttl_skew_max: SKEW,
        slice_units: 16,
        ..Limits::default()
    };
    // A single node trusts its clock. With peers, it would delete nothing after such jumps.
    let mut c = Cluster::with(&["here"], BucketDefaults::default(), limits);
    c.set_clock_to(0, NOON);
    for i in 0..9u64 {
        // Some keys have two values with different expiry times.
        let key = format!("key-{}", i % 6);
        c.store_record(0, &key, &expiring_record(i + 1, "v", NOON + 1_000 + i));
    }
    c.set_clock_to(0, NOON + 30_000);
    c.settle();
    assert_eq!(c.rows(0, Family::Expiries), 7, "two rows a slice");
    assert!(!c.nodes[0].inspect().is_idle());
    c.run_in_steps(50 * MS, 5 * MS);
    assert!(c.nodes[0].inspect().is_idle());
    assert_eq!(c.rows(0, Family::Expiries), 0);
    let to_delete = |c: &Cluster| c.disks[0].keys(Family::Tombstones).len();
    assert_eq!(to_delete(&c), 6);

    // The clock is an hour behind when a value is stored. So its expiry time is earlier than the
    // position that the sweep has already reached.
    c.set_clock_to(0, NOON - 3_600_000);
    c.store_record(0, "early", &expiring_record(20, "v", NOON - 3_500_000));
    assert_eq!(c.rows(0, Family::Expiries), 1);
    c.set_clock_to(0, NOON + 31_000);
    c.settle();
    assert_eq!(c.rows(0, Family::Expiries), 0);
    assert_eq!(to_delete(&c), 7);
}

#[test]
fn a_dropped_bucket_leaves_no_rows_in_the_expiry_index() {
    let mut c = keeping().comparing_tables();
    c.store(0, with_test_ttl(put("k", "v")).with(w(3)));
    c.call(0, drop_bucket());
    c.run_in_steps(100 * MS, MS);
    for at in 0..3 {
        assert_eq!(c.rows(at, Family::Expiries), 0, "n{at}");
    }
}

#[test]
fn expired_values_do_not_count_for_the_sibling_limit() {
    let limits = Limits {
        ttl_skew_max: HOUR,
        max_siblings: 3,
        ..no_maintenance()
    };
    let mut c = Cluster::with(&["here"; 3], BucketDefaults::default(), limits).with_clocks();
    // There are no reads, and each value expires before the next put.
    for i in 0..20 {
        c.store(i % 3, with_test_ttl(put("k", "v")).with(w(3)));
        c.advance_clocks(TTL);
    }
    assert_eq!(c.record(0, "k").live().len(), 1);
}
