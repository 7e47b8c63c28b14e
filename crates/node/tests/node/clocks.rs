//! A node whose clock is wrong stores no timestamps, and does not mislead the others.

use std::ops::Range;

use quorate_crdt::redis::Reply;
use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, ExpirySpec, Rejection, Request, Response};
use quorate_report::Overview;
use quorate_report::WarningCode::{ClockFault, ClockSkew, RegionClockConflict};

use crate::harness::*;

/// A year and a minute, because some time passes in each test.
const YEAR_MS: i64 = 365 * 24 * 3_600_000 + 60_000;
const HOUR_MS: i64 = 3_600_000;
const THREE_AND_TWO: [&str; 5] = ["eu", "eu", "eu", "us", "us"];

/// A cluster with a bucket of this kind, whose nodes know each other's clocks.
fn with_compared_clocks(nodes: usize, kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest(nodes, no_maintenance());
    c.create_with_kind(kind);
    c.warmed_up()
}

/// Asserts that the node rejects the request because of its clock, and that the error contains
/// `fault`.
#[track_caller]
fn rejected(c: &mut Cluster, at: usize, request: Request, fault: &str) {
    let rejection = c.rejected(at, request);
    assert_matches!(rejection, Rejection::ClockSkew(_));
    assert!(rejection.may_succeed_elsewhere());
    assert_contains(&rejection, fault);
    assert_eq!(rejection.default_hint(), Some("check NTP"));
}

#[test]
fn a_node_with_a_wrong_clock_rejects_lww_writes() {
    for (off_ms, fault) in [
        (YEAR_MS, "n2's clock is 365d ahead of the peer clocks"),
        (-YEAR_MS, "n2's clock is 365d behind the peer clocks"),
    ] {
        let mut c = with_compared_clocks(3, BucketKind::Lww);
        c.store(2, put(KEY, "before"));
        c.set_clock(2, off_ms);
        rejected(&mut c, 2, put(KEY, "wrong clock").with(w(1)), fault);
        rejected(&mut c, 2, delete(KEY).with(w(1)), fault);
        assert_eq!(c.nodes[2].faults().len(), 1);
        assert_eq!(c.nodes[0].faults(), [""; 0]);
        // The other nodes accept writes, and this node stores them as a replica.
        c.store(0, put(KEY, "later").with(w(3)));
        c.quietly(|c| c.run_for(5 * SECOND));
        for at in 0..3 {
            assert_eq!(c.read(at, get(KEY).with(r(3))), ["later"]);
        }
        c.set_clock(2, 0);
        c.store(2, put(KEY, "right clock"));
    }
}

#[test]
fn a_wrong_clock_sets_no_expiries_and_expires_nothing_early() {
    let mut c = with_compared_clocks(3, BucketKind::MultiValue);
    c.store(2, with_test_ttl(put(KEY, "a minute")));
    c.set_clock(2, YEAR_MS);
    rejected(&mut c, 2, with_test_ttl(put("other", "v")), "n2's clock");
    // By the other nodes' clocks, the value has not expired. So it is shown and its record is kept.
    assert_eq!(c.read(2, get(KEY)), ["a minute"]);
    assert!(!c.record(2, KEY).is_empty());
    // Writes without a timestamp succeed.
    c.store(2, put("other", "v"));
}

/// After a start, a node with a wrong clock first hears other wrong clocks. Its own is their
/// median.
#[test]
fn a_restarted_node_with_a_wrong_clock_deletes_no_data() {
    for others in [&[YEAR_MS][..], &[2 * YEAR_MS, -YEAR_MS]] {
        let mut c = with_compared_clocks(4, BucketKind::MultiValue);
        let large = "v".repeat(1_000);
        c.store(0, with_test_ttl(put(KEY, &large)).with(w(3)));
        let replica = c.replicas(KEY)[0];
        (0..4).for_each(|at| c.disconnect(at));
        c.restart(replica, usize::MAX);
        for (i, off_ms) in [YEAR_MS].iter().chain(others).enumerate() {
            let at = (replica + i) % 4;
            c.set_clock(at, *off_ms);
            c.reconnect(at);
        }
        c.run_for(2 * SECOND);
        // The search for expired values begins when the driver reports the time again.
        c.set_clock(replica, YEAR_MS);
        c.run_for(SECOND);
        let record = c.record(replica, KEY);
        assert_eq!(record.live().len(), 1);
        assert!(!record.live()[0].has_no_data(), "{others:?}");
    }
}

#[test]
fn registers_in_maps_need_the_clock_and_counters_do_not() {
    let mut c = with_compared_clocks(3, BucketKind::Map);
    c.set_clock(1, YEAR_MS);
    let field = fields([("field_register", Operation::Assign("text".into()))]);
    rejected(&mut c, 1, change(&field), "n1's clock");
    let mut c = with_compared_clocks(3, BucketKind::Counter);
    c.set_clock(1, YEAR_MS);
    c.change(1, increment(5));
    assert_eq!(c.value(0), Some(Value::Counter(5)));
}

#[test]
fn two_nodes_with_different_clocks_both_reject_lww_writes() {
    let mut c = with_compared_clocks(2, BucketKind::Lww);
    c.set_clock(1, YEAR_MS);
    c.quietly(|c| c.run_for(2 * SECOND));
    let fault = "behind n1's clock (no third machine";
    rejected(&mut c, 0, put(KEY, "v"), fault);
    let fault = "ahead of n0's clock (no third machine";
    rejected(&mut c, 1, put(KEY, "v"), fault);
}

#[test]
fn lww_writes_are_rejected_until_clocks_were_compared() {
    let mut c = with_compared_clocks(3, BucketKind::Lww);
    c.disconnect(2);
    c.restart(2, usize::MAX);
    c.set_clock(2, YEAR_MS);
    rejected(
        &mut c,
        2,
        put(KEY, "v").with(w(1)),
        "initial clock skew check pending",
    );
    c.reconnect(2);
    c.settle();
    rejected(&mut c, 2, put(KEY, "v").with(w(1)), "365d ahead");
    c.set_clock(2, 0);
    c.store(2, put(KEY, "v"));
}

/// The joining nodes may report their clocks late, or may not run yet.
#[test]
fn a_single_node_keeps_its_clock_while_the_first_nodes_join() {
    let mut c = Cluster::at_rest_with_spares(1, 2, no_maintenance());
    c.create_with_kind(BucketKind::Lww);
    c.set_clocks(0);
    (1..3).for_each(|at| c.disconnect(at));
    c.store(0, put(KEY, "alone"));
    c.apply(0, layout_of(2, 0..3, &[]));
    assert_eq!(c.nodes[0].inspect().clock_fault(), None);
    (1..3).for_each(|at| c.reconnect(at));
    c.store(0, put(KEY, "growing"));

    // Their clocks count as soon as they are known.
    set_ahead(&mut c, 0..1, YEAR_MS);
    rejected(&mut c, 0, put(KEY, "v"), "ahead of the peer clocks");
}

/// The nodes are connected before the change, and report their clocks only in their next round.
#[test]
fn growing_from_one_node_rejects_no_write() {
    let mut c = Cluster::at_rest_with_spares(1, 2, no_maintenance());
    c.create_with_kind(BucketKind::Lww);
    c.set_clocks(0);
    c.quietly(|c| c.run_for(2 * SECOND));
    c.apply(0, layout_of(2, 0..3, &[]));
    for _ in 0..30 {
        for at in 0..3 {
            assert!(c.call_and_wait(at, put(KEY, "v")).is_written());
        }
        c.quietly(|c| c.run_for(SECOND / 4));
    }
    assert_eq!(c.versions(0), (2, None));
}

// ---- Nodes that are down ----

/// Sets the clocks of these nodes ahead of the right time, and lets them report that.
fn set_ahead(c: &mut Cluster, nodes: Range<usize>, ahead_ms: i64) {
    for at in nodes {
        c.set_clock_to(at, c.now_ms().saturating_add_signed(ahead_ms));
    }
    c.quietly(|c| c.run_for(2 * SECOND));
}

/// Closes all connections between these nodes and the others.
fn cut_off(c: &mut Cluster, nodes: Range<usize>) {
    for other in (0..c.nodes.len()).filter(|other| !nodes.contains(other)) {
        nodes.clone().for_each(|at| c.unlink(at, other));
    }
}

/// The nodes that refuse to store a time.
fn rejecting(c: &Cluster) -> Vec<usize> {
    let nodes = 0..c.nodes.len();
    nodes
        .filter(|at| c.nodes[*at].inspect().clock_fault().is_some())
        .collect()
}

#[test]
fn a_region_resumes_once_the_region_with_disagreeing_clocks_stops() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    set_ahead(&mut c, 3..6, HOUR_MS);
    let fault = "behind the clocks in region us (no majority)";
    assert_eq!(rejecting(&c), [0, 1, 2, 3, 4, 5]);
    (3..6).for_each(|at| c.disconnect(at));
    assert_eq!(c.redis(0, KEY, "INCR"), Reply::Int(1));
    c.change(1, touch(HOUR));
    (3..6).for_each(|at| c.reconnect(at));
    c.settle();
    rejected(&mut c, 0, run(KEY, "INCR"), fault);
}

#[test]
fn the_status_names_both_regions_whose_clocks_disagree() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    set_ahead(&mut c, 3..6, HOUR_MS);
    let status = c.call_and_wait(0, Request::Status).status();
    let mut warnings = Overview::new(&status, &c.layout, c.now_ms() / 1_000).warnings;
    warnings.retain(|warning| matches!(warning.code, ClockSkew | ClockFault | RegionClockConflict));
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert_eq!(warnings[0].code, RegionClockConflict);
    assert_contains(&warnings[0].message, "region us is 1h");
    assert_contains(&warnings[0].message, "ahead of region eu");
}

/// Each of the other nodes is stopped after its clock has gone wrong.
#[test]
fn a_correct_clock_stays_trusted_while_its_node_is_isolated() {
    for nodes in [2, 3] {
        let mut c = with_compared_clocks(nodes, BucketKind::Lww);
        for other in 1..nodes {
            set_ahead(&mut c, other..other + 1, YEAR_MS);
            c.disconnect(other);
        }
        c.store(0, put(KEY, "v").with(single_replica()));
        assert_eq!(rejecting(&c), (1..nodes).collect::<Vec<_>>());
    }
}

/// The connections to the nodes that agree close first.
#[test]
fn a_correct_clock_stays_trusted_in_any_order_of_peer_failures() {
    let mut c = Cluster::for_redis(&THREE_AND_TWO);
    set_ahead(&mut c, 3..5, HOUR_MS);
    for other in 1..5 {
        c.unlink(0, other);
        c.run_for(SECOND);
    }
    assert_eq!(c.nodes[0].inspect().clock_fault(), None);
}

#[test]
fn a_clock_that_jumps_on_an_isolated_node_is_distrusted() {
    for nodes in [2, 3] {
        let mut c = with_compared_clocks(nodes, BucketKind::Lww);
        c.disconnect(0);
        c.set_clock(0, YEAR_MS);
        rejected(
            &mut c,
            0,
            put(KEY, "v").with(single_replica()),
            "365d ahead",
        );
        c.set_clock(0, 0);
        c.store(0, put(KEY, "v").with(single_replica()));
    }
}

/// In the second case, the majority exists only because a node with a wrong clock is down.
#[test]
fn an_outvoted_region_stays_outvoted_while_it_is_cut_off() {
    for regions in [&THREE_AND_TWO[..], &EU_AND_US] {
        let mut c = Cluster::for_redis(regions);
        set_ahead(&mut c, 3..regions.len(), HOUR_MS);
        (5..regions.len()).for_each(|at| c.disconnect(at));
        cut_off(&mut c, 3..5);
        c.run_for(2 * SECOND);
        rejected(&mut c, 3, run(KEY, "SADD a"), "ahead of the peer clocks");
        assert_eq!(c.redis(0, KEY, "SADD a"), Reply::Int(1));
        set_ahead(&mut c, 3..5, 0);
        assert_eq!(c.redis(3, KEY, "SADD a"), Reply::Int(1));
    }
}

#[test]
fn an_outvoted_region_stays_outvoted_after_a_restart() {
    let mut c = Cluster::for_redis(&THREE_AND_TWO);
    let restart_us = |c: &mut Cluster, ahead_ms| {
        cut_off(c, 3..5);
        c.unlink(3, 4);
        (3..5).for_each(|at| c.restart(at, 0));
        c.link(3, 4);
        set_ahead(c, 3..5, ahead_ms);
    };
    set_ahead(&mut c, 3..5, HOUR_MS);
    for _ in 0..2 {
        restart_us(&mut c, HOUR_MS);
        assert_eq!(rejecting(&c), [3, 4]);
    }
    rejected(&mut c, 3, run(KEY, "SET v"), "before restart");

    // One node of the majority is enough to confirm the corrected clocks.
    set_ahead(&mut c, 3..5, 0);
    (3..5).for_each(|at| c.link(0, at));
    c.run_for(2 * SECOND);
    assert_eq!(rejecting(&c), [0; 0]);
    restart_us(&mut c, 0);
    assert_eq!(rejecting(&c), [0; 0]);
}

/// n5 is away while n3 and n4 are outvoted. It returns to them with the same wrong time.
#[test]
fn a_tie_does_not_confirm_outvoted_clocks_while_the_majority_is_away() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    cut_off(&mut c, 5..6);
    set_ahead(&mut c, 3..5, HOUR_MS);
    cut_off(&mut c, 3..5);
    (3..5).for_each(|at| c.link(at, 5));
    set_ahead(&mut c, 5..6, HOUR_MS);
    assert_eq!(rejecting(&c), [3, 4, 5]);
    set_ahead(&mut c, 3..6, 0);
    assert_eq!(rejecting(&c), [0; 0]);
}

/// n5 is down while n3 and n4 are outvoted. It starts with the same wrong time.
#[test]
fn outvoted_nodes_do_not_confirm_the_clock_of_a_node_that_starts() {
    let mut c = Cluster::for_redis(&EU_AND_US);
    cut_off(&mut c, 5..6);
    set_ahead(&mut c, 3..5, HOUR_MS);
    cut_off(&mut c, 3..5);
    c.stop_and_start(5);
    (3..5).for_each(|at| c.link(at, 5));
    set_ahead(&mut c, 5..6, HOUR_MS);
    assert_eq!(rejecting(&c), [3, 4, 5]);
    set_ahead(&mut c, 3..6, 0);
    assert_eq!(rejecting(&c), [0; 0]);
}

/// Most peers are idle, so they send no regular reports. Their clocks count until they are down.
#[test]
fn the_clocks_of_idle_peers_count_while_they_are_up() {
    let mut c = Cluster::for_redis(&[["eu"; 8], ["us"; 8]].concat());
    set_ahead(&mut c, 8..16, HOUR_MS);
    assert_eq!(rejecting(&c).len(), 16);
    cut_off(&mut c, 8..16);
    assert_eq!(rejecting(&c), [0; 0]);
}

/// Half of the nodes have a clock that is far ahead, and are cut off. They delete no data.
#[test]
fn half_of_all_clocks_are_too_few_to_delete_expired_data() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, with_gc());
    set_ahead(&mut c, 0..6, 0);
    c.store(0, with_test_ttl(put(KEY, &"v".repeat(1_000))));
    set_ahead(&mut c, 3..6, YEAR_MS);
    cut_off(&mut c, 3..6);
    set_ahead(&mut c, 3..6, YEAR_MS);
    assert_eq!(rejecting(&c), [0; 0]);
    assert!((3..6).all(|at| !c.record(at, KEY).live()[0].has_no_data()));
}

/// By the clocks in us, the first value has expired.
#[test]
fn a_put_removes_no_unseen_sibling_unless_most_clocks_agree() {
    for is_cut_off in [false, true] {
        let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
        set_ahead(&mut c, 0..6, 0);
        c.store(0, with_test_ttl(put(KEY, "a minute")));
        set_ahead(&mut c, 3..6, HOUR_MS);
        if is_cut_off {
            cut_off(&mut c, 3..6);
        }
        c.store(3, put(KEY, "new").with_empty_context());
        assert_eq!(c.record(3, KEY).live().len(), 2);
    }
}

// ---- After a corrected jump ----

/// All clocks are two hours ahead during `write`, and right afterwards.
fn during_a_jump(c: &mut Cluster, write: impl FnOnce(&mut Cluster)) {
    let nodes = 0..c.nodes.len();
    set_ahead(c, nodes.clone(), 2 * HOUR_MS);
    write(c);
    set_ahead(c, nodes, 0);
}

#[test]
fn redis_values_can_be_changed_after_a_corrected_jump() {
    let bulk = |text: &'static str| Reply::Bulk(text.into());
    let cases: [(&[&str], &[&str], &str, Reply); 10] = [
        (&["INCR"], &["INCR", "INCR"], "GET", bulk("3")),
        (&["SET a"], &["APPEND b", "EXPIRE 60"], "GET", bulk("ab")),
        (&["SET a"], &["SET b"], "GET", bulk("b")),
        (&["SET a"], &["DEL", "INCR"], "GET", bulk("1")),
        (&["SET a", "DEL"], &["DEL", "INCR"], "GET", bulk("1")),
        (&["HSET a 1"], &["HINCRBY a 1"], "HGET a", bulk("2")),
        (
            &["HINCRBY a 1"],
            &["HSET a 5", "HINCRBY a 1"],
            "HGET a",
            bulk("6"),
        ),
        (&["SADD a b"], &["SADD c", "SREM a"], "SCARD", Reply::Int(2)),
        (
            &["ZINCRBY 1 a"],
            &["ZADD 5 a", "ZINCRBY 1 a"],
            "ZSCORE a",
            Reply::Double(6.0),
        ),
        (&["RPUSH a"], &["RPUSH b", "LPOP"], "LINDEX 0", bulk("b")),
    ];
    let mut c = Cluster::for_redis(&EU_AND_US);
    during_a_jump(&mut c, |c| {
        for (key, (before, ..)) in cases.iter().enumerate() {
            for line in *before {
                c.redis(0, &key.to_string(), line);
            }
        }
    });
    for (key, (_, after, read, reply)) in cases.iter().enumerate() {
        let key = key.to_string();
        for line in *after {
            // The other region gets the write through a relay.
            reply_in(&c.call(0, run(&key, line).with(w(6))));
        }
        assert_eq!(c.redis(3, &key, read), *reply, "{after:?}");
    }
}

#[test]
fn a_fallback_stores_a_hint_after_a_corrected_jump() {
    let (mut c, primaries, fallbacks) = with_roles(Cluster::for_redis(&["here"; 4]));
    during_a_jump(&mut c, |c| _ = c.redis(0, KEY, "INCR"));
    primaries[1..].iter().for_each(|at| c.disconnect(*at));
    assert_eq!(c.redis(primaries[0], KEY, "APPEND 0"), Reply::Int(2));
    assert_eq!(c.hints(fallbacks[0]), 1);
}

#[test]
fn lww_values_can_be_changed_after_a_corrected_jump() {
    let mut c = with_compared_clocks(3, BucketKind::Lww);
    during_a_jump(&mut c, |c| _ = c.store(0, with_test_ttl(put(KEY, "ahead"))));
    let response = c.call(1, expire(ExpirySpec::Ms(ms(TTL))).with(w(3)));
    assert_matches!(response, Response::Keys(_));
    assert_eq!(c.expiry(2, 3), Some(Some(c.now_ms() + ms(TTL))));
    c.store(2, put(KEY, "right").with(w(3)));
    assert_eq!(c.read_all(KEY), ["right"]);
}

#[test]
fn registers_in_maps_can_be_assigned_after_a_corrected_jump() {
    let assign = |text: &str| change(&fields([("a_register", Operation::Assign(text.into()))]));
    let mut c = with_compared_clocks(3, BucketKind::Map);
    c.change(0, assign("right"));
    let expected = c.value(0);
    during_a_jump(&mut c, |c| c.change(0, assign("ahead")));
    c.change(1, assign("right").with(w(3)));
    assert_eq!(c.value(2), expected);
}
