//! Layout changes after a node was cut off or restarted, and has missed something.

use quorate_protocol::{
    BucketAction, LayoutReply, LayoutRequest, LiveLayouts, LiveLayoutsSummary, Message, NodeSet,
    ReplicaReply, ReplicaRequest,
};
use quorate_ring::NodeId;

use crate::harness::*;

/// A bucket had its own keyspace, and was dropped. Node 1 has restarted since, so it does not
/// know this set any more.
fn with_a_dropped_keyspace(nodes: usize) -> Cluster {
    let mut c = Cluster::at_rest_with_spares(nodes, 4 - nodes, no_maintenance());
    let two = properties(|p| p.n = Some(2));
    for action in [BucketAction::Create(two), BucketAction::Drop] {
        c.submit(0, bucket("two", action));
        c.quietly(|c| c.run_for(5 * SECOND));
    }
    c.reboot(1);
    c.quietly(|c| c.run_for(5 * SECOND));
    c
}

/// The other nodes must not wait for exchanges with node 1.
#[test]
fn the_keyspace_of_a_dropped_bucket_delays_no_layout_change() {
    let mut c = with_a_dropped_keyspace(3);
    c.submit(0, layout_of(2, 0..4, &[]));
    c.quietly(|c| c.run_for(60 * SECOND));
    assert_eq!(c.versions(0), (2, None));
}

/// A node that leaves had replicas of this set. The nodes that take them over cannot get their
/// data, and no request needs it. So they do not count as incomplete.
#[test]
fn the_keyspace_of_a_dropped_bucket_leaves_no_vnode_incomplete() {
    let mut c = with_a_dropped_keyspace(4);
    c.submit(0, layout_of(2, 0..3, &[]));
    c.quietly(|c| c.run_for(60 * SECOND));
    assert_eq!(c.versions(0), (2, None));
    let incomplete = [0, 1, 2].map(|at| c.nodes[at].inspect().incomplete_vnodes());
    assert_eq!(incomplete, [0; 3]);
}

/// The bucket is dropped during the final sync, and the new replicas forget its set in a restart.
#[test]
fn the_keyspace_of_a_dropped_bucket_delays_no_final_sync() {
    let mut c = Cluster::at_rest_with_spares(4, 0, no_maintenance());
    c.call_and_wait(
        0,
        bucket("two", BucketAction::Create(properties(|p| p.n = Some(2)))),
    )
    .bucket();
    let is_final_sync =
        |e: &Envelope| e.from == 3 && e.as_maintenance().is_some() && is_exchange(e);
    c.submit(0, layout_of(2, 0..3, &[]));
    c.quietly(|c| c.run_without(8 * SECOND, is_final_sync));
    c.submit(0, bucket("two", BucketAction::Drop));
    c.quietly(|c| c.run_without(SECOND, is_final_sync));
    assert_eq!(c.versions(3), (1, Some(2)));
    (0..3).for_each(|at| c.reboot(at));
    c.quietly(|c| c.run_for(20 * SECOND));
    assert_eq!(c.versions(0), (2, None));
}

/// Whether a message says that node 0 has handed over its data, or that layout 1 is retired.
fn is_over<'a>(current: u64, mut final_sync_done: impl Iterator<Item = &'a NodeSet>) -> bool {
    current >= 2 || final_sync_done.any(|nodes| nodes.contains(&NodeId(0)))
}

/// A node loses its vnodes in layout 2 and gets them back in layout 3. It was cut off meanwhile, so
/// it learns of both at once. Its old data must not count as complete.
#[test]
#[ignore = "slow"]
fn a_vnode_that_left_and_returns_is_incomplete() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    // Node 2 does not hear that node 0 has handed over its data. So it does not know that layout 1
    // is retired.
    let is_layout_update = |e: &Envelope| {
        let is_over_in = |known: &LiveLayouts| {
            let changes = known.changes.iter();
            is_over(known.current.version(), changes.map(|c| &c.final_sync_done))
        };
        let is_over_in_named = |known: &LiveLayoutsSummary| {
            let changes = known.changes.iter();
            is_over(known.current.version, changes.map(|c| &c.final_sync_done))
        };
        let is_over = match &e.message {
            Message::Replica(_, _, ReplicaRequest::Layout(asked)) => match &**asked {
                LayoutRequest::Announce(known) => is_over_in(known),
                LayoutRequest::Summary(known) => is_over_in_named(known),
                _ => false,
            },
            Message::Reply(_, ReplicaReply::Layout(reply)) => match &**reply {
                LayoutReply::State(known) => is_over_in(known),
                LayoutReply::Summary(known) => is_over_in_named(known),
                _ => false,
            },
            _ => false,
        };
        e.to == 2 && is_over
    };
    for (version, members) in [(2, [0, 1, 3]), (3, [0, 1, 2])] {
        c.submit(0, layout_of(version, members, &[]));
        c.quietly(|c| c.run_without(30 * SECOND, is_layout_update));
    }
    assert_eq!(c.versions(0), (2, Some(3)));
    assert_eq!(c.versions(2), (1, Some(2)));
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
    c.quietly(|c| c.run_without(SECOND, is_exchange));
    assert_eq!(c.versions(2), (2, Some(3)));
    assert!(c.nodes[2].inspect().incomplete_vnodes() > 0);
    c.quietly(|c| c.run_for(30 * SECOND));
    assert_eq!(c.versions(2), (3, None));
    assert_eq!(c.nodes[2].inspect().incomplete_vnodes(), 0);
}
