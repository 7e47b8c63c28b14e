//! A node whose clock is wrong stores no timestamps, and does not mislead the others.

use quorate_crdt::{Operation, Value};
use quorate_protocol::{BucketKind, Refusal, Request};

use crate::harness::{Cluster, With, changed, delete, get, is_written, put, r, refusal, w};
use crate::maintenance::{SECOND, calm};
use crate::ttl::lasting_ttl;
use crate::typed::{KEY, ask, change, create, increment, set_clock, value};

/// A year and a minute, because some time passes in each test.
const YEAR_MS: i64 = 365 * 24 * 3_600_000 + 60_000;

/// A cluster with a bucket of this kind, whose nodes know each other's clocks.
fn cluster(nodes: usize, kind: BucketKind) -> Cluster {
    let mut c = Cluster::at_rest(nodes, calm());
    create(&mut c, kind);
    c.quietly(|c| c.run_for(2 * SECOND));
    c
}

/// Asserts that the node rejects the request because of its clock, and that the error contains
/// `fault`.
#[track_caller]
fn refused(c: &mut Cluster, at: usize, request: Request, fault: &str) {
    let answer = ask(c, at, request);
    let refusal = refusal(Some(&answer));
    assert!(matches!(refusal, Refusal::ClockOff(_)), "{refusal:?}");
    assert!(refusal.may_succeed_elsewhere());
    let words = refusal.to_string();
    assert!(words.contains(fault), "{words}");
    assert!(words.contains("NTP"), "{words}");
}

#[test]
fn a_node_with_a_wrong_clock_refuses_lww_writes() {
    for (off_ms, fault) in [
        (YEAR_MS, "n2's clock is 365d ahead of the clocks"),
        (-YEAR_MS, "n2's clock is 365d behind the clocks"),
    ] {
        let mut c = cluster(3, BucketKind::Lww);
        assert!(is_written(&ask(&mut c, 2, put(KEY, "before"))));
        set_clock(&mut c, 2, off_ms);
        refused(&mut c, 2, put(KEY, "wrong clock").with(w(1)), fault);
        refused(&mut c, 2, delete(KEY).with(w(1)), fault);
        assert_eq!(c.nodes[2].faults().len(), 1);
        assert_eq!(c.nodes[0].faults(), Vec::<String>::new());
        // The other nodes accept writes, and this node stores them as a replica.
        let later = ask(&mut c, 0, put(KEY, "later").with(w(3)));
        assert!(is_written(&later), "{later:?}");
        c.quietly(|c| c.run_for(5 * SECOND));
        for at in 0..3 {
            let read = c.ask(at, get(KEY).with(r(3)));
            c.settle();
            assert_eq!(c.shown(read), ["later"]);
        }
        set_clock(&mut c, 2, 0);
        let again = ask(&mut c, 2, put(KEY, "right clock"));
        assert!(is_written(&again), "{again:?}");
    }
}

#[test]
fn a_wrong_clock_sets_no_deadlines_and_expires_nothing_early() {
    let mut c = cluster(3, BucketKind::Register);
    let stored = ask(&mut c, 2, lasting_ttl(put(KEY, "a minute")));
    assert!(is_written(&stored), "{stored:?}");
    set_clock(&mut c, 2, YEAR_MS);
    refused(&mut c, 2, lasting_ttl(put("other", "v")), "n2's clock");
    // By the other nodes' clocks, the value has not expired. So it is shown and its record is kept.
    let read = c.ask(2, get(KEY));
    c.settle();
    assert_eq!(c.shown(read), ["a minute"]);
    assert!(!c.record(2, KEY).is_empty());
    // Writes without a timestamp succeed.
    let stored = ask(&mut c, 2, put("other", "v"));
    assert!(is_written(&stored), "{stored:?}");
}

/// After a start, a node with a wrong clock first hears other wrong clocks. Its own is their
/// median.
#[test]
fn a_restarted_node_with_a_wrong_clock_deletes_no_data() {
    for others in [&[YEAR_MS][..], &[2 * YEAR_MS, -YEAR_MS]] {
        let mut c = cluster(4, BucketKind::Register);
        let large = "v".repeat(1_000);
        let stored = ask(&mut c, 0, lasting_ttl(put(KEY, &large)).with(w(3)));
        assert!(is_written(&stored), "{stored:?}");
        let replica = c.replicas(KEY)[0];
        (0..4).for_each(|at| c.disconnect(at));
        c.restart(replica, usize::MAX);
        for (i, off_ms) in [YEAR_MS].iter().chain(others).enumerate() {
            let at = (replica + i) % 4;
            set_clock(&mut c, at, *off_ms);
            c.reconnect(at);
        }
        c.run_for(2 * SECOND);
        // The search for expired values begins when the driver reports the time again.
        set_clock(&mut c, replica, YEAR_MS);
        c.run_for(SECOND);
        let record = c.record(replica, KEY);
        assert_eq!(record.live().len(), 1);
        assert!(!record.live()[0].has_no_data(), "{others:?}: {}", c.log);
    }
}

#[test]
fn registers_in_maps_need_the_clock_and_counters_do_not() {
    let mut c = cluster(3, BucketKind::Map);
    set_clock(&mut c, 1, YEAR_MS);
    let text = Operation::Assign("text".into());
    let field = Operation::Update {
        update: [("field_register".parse().expect("a field"), text)].into(),
        remove: Vec::new(),
    };
    refused(&mut c, 1, change(&field), "n1's clock");
    let mut c = cluster(3, BucketKind::Counter);
    set_clock(&mut c, 1, YEAR_MS);
    assert_eq!(ask(&mut c, 1, increment(5)), changed());
    assert_eq!(value(&mut c, 0), Some(Value::Counter(5)));
}

#[test]
fn two_nodes_with_different_clocks_both_refuse_lww_writes() {
    let mut c = cluster(2, BucketKind::Lww);
    set_clock(&mut c, 1, YEAR_MS);
    c.quietly(|c| c.run_for(2 * SECOND));
    refused(
        &mut c,
        0,
        put(KEY, "v"),
        "behind that of n1, the only other",
    );
    refused(
        &mut c,
        1,
        put(KEY, "v"),
        "ahead of that of n0, the only other",
    );
}

#[test]
fn lww_writes_are_refused_until_clocks_were_compared() {
    let mut c = cluster(3, BucketKind::Lww);
    c.disconnect(2);
    c.restart(2, usize::MAX);
    set_clock(&mut c, 2, YEAR_MS);
    refused(&mut c, 2, put(KEY, "v").with(w(1)), "compare its clock");
    c.reconnect(2);
    c.settle();
    refused(&mut c, 2, put(KEY, "v").with(w(1)), "365d ahead");
    set_clock(&mut c, 2, 0);
    let stored = ask(&mut c, 2, put(KEY, "v"));
    assert!(is_written(&stored), "{stored:?}");
}
