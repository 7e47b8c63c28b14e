//! The log lines of the core: what they name, what they omit, and when there are none.

use std::cell::RefCell;
use std::io::{self, Write};
use std::sync::Once;
use std::time::Duration;

use quorate_protocol::BucketKind;
use quorate_storage::Family;
use tracing_subscriber::filter::dynamic_filter_fn;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt};

use crate::harness::*;

thread_local! {
    /// The log of the test on this thread, if it captures one.
    static CAPTURED: RefCell<Option<String>> = const { RefCell::new(None) };
}

struct CapturingWriter;

impl Write for CapturingWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        CAPTURED.with_borrow_mut(|log| {
            log.get_or_insert_default()
                .push_str(&String::from_utf8_lossy(line));
        });
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the lines of all levels that `scenario` logs. The subscriber is global, because
/// `tracing` may disable a call site for all threads if a thread without a subscriber is first.
fn capture(scenario: impl FnOnce()) -> String {
    static SUBSCRIBER: Once = Once::new();
    SUBSCRIBER.call_once(|| {
        let layer = fmt::layer()
            .without_time()
            .with_ansi(false)
            .with_writer(|| CapturingWriter)
            .with_filter(dynamic_filter_fn(|_, _| {
                CAPTURED.with_borrow(Option::is_some)
            }));
        tracing_subscriber::registry().with(layer).init();
        tracing::callsite::rebuild_interest_cache();
    });
    CAPTURED.set(Some(String::new()));
    scenario();
    CAPTURED.take().expect("the log was captured")
}

fn count(log: &str, parts: &[&str]) -> usize {
    log.lines()
        .filter(|line| parts.iter().all(|part| line.contains(part)))
        .count()
}

#[track_caller]
fn assert_logged(log: &str, parts: &[&str]) {
    assert!(count(log, parts) > 0, "no line has {parts:?}:\n{log}");
}

fn field(name: &str, node: usize) -> String {
    format!("{name}=\"n{node}\"")
}

/// The field that identifies a key, computed as the monitoring guide describes.
fn hash_field(key: &str) -> String {
    format!(
        "key_hash=\"{}\"",
        &blake3::hash(key.as_bytes()).to_hex()[..16]
    )
}

/// Four nodes, of which the returned holder has a hint for the returned target. The target is down.
fn with_hint() -> (Cluster, usize, usize) {
    let (mut c, p, f) = with_roles(Cluster::of(4));
    c.close_links(p[2]);
    c.store(p[0], put(KEY, "v").with(w(3)));
    (c, f[0], p[2])
}

#[test]
fn a_corrupt_record_is_identified_without_its_key_or_value() {
    let key = "secret-key";
    let mut c = Cluster::at_rest(3, no_maintenance());
    let log = capture(|| {
        c.store(0, put(key, "secret-value").with(w(3)));
        c.corrupt(2, Family::Records, key);
        c.submit(2, get(key).with(r(1)));
        c.run_for(SECOND);
    });
    let vnode = format!("/{}\" bucket=\"b\"", c.vnode(key).partition);
    for message in ["corrupt record detected", "corrupt record repaired"] {
        assert_logged(
            &log,
            &[
                "WARN quorate_node::",
                message,
                &field("node", 2),
                &vnode,
                &hash_field(key),
            ],
        );
    }
    assert!(!log.contains("secret"), "{log}");
}

#[test]
fn warnings_are_rate_limited_and_count_the_suppressed_lines() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let corrupt = |c: &mut Cluster, key: &str| {
        c.store(0, put(key, "v").with(w(3)));
        c.corrupt(2, Family::Records, key);
        c.call(2, get(key).with(r(3).sloppy(false)));
    };
    let log = capture(|| (10..25).for_each(|i| corrupt(&mut c, &format!("key-{i}"))));
    assert_eq!(
        count(&log, &["WARN", "corrupt record detected"]),
        10,
        "{log}"
    );
    assert_eq!(
        count(&log, &["DEBUG", "corrupt record detected"]),
        5,
        "{log}"
    );
    c.run_for(60 * SECOND);
    let log = capture(|| corrupt(&mut c, "later"));
    assert_logged(&log, &["WARN", "corrupt record detected", "suppressed=5"]);
}

#[test]
fn a_deletion_by_repair_names_the_record_and_the_votes() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[1], KEY, true);
    lose_record(&c.disks[2], KEY, true);
    let log = capture(|| {
        let merge = c.merge(1, KEY, &c.record(0, KEY));
        c.inject(0, 1, merge);
        c.run_for(5 * SECOND);
    });
    assert!(c.live(0, KEY).is_empty());
    assert_logged(
        &log,
        &[
            "WARN",
            "repair deleted a value",
            &hash_field(KEY),
            "n0: Live",
            "n2: Missing",
        ],
    );
}

#[test]
fn unreadable_hints_are_reported() {
    let (mut c, holder, target) = with_hint();
    let node = field("node", holder);
    let peer = field("peer", target);
    c.corrupt(holder, Family::Hints, KEY);
    c.open_links(target);
    let log = capture(|| c.run_for(SECOND));
    assert_logged(&log, &["WARN", "skipping corrupt hints", &node, &peer]);
    assert!(!log.contains("at key"), "{log}");

    c.disks[holder].fail_reads(0, 1_000);
    let log = capture(|| c.run_for(SECOND));
    assert_logged(&log, &["WARN", "failed to read hints", &node, &peer]);
}

#[test]
fn a_rejected_handoff_names_the_peer_and_the_cause() {
    let (mut c, holder, target) = with_hint();
    c.disks[target].fail_reads(0, 1_000);
    c.open_links(target);
    let log = capture(|| c.run_for(SECOND));
    let node = field("node", holder);
    let peer = field("peer", target);
    assert_logged(
        &log,
        &["WARN", "handoff failed", &node, &peer, "disk read failed"],
    );
}

#[test]
fn handoff_timeouts_become_warnings_when_they_persist() {
    let (mut c, holder, target) = with_hint();
    c.open_links(target);
    let log = capture(|| c.run_without(10 * SECOND, |e| e.has_endpoints(holder, target)));
    assert_logged(&log, &["DEBUG", "handoff failed", "timed out"]);
    assert_eq!(count(&log, &["WARN"]), 0, "{log}");
    let log = capture(|| c.run_without(60 * SECOND, |e| e.has_endpoints(holder, target)));
    assert_logged(
        &log,
        &[
            "WARN",
            "handoff failed",
            &field("peer", target),
            "timed out",
        ],
    );
}

/// Connects `target` for `time`, during which no message of `holder` reaches it.
fn connect_without_delivery(c: &mut Cluster, holder: usize, target: usize, time: Duration) {
    c.link(holder, target);
    c.run_without(time, |e| e.has_endpoints(holder, target));
    c.close_links(target);
}

#[test]
fn handoff_over_a_flapping_link_becomes_a_warning() {
    // The link stays up for less and for more than the response timeout.
    for uptime in [SECOND, 5 * SECOND] {
        let (mut c, holder, target) = with_hint();
        let log = capture(|| {
            for _ in 0..8 {
                connect_without_delivery(&mut c, holder, target, uptime);
                c.run_for(5 * SECOND);
            }
        });
        let peer = field("peer", target);
        assert_logged(&log, &["WARN", "handoff failed", &peer, "connection lost"]);
    }
}

#[test]
fn downtime_between_two_handoff_failures_causes_no_warning() {
    let (mut c, holder, target) = with_hint();
    let log = capture(|| {
        connect_without_delivery(&mut c, holder, target, SECOND);
        c.run_for(40 * SECOND);
        connect_without_delivery(&mut c, holder, target, SECOND);
    });
    assert_eq!(count(&log, &["DEBUG", "handoff failed"]), 2, "{log}");
    assert_eq!(count(&log, &["WARN"]), 0, "{log}");
}

#[test]
fn a_node_that_corrects_its_clock_reports_it_once() {
    let mut c = Cluster::at_rest_with_spares(3, 0, no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue))
        .warmed_up();
    let [owner, ..] = c.primaries(KEY);
    let log = capture(|| {
        for skew_ms in [10_000, 10_000, 0] {
            c.set_clock_to(owner, c.now_ms() + skew_ms);
            c.run_for(SECOND);
        }
    });
    let node = field("node", owner);
    assert_logged(&log, &["WARN", "clock differs", "median time", &node]);
    assert_eq!(count(&log, &["WARN"]), 1, "{log}");
    assert_logged(&log, &["DEBUG", "clock agrees", &node]);
}

#[test]
fn an_aborted_exchange_names_the_failing_node() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store_record(0, KEY, &record_with(&[(foreign_dot(1), "v")], &[]));
    c.disks[2].fail_reads(0, 1_000);
    let log = capture(|| {
        c.start_exchanges(0, 2);
        c.run_for(3 * SECOND);
    });
    assert_logged(
        &log,
        &[
            "WARN",
            "exchange aborted",
            &field("node", 0),
            "n2: disk read failed",
        ],
    );
}

#[test]
fn a_stuck_paxos_round_names_the_missing_acceptors() {
    let mut c = Cluster::of(3).with_bucket(linearizable(BucketKind::MultiValue));
    let [owner, second, _] = c.primaries(KEY);
    let log = capture(|| {
        c.propose(owner, put(KEY, "v"));
        c.run_without(SECOND, is_accept);
    });
    let node = field("node", owner);
    assert_logged(&log, &["DEBUG", "ownership acquired", &node]);
    assert_logged(&log, &["DEBUG", "Paxos term started", &node]);
    assert_logged(
        &log,
        &[
            "DEBUG",
            "no quorum yet",
            &node,
            &format!("n{second}: no vote"),
        ],
    );
}

#[test]
fn a_rolling_restart_logs_only_at_debug() {
    let log = capture(|| {
        let mut c = Cluster::at_rest(4, scrubbing(with_gc()));
        for node in 0..4 {
            c.disconnect(node);
            let other = (node + 1) % 4;
            for i in 0..8 {
                c.store(other, put(&format!("key-{i}"), "v"));
            }
            c.store(other, delete(&format!("key-{node}")));
            c.stop_and_start(node);
            c.reconnect(node);
            c.run_for(10 * SECOND);
        }
    });
    assert_logged(&log, &["handoff started"]);
    assert_logged(&log, &["handoff completed"]);
    assert_eq!(
        count(&log, &["DEBUG quorate_node::"]),
        log.lines().count(),
        "{log}"
    );
}

#[test]
fn plain_puts_and_gets_log_nothing() {
    let mut c = Cluster::of(3);
    let log = capture(|| {
        c.store(0, put(KEY, "v"));
        c.read(1, get(KEY));
    });
    assert_eq!(log, "");
}
