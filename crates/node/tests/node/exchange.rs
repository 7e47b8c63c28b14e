//! Anti-entropy exchanges: replicas converge without reads, and the tombstones that they exchange
//! change no result.

use std::collections::BTreeMap;

use quorate_node::{Input, Limits};
use quorate_protocol::{
    MaintenanceReply, MaintenanceRequest, RangeSummary, TreeRangesRequest, VnodeId,
};
use quorate_ring::NodeId;
use quorate_storage::Family;

use crate::harness::*;

/// Whether a message asks another replica for its tombstones.
fn asks_for_tombstones(e: &Envelope) -> bool {
    matches!(e.as_maintenance(), Some(MaintenanceRequest::Tombstones(_)))
}

/// Whether a message asks for the hashes of ranges of this vnode's Merkle tree.
fn asks_for_parts(e: &Envelope, vnode: VnodeId) -> bool {
    matches!(e.as_maintenance(), Some(MaintenanceRequest::Parts(asked)) if asked.vnode == vnode)
}

#[test]
fn replicas_converge_without_a_read() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    // These are so many keys that the first comparison cannot list them. The nodes have to descend
    // the Merkle tree.
    let keys: Vec<String> = (0..1_500).map(|i| format!("key-{i}")).collect();
    for (i, key) in keys.iter().enumerate() {
        let dot = foreign_dot(2 * i as u64 + 1);
        let other = foreign_dot(2 * i as u64 + 2);
        let old = record_with(&[(dot, "old")], &[]);
        let new = record_with(&[(other, "new")], &[dot]);
        // Most keys are equal on both nodes. Of the others, one node lacks the key, or both have
        // different values, or one has missed the last put.
        let (mine, theirs) = match i % 100 {
            0 => (Some(old), None),
            1 => (None, Some(new)),
            2 => (Some(old), Some(record_with(&[(other, "sibling")], &[]))),
            3 => (Some(old), Some(new)),
            _ => (Some(old.clone()), Some(old)),
        };
        for (at, record) in [(0, mine), (1, theirs)] {
            if let Some(record) = record {
                c.store_record(at, key, &record);
            }
        }
    }
    c.start_exchanges(0, 1);
    c.run_for(2 * SECOND);
    for (i, key) in keys.iter().enumerate() {
        let shown = c.live(0, key);
        assert_eq!(shown, c.live(1, key), "{key}");
        let expected: &[&str] = match i % 100 {
            1 | 3 => &["new"],
            2 => &["old", "sibling"],
            _ => &["old"],
        };
        assert_eq!(shown, expected, "{key}");
    }
    let reconciled = c.event_count(0, "KeyReconciled");
    assert!(reconciled >= 60, "{reconciled}");
    let exchanged = c.event_count(0, "ExchangeCompleted");
    assert!(exchanged >= 8, "one for each partition");
    // The replicas are equal now.
    c.start_exchanges(0, 1);
    c.run_for(SECOND);
    assert!(c.event_count(0, "ExchangeCompleted") >= exchanged + 8);
    assert_eq!(c.event_count(0, "KeyReconciled"), reconciled);
}

/// Even without a reconnect, every pair of replicas is compared in turn.
#[test]
fn every_pair_of_replicas_is_compared_in_turn() {
    let limits = Limits {
        anti_entropy_interval: 4 * SECOND,
        ..no_maintenance()
    };
    let mut c = Cluster::at_rest(3, limits);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    c.store_record(2, "k", &record);
    // The wait before each pair's turn is random, up to half as long again. The pair then compares
    // a second time before it exchanges.
    c.run_for(7 * SECOND);
    assert!(c.all_have(&[0, 1, 2], "k", &record));
}

#[test]
fn equal_replicas_are_compared_in_two_small_messages() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    for i in 0..200 {
        c.store(0, put(&format!("key-{i}"), &"v".repeat(1_000)).with(w(3)));
    }
    c.start_exchanges(0, 1);
    c.run_for(SECOND);
    let before = c.event_count(0, "ExchangeCompleted");
    let mut bytes = 0;
    let mut messages = 0;
    c.start_exchanges(0, 1);
    c.run_without(SECOND, |e| {
        if is_exchange(e) {
            bytes += e.message.encode().len();
            messages += 1;
        }
        false
    });
    let compared = c.event_count(0, "ExchangeCompleted") - before;
    assert_eq!((compared, messages), (8, 2));
    assert!(bytes <= 50 * compared, "{} bytes each", bytes / compared);
}

/// Put `p` reaches only replica B. It removes `d`, which A and B had acknowledged. C has missed
/// both. While C recovers, it learns of the removal. It must not apply the removal without `p`,
/// which replaces `d`.
#[test]
fn recovery_applies_a_removal_only_with_its_replacement() {
    let d = foreign_dot(10);
    let p = foreign_dot(11);
    let (mut c, [a, b, third]) = (Cluster::at_rest(3, no_maintenance()), [0, 1, 2]);
    c.disconnect(third);
    c.restart_unclean(third);
    c.disconnect(a);
    c.reconnect(third);
    // When `d` and `p` arrive, the root hashes have already been compared.
    c.run_without(SECOND, asks_for_tombstones);
    let waiting = c.in_flight(asks_for_tombstones);
    assert_eq!(waiting, 8, "one for each partition");
    c.reconnect(a);
    c.store_record_on([a, b], "k", &record_with(&[(d, "d")], &[]));
    c.store_record(b, "k", &record_with(&[(p, "p")], &[d]));
    c.run_for(2 * SECOND);
    assert_eq!(c.live(third, "k"), ["p"]);
    c.disconnect(b);
    assert_eq!(c.read(a, get("k").with(r(2))), ["p"]);
}

/// Tombstones are not in the Merkle trees, so only a recovering replica asks for them. It adopts
/// the clock of its peer, so it has to know which of these dots were removed.
#[test]
fn recovery_fetches_tombstones_even_if_hashes_are_equal() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let removed = record_with(&[], &[foreign_dot(1)]);
    c.store_record(0, "k", &removed);
    c.start_exchanges(2, 0);
    c.run_for(SECOND);
    assert!(c.event_count(2, "ExchangeCompleted") >= 8);
    assert_eq!(
        c.record(2, "k"),
        record_with(&[], &[]),
        "a normal exchange sends no tombstones"
    );
    c.disconnect(2);
    c.restart_unclean(2);
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.record(2, "k"), removed);
    // So the replica rejects a late copy of the removed value.
    c.store_record(2, "k", &record_with(&[(foreign_dot(1), "late")], &[]));
    assert!(c.live(2, "k").is_empty());
}

/// A layout change makes all replicas list their tombstones at once. Without the scheduler, that
/// overloaded the nodes.
#[test]
fn both_replicas_leave_a_page_of_tombstones_to_the_scheduler() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store_record_on([0, 1, 2], "k", &record_with(&[], &[foreign_dot(1)]));
    c.disconnect(2);
    c.restart_unclean(2);
    c.reconnect(2);
    let vnode = c.vnode("k");
    c.run_without(SECOND, |e| {
        matches!(e.as_maintenance(), Some(MaintenanceRequest::Tombstones(of)) if of.vnode == vnode)
    });
    for step in ["request", "reply"] {
        let Envelope { from, to, message } = c.wire.remove(0);
        let before = c.disks[to].read_bytes();
        let input = Input::Message(NodeId(from as u64), message);
        c.nodes[to].handle(c.now, input, &mut Vec::new());
        assert_eq!(c.disks[to].read_bytes(), before, "{step}");
        c.run_due_steps(to);
        assert!(c.disks[to].read_bytes() > before, "{step}");
    }
}

/// A response is lost, and the exchange times out. It is repeated soon, without waiting for the
/// next anti-entropy interval.
#[test]
fn a_failed_exchange_is_repeated() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    c.store_record(1, "k", &record);
    c.start_exchanges(0, 1);
    let vnode = c.vnode("k");
    c.run_without(SECOND, |e| asks_for_parts(e, vnode));
    c.wire.clear();
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(0, "ExchangeInterrupted"), 0);
    assert!(c.has_no_record(0, "k"));
    c.run_for(3 * SECOND);
    assert_eq!(c.event_count(0, "ExchangeInterrupted"), 1);
    assert_eq!(c.record(0, "k"), record);
}

/// One key in each of the 8 partitions.
fn key_of_each_partition(c: &Cluster) -> Vec<String> {
    let mut keys = BTreeMap::new();
    for key in (0..).map(|i| format!("key-{i}")) {
        keys.entry(c.vnode(&key)).or_insert(key);
        if keys.len() == 8 {
            break;
        }
    }
    keys.into_values().collect()
}

/// The responses of one exchange are lost. All others finish meanwhile, and the failed one is
/// repeated.
#[test]
fn a_failed_exchange_does_not_affect_others() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let keys = key_of_each_partition(&c);
    let record = record_with(&[(foreign_dot(1), "v")], &[]);
    for key in &keys {
        c.store_record(1, key, &record);
    }
    let vnode = c.vnode(&keys[3]);
    c.start_exchanges(0, 1);
    c.run_without(SECOND, |e| asks_for_parts(e, vnode));
    let lacks = |c: &Cluster| -> Vec<String> {
        let lacking = keys.iter().filter(|key| c.has_no_record(0, key));
        lacking.cloned().collect()
    };
    assert_eq!(lacks(&c), [keys[3].clone()]);
    c.wire.clear();
    c.run_for(6 * SECOND);
    assert_eq!(c.event_count(0, "ExchangeInterrupted"), 1);
    assert_eq!(lacks(&c), [""; 0]);
}

/// Concurrent exchanges share one limit on the bytes per second, and use it fully.
#[test]
#[ignore = "slow"]
fn all_exchanges_share_one_budget() {
    let limits = Limits {
        anti_entropy_bytes_per_second: 500_000,
        ..without_catch_up_streams()
    };
    let mut c = Cluster::at_rest(3, limits);
    let value = "v".repeat(1_000);
    let keys: Vec<String> = (0..2_000).map(|i| format!("key-{i}")).collect();
    for (key, counter) in keys.iter().zip(1..) {
        c.store_record(1, key, &record_with(&[(foreign_dot(counter), &value)], &[]));
    }
    c.start_exchanges(0, 1);
    let began = c.now;
    while keys.iter().any(|key| c.has_no_record(0, key)) {
        c.run_for(SECOND / 10);
    }
    // 2 MB of values, and some overhead.
    let took = c.now.since(began);
    assert!(took >= 3 * SECOND && took <= 5 * SECOND, "{took:?}");
}

/// The other replica returns twelve records of 400 KB in several responses. One response with all
/// records could exceed the maximum size of a message.
#[test]
fn large_records_are_sent_in_several_responses() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    let keys = c.keys_of_one_partition(12);
    let value = "v".repeat(400_000);
    for (i, key) in keys.iter().enumerate() {
        let record = record_with(&[(foreign_dot(i as u64 + 1), &value)], &[]);
        c.store_record(1, key, &record);
    }
    c.start_exchanges(0, 1);
    let mut largest = 0;
    c.run_without(2 * SECOND, |envelope| {
        if is_exchange(envelope) {
            largest = largest.max(envelope.message.encode().len());
        }
        false
    });
    assert!(keys.iter().all(|key| c.live(0, key).len() == 1));
    assert!((800_000..1_500_000).contains(&largest), "{largest} bytes");
}

#[test]
fn a_value_keeps_its_expiry_through_an_exchange() {
    let mut c = Cluster::collecting(3);
    let began = c.now_ms();
    c.disconnect(2);
    c.store(0, with_test_ttl(put("k", "v")));
    let ends = c.record(0, "k").live()[0].expiry.at_ms();
    assert_eq!(ends, Some(began + TTL.as_millis() as u64));
    c.advance_clocks(TTL / 2);
    c.reconnect(2);
    c.run_for(2 * SECOND);
    assert_eq!(c.live(2, "k"), ["v"]);
    assert_eq!(
        c.record(2, "k").live()[0].expiry.at_ms(),
        ends,
        "not from now on"
    );
    assert_eq!(c.rows(2, Family::Expiries), 1);
    c.advance_clocks(TTL / 2 + SKEW);
    c.run_for(2 * SECOND);
    for at in 0..3 {
        assert!(c.live(at, "k").is_empty(), "n{at}");
        assert_eq!(c.rows(at, Family::Expiries), 0, "n{at}");
    }
}

/// Two replicas have deleted an expired value, and the message to the third one was lost. Exchanges
/// do not bring the value back, and the third replica deletes it later.
#[test]
fn an_exchange_does_not_restore_an_expired_value() {
    let mut c = Cluster::collecting(3);
    c.store(0, with_test_ttl(put("k", "v")).with(w(3)));
    c.advance_clocks(TTL + SKEW);
    let last = c.replicas("k")[2];
    c.run_without(SECOND * 6 / 5, |e| is_purge(e) && e.to == last);
    c.wire.clear();
    let others: Vec<usize> = (0..3).filter(|at| *at != last).collect();
    let is_deleted = |c: &Cluster| others.iter().all(|at| c.has_no_record(*at, "k"));
    assert!(is_deleted(&c));
    assert_eq!(c.live(last, "k"), ["v"]);
    for (from, to) in [(others[0], last), (last, others[1])] {
        let exchanged = c.event_count(from, "ExchangeCompleted");
        c.start_exchanges(from, to);
        c.run_for(SECOND / 10);
        assert!(c.event_count(from, "ExchangeCompleted") > exchanged);
        assert!(others.iter().all(|at| c.live(*at, "k").is_empty()));
    }
    c.run_for(10 * SECOND);
    assert!(c.has_no_record(last, "k"));
    assert!(is_deleted(&c));
}

/// Returns node 1's summaries of these children of the root.
fn summarize(c: &mut Cluster, children: &[u64]) -> Vec<RangeSummary> {
    let request = MaintenanceRequest::Parts(TreeRangesRequest {
        vnode: c.vnode("key"),
        ranges: children.iter().map(|child| (child << 56, 1)).collect(),
        is_routine: false,
    });
    c.inject(0, 1, c.maintenance(7, request));
    let mut summaries = None;
    for _ in 0..1_000 {
        c.run_without(MS, |envelope| {
            if let Some(MaintenanceReply::Parts(parts)) = envelope.as_maintenance_reply() {
                summaries = Some(parts.clone());
            }
            false
        });
        if let Some(summaries) = summaries {
            return summaries;
        }
    }
    panic!("node 1 has not responded");
}

/// The time slices end within ranges, and some ranges are empty.
#[test]
fn adjacent_ranges_have_the_same_summaries_as_single_ones() {
    let limits = Limits {
        slice_units: 11,
        ..no_maintenance()
    };
    let PopulatedCluster { mut c, keys, .. } = PopulatedCluster::new(400, limits);
    let children: Vec<u64> = (200..256).filter(|child| child % 17 != 0).collect();
    let single: Vec<RangeSummary> = children
        .iter()
        .flat_map(|child| summarize(&mut c, &[*child]))
        .collect();
    assert!(single.contains(&RangeSummary::Keys(Vec::new())));
    assert_eq!(summarize(&mut c, &children), single);

    for key in keys.iter().step_by(10) {
        c.corrupt(1, Family::Trees, key);
    }
    assert_eq!(summarize(&mut c, &children), single);
}
