//! A replica that has missed many overwrites catches up with one in its region by an exchange, as
//! it does when no incremental stream is possible.

use std::collections::BTreeSet;

use quorate_node::{HostStats, Limits, PeerLink};
use quorate_protocol::{KeyRecord, MAINTENANCE_KEYS_MAX, MaintenanceRequest, VnodeId};
use quorate_ring::NodeId;

use crate::harness::*;

const KEYS: usize = 1_500;

/// Node 2 has missed an overwrite of every key.
fn with_missed_overwrites() -> PopulatedCluster {
    let mut filled = PopulatedCluster::new(KEYS, without_catch_up_streams());
    for i in 0..KEYS {
        filled.put(i, &[0, 1]);
    }
    filled
}

/// Lets node 2 exchange with node 0, and returns the records that it has sent.
fn exchange(c: &mut Cluster) -> Vec<KeyRecord> {
    let mut sent = Vec::new();
    c.start_exchanges(2, 0);
    c.run_without(2 * SECOND, |envelope| {
        if let Some(MaintenanceRequest::Reconcile(request)) = envelope.as_maintenance() {
            sent.extend(request.records.iter().cloned());
        }
        false
    });
    sent.retain(|entry| !entry.record.is_empty());
    sent
}

#[test]
fn only_the_first_batch_contains_superseded_values() {
    let mut filled = with_missed_overwrites();
    assert_eq!(exchange(&mut filled.c).len(), MAINTENANCE_KEYS_MAX);
    filled.assert_equal();
    assert_eq!(filled.c.total("KeyReconciled"), KEYS);
}

#[test]
fn withheld_records_are_sent_if_the_peer_lacks_them() {
    let mut filled = with_missed_overwrites();
    let concurrent: Vec<usize> = (0..KEYS).step_by(50).collect();
    for i in &concurrent {
        filled.put(*i, &[2]);
    }
    exchange(&mut filled.c);
    filled.assert_equal();
    assert_eq!(filled.c.total("ExchangeInterrupted"), 0);
    for i in concurrent {
        assert_eq!(filled.c.record(0, &filled.keys[i]).live().len(), 2);
    }
}

/// The exchange is interrupted at the first value that node 2 cannot store.
#[test]
fn a_full_node_sends_its_records_to_a_peer_that_is_ahead() {
    let mut filled = PopulatedCluster::new(2, without_catch_up_streams());
    filled.keys.sort();
    filled.put(0, &[0, 1]);
    exchange(&mut filled.c);

    filled.put(0, &[0, 1]);
    filled.put(1, &[2]);
    filled.c.set_free_bytes(2, 99);
    exchange(&mut filled.c);
    let newer = &filled.keys[1];
    assert_eq!(
        filled.c.record(0, newer).digest(),
        filled.c.record(2, newer).digest()
    );
}

#[test]
fn an_exchange_pauses_while_the_disk_backlog_is_full() {
    let limits = Limits {
        disk_backlog_bytes_max: 2_000,
        ..without_catch_up_streams()
    };
    let mut filled = PopulatedCluster::new(100, limits);
    for i in 0..100 {
        filled.put(i, &[0, 1]);
    }
    filled.c.start_exchanges(2, 0);
    filled.run_until(|c| c.total("KeyReconciled") == 100);
    assert_eq!(filled.c.total("ExchangeInterrupted"), 0);
}

/// Node 2 lacks many keys of each vnode, except for the vnode that has only "key".
fn with_missing_keys() -> (Cluster, Vec<String>) {
    let mut c = Cluster::at_rest(3, without_catch_up_streams());
    let small = c.vnode("key");
    let mut keys: Vec<String> = (0..KEYS).map(|i| format!("key-{i}")).collect();
    keys.retain(|key| c.vnode(key) != small);
    keys.push("key".to_owned());
    for (counter, key) in (1..).zip(&keys) {
        c.store_record(0, key, &record_with(&[(foreign_dot(counter), "v")], &[]));
    }
    (c, keys)
}

/// Returns how many exchanges of node 2 begin to list many keys. Node 0 does not receive these
/// requests, so the exchanges keep their permits.
fn count_bulk_exchanges(c: &mut Cluster) -> usize {
    let mut listing: BTreeSet<VnodeId> = BTreeSet::new();
    c.start_exchanges(2, 0);
    c.run_without(SECOND, |envelope| match envelope.as_maintenance() {
        Some(MaintenanceRequest::Parts(request)) if request.ranges.len() > 1 => {
            listing.insert(request.vnode);
            true
        }
        _ => false,
    });
    listing.len()
}

#[test]
fn bulk_exchanges_are_limited_and_do_not_delay_a_small_one() {
    let (mut c, keys) = with_missing_keys();
    assert_eq!(count_bulk_exchanges(&mut c), 3);
    assert!(!c.has_no_record(2, "key"));
    c.run_for(3 * SECOND);
    assert!(keys.iter().all(|key| !c.has_no_record(2, key)));
}

#[test]
fn a_long_round_trip_allows_more_bulk_exchanges() {
    let (mut c, _) = with_missing_keys();
    let link = PeerLink {
        round_trip: 100 * MS,
        round_trip_min: 8 * MS,
        ..PeerLink::default()
    };
    let host_stats = HostStats {
        links: [(NodeId(0), link)].into(),
        ..HostStats::default()
    };
    c.report(2, host_stats);
    assert_eq!(count_bulk_exchanges(&mut c), 5);
}
