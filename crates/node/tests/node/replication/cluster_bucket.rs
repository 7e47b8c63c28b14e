//! The cluster's own bucket has its own keyspace, with copies in every region.

use quorate_protocol::{
    CLUSTER_BUCKET, ListRequest, Message, Rejection, ReplicaReply, Request, Response,
};
use quorate_ring::Keyspace;
use quorate_storage::memory::MemoryDisk;

use super::{EU, alter, alteration, default_keyspace, holders, only_in, two_regions};
use crate::harness::*;

/// A command of an operator sends a request about a key of the cluster's own bucket.
#[track_caller]
fn call_own(c: &mut Cluster, at: usize, request: Request) -> Response {
    c.call_as(at, as_admin(), request.in_bucket(CLUSTER_BUCKET))
}

fn own_listing() -> ListRequest {
    ListRequest {
        bucket: CLUSTER_BUCKET.to_owned(),
        ..list("", 10)
    }
}

#[test]
fn a10_the_cluster_bucket_stays_in_a_region_that_the_default_keyspace_leaves() {
    let mut c = two_regions();
    assert!(call_own(&mut c, 0, put(KEY, "old")).is_written());
    alter(&mut c, &default_keyspace(), only_in(&["eu"]));
    assert_eq!(holders(&c, CLUSTER_BUCKET, KEY).len(), 6);
    EU.for_each(|node| c.disconnect(node));
    assert_eq!(call_own(&mut c, 3, get(KEY)).values(), ["old"]);
    assert!(call_own(&mut c, 4, put(KEY, "new")).is_written());
}

#[test]
fn a10_the_cluster_keyspace_cannot_be_altered() {
    let mut c = two_regions();
    let own = Keyspace::system_keyspace(3).expect("a sound keyspace");
    let request = alteration(&c, &own, only_in(&["eu"]));
    let why = c
        .call(0, request)
        .rejection_message(Rejection::InvalidArgument);
    assert_contains(&why, "cannot be altered");
}

#[test]
fn a10_the_bucket_is_read_before_its_first_write_also_after_a_layout_change() {
    let mut c = Cluster::at_rest_with_spares(3, 3, no_maintenance());
    assert_eq!(call_own(&mut c, 0, get(KEY)), absent());
    c.apply(0, layout_of(2, 3..6, &[]));
    c.run_for(20 * SECOND);
    (0..3).for_each(|node| c.disconnect(node));
    for at in 3..6 {
        assert_eq!(c.versions(at), (2, None));
        assert_eq!(call_own(&mut c, at, get(KEY)), absent());
        let caller = c.submit_as(at, as_admin(), Request::List(own_listing()));
        assert!(c.wait_for(caller).listing().keys.is_empty());
    }
    assert!(call_own(&mut c, 3, put(KEY, "v")).is_written());
    assert_eq!(holders(&c, CLUSTER_BUCKET, KEY), [3, 4, 5]);
}

/// The node knows that it has lost state. But it has no vnodes of the set that it could mark as
/// incomplete, because its table lacks the bucket.
#[test]
fn a10_a_node_with_a_lost_disk_does_not_report_the_bucket_as_empty() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    assert!(call_own(&mut c, 0, put(KEY, "v").with(w(3))).is_written());
    c.run_for(5 * SECOND);
    c.roll_back(2, MemoryDisk::new());
    c.reconnect(2);
    let is_table = |e: &Envelope| {
        let is_table = matches!(e.message, Message::Reply(_, ReplicaReply::Buckets(_)));
        e.to == 2 && (is_table || is_handshake_response(e))
    };
    c.run_without(3 * SECOND, is_table);

    let read = get(KEY).in_bucket(CLUSTER_BUCKET);
    let [read, listing] = [read, Request::List(own_listing())]
        .map(|request| c.submit_as(2, as_admin(), request.with(r(1))));
    c.run_without(SECOND, is_table);
    assert_eq!(c.returned_values(read), ["v"]);
    assert_matches!(c.rejection(listing), Rejection::Recovering(_));

    c.run_for(10 * SECOND);
    assert_eq!(holders(&c, CLUSTER_BUCKET, KEY), [0, 1, 2]);
}

/// The operator stages the removal of a dead node. Without that node, no vnode could recover.
#[test]
fn a10_an_old_loss_of_state_does_not_block_the_first_use_of_the_bucket() {
    let mut c = Cluster::at_rest_in(&["here"; 3], no_maintenance());
    c.restart_unclean(0);
    c.reconnect(0);
    c.run_for(20 * SECOND);
    c.disconnect(2);
    assert!(call_own(&mut c, 1, put(KEY, "v")).is_written());
    c.run_for(5 * SECOND);
    let read = get(KEY).with(r(2).sloppy(false));
    assert_eq!(call_own(&mut c, 1, read).values(), ["v"]);
}
