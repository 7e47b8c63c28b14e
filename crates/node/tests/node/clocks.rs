//! A node whose clock is wrong stores no timestamps, and does not mislead the others.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, Refusal, Request};

use crate::harness::*;

/// A year and a minute, because some time passes in each test.
const YEAR_MS: i64 = 365 * 24 * 3_600_000 + 60_000;

/// A cluster with a bucket of this kind, whose nodes know each other's clocks.
fn with_compared_clocks(nodes: usize, kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest(nodes, calm());
    c.create_with_kind(kind);
    c.rested()
}

/// Asserts that the node rejects the request because of its clock, and that the error contains
/// `fault`.
#[track_caller]
fn refused(c: &mut Cluster, at: usize, request: Request, fault: &str) {
    let refusal = c.refused(at, request);
    assert_matches!(refusal, Refusal::ClockOff(_));
    assert!(refusal.may_succeed_elsewhere());
    assert_says(&refusal, fault);
    assert_says(&refusal, "NTP");
}

#[test]
fn a_node_with_a_wrong_clock_refuses_lww_writes() {
    for (off_ms, fault) in [
        (YEAR_MS, "n2's clock is 365d ahead of the clocks"),
        (-YEAR_MS, "n2's clock is 365d behind the clocks"),
    ] {
        let mut c = with_compared_clocks(3, BucketKind::Lww);
        c.store(2, put(KEY, "before"));
        c.set_clock(2, off_ms);
        refused(&mut c, 2, put(KEY, "wrong clock").with(w(1)), fault);
        refused(&mut c, 2, delete(KEY).with(w(1)), fault);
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
    let mut c = with_compared_clocks(3, BucketKind::Register);
    c.store(2, lasting_ttl(put(KEY, "a minute")));
    c.set_clock(2, YEAR_MS);
    refused(&mut c, 2, lasting_ttl(put("other", "v")), "n2's clock");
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
        let mut c = with_compared_clocks(4, BucketKind::Register);
        let large = "v".repeat(1_000);
        c.store(0, lasting_ttl(put(KEY, &large)).with(w(3)));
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
    refused(&mut c, 1, change(&field), "n1's clock");
    let mut c = with_compared_clocks(3, BucketKind::Counter);
    c.set_clock(1, YEAR_MS);
    c.change(1, increment(5));
    assert_eq!(c.value(0), Some(Value::Counter(5)));
}

#[test]
fn two_nodes_with_different_clocks_both_refuse_lww_writes() {
    let mut c = with_compared_clocks(2, BucketKind::Lww);
    c.set_clock(1, YEAR_MS);
    c.quietly(|c| c.run_for(2 * SECOND));
    let fault = "behind that of n1, the only other";
    refused(&mut c, 0, put(KEY, "v"), fault);
    let fault = "ahead of that of n0, the only other";
    refused(&mut c, 1, put(KEY, "v"), fault);
}

#[test]
fn lww_writes_are_refused_until_clocks_were_compared() {
    let mut c = with_compared_clocks(3, BucketKind::Lww);
    c.disconnect(2);
    c.restart(2, usize::MAX);
    c.set_clock(2, YEAR_MS);
    refused(&mut c, 2, put(KEY, "v").with(w(1)), "compare its clock");
    c.reconnect(2);
    c.settle();
    refused(&mut c, 2, put(KEY, "v").with(w(1)), "365d ahead");
    c.set_clock(2, 0);
    c.store(2, put(KEY, "v"));
}
