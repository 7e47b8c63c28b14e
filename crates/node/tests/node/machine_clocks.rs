//! The nodes of a machine share one clock, and a node deletes only by a time that another machine
//! confirms.

use std::ops::Range;

use quorate_crdt::Value;
use quorate_crdt::redis::Reply;
use quorate_protocol::{BucketKind, Condition, PropertyChanges, Rejection, Request, Response};
use quorate_report::{Overview, WarningCode};

use crate::harness::*;

const THREE_BY_THREE: [&str; 9] = ["a", "a", "a", "b", "b", "b", "c", "c", "c"];
/// Far more than [`TTL`], and less than the skew at which a node rejects timestamped writes.
const STEP_MS: i64 = 600_000;

fn cluster(machines: &[&str], properties: PropertyChanges) -> Cluster {
    Cluster::on_machines(machines)
        .with_bucket(properties)
        .warmed_up()
}

/// The nodes of [`THREE_BY_THREE`] that share a machine with `node`.
fn machine_of(node: usize) -> Range<usize> {
    node / 3 * 3..node / 3 * 3 + 3
}

fn set_skew(c: &mut Cluster, nodes: Range<usize>, skew_ms: i64) {
    for at in nodes {
        c.set_clock_to(at, c.now_ms().saturating_add_signed(skew_ms));
    }
}

/// Steps a machine's clock. Its nodes hear from each other first, because the others pause.
fn step(c: &mut Cluster, nodes: Range<usize>) {
    set_skew(c, nodes.clone(), STEP_MS);
    c.run_without(350 * MS, |envelope| !nodes.contains(&envelope.to));
}

fn stop(c: &mut Cluster, nodes: Range<usize>) {
    nodes.for_each(|at| c.disconnect(at));
}

/// Restarts a machine with this clock error, and waits until it expects no further connection.
fn boot(c: &mut Cluster, nodes: Range<usize>, skew_ms: i64) {
    stop(c, nodes.clone());
    nodes.clone().for_each(|at| c.stop_and_start(at));
    set_skew(c, nodes.clone(), skew_ms);
    nodes.clone().for_each(|at| c.reconnect(at));
    c.quietly(|c| c.run_for(2 * SECOND));
    set_skew(c, nodes, skew_ms);
}

/// Corrects all clocks, and connects the machine that was down.
fn heal(c: &mut Cluster, down: Range<usize>) {
    set_skew(c, 0..9, 0);
    down.for_each(|at| c.reconnect(at));
    c.quietly(|c| c.run_for(2 * SECOND));
}

fn create() -> Request {
    put(KEY, "intruder").on_condition(Condition::Absent)
}

#[track_caller]
fn assert_correction(c: &Cluster, nodes: Range<usize>, expected_ms: i64) {
    for at in nodes {
        let correction_ms = c.nodes[at].clock_correction_ms();
        assert!(
            correction_ms.abs_diff(expected_ms) < 100,
            "n{at}: {correction_ms} ms"
        );
    }
}

/// The round before the put ends before any other machine has reported its time.
#[test]
fn a_step_of_a_machine_lets_no_queued_put_replace_a_live_value() {
    let mut c = cluster(&THREE_BY_THREE, linearizable(BucketKind::MultiValue));
    let [owner, ..] = c.primaries(KEY);
    c.store(owner, put(KEY, "first"));
    let mut c = c.warmed_up();
    c.submit(owner, with_test_ttl(put(KEY, "live")));
    c.settle_without(is_accept);
    assert!(c.wire.iter().any(is_accept));
    let queued = c.submit(owner, create());
    step(&mut c, machine_of(owner));
    c.settle_without(|envelope| !is_accept(envelope) && !is_vote(envelope));
    assert!(!c.wait_for(queued).is_written());
    assert_eq!(c.call_and_wait(owner, get(KEY)).values(), ["live"]);
}

#[test]
fn a_step_while_another_machine_is_down_deletes_no_linearizable_value() {
    let mut c = cluster(&THREE_BY_THREE, linearizable(BucketKind::MultiValue));
    let [owner, second, third] = c.primaries(KEY);
    c.store(owner, with_test_ttl(put(KEY, "live")));
    stop(&mut c, machine_of(third));
    step(&mut c, machine_of(owner));
    c.settle();
    for at in [owner, second] {
        assert_eq!(c.call_and_wait(at, get(KEY)).values(), ["live"]);
    }
    assert_correction(&c, machine_of(owner), -STEP_MS);
    assert_correction(&c, machine_of(second), 0);
}

#[test]
fn a_step_while_another_machine_is_down_gives_a_redis_lock_no_second_holder() {
    let mut c = cluster(&THREE_BY_THREE, with_kind(BucketKind::Redis));
    let [owner, second, third] = c.primaries(KEY);
    assert_eq!(c.redis(owner, KEY, "SET a NX EX 60"), Reply::ok());
    stop(&mut c, machine_of(third));
    step(&mut c, machine_of(owner));
    c.settle();
    for at in [owner, second] {
        assert_eq!(c.redis(at, KEY, "SET b NX EX 60"), Reply::Nil);
    }
}

/// The second machine remembers the clock of the third, so its time is confirmed.
#[test]
fn a_machine_that_boots_with_a_wrong_clock_and_reaches_one_other_steps_aside() {
    for skew_ms in [STEP_MS, -STEP_MS] {
        let mut c = cluster(&THREE_BY_THREE, linearizable(BucketKind::MultiValue));
        let [owner, second, third] = c.primaries(KEY);
        c.store(owner, with_test_ttl(put(KEY, "live")));
        stop(&mut c, machine_of(third));
        boot(&mut c, machine_of(owner), skew_ms);
        for at in [owner, second] {
            assert_eq!(c.call_and_wait(at, get(KEY)).values(), ["live"]);
        }
        c.call_and_wait(owner, with_test_ttl(put(KEY, "later")))
            .token();
        assert_eq!(c.call_and_wait(second, get(KEY)).values(), ["later"]);
    }
}

#[test]
fn an_unconfirmed_owner_deletes_no_linearizable_value_as_a_last_resort() {
    let mut c = cluster(&THREE_BY_THREE, linearizable(BucketKind::MultiValue));
    let [owner, second, third] = c.primaries(KEY);
    c.store(owner, with_test_ttl(put(KEY, "live")));
    stop(&mut c, machine_of(third));
    boot(&mut c, machine_of(owner), STEP_MS);
    boot(&mut c, machine_of(second), 0);
    for at in (0..9).filter(|at| !machine_of(third).contains(at)) {
        match c.call_and_wait(at, get(KEY)) {
            Response::Rejected(rejection) => assert_matches!(rejection, Rejection::ClockSkew(_)),
            response => assert_eq!(response.values(), ["live"]),
        }
    }
    heal(&mut c, machine_of(third));
    assert_eq!(c.call_and_wait(owner, get(KEY)).values(), ["live"]);
}

#[test]
fn an_unconfirmed_node_replaces_no_value_that_only_its_clock_has_expired() {
    let cases = [
        (BucketKind::MultiValue, put(KEY, "live"), create()),
        (BucketKind::Lww, put(KEY, "live"), create()),
        (
            BucketKind::MultiValue,
            put(KEY, "live"),
            with_test_ttl(put(KEY, "sibling")).with_empty_context(),
        ),
        (BucketKind::Counter, increment(5), increment(1)),
        (
            BucketKind::Set,
            elements(&["a"], &[]),
            elements(&["b"], &[]),
        ),
        (
            BucketKind::Redis,
            run(KEY, "SET a NX EX 60"),
            run(KEY, "SET b NX EX 60"),
        ),
    ];
    for (kind, first, later) in cases {
        let mut c = cluster(&["a", "b", "c"], with_kind(kind));
        let [owner, _, third] = c.primaries(KEY);
        let first = match kind {
            BucketKind::Redis => first,
            _ => with_test_ttl(first),
        };
        c.call_and_wait(owner, first.with(w(3)));
        let stored = c.record(owner, KEY);
        assert!(!stored.is_empty(), "{kind}");
        c.disconnect(third);
        boot(&mut c, owner..owner + 1, STEP_MS);
        let response = c.call_and_wait(owner, later);
        assert_matches!(response, Response::Rejected(Rejection::ClockSkew(_)));
        assert_eq!(c.record(owner, KEY), stored, "{kind}");
    }
}

#[test]
fn an_unconfirmed_node_prunes_no_id_that_a_retry_needs() {
    let mut c = cluster(&["a", "b"], with_kind(BucketKind::Counter));
    c.change(1, increment_with_id(1, "first", false));
    set_skew(&mut c, 0..1, STEP_MS);
    c.run_for(2 * SECOND);
    c.change(0, increment_with_id(1, "second", false));
    c.change(1, increment_with_id(1, "first", true));
    assert_eq!(c.value(1), Some(Value::Counter(2)));
}

/// Two machines cannot tell which clock is wrong, so a value goes once both have passed its time.
#[test]
fn two_machines_that_disagree_replace_a_value_by_the_slower_clock() {
    let mut c = cluster(&["a", "b"], with_kind(BucketKind::Counter));
    c.change(0, with_test_ttl(increment(5)));
    set_skew(&mut c, 0..1, 30_000);
    c.run_in_steps(TTL - 10 * SECOND, SECOND);
    assert_matches!(c.rejected(0, increment(1)), Rejection::ClockSkew(_));
    c.run_in_steps(11 * SECOND, SECOND);
    c.change(0, increment(1));
    assert_eq!(c.value(0), Some(Value::Counter(1)));
}

#[test]
fn a_machine_with_most_nodes_is_outvoted() {
    let machines = ["large", "large", "large", "b", "c"];
    let mut c = cluster(&machines, with_kind(BucketKind::Lww));
    for (skew_ms, rejects) in [(STEP_MS, false), (12 * STEP_MS, true)] {
        set_skew(&mut c, 0..3, skew_ms);
        c.run_for(2 * SECOND);
        assert_correction(&c, 0..3, -skew_ms);
        assert_correction(&c, 3..5, 0);
        for (at, node) in c.nodes.iter().enumerate() {
            let fault = node.inspect().clock_fault();
            assert_eq!(fault.is_some(), rejects && at < 3, "n{at}: {fault:?}");
        }
    }
}

#[test]
fn the_status_blames_a_machine_with_most_nodes_for_its_own_skew() {
    let machines = ["large", "large", "large", "b", "c"];
    let mut c = cluster(&machines, with_kind(BucketKind::Lww));
    set_skew(&mut c, 0..3, STEP_MS);
    set_skew(&mut c, 3..5, 0);
    let status = c.call_and_wait(3, Request::Status).status();
    let blamed: Vec<String> = Overview::new(&status, &c.layout, 0)
        .warnings
        .into_iter()
        .filter(|warning| warning.code == WarningCode::ClockSkew)
        .flat_map(|warning| warning.nodes)
        .collect();
    assert_eq!(blamed, ["n0", "n1", "n2"]);
}

#[test]
fn colocated_nodes_do_not_confirm_the_clock_of_a_machine_that_boots_isolated() {
    let mut c = cluster(&THREE_BY_THREE, with_kind(BucketKind::Lww));
    stop(&mut c, 3..9);
    boot(&mut c, 0..3, 1_000 * STEP_MS);
    let at = *c.replicas(KEY).iter().min().expect("a replica");
    let rejection = c.rejected(at, put(KEY, "v").with(single_replica()));
    assert_contains(&rejection, "initial clock skew check pending");
}

#[test]
fn a_cluster_of_one_machine_trusts_its_clock() {
    let mut c = cluster(&["a"; 3], linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, with_test_ttl(put(KEY, "v"))).token();
    boot(&mut c, 0..3, STEP_MS);
    for at in 0..3 {
        assert_eq!(c.call_and_wait(at, get(KEY)), absent());
    }
    c.call_and_wait(0, with_test_ttl(create())).token();
}
