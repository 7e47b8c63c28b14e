//! A complete vnode that has missed many writes catches up by an incremental stream.

use quorate_causal::{Actor, Dot};
use quorate_node::Limits;
use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, Message, Rejection, ReplicaReply, RequestId,
    StreamRequest,
};
use quorate_storage::Family;

use crate::harness::*;

const KEYS: usize = 3_000;
const STARTED: &str = "IncrementalStreamStarted";

/// Node 2 has missed an overwrite of one key in `step`.
fn missing_every(step: usize) -> PopulatedCluster {
    let mut filled = PopulatedCluster::new(KEYS, no_maintenance());
    overwrite_every(&mut filled, step);
    filled
}

fn overwrite_every(filled: &mut PopulatedCluster, step: usize) {
    for i in (0..filled.keys.len()).step_by(step) {
        filled.put(i, &[0, 1]);
    }
    filled.c.log.clear();
}

/// Runs for ten seconds, and checks that node 2 has caught up. Returns the number of streamed
/// records.
fn catch_up(filled: &mut PopulatedCluster) -> usize {
    let mut streamed = 0;
    filled.c.run_without(10 * SECOND, |envelope| {
        if let Some(MaintenanceReply::Stream(Some(page))) = envelope.as_maintenance_reply() {
            streamed += page.records.len();
        }
        false
    });
    filled.assert_equal();
    streamed
}

fn is_later_page_request(envelope: &Envelope) -> bool {
    matches!(
        envelope.as_maintenance(),
        Some(MaintenanceRequest::Stream(request)) if request.keys_min == 0
    )
}

#[test]
fn a_returning_node_gets_each_missed_key_once() {
    let mut filled = missing_every(5);
    filled.c.disconnect(2);
    filled.c.reconnect(2);
    assert_eq!(catch_up(&mut filled), KEYS / 5);
    assert_eq!(filled.c.event_count(2, STARTED), 1);
    assert_eq!(filled.c.total(STARTED), 1);
    assert_eq!(filled.c.total("KeyReconciled"), 0);
    // The page spans several time slices of the sender.
    assert_eq!(filled.c.event_count(2, "PageStreamed"), 1);
}

/// Between regions, only one side starts an exchange, whichever is behind.
#[test]
fn a_replica_that_is_behind_takes_over_the_exchange_of_its_peer() {
    let mut filled = missing_every(5);
    filled.c.start_exchanges(0, 2);
    assert_eq!(catch_up(&mut filled), KEYS / 5);
    assert_eq!(filled.c.event_count(2, STARTED), 1);
    assert_eq!(filled.c.total("KeyReconciled"), 0);
}

/// Node 0 is ahead, and its request waits while both nodes store more writes.
#[test]
fn writes_during_the_wait_for_a_stream_do_not_count_as_missed() {
    let limits = Limits {
        anti_entropy_bytes_per_second: 10_000,
        ..no_maintenance()
    };
    let mut filled = PopulatedCluster::new(KEYS, limits);
    overwrite_every(&mut filled, 5);
    filled.c.start_exchanges(0, 2);
    for i in (1..KEYS).step_by(5) {
        filled.put(i, &[0, 1, 2]);
        filled.c.run_for(5 * MS);
    }
    filled.run_until(|c| c.total(STARTED) > 0);
    assert_eq!(filled.c.event_count(0, STARTED), 0);
}

#[test]
fn a_few_missed_keys_start_no_scan() {
    // 50 keys exceed the minimum, but are too small a share. The hot key's missed writes alone
    // would convince the sender.
    let mut filled = missing_every(60);
    (0..200).for_each(|_| filled.put(0, &[0, 1]));
    filled.c.start_exchanges(2, 0);
    assert_eq!(catch_up(&mut filled), 0);
    assert_eq!(filled.c.total("KeyReconciled"), KEYS / 60);
}

#[test]
fn the_exchange_after_the_stream_finds_deletes_and_the_other_direction() {
    let mut filled = missing_every(5);
    let deleted = filled.keys[1].clone();
    let tombstone = record_with(&[], &[filled.c.first_dot(0, &deleted)]);
    filled.c.store_record_on([0, 1], &deleted, &tombstone);
    filled.put(2, &[2]);
    filled.c.start_exchanges(2, 0);
    assert_eq!(catch_up(&mut filled), KEYS / 5);
    assert!(filled.c.live(2, &deleted).is_empty());
    assert_eq!(filled.c.total("KeyReconciled"), 2);
}

/// The new value has no dot that node 2 has seen, but its sibling has.
#[test]
fn a_record_is_streamed_if_any_of_its_values_is_new() {
    let mut filled = missing_every(5);
    let key = filled.keys[1].clone();
    let sibling = record_with(&[(foreign_dot(1_000_000), "sibling")], &[]);
    filled.c.store_record_on([0, 1], &key, &sibling);
    filled.c.start_exchanges(2, 0);
    assert_eq!(catch_up(&mut filled), KEYS / 5 + 1);
    assert_eq!(filled.c.live(2, &key).len(), 2);
}

#[test]
fn a_dot_clock_with_too_many_holes_is_not_sent() {
    let mut filled = missing_every(5);
    let key = filled.keys[1].clone();
    let holes = (1..5_000).map(|i| Dot {
        actor: Actor(7),
        counter: 2 * i,
    });
    let tombstones = record_with(&[], &holes.collect::<Vec<_>>());
    filled.c.store_record_on(0..3, &key, &tombstones);
    filled.c.start_exchanges(2, 0);
    filled.c.run_without(10 * SECOND, |envelope| {
        if let Some(MaintenanceRequest::Stream(request)) = envelope.as_maintenance() {
            assert_eq!(request.seen, None);
        }
        false
    });
    filled.assert_equal();
    assert_eq!(filled.c.total("KeyReconciled"), KEYS / 5);
}

/// With a stored position, a sender with a single key more would resume it as a full stream.
#[test]
fn an_interrupted_stream_stores_no_position_and_repeats_no_key() {
    let mut filled = missing_every(1);
    filled.c.start_exchanges(2, 0);
    filled.c.run_without(SECOND, is_later_page_request);
    let is_stored = |key: &&String| filled.c.record(2, key) == filled.c.record(0, key);
    let stored = filled.keys.iter().filter(is_stored).count();
    assert!((1..KEYS / 2).contains(&stored), "{stored}");
    let rows = filled.c.disks[2].keys(Family::Meta);
    assert!(!rows.iter().any(|row| row.starts_with(b"stream")));
    filled.c.hold(is_later_page_request);
    filled.c.reboot(2);
    assert_eq!(catch_up(&mut filled), KEYS - stored);
}

#[test]
fn a_repair_on_demand_is_not_rejected_by_a_replica_that_is_behind() {
    let mut filled = missing_every(5);
    let c = &mut filled.c;
    let repair = MaintenanceRequest::Repair(c.vnode("key"));
    c.inject(1, 0, c.maintenance(7, repair));
    assert_eq!(catch_up(&mut filled), 0);
    assert_eq!(filled.c.total("ExchangeInterrupted"), 0);
}

#[test]
fn a_replica_with_a_full_disk_neither_streams_nor_stops_its_peer() {
    let mut filled = missing_every(5);
    filled.c.set_free_bytes(2, 0);
    filled.c.disconnect(2);
    filled.c.reconnect(2);
    filled.c.run_without(5 * SECOND, |envelope| {
        let reply = &envelope.message;
        assert!(!matches!(
            reply,
            Message::Reply(_, ReplicaReply::Rejected(Rejection::Recovering(_)))
        ));
        false
    });
    assert_eq!(filled.c.total(STARTED), 0);
}

/// Each of node 0's eight vnodes lacks about one page of another region's writes. The budget allows
/// two pages per second. Returns the missed keys.
fn behind_another_region() -> (Cluster, Vec<String>) {
    let limits = Limits {
        anti_entropy_bytes_per_second: 500_000,
        ..no_maintenance()
    };
    let mut c = Cluster::at_rest_in(&EU_AND_US, limits);
    let value = "v".repeat(1_000);
    let keys: Vec<String> = (0..2_000).map(|i| format!("key-{i}")).collect();
    for (key, counter) in keys.iter().zip(1..) {
        let record = record_with(&[(foreign_dot(counter), &value)], &[]);
        c.store_record_on(3..6, key, &record);
    }
    (3..6).for_each(|peer| c.start_exchanges(0, peer));
    (c, keys)
}

/// On a slow link, several first pages would otherwise be requested before any is paid for.
#[test]
fn the_first_page_of_a_stream_reserves_budget() {
    let (mut c, _) = behind_another_region();
    let is_page = |envelope: &Envelope| {
        let reply = envelope.as_maintenance_reply();
        envelope.to == 0 && matches!(reply, Some(MaintenanceReply::Stream(Some(_))))
    };
    let began = c.now;
    while c.in_flight(is_page) == 0 {
        assert!(c.now.since(began) < 60 * SECOND, "no stream has begun");
        c.run_without(SECOND / 10, is_page);
    }
    c.run_without(SECOND / 10, is_page);
    assert_eq!(c.in_flight(is_page), 1);
}

#[test]
#[ignore = "slow"]
fn a_stream_between_regions_keeps_to_the_anti_entropy_rate() {
    let (mut c, keys) = behind_another_region();
    let began = c.now;
    let mut stored = 0;
    while stored < keys.len() {
        c.run_for(SECOND / 10);
        stored = keys.iter().filter(|key| !c.has_no_record(0, key)).count();
        // 500 values per second, and a burst of two pages.
        let elapsed_ms = c.now.since(began).as_millis() as usize;
        assert!(
            stored <= elapsed_ms / 2 + 512,
            "{stored} in {elapsed_ms} ms"
        );
    }
    assert!(c.event_count(0, "PageStreamed") > 0);
}

/// Returns the bytes that node 0 reads while node 2 catches up on 100 small keys, which are stored
/// behind `large` values of `value_bytes` each.
fn bytes_read_beside_large_values(large: usize, value_bytes: usize) -> u64 {
    let limits = Limits {
        record_cache_bytes: 0,
        ..no_maintenance()
    };
    let mut filled = PopulatedCluster::new(1_000, limits);
    filled.keys.sort();
    let value = "v".repeat(value_bytes);
    for (counter, key) in (10_000..).zip(&filled.keys[..large]) {
        let record = record_with(&[(foreign_dot(counter), &value)], &[]);
        filled.c.store_record_on(0..3, key, &record);
    }
    (900..1_000).for_each(|i| filled.put(i, &[0, 1]));
    let before = filled.c.disks[0].read_bytes();
    filled.c.start_exchanges(2, 0);
    filled.c.run_for(10 * SECOND);
    let bytes = filled.c.disks[0].read_bytes() - before;
    filled.assert_equal();
    bytes
}

#[test]
fn a_stream_ends_instead_of_skipping_many_large_values() {
    for (count, value_bytes) in [(12, 1 << 20), (200, 16 << 10)] {
        let few = bytes_read_beside_large_values(count, value_bytes);
        let many = bytes_read_beside_large_values(4 * count, value_bytes);
        assert!(many < few + (1 << 20), "{few} and {many} bytes");
    }
}

#[test]
fn invalid_dots_are_rejected() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let request = MaintenanceRequest::Stream(StreamRequest {
        vnode: c.vnode("key"),
        from: "".into(),
        keys_min: 1,
        seen: Some("invalid".into()),
    });
    c.inject(1, 0, c.maintenance(7, request));
    assert!(c.wire.iter().any(|envelope| matches!(
        envelope.message,
        Message::Reply(
            RequestId(7),
            ReplicaReply::Rejected(Rejection::Malformed(_))
        )
    )));
}
