//! Scenarios for rows that exist only briefly, or after a fault. In each, the cluster loses power
//! right after [`NODE`] has committed the row, and must continue from there.

use bytes::Bytes;
use quorate_crdt::Value;
use quorate_protocol::{
    ApplyLayoutRequest, BucketKind, HandshakeRequest, KeyspacePurgeStage, MaintenanceReply,
    MaintenanceRequest, Request,
};
use quorate_ring::{Keyspace, Replication, ReplicationChange};
use quorate_storage::Family;

use super::{
    Row, Rows, connect_all, has_adopted_dots, has_gc_mark, start_on, synced_rows, synced_rows_on,
};
use crate::harness::*;

/// The node that stores the row.
const NODE: usize = 0;
const ONE_REGION: [&str; 3] = ["here"; 3];

/// Runs the cluster, and syncs the commits of [`NODE`] one by one until it has such a row.
#[track_caller]
fn run_until_synced(c: &mut Cluster, is_wanted: impl Fn(&Row) -> bool) {
    for _ in 0..10_000 {
        c.settle_without_disk(NODE);
        if !c.is_unsynced(NODE) {
            c.pass(5 * MS);
            continue;
        }
        let disk = &c.disks[NODE];
        while c.is_unsynced(NODE) {
            disk.sync_up_to(disk.pending().durable_up_to.synced.next());
            if synced_rows_on(disk).iter().any(&is_wanted) {
                return;
            }
        }
        c.sync(NODE);
    }
    panic!("n{NODE} has not stored the row");
}

/// Returns the values of the metadata rows of [`NODE`] that have this key prefix.
fn meta_values(c: &Cluster, prefix: &str) -> Vec<Bytes> {
    synced_rows_on(&c.disks[NODE])
        .into_iter()
        .filter(|row| row.family == Family::Meta && row.key.starts_with(prefix.as_bytes()))
        .map(|row| row.value)
        .collect()
}

// ---- Bucket purge ----

pub(super) fn write_bucket_purge() -> Rows {
    let mut c = Cluster::at_rest_in(&ONE_REGION, no_maintenance());
    c.store(NODE, put(KEY, "v").with(w(3)));
    c.submit(NODE, drop_bucket());
    run_until_synced(&mut c, |row| row.key.starts_with(b"purge/"));
    synced_rows(&c)
}

pub(super) fn check_bucket_purge(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, no_maintenance());
    assert_eq!(c.rows(NODE, Family::Records), 1);
    // The purge must keep this value of the next generation.
    c.store(NODE, put("next", "v").with(single_replica()));
    assert_eq!(c.event_count(NODE, "BucketPurged"), 0);
    c.run_for(2 * SECOND);
    assert_eq!(c.event_count(NODE, "BucketPurged"), 1);
    assert_eq!(c.rows(NODE, Family::Records), 1);
    assert_eq!(c.live(NODE, "next"), ["v"]);
    assert!(meta_values(&c, "purge/").is_empty());
}

// ---- Keyspace purge ----

pub(super) fn write_keyspace_purge() -> Rows {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    c.store(NODE, put(KEY, "v").with(w(6)));
    let leave_eu = ReplicationChange {
        keyspace: Keyspace::new(3, None).unwrap(),
        to: Replication {
            n: 3,
            regions: Some(["us".to_owned()].into_iter().collect()),
            home: None,
        },
    };
    let apply = ApplyLayoutRequest {
        nodes: (0..6).map(|at| node_spec(at, EU_AND_US[at])).collect(),
        alterations: vec![leave_eu],
        ..layout(2, [], &[])
    };
    c.submit(NODE, Request::Apply(Box::new(apply)));
    run_until_synced(&mut c, |row| row.key.starts_with(b"keyspace-purge/"));
    synced_rows(&c)
}

pub(super) fn check_keyspace_purge(rows: &Rows) {
    let mut c = start_on(rows, &EU_AND_US, no_maintenance());
    assert_eq!(c.rows(NODE, Family::Records), 1);
    assert_eq!(purge_stage(&mut c), Some(KeyspacePurgeStage::Cleanup));
    connect_all(&mut c);
    c.run_for(15 * SECOND);
    assert_eq!(purge_stage(&mut c), None);
    assert_eq!(c.rows(NODE, Family::Records), 0);
    assert!(meta_values(&c, "keyspace-purge/").is_empty());
    assert_eq!(c.read_all(KEY), ["v"]);
}

fn purge_stage(c: &mut Cluster) -> Option<KeyspacePurgeStage> {
    let id = c.vnode(KEY).keyspace;
    let status = c.call_and_wait(NODE, Request::Status).status();
    let node = status.nodes.iter().find(|node| node.id == NODE as u64);
    let keyspace = node.unwrap().keyspaces.iter().find(|k| k.keyspace == id);
    keyspace.unwrap().keyspace_purge
}

// ---- Tombstone garbage collection ----

/// Stores a value on all nodes, and then its tombstone.
fn store_tombstone(c: &mut Cluster, key: &str) {
    c.store_record_on(0..3, key, &record_with(&[(foreign_dot(1), "v")], &[]));
    c.store_record_on(0..3, key, &record_with(&[], &[foreign_dot(1)]));
}

/// Returns a key whose first primary is [`NODE`], which therefore stores the GC mark.
fn collected_key(c: &Cluster) -> String {
    keys_where(1, |key| c.primaries(key)[0] == NODE).remove(0)
}

pub(super) fn write_tombstone_gc() -> Rows {
    let mut c = Cluster::at_rest_in(&ONE_REGION, with_gc());
    let key = collected_key(&c);
    store_tombstone(&mut c, &key);
    run_until_synced(&mut c, has_gc_mark);
    synced_rows(&c)
}

pub(super) fn check_tombstone_gc(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, with_gc());
    let key = collected_key(&c);
    assert!(c.record(NODE, &key).tombstones().contains(foreign_dot(1)));
    connect_all(&mut c);
    c.run_for(10 * SECOND);
    assert!(c.is_gone(&key));
    assert_eq!(c.rows(NODE, Family::Tombstones), 0);
}

// ---- A corrupt key ----

pub(super) fn write_corrupt_key() -> Rows {
    let mut c = Cluster::at_rest_in(&ONE_REGION, scrubbing(no_maintenance()));
    c.store(NODE, put(KEY, "v").with(w(3)));
    lose_record(&c.disks[NODE], KEY, false);
    run_until_synced(&mut c, |row| row.key.starts_with(b"corrupt/"));
    synced_rows(&c)
}

pub(super) fn check_corrupt_key(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, no_maintenance());
    assert_eq!(c.nodes[NODE].maintenance_status().corrupt_keys, 1);
    assert!(c.nodes[NODE].inspect().has_corrupt_record(BUCKET, KEY));
    connect_all(&mut c);
    c.run_for(5 * SECOND);
    assert_eq!(c.live(NODE, KEY), ["v"]);
    assert!(meta_values(&c, "corrupt/").is_empty());
}

// ---- A wrong clock ----

pub(super) fn write_wrong_clock() -> Rows {
    let mut c = Cluster::at_rest_with_clocks(3, no_maintenance());
    c.set_clock_to(NODE, c.now_ms() + ms(HOUR));
    run_until_synced(&mut c, |row| row.key == "outvoted-by");
    synced_rows(&c)
}

pub(super) fn check_wrong_clock(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, no_maintenance());
    c.advance_clocks(SECOND);
    let fault = c.nodes[NODE].inspect().clock_fault().unwrap();
    assert!(fault.contains("before restart"), "{fault}");
    connect_all(&mut c);
    c.run_for(2 * SECOND);
    assert_eq!(c.nodes[NODE].inspect().clock_fault(), None);
    assert_eq!(meta_values(&c, "outvoted-by"), [Bytes::new()]);
}

// ---- A stream to an empty disk ----

/// Leaves a state loss, incomplete vnodes and a stream position. The peers record the id of the
/// new data directory.
pub(super) fn write_stream() -> Rows {
    let mut c = Cluster::at_rest_in(&ONE_REGION, no_maintenance());
    let keys = c.keys_of_one_partition(2);
    c.store(NODE, put(&keys[0], "streamed").with(w(3)));
    // The peers detect the loss only if they know of this commit.
    c.run_for(2 * SECOND);
    c.start_empty(NODE);
    c.reconnect(NODE);
    run_until_synced(&mut c, |row| row.key.starts_with(b"stream/"));
    let remaining = record_with(&[(foreign_dot(1), "remaining")], &[]);
    c.store_record_on([1, 2], &keys[1], &remaining);
    synced_rows(&c)
}

pub(super) fn check_stream(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, no_maintenance());
    let keys = c.keys_of_one_partition(2);
    let markers = meta_values(&c, "incomplete/").len();
    assert!(markers > 0);
    assert_eq!(c.nodes[NODE].inspect().incomplete_vnodes(), markers);
    let directory = first_directory(&mut c, 1).unwrap();
    assert!(meta_values(&c, "lifecycle")[0].starts_with(&directory.to_be_bytes()));

    // The stream resumes after the first key, so only the second one is sent.
    let mut streamed = Vec::new();
    connect_all(&mut c);
    c.run_without(10 * SECOND, |e| {
        if let Some(MaintenanceReply::Stream(Some(page))) = e.as_maintenance_reply() {
            streamed.extend(page.records.iter().map(|record| record.key.clone()));
        }
        false
    });
    assert_eq!(streamed, keys[1..]);
    assert_eq!(c.nodes[NODE].inspect().incomplete_vnodes(), 0);
    assert_eq!(c.live(NODE, &keys[0]), ["streamed"]);
    assert_eq!(c.live(NODE, &keys[1]), ["remaining"]);

    // The next state loss is the second one.
    c.disconnect(NODE);
    c.restart_unclean(NODE);
    c.settle();
    assert_eq!(meta_values(&c, "losses"), [&2u64.to_be_bytes()[..]]);
}

/// Asks a peer for the id of the first data directory of [`NODE`].
fn first_directory(c: &mut Cluster, peer: usize) -> Option<u64> {
    let request = MaintenanceRequest::Handshake(HandshakeRequest {
        directory: None,
        buckets_digest: 0,
    });
    c.disconnected.clear();
    c.inject(NODE, peer, c.maintenance(u64::MAX, request));
    c.settle_without(is_handshake_response);
    match c.hold(is_handshake_response)[0].as_maintenance_reply() {
        Some(MaintenanceReply::Handshake(response)) => response.first_directory,
        other => panic!("{other:?}"),
    }
}

// ---- Adopted dots ----

pub(super) fn write_adopted_dots() -> Rows {
    let mut c = Cluster::at_rest_in(&ONE_REGION, with_gc());
    store_tombstone(&mut c, KEY);
    c.run_for(10 * SECOND);
    assert!(c.is_gone(KEY));
    c.start_empty(NODE);
    c.reconnect(NODE);
    run_until_synced(&mut c, has_adopted_dots);
    synced_rows(&c)
}

pub(super) fn check_adopted_dots(rows: &Rows) {
    let c = start_on(rows, &ONE_REGION, no_maintenance());
    assert!(!c.dot_clock(NODE).contains(foreign_dot(1)));
    let seen = c.nodes[NODE].inspect().seen_dots(BUCKET, 0, KEY).unwrap();
    assert!(seen.contains(foreign_dot(1)));
}

// ---- Sealed actor ids ----

pub(super) fn write_seal() -> Rows {
    let mut c = Cluster::expiring(3, BucketKind::Counter);
    c.run_for(2 * SECOND);
    c.change(NODE, increment(1).with(w(3)));
    let storage = c.nodes.remove(NODE).into_storage();
    storage.close_with(&mut || ()).unwrap();
    synced_rows(&c)
}

/// The grantor has restarted too, so the node must not resume its actor id.
pub(super) fn check_seal(rows: &Rows) {
    let mut c = start_on(rows, &ONE_REGION, no_maintenance());
    c.advance_clocks(10 * SECOND);
    connect_all(&mut c);
    c.run_for(2 * SECOND);
    c.change(NODE, increment(1).with(w(3)));
    assert_eq!(c.value(NODE), Some(Value::Counter(2)));
    assert_eq!(c.record(NODE, KEY).live().len(), 2);
    assert!(meta_values(&c, "seal").is_empty());
}
