//! Counters gain totals with each crash, and ids with each duplicate: their size, session tokens,
//! and the status note.

use std::collections::BTreeSet;
use std::ops::Range;

use quorate_crdt::{Operation, Value, id_bytes, totals_bytes};
use quorate_node::Limits;
use quorate_protocol::{BucketKind, Request};

use crate::harness::*;

/// Increments map fields whose names have `name_bytes` without the type suffix.
fn increments(numbers: Range<usize>, name_bytes: usize) -> Operation {
    let update = numbers
        .map(|number| {
            let field = format!("{number:0name_bytes$}_counter");
            (field.parse().unwrap(), Operation::Increment(1))
        })
        .collect();
    Operation::Update {
        update,
        remove: Vec::new(),
    }
}

fn restart(c: &mut Cluster, at: usize) {
    c.reboot(at);
    c.advance_clocks(SECOND);
    c.settle();
}

fn rolling_restart(c: &mut Cluster) {
    for at in 0..c.nodes.len() {
        restart(c, at);
    }
}

fn session_after_read(c: &mut Cluster) -> Session {
    let mut session = Session::default();
    session.call(c, 0, get(KEY));
    session
}

/// The token size for a map of 50 counters that each node has incremented between restarts.
fn token_bytes_after(restarts: usize, fields_per_request: usize) -> usize {
    let mut c = Cluster::expiring_with(3, BucketKind::Map, scrubbing(with_gc()));
    for round in 0..restarts {
        for at in 0..3 {
            for first in (0..50).step_by(fields_per_request) {
                let operation = increments(first..first + fields_per_request, 10);
                let id = uuid_v7(((round * 3 + at) * 50 + first) as u64);
                c.quietly(|c| c.write(at, change_with_id(&[operation], &id, false)));
            }
        }
        c.quietly(rolling_restart);
        // Prune the expired ids, and purge their tombstones.
        if round % 4 == 3 {
            c.advance_clocks(HOUR);
            c.quietly(|c| c.run_for(15 * SECOND));
        }
    }
    assert_eq!(c.record(0, KEY).live().len(), restarts * 3 * 50);
    session_after_read(&mut c).token_bytes()
}

#[test]
#[ignore = "slow"]
fn tokens_have_one_interval_per_actor_for_fields_updated_together() {
    let bytes = [8, 36].map(|restarts| token_bytes_after(restarts, 50));
    assert!(bytes[0] <= 520 && bytes[1] <= 2_200, "{bytes:?}");
}

#[test]
#[ignore = "slow"]
fn tokens_have_one_interval_per_total_for_fields_updated_separately() {
    let bytes = token_bytes_after(8, 1);
    assert!(bytes <= 3_000, "{bytes}");
}

/// As in a busy counter, live operation ids alternate with tombstones.
#[test]
fn operation_ids_do_not_inflate_tokens() {
    let mut c = Cluster::expiring(3, BucketKind::Map);
    for number in 0..100 {
        let operation = increments(number..number + 1, 10);
        c.write(0, change_with_id(&[operation], &number.to_string(), false));
    }
    c.write(0, change(&increments(0..100, 10)));
    let bytes = session_after_read(&mut c).token_bytes();
    assert!(bytes <= 80, "{bytes}");

    c.run_for_handoff();
    assert!(c.record(0, KEY).tombstones().is_empty());
    assert!(session_after_read(&mut c).token_bytes() < bytes);
}

/// Another client fills id chunks between removals that the session only remembers as a summary.
#[test]
#[ignore = "slow"]
fn operation_ids_do_not_make_session_reads_need_all_replicas() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    let mut session = Session::default();
    for number in 0..420 {
        let request = increment_with_id(1, &number.to_string(), false);
        if number == 1 || (number >= 200 && number % 3 == 0) {
            session.call(&mut c, 0, request);
        } else {
            c.write(0, request);
        }
    }
    c.disconnect(2);
    assert_eq!(session.call(&mut c, 1, get(KEY)), c.call(1, get(KEY)));
}

#[test]
fn session_reads_count_a_duplicate_once() {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.close_links(1);
    for at in [0, 1] {
        c.write(
            at,
            increment_with_id(10, "id", at == 1).with(single_replica()),
        );
        c.write(at, increment(1).with(single_replica()));
    }
    c.open_links(1);
    let mut session = Session::default();
    for _ in 0..2 {
        let shown = session.call(&mut c, 0, get(KEY).with(r(3))).crdt();
        assert_eq!(Value::decode(&shown.value), Ok(Value::Counter(12)));
    }
}

/// The table in `docs/operating/maintenance.md` has these figures.
#[test]
fn bytes_per_counter_and_crash_of_each_replica() {
    let cases = [
        (BucketKind::Counter, increment(1)),
        (BucketKind::Map, change(&increments(0..1, 10))),
        (BucketKind::Redis, run(KEY, "INCR")),
        (BucketKind::Redis, run(KEY, "HINCRBY 0123456789 1")),
        (BucketKind::Redis, run(KEY, "ZINCRBY 1 0123456789")),
    ];
    let growth = cases.map(|(kind, request)| {
        let mut c = Cluster::expiring(3, kind);
        let mut sizes = Vec::new();
        for _ in 0..3 {
            c.run_for_handoff();
            // A key's owner makes all Redis writes. A second one would add to its history.
            let writers = if kind == BucketKind::Redis { 1 } else { 3 };
            for at in 0..writers {
                c.write(at, request.clone());
            }
            sizes.push(totals_bytes(c.record(0, KEY).live()));
            rolling_restart(&mut c);
        }
        sizes[2] - sizes[1]
    });
    assert_eq!(growth, [108, 144, 41, 51, 75]);
}

/// The number of totals after each node has incremented between such rolling restarts.
fn totals_after(rounds: i128, restart: fn(&mut Cluster, usize)) -> usize {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    for _ in 0..rounds {
        for at in 0..3 {
            c.quietly(|c| restart(c, at));
            for writer in 0..3 {
                c.quietly(|c| c.write(writer, increment(1).with(w(3))));
            }
        }
    }
    assert_eq!(c.value(0), Some(Value::Counter((rounds * 9) as _)));
    let record = c.record(0, KEY);
    let actors: BTreeSet<_> = record.live().iter().map(|it| it.range.dot.actor).collect();
    actors.len()
}

fn restart_cleanly(c: &mut Cluster, at: usize) {
    c.stop_and_start(at);
    c.disconnect(at);
    c.reconnect(at);
    c.advance_clocks(SECOND);
    c.run_for(SECOND);
}

#[test]
fn sixty_rolling_restarts_leave_one_total_per_replica() {
    assert_eq!(totals_after(60, restart_cleanly), 3);
}

#[test]
fn each_crash_adds_a_total() {
    assert_eq!(totals_after(2, restart), 8);
}

fn reported_keys(c: &mut Cluster) -> Vec<String> {
    let status = c.call_and_wait(0, Request::Status).status();
    status
        .nodes
        .into_iter()
        .flat_map(|node| node.large_counters)
        .flat_map(|large| large.keys)
        .collect()
}

#[test]
#[ignore = "slow"]
fn status_reports_large_counters_until_they_are_deleted() {
    for removal in [delete(KEY), drop_bucket()] {
        let mut c = Cluster::expiring_with(1, BucketKind::Map, scrubbing(with_gc()));
        for _ in 0..8 {
            assert!(reported_keys(&mut c).is_empty());
            restart(&mut c, 0);
            c.quietly(|c| c.write(0, change(&increments(0..800, 1_000))));
        }
        assert_eq!(reported_keys(&mut c), [KEY]);

        // A rejected write finds the key after a restart.
        restart(&mut c, 0);
        assert!(reported_keys(&mut c).is_empty());
        c.call(0, change(&increments(800..1_400, 1_000)))
            .rejection();
        assert_eq!(reported_keys(&mut c), [KEY]);

        // The scrub finds the key without a write.
        restart(&mut c, 0);
        c.run_for(10 * SECOND);
        assert_eq!(reported_keys(&mut c), [KEY]);

        c.call_and_wait(0, removal);
        assert!(reported_keys(&mut c).is_empty());
    }
}

/// Sends updates of two fields to node 0 while it is cut off, and retries them at node 1. Then lets
/// two days pass.
fn count_twice(c: &mut Cluster, ids: Range<usize>) {
    let update = [increments(0..2, 10)];
    c.disconnect(0);
    for id in ids.map(|id| id.to_string()) {
        c.write(0, change_with_id(&update, &id, false).with(w(1)));
        c.write(1, change_with_id(&update, &id, true));
    }
    c.reconnect(0);
    c.run_for(2 * SECOND);
    c.advance_clocks(48 * HOUR);
    c.run_for(2 * SECOND);
}

/// A map with a thousandth of the production budgets.
fn with_small_budgets(limits: Limits) -> Cluster {
    let limits = Limits {
        totals_bytes_max: limits.totals_bytes_max / 1_000,
        id_bytes_max: limits.id_bytes_max / 1_000,
        ..limits
    };
    Cluster::expiring_with(3, BucketKind::Map, limits)
}

fn update_with_id(id: &str) -> Request {
    change_with_id(&[increments(0..2, 10)], id, false)
}

#[test]
fn duplicates_are_reported_before_they_block_a_map_and_a_delete_helps_at_once() {
    let mut c = with_small_budgets(with_gc());
    let mut reported_rounds = 0;
    let mut round = 0;
    let rejection = loop {
        c.quietly(|c| count_twice(c, 25 * round..25 * (round + 1)));
        round += 1;
        let is_reported = reported_keys(&mut c) == [KEY; 3];
        let response = c.call(2, update_with_id(&format!("probe {round}")));
        if !response.is_written() {
            break response.rejection();
        }
        reported_rounds += usize::from(is_reported);
    };
    assert_contains(&rejection, "compact the key");
    assert!(
        (1..=round / 2).contains(&reported_rounds),
        "{reported_rounds} of {round}"
    );

    // A rejected write finds the key after a restart.
    c.reboot(2);
    c.advance_clocks(MS);
    c.settle();
    assert_eq!(reported_keys(&mut c), [KEY; 2]);
    let rejection = c.rejected(2, update_with_id("rejected"));
    assert_contains(&rejection, "compact the key");
    assert_eq!(reported_keys(&mut c), [KEY; 3]);

    let duplicates = id_bytes(c.record(0, KEY).live());
    c.change(0, delete(KEY).with(w(3)));
    assert!(reported_keys(&mut c).is_empty());
    for at in 0..3 {
        c.change(at, update_with_id(&format!("new {at}")));
        assert!(id_bytes(c.record(at, KEY).live()) > duplicates / 10 * 9);
    }

    // The ids are dropped once all primaries agree.
    c.run_for(10 * SECOND);
    assert!(id_bytes(c.record(0, KEY).live()) < duplicates / 5);
}

/// Each duplicate arrives as a delta, so no exchange or scrub rewrites the record.
#[test]
#[ignore = "slow"]
fn duplicates_of_concurrent_retries_are_reported_before_the_limit() {
    let mut c = with_small_budgets(no_maintenance());
    let mut was_reported = false;
    for id in 0..1_000 {
        let request = update_with_id(&id.to_string());
        let callers = [0, 1].map(|at| c.submit(at, request.clone()));
        c.quietly(Cluster::settle);
        if !c.is_written(callers[0]) {
            assert_contains(&c.rejection(callers[0]), "compact the key");
            assert!(was_reported);
            return;
        }
        was_reported = reported_keys(&mut c) == [KEY; 3];
    }
    panic!("no increment was rejected");
}
