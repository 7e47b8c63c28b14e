//! Layout changes: how a layout is chosen, which requests continue during the change, and which
//! changes are rejected.

use std::cell::Cell;

use quorate_node::{Input, Node};
use quorate_protocol::{
    ApplyLayoutRequest, BucketAction, LayoutRequest, MaintenanceReply, MaintenanceRequest, Message,
    Options, Quorum, Rejection, ReplicaReply, Request, Response,
};
use quorate_ring::{Layout, NodeId};
use quorate_storage::Family;
use quorate_storage::memory::MemoryDisk;

use crate::harness::*;

/// The other nodes have just received a change and write it to disk. They do not vote before that
/// is done, so the proposer asks them again.
#[test]
fn a_layout_is_chosen_although_the_disks_of_acceptors_are_busy() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, no_maintenance()).warmed_up();
    c.submit(0, Request::SetThrottle(Some(1 << 20)));
    c.sync(0);
    c.deliver_all(|_| true);
    c.apply(0, layout_of(2, 0..4, &[]));
}

/// Before a node responds to reads, other members have to report what they remember of it. New
/// nodes remember nothing. If their reports were needed as well, the old nodes would stop
/// responding to reads.
#[test]
fn joining_nodes_do_not_stop_reads_on_the_old_nodes() {
    let mut c = Cluster::at_rest_with_spares(5, 6, no_maintenance());
    c.store(0, put(KEY, "v").with(w(2)));
    c.apply(0, layout_of(2, 0..11, &[]));
    assert_eq!(c.versions(0), (1, Some(2)));
    for at in 0..5 {
        assert_eq!(c.read(at, get(KEY).with(r(2))), ["v"]);
        assert_eq!(c.nodes[at].ready(), Ok(()));
    }
    c.run_for(20 * SECOND);
    assert!((0..11).all(|at| c.versions(at) == (2, None)));
}

/// The other nodes do not tell it their clocks before it joins. It needs none to forward requests.
#[test]
fn a_node_that_has_not_joined_is_ready() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    c.set_clocks(0);
    c.quietly(|c| c.run_for(2 * SECOND));
    assert_eq!(c.nodes[5].ready(), Ok(()));
    c.store(5, put(KEY, "v"));
}

/// Records take longer than the joining node waits at first. It learns how long it has to wait.
#[test]
fn a_node_joins_over_a_slow_link() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    c.store_record_on(0..5, KEY, &record_with(&[(foreign_dot(1), "v")], &[]));
    c.apply(0, layout_of(2, 0..6, &[]));
    c.run_with_delay(120 * SECOND, 8 * SECOND, |e| {
        e.to == 5 && matches!(e.as_maintenance_reply(), Some(MaintenanceReply::Records(_)))
    });
    assert!((0..6).all(|at| c.versions(at) == (2, None)));
}

/// A node that bootstraps for the first time has not lost any state.
#[test]
fn a_bootstrapping_node_reports_no_lost_state() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    c.store(0, put(KEY, "v").with(w(2)));
    c.apply(0, layout_of(2, 1..6, &[]));
    assert!((0..6).any(|at| c.nodes[at].inspect().incomplete_vnodes() > 0));
    for (at, node) in c.nodes.iter_mut().enumerate() {
        assert_eq!(node.maintenance_status().recovering, 0, "n{at}");
    }
}

/// The proposer reports success only after the layout is on its own disk and other nodes know it.
#[test]
fn apply_succeeds_only_after_the_layout_is_synced_and_shared() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let caller = c.submit(0, layout_of(2, 0..6, &[]));
    // The proposer's disk syncs its two votes, but not yet the chosen layout.
    for _ in 0..2 {
        c.settle_without_disk(0);
        c.sync(0);
    }
    c.settle_without_disk(0);
    assert_eq!(c.response_to(caller), None);
    assert_eq!(c.versions(0), (1, None));
    assert!((1..5).all(|at| c.versions(at) == (1, Some(2))));
    c.settle();
    assert_eq!(c.response_to(caller), Some(&Response::Applied(2)));
}

/// Gossip only says that a newer layout exists. The node then requests the layout from its peer.
#[test]
fn a_node_requests_a_newer_layout_from_its_peer() {
    let mut c = Cluster::at_rest_with_spares(5, 0, no_maintenance());
    c.disconnected.insert(4);
    let caller = c.submit(0, layout_of(2, 0..4, &[]));
    c.settle();
    c.disconnected.clear();
    assert_eq!(c.response_to(caller), Some(&Response::Applied(2)));
    assert_eq!((c.versions(0), c.versions(4)), ((1, Some(2)), (1, None)));
    c.input(4, Input::NewerLayout(NodeId(0)));
    c.settle();
    assert_eq!(c.versions(4), (1, Some(2)));
}

/// A layout without the regions of a bucket would leave the bucket without replicas, and its data
/// would be deleted.
#[test]
fn a_layout_must_have_replicas_for_every_bucket() {
    let regions = ["here", "here", "here", "there", "there"];
    let mut c = Cluster::at_rest_in(&regions, no_maintenance());
    let there = properties(|p| p.regions = Some(vec!["there".to_owned()]));
    let caller = c.submit(0, bucket("far", BucketAction::Create(there)));
    c.run_for(SECOND);
    assert_matches!(c.response(caller), Response::Bucket(_));

    let why = c
        .call(1, layout_of(2, 0..3, &[]))
        .rejection_message(Rejection::InvalidArgument);
    assert!(why.contains("'far'") && why.contains("region"), "{why}");
    assert!((0..5).all(|at| c.versions(at) == (1, None)));

    // After the bucket is dropped, its region can be removed.

    let caller = c.submit(0, bucket("far", BucketAction::Drop));
    c.run_for(SECOND);
    assert_matches!(c.response(caller), Response::Bucket(_));
    c.apply(1, layout_of(2, 0..3, &[]));
    c.run_for(20 * SECOND);
    assert!((0..3).all(|at| c.versions(at) == (2, None)));
}

#[test]
fn the_only_holders_of_a_write_cannot_be_declared_dead() {
    let mut c = Cluster::at_rest_with_spares(5, 2, no_maintenance());
    let of = |key: &str| c.replicas(key);
    let a = of(KEY)[0];
    let b = of(KEY)[1];
    let asked = (0..5).find(|n| ![a, b].contains(n)).expect("one is left");
    let rest = (0..7).filter(|n| ![a, b].contains(n));
    let response = c.call(asked, layout_of(2, rest, &[a, b]));
    assert_contains(
        &response.rejection_message(Rejection::InvalidArgument),
        "a majority",
    );

    // There are four replicas in two regions. The two replicas of one region may have been a local
    // quorum.
    let regions = ["here", "here", "there", "there", "there", "here"];
    let mut c = Cluster::with_spares(&regions, 5, no_maintenance())
        .comparing_tables()
        .warmed_up();
    let apply = |nodes: &[usize], dead: &[usize]| {
        Request::Apply(Box::new(ApplyLayoutRequest {
            nodes: nodes.iter().map(|i| node_spec(*i, regions[*i])).collect(),
            ..layout(2, [], dead)
        }))
    };
    let response = c.call(2, apply(&[5, 2, 3, 4], &[0, 1]));
    assert_contains(
        &response.rejection_message(Rejection::InvalidArgument),
        "a majority",
    );
    c.apply(2, apply(&[0, 5, 2, 3, 4], &[1]));
}

/// The successors of a leaving node may already have copied its data before the hint reaches it. So
/// the hint must go to them.
#[test]
fn hints_for_a_leaving_node_go_to_the_new_replicas() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let target = c.replicas(KEY)[2];
    let at = c.replicas(KEY)[0];
    c.disconnect(target);
    c.store(at, put(KEY, "v").with(w(3)));
    let keeper = (0..5).find(|n| c.hints(*n) > 0).expect("a hint is kept");
    let rest = (0..6).filter(|n| *n != target);
    c.apply(at, layout_of(2, rest, &[]));
    // The target is still down. The hint goes to the new replicas.
    c.run_for(3 * SECOND);
    assert_eq!(c.hints(keeper), 0);
    assert_eq!(c.event_count(keeper, "HintRerouted"), 1);
    c.reconnect(target);
    c.run_for(20 * SECOND);
    assert!((0..6).all(|at| c.versions(at) == (2, None)));
    assert_eq!(c.read(at, get(KEY).with(r(2))), ["v"]);
}

/// A node that has left the layout still finishes requests that were forwarded to it.
#[test]
fn a_leaving_node_finishes_forwarded_requests() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let at = (0..5).find(|n| !c.replicas(KEY).contains(n)).expect("one");
    let caller = c.submit_within(at, 30_000, put(KEY, "v").with(w(2)));
    let passed = c.wire.iter().find(|e| e.from == at);
    let coordinator = passed.expect("it was passed on").to;
    let is_response = move |e: &Envelope| {
        e.from == coordinator && e.to == at && matches!(e.message, Message::Response(..))
    };
    c.settle_without(is_response);
    let rest = (0..6).filter(|n| *n != coordinator);
    c.submit(at, layout_of(2, rest, &[]));
    c.run_without(20 * SECOND, is_response);
    assert_eq!(c.versions(at), (2, None));
    assert_eq!(c.response_to(caller), None);
    c.settle();
    assert!(c.is_written(caller));
}

/// Dead nodes count for the size of a quorum, but the coordinator does not wait for them.
#[test]
fn a_write_that_needs_dead_nodes_fails_at_once() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let [at, other, dead] = c.primaries(KEY);
    c.disconnect(dead);
    let rest = (0..6).filter(|n| *n != dead);
    c.apply(at, layout_of(2, rest, &[dead]));
    let caller = c.submit(at, put(KEY, "v").with(Options::default().pw(2)));
    c.sync(at);
    c.lose(at, other);
    c.down(at, other);
    assert!(!c.timeout(caller).timed_out);
}

/// If a node with an empty disk started with a later layout that contains it, it would believe that
/// it had finished its bootstrap.
#[test]
fn an_empty_member_does_not_start_with_a_later_layout() {
    let c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let nodes = |n: usize| (0..n).map(|i| node_spec(i, "here")).collect();
    let later = c.layout.next(nodes(6)).expect("a sound layout");
    let start = |i: usize, layout: &Layout| {
        let storage = Box::new(MemoryDisk::new().open());
        Node::new(c.config(i), layout.clone(), storage, [1; 32]).map(|_| ())
    };
    let why = start(5, &later).expect_err("rejected");
    assert_contains(&why, "data directory is empty");
    assert_eq!(start(5, &c.layout), Ok(()));
    assert_eq!(start(0, &c.layout), Ok(()));
}

/// All nodes that had seen a delete may have left. Then the last old node is rolled back to a copy
/// with the deleted value. The new nodes know the delete only from their bootstrap.
#[test]
fn a_value_that_former_members_deleted_does_not_come_back() {
    let mut c = Cluster::at_rest_with_spares(3, 2, with_gc());
    c.store(0, put(KEY, "v").with(w(3)));
    let copy = c.disks[0].copy();
    let seen = c.call(0, get(KEY).with(r(3))).context();
    c.change(1, delete(KEY).with_context(&seen).with(w(3)));
    c.quietly(|c| c.run_for(10 * SECOND));
    assert!(
        (0..3).all(|at| c.record(at, KEY).is_empty()),
        "it is collected"
    );
    for (version, nodes) in [(2, [0, 1, 3]), (3, [0, 3, 4])] {
        c.submit(0, layout_of(version, nodes, &[]));
        c.quietly(|c| c.run_for(30 * SECOND));
        assert_eq!(c.versions(0), (version, None));
    }
    c.roll_back(0, copy);
    assert_eq!(c.record(0, KEY).live().len(), 1);
    c.reconnect(0);
    c.quietly(|c| c.run_for(30 * SECOND));
    assert_eq!(c.versions(0), (3, None));
    for at in [0, 3, 4] {
        assert_eq!(c.read(at, get(KEY).with(r(2))), [""; 0], "at {at}");
        assert_eq!(c.nodes[at].inspect().incomplete_vnodes(), 0);
    }
}

/// A node cleans up data that it no longer owns, even if parts of it are corrupt. Regression test
/// for seed 6510100, in which the tombstone marks after a corrupt row were never deleted.
#[test]
fn a_corrupt_row_does_not_stop_the_cleanup_of_a_vnode() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    for i in 0..20 {
        c.store(0, put(&format!("k{i}"), "v").with(w(2)));
    }
    c.apply(0, layout_of(2, [0, 1, 2, 3, 5], &[]));
    let families = [Family::Trees, Family::Vnodes, Family::Records];
    let left = |c: &Cluster| families.map(|family| c.disks[4].keys(family).len());
    assert!(left(&c).iter().all(|rows| *rows > 0));
    for _ in 0..40 {
        for row in c.disks[4].keys(Family::Trees) {
            c.disks[4].corrupt(Family::Trees, &row);
        }
        c.run_for(SECOND / 2);
    }
    assert_eq!(c.versions(0), (2, None));
    assert_eq!(left(&c), [0, 0, 0]);
}

/// A leaving node may delete accepted data when the old layout is retired, before it learns that a
/// later layout contains it again. So it must reject writes that name a layout which it does not
/// know. Found by the model of layout changes (`LeaversTakeAll`).
#[test]
fn a_leaving_node_rejects_writes_of_an_unknown_layout() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let one = c.replicas(KEY)[0];
    let rest: Vec<usize> = (0..6).filter(|n| *n != one).collect();
    c.apply(rest[0], layout_of(2, rest.clone(), &[]));
    assert_eq!(c.versions(one), (1, Some(2)));
    let tells = |e: &Envelope| e.to == one && e.as_layout_request().is_some();
    let caller = c.submit(rest[0], layout_of(3, 0..5, &[]));
    c.settle_without(tells);
    assert_eq!(c.response_to(caller), Some(&Response::Applied(3)));
    assert_eq!(
        (c.versions(one), c.versions(rest[0])),
        ((1, Some(2)), (1, Some(3)))
    );
    let write = c.submit(rest[0], put(KEY, "v").with(w(3)));
    c.settle_without(tells);
    assert!(c.record(one, KEY).is_empty());
    c.settle();
    assert!(c.is_written(write));
    assert_eq!(c.live(one, KEY), ["v"]);
}

/// One operator succeeds, and the other receives an error. The chosen layout is not a mixture of
/// both.
#[test]
fn two_operators_apply_different_layouts() {
    let mut c = Cluster::at_rest_with_spares(5, 2, no_maintenance());
    let five = c.submit(0, layout_of(2, 0..6, &[]));
    // The second operator proposes before any node has accepted the first proposal.
    c.settle_without(|e| matches!(e.as_layout_request(), Some(LayoutRequest::Accept(..))));
    let six = c.submit(4, layout_of(2, [0, 1, 2, 3, 4, 6], &[]));
    c.settle();
    let accepted = [five, six].map(|caller| match c.response_to(caller) {
        Some(Response::Applied(2)) => true,
        Some(Response::Rejected(why)) if why.to_string().contains("concurrently") => false,
        other => panic!("client {} was told {other:?}", caller.0),
    });
    assert_ne!(accepted[0], accepted[1]);
    c.run_for(20 * SECOND);
    let (joined, not) = if accepted[0] { (5, 6) } else { (6, 5) };
    for at in 0..7 {
        assert_eq!(c.versions(at), (2, None));
        let layout = &c.nodes[at].layouts().current;
        assert!(layout.node(NodeId(joined)).is_some() && layout.node(NodeId(not)).is_none());
    }
}

/// A coordinator was disconnected during two layout changes. The other nodes reject its first
/// messages. It receives the new layout and retries.
#[test]
fn a_coordinator_two_layouts_behind_misses_nothing() {
    let mut c = Cluster::at_rest_with_spares(5, 3, no_maintenance());
    let behind = c.replicas(KEY)[0];
    let others: Vec<usize> = (0..8).filter(|n| *n != behind).collect();
    for at in &others {
        c.unlink(*at, behind);
    }
    for (version, nodes) in [(2, [1, 2, 3, 4, 5, 6]), (3, [2, 3, 4, 5, 6, 7])] {
        let members = others.iter().copied().filter(|n| nodes.contains(n)).take(5);
        let dead: &[usize] = if version == 2 { &[behind] } else { &[] };
        c.apply(others[2], layout_of(version, members, dead));
        c.run_for(20 * SECOND);
    }
    c.store(others[0], put(KEY, "v").with(w(2)));
    assert_eq!(c.versions(behind), (1, None));
    for at in &others {
        c.link(*at, behind);
    }
    let read = c.submit(behind, get(KEY).with(r(2)));
    let write = c.submit(behind, put(KEY, "w").with_empty_context().with(w(2)));
    c.settle();
    assert_eq!(c.returned_values(read), ["v"]);
    assert!(c.is_written(write));
    assert_eq!(c.read(others[0], get(KEY).with(r(2))), ["v", "w"]);
}

/// The coordinator stored the write while it was a replica, and leaves the layout before the write
/// is finished. Its own acknowledgement still counts, and its response contains the value.
#[test]
fn a_coordinator_that_leaves_during_a_write_returns_the_value() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let one = c.replicas(KEY)[0];
    let write = c.submit_within(one, 60_000, put(KEY, "v").with(w(2).return_body()));
    let is_held = |e: &Envelope| e.from == one && is_merge(e);
    c.settle_without(is_held);
    let rest: Vec<usize> = (0..6).filter(|n| *n != one).collect();
    let asked = c.submit(rest[0], layout_of(2, rest.iter().copied(), &[]));
    c.settle_without(is_held);
    assert_eq!(c.response_to(asked), Some(&Response::Applied(2)));
    c.run_without(20 * SECOND, is_held);
    assert_eq!((c.versions(one), c.response_to(write)), ((2, None), None));
    c.settle();
    assert_eq!(c.returned_values(write), ["v"]);
}

/// A write waits for its last replica. Meanwhile another client has read and replaced the value,
/// and the tombstone was purged. Then a node joins, and the coordinator sends it the waiting write
/// (seed 7000046). It must not send the old value, whether its record of the key is intact or
/// corrupt.
#[test]
fn a_waiting_write_restores_no_old_value_on_a_joining_node() {
    for is_corrupt in [false, true] {
        let mut c = Cluster::at_rest_with_spares(3, 1, purging_overwrites(with_gc()));
        c.submit_within(2, 120_000, put(KEY, "old").with(w(3).pw(Quorum::All)));
        let is_held = |e: &Envelope| {
            let is_reply = matches!(e.message, Message::Reply(_, ReplicaReply::Merged { .. }));
            e.has_endpoints(1, 2) && is_reply
        };
        c.settle_without(is_held);
        let read = c.submit(0, get(KEY).with(r(2)));
        c.settle_without(is_held);
        assert_eq!(c.returned_values(read), ["old"]);
        let seen = c.response(read).context();
        c.submit(0, put(KEY, "new").with_context(&seen).with(w(2)));
        c.quietly(|c| c.run_without(20 * SECOND, is_held));
        assert!((0..3).all(|at| c.record(at, KEY).tombstones().is_empty()));
        for row in c.disks[2].keys(Family::Records) {
            assert!(!is_corrupt || c.disks[2].corrupt(Family::Records, &row));
        }
        let asked = c.submit(0, layout_of(2, [0, 2, 3], &[]));
        c.run_without(5 * SECOND, |e| is_held(e) || is_exchange(e));
        assert_eq!(c.response_to(asked), Some(&Response::Applied(2)));
        assert!(c.record(3, KEY).is_empty());
        c.quietly(|c| c.run_without(20 * SECOND, is_held));
        for at in [0, 2, 3] {
            assert_eq!(c.live(at, KEY), ["new"], "at {at}, corrupt: {is_corrupt}");
        }
    }
}

/// A joining node fetches the data itself. If every replica sent it the whole vnode, it would
/// receive four times as much as it needs.
#[test]
fn replicas_send_no_unrequested_records_to_a_joining_node() {
    let mut c = Cluster::with_spares(&["here"; 4], 3, with_gc()).comparing_tables();
    let keys: Vec<String> = (0..40).map(|i| format!("k{i}")).collect();
    for key in &keys {
        c.store(0, put(key, "v").with(w(3)));
    }
    let sent = Cell::new(0);
    let asked_for = Cell::new(0);
    let count = |e: &Envelope| {
        if let Some(MaintenanceRequest::Reconcile(_) | MaintenanceRequest::Stream(_)) =
            e.as_maintenance()
        {
            let which = if e.to == 3 { &sent } else { &asked_for };
            which.set(which.get() + 1);
        }
        false
    };
    c.submit(0, layout_of(2, 0..4, &[]));
    c.quietly(|c| c.run_without(20 * SECOND, count));
    assert_eq!(c.versions(3), (2, None));
    let held = keys.iter().filter(|key| c.live(3, key) == ["v"]).count();
    assert!(held > 20 && asked_for.get() > 0, "{held} keys");
    assert_eq!(sent.get(), 0);
}

/// A majority has chosen a layout, sent it to a joining node, and failed permanently. The remaining
/// old node must not choose another layout with the same version (seed 8305902 of the profile
/// `changes`).
#[test]
fn a_survivor_learns_of_a_chosen_layout_from_a_joining_node() {
    let mut c = Cluster::at_rest_with_spares(3, 1, with_gc());
    c.disconnect(0);
    c.submit(1, layout_of(2, 0..4, &[]));
    c.quietly(|c| c.run_for(SECOND));
    assert_eq!(c.versions(3), (1, Some(2)));
    c.disconnect(1);
    c.disconnect(2);
    c.reconnect(0);
    let tells = |e: &Envelope| {
        let asked = e.as_layout_request();
        matches!(
            asked,
            Some(LayoutRequest::Summary(_) | LayoutRequest::Announce(_))
        )
    };
    let asked = c.submit(0, layout_of(2, [0, 3], &[1, 2]).accepting_loss());
    c.settle_without(tells);
    assert!(!matches!(c.response_to(asked), Some(Response::Applied(_))));
    c.quietly(|c| c.run_for(SECOND));
    let known = [0, 3].map(|at| c.nodes[at].layouts().newest().clone());
    assert_eq!(known[0], known[1]);
    assert_eq!(known[0].nodes().len(), 4);
}

/// A node was to join, but a later layout without it was chosen before its bootstrap was finished.
/// It may receive old values from a node that was rolled back, and must not vote on them (seed
/// 8425688 of the profile `changes`).
#[test]
fn a_node_that_never_finished_its_bootstrap_abstains() {
    let mut c = Cluster::at_rest_with_spares(3, 1, with_gc());
    let keys: Vec<String> = (0..10).map(|i| format!("k{i}")).collect();
    for key in &keys {
        c.store(0, put(key, "v").with(w(3)));
    }
    let copy = c.disks[1].copy();
    for key in &keys {
        c.store(0, delete(key).with(w(3).r(3)));
    }
    c.quietly(|c| c.run_for(20 * SECOND));
    assert!(
        keys.iter()
            .all(|key| (0..3).all(|at| c.record(at, key).is_empty()))
    );
    let is_of = |e: &Envelope, nodes: [usize; 2]| {
        is_exchange(e) && nodes.contains(&e.from) && nodes.contains(&e.to)
    };
    let of_three = |e: &Envelope| is_exchange(e) && e.involves(3);
    for (version, members) in [(2, 0..4), (3, 0..3)] {
        c.submit(0, layout_of(version, members, &[]));
        c.quietly(|c| c.run_without(3 * SECOND, of_three));
    }
    assert_eq!(c.versions(3), (1, Some(3)));
    c.roll_back(1, copy);
    c.reconnect(1);
    // The node that was rolled back first exchanges with the one that never finished its bootstrap.
    c.quietly(|c| c.run_without(4 * SECOND, |e| is_exchange(e) && !is_of(e, [1, 3])));
    c.quietly(|c| c.run_for(60 * SECOND));
    for key in &keys {
        assert_eq!(c.read(0, get(key).with(r(3))), [""; 0], "{key}");
    }
}

/// Other replicas do not start exchanges with bootstrapping nodes. A replica that recovers lost
/// state is an exception. Otherwise it could not respond to reads before the change is complete.
#[test]
fn lost_state_is_recovered_while_a_layout_change_is_paused() {
    let mut c = Cluster::at_rest_with_spares(3, 1, with_gc());
    for i in 0..10 {
        c.store(0, put(&format!("k{i}"), "v").with(w(3)));
    }
    c.submit(0, Request::SetThrottle(Some(0)));
    c.settle();
    c.submit(0, layout_of(2, [0, 1, 3], &[]));
    c.quietly(|c| c.run_for(3 * SECOND));
    assert_eq!(c.versions(0), (1, Some(2)));
    for at in [0, 1] {
        c.disconnect(at);
        c.restart_unclean(at);
        c.reconnect(at);
        c.quietly(|c| c.run_for(2 * SECOND));
    }
    c.quietly(|c| c.run_for(60 * SECOND));
    assert_eq!(c.versions(0), (1, Some(2)), "it is paused still");
    assert_eq!(
        [0, 1].map(|at| c.nodes[at].inspect().incomplete_vnodes()),
        [0, 0]
    );
}
