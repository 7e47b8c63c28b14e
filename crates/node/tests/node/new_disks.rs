//! A node with an empty or restored directory compares bucket tables before it coordinates a key.

use quorate_node::DataLossCause;
use quorate_protocol::{
    BucketAction, BucketKind, LifecycleState, Message, Rejection, ReplicaReply,
};

use crate::harness::*;

fn with_lww_bucket(regions: &[&str]) -> Cluster {
    let mut c = Cluster::at_rest_in(regions, no_maintenance());
    c.create_with_kind(BucketKind::Lww);
    c.advance_clocks(SECOND);
    c.warmed_up()
}

#[track_caller]
fn assert_rejects_writes(c: &mut Cluster, at: usize) {
    let rejected = c.rejected(at, put(KEY, "v").with(w(1)));
    assert_matches!(rejected, Rejection::Recovering(_));
    assert!(c.nodes[at].state() <= LifecycleState::Syncing);
}

fn is_table(e: &Envelope) -> bool {
    matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_))) || is_handshake_response(e)
}

/// The put would go into generation 0 of the bucket, which no get reads.
#[test]
fn a_cut_off_node_with_an_empty_disk_coordinates_no_write() {
    let mut c = with_lww_bucket(&["here"; 3]);
    c.start_empty(2);
    assert_rejects_writes(&mut c, 2);
    // The directory is not empty at the next start, but the node still knows no bucket.
    c.run_for(5 * SECOND);
    c.stop_and_start(2);
    assert_rejects_writes(&mut c, 2);

    c.reconnect(2);
    c.advance_clocks(SECOND);
    c.run_for(2 * SECOND);
    c.disconnect(2);
    c.stop_and_start(2);
    c.store(2, put("plain", "v").in_bucket("plain").with(w(1)));
}

#[test]
fn other_nodes_serve_the_clients_of_a_node_with_an_empty_disk() {
    let mut c = with_lww_bucket(&["here"; 3]);
    c.start_empty(2);
    c.open_links(2);
    let caller = c.submit(2, put(KEY, "v").with(w(1)));
    c.settle();
    assert!(c.is_written(caller));
    c.run_for(5 * SECOND);
    assert_eq!(c.read_all(KEY), ["v"]);
}

/// The node takes the bucket for an ordinary one, and its empty replica would be a read quorum.
#[test]
fn l1_a_node_with_an_empty_disk_does_not_report_that_a_linearizable_key_is_missing() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance())
        .with_bucket(linearizable(BucketKind::MultiValue));
    c.call_and_wait(0, put(KEY, "v")).token();
    let mut c = c.warmed_up();
    c.start_empty(2);
    let rejected = c.rejected(2, get(KEY).with(single_replica()));
    assert_contains(&rejected, "waiting for a healthy peer");

    c.link(0, 2);
    c.deliver_all(|e| !is_table(e));
    c.hold(is_table);
    c.submit(2, get(KEY).with(single_replica()));
    c.settle_without(|e| is_table(e) || is_forwarded(e));
    assert_eq!(c.recipients(is_forwarded), [0]);
}

/// The directory is from before the creation of the bucket, and has the file `RESTORED`.
#[test]
fn a_cut_off_node_with_a_restored_directory_coordinates_no_write() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    let copy = c.disks[2].copy();
    c.create_with_kind(BucketKind::Lww);
    c.roll_back(2, copy);
    c.restart_with(2, |config| config.loss = Some(DataLossCause::Restored));
    assert_rejects_writes(&mut c, 2);
}

/// The only node that it reaches has missed the creation.
#[test]
fn one_of_four_peers_is_not_enough_for_a_node_with_an_empty_disk() {
    let mut c = Cluster::at_rest_in(&["here"; 5], no_maintenance());
    let [new, stale, _] = c.primaries(KEY);
    c.disconnect(stale);
    c.call_and_wait(
        new,
        bucket(BUCKET, BucketAction::Create(with_kind(BucketKind::Lww))),
    );
    c.start_empty(new);
    c.disconnected.remove(&stale);
    c.link(new, stale);
    c.run_for(5 * SECOND);
    // The node can only forward the put.
    c.submit(new, put(KEY, "v").with(w(1)));
    assert_eq!(c.recipients(is_forwarded), [stale]);
}

/// The first write to a bucket announces only that bucket.
#[test]
fn a_bucket_announcement_does_not_replace_a_retried_table_sync() {
    let mut c = with_lww_bucket(&["here"; 3]);
    c.start_empty(2);
    c.link(0, 2);
    c.settle_without(is_table);
    c.hold(is_table);
    c.store(0, put(KEY, "v").in_bucket("new"));
    let caller = c.submit(2, put(KEY, "v").with(w(1)));
    assert_eq!(c.recipients(is_forwarded), [0]);
    c.settle();
    assert!(c.is_written(caller));
    c.run_for(8 * SECOND);
    assert_eq!(c.nodes[2].ready(), Ok(()));
}

#[test]
fn in_a_cut_off_region_half_of_its_other_nodes_are_enough() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    c.call(
        0,
        bucket("limited", BucketAction::Create(properties(|_| {}))),
    );
    c.start_empty(0);
    c.link(0, 1);
    c.run_for(3 * SECOND);
    c.down(0, 1);
    c.store(0, put(KEY, "v").with(w(1)));
}

#[test]
fn a_new_cluster_accepts_its_first_write_with_one_node_down() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    for at in 0..3 {
        c.start_empty(at);
        c.restart_with(at, |config| config.is_founder = true);
        c.set_clock_to(at, c.now_ms());
    }
    c.link(0, 1);
    c.settle();
    assert_eq!(c.nodes[0].ready(), Ok(()));
    c.store(0, put(KEY, "v"));
}
