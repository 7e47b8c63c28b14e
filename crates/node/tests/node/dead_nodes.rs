//! Nodes that are permanently lost: during a layout change, or so many that no majority is left.

use quorate_protocol::{ChangeBlocker, MaintenanceRequest, Message, Rejection, Response};
use quorate_ring::NodeId;

use crate::harness::*;

fn all_know(c: &Cluster, nodes: &[usize], current: u64, next: Option<u64>) -> bool {
    nodes.iter().all(|at| c.versions(*at) == (current, next))
}

fn add(c: &mut Cluster, at: usize, key: &str, value: &str) {
    c.store(at, put(key, value).with_empty_context().with(w(2)));
}

/// The result of a strict read, which must be the same from each of these coordinators.
fn read_values(c: &mut Cluster, nodes: &[usize], key: &str) -> Vec<String> {
    let read = |at: &usize| sorted(c.read(*at, get(key).with(r(2))));
    let mut all: Vec<_> = nodes.iter().map(read).collect();
    all.dedup();
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

/// The lost node was to leave. The new replicas were to bootstrap from it as well.
#[test]
fn a_leaving_node_dies_during_the_layout_change() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let leaver = c.replicas(KEY)[0];
    let rest: Vec<usize> = (0..6).filter(|n| *n != leaver).collect();
    add(&mut c, rest[0], KEY, "v");
    c.apply(rest[0], layout_of(2, rest.clone(), &[]));
    c.disconnect(leaver);
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &rest, 1, Some(2)), "it waits");
    c.apply(rest[1], layout_of(3, rest.clone(), &[leaver]));
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &rest, 3, None));
    assert_eq!(read_values(&mut c, &rest, KEY), ["v"]);

    // The dead node returns. It learns of the new layout and deletes its data.
    c.reconnect(leaver);
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(leaver), (3, None));
    assert!(c.has_no_record(leaver, KEY));
    assert_eq!(read_values(&mut c, &[leaver], KEY), ["v"]);
}

/// The final sync waits until the new replicas have recovered. So their recovery must not wait
/// until the old layout, with its dead replica, has retired.
#[test]
fn new_replicas_lose_state_during_a_final_sync_beside_a_dead_node() {
    let mut c = Cluster::at_rest_with_spares(3, 2, purging_overwrites(no_maintenance()));
    let dead = 0;
    let leaver = 1;
    let new = [2, 3, 4];
    add(&mut c, leaver, KEY, "old");
    c.store(leaver, put(KEY, "new").with(w(3)));
    c.disconnect(dead);
    c.apply(leaver, layout_of(2, new, &[dead]));
    c.run_without(20 * SECOND, |e| {
        matches!(
            e.as_maintenance(),
            Some(MaintenanceRequest::ConfirmTombstones(_))
        )
    });
    assert!(all_know(&c, &new, 1, Some(2)), "the final sync waits");
    c.wire.clear();
    for node in [2, 3] {
        c.restart_unclean(node);
    }
    for node in [2, 3] {
        for other in (1..5).filter(|other| *other != node) {
            c.unlink(node, other);
            c.link(node, other);
        }
    }
    c.run_for(30 * SECOND);
    assert!(all_know(&c, &new, 2, None));
    assert_eq!(read_values(&mut c, &new, KEY), ["new"]);
}

/// The change continues without the lost node. If that returns, it learns that it is no longer a
/// member, and may join again.
#[test]
fn a_joining_node_dies_during_the_layout_change_and_returns() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    let all = [0, 1, 2, 3];
    let others = [0, 1, 2];
    let keys: Vec<String> = (0..20).map(|i| format!("key-{i}")).collect();
    for key in &keys {
        add(&mut c, 0, key, "v");
    }
    c.apply(0, layout_of(2, all, &[]));
    c.run_without(SECOND, is_exchange);
    c.disconnect(3);
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &others, 1, Some(2)), "it waits");
    c.apply(1, layout_of(3, others, &[3]));
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &others, 3, None));
    for key in &keys {
        add(&mut c, 2, key, "w");
        assert_eq!(read_values(&mut c, &others, key), ["v", "w"]);
    }

    c.reconnect(3);
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(3), (3, None), "n3 learns of it");
    assert!(keys.iter().all(|key| c.has_no_record(3, key)));
    c.apply(2, layout_of(4, all, &[]));
    c.run_for(30 * SECOND);
    assert!(all_know(&c, &all, 4, None));
    for key in &keys {
        assert_eq!(read_values(&mut c, &all, key), ["v", "w"]);
        let is_replica = !c.has_no_record(3, key);
        assert!(!is_replica || c.live(3, key).len() == 2);
    }
}

/// An operator can correct a change before it is complete. The nodes that were to join do not join,
/// and others do.
#[test]
fn a_layout_change_replaces_the_one_in_progress() {
    let mut c = Cluster::at_rest_with_spares(3, 4, no_maintenance());
    let keys: Vec<String> = (0..20).map(|i| format!("key-{i}")).collect();
    for key in &keys {
        add(&mut c, 0, key, "v");
    }
    c.apply(0, layout_of(2, [0, 3, 4], &[]));
    c.run_without(SECOND, |e| is_exchange(e) && !e.involves(3));
    for key in &keys {
        add(&mut c, 1, key, "w");
    }
    c.apply(3, layout_of(3, [0, 1, 5, 6], &[]));
    let all: Vec<usize> = (0..7).collect();
    assert!(all_know(&c, &all, 1, Some(3)));
    for key in &keys {
        assert_eq!(read_values(&mut c, &all, key), ["v", "w"]);
        add(&mut c, 4, key, "x");
        assert_eq!(read_values(&mut c, &all, key), ["v", "w", "x"]);
    }
    c.run_for(30 * SECOND);
    assert!(all_know(&c, &all, 3, None));
    for key in &keys {
        assert!([2, 3, 4].iter().all(|at| c.has_no_record(*at, key)));
        assert_eq!(read_values(&mut c, &all, key), ["v", "w", "x"]);
    }
}

/// Hints for the leaving nodes may have gone to their successors. If the old nodes stay after all,
/// they must fetch this data before the successors delete it.
#[test]
fn a_reverted_layout_change_waits_for_data_of_the_new_nodes() {
    let mut c = Cluster::at_rest_with_spares(3, 3, no_maintenance());
    let old = [0, 1, 2];
    let new = [3, 4, 5];
    c.apply(0, layout_of(2, new, &[]));
    c.run_without(SECOND, is_exchange);
    add(&mut c, 0, KEY, "v");
    c.apply(0, layout_of(3, old, &[]));
    let is_across = |e: &Envelope| is_exchange(e) && old.contains(&e.from) != old.contains(&e.to);
    c.run_without(10 * SECOND, is_across);
    assert!(all_know(&c, &old, 1, Some(3)));
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &old, 3, None));
    assert_eq!(read_values(&mut c, &old, KEY), ["v"]);
}

/// The lost node is in both layouts, and is the last one that the change waits for.
#[test]
fn a_remaining_node_dies_after_all_others_have_bootstrapped() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let all = [0, 1, 2, 3, 4, 5];
    add(&mut c, 0, KEY, "v");
    c.apply(0, layout_of(2, all, &[]));
    let one = c.replicas(KEY)[1];
    let others: Vec<usize> = (0..6).filter(|n| *n != one).collect();
    // All others have the data of this node, but it is not bootstrapped itself.
    c.run_without(10 * SECOND, |e| {
        e.from == one && is_exchange(e) && matches!(e.message, Message::Replica(..))
    });
    let change = c.nodes[others[0]].layouts().change().cloned();
    let bootstrapped = change.expect("it is under way").bootstrapped;
    assert!(
        others
            .iter()
            .all(|n| bootstrapped.contains(&NodeId(*n as u64)))
    );
    assert!(!bootstrapped.contains(&NodeId(one as u64)));
    c.disconnect(one);
    c.apply(others[2], layout_of(3, others.clone(), &[one]));
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &others, 3, None));
    assert_eq!(read_values(&mut c, &others, KEY), ["v"]);
    c.reconnect(one);
    c.run_for(30 * SECOND);
    assert_eq!(c.versions(one), (3, None));
    assert_eq!(read_values(&mut c, &all, KEY), ["v"]);
}

/// The same rules apply to nodes that are declared dead during a change. All nodes that were
/// declared dead since the last complete layout count together.
#[test]
fn the_only_holders_of_a_write_cannot_be_declared_dead_in_turn() {
    let mut c = Cluster::at_rest_with_spares(5, 2, no_maintenance());
    let [a, b, _] = c.primaries(KEY);
    let asked = (0..5).find(|n| ![a, b].contains(n)).expect("one is left");
    let without = |gone: &[usize]| -> Vec<usize> { (0..7).filter(|n| !gone.contains(n)).collect() };
    c.apply(asked, layout_of(2, without(&[a]), &[a]));
    for (version, nodes, dead, reason) in [
        (
            3,
            without(&[a, b]),
            vec![b],
            "a majority of replicas is lost",
        ),
        (3, without(&[a, asked]), vec![asked], "node is running"),
        (3, without(&[a]), vec![9], "not in the layout"),
        (3, without(&[a]), vec![b], "cannot be in the new layout"),
        (3, without(&[]), vec![], "cannot be in the new layout"),
        (2, without(&[a]), vec![], "version conflict"),
    ] {
        let rejection = c.rejected(asked, layout_of(version, nodes, &dead));
        assert!(
            rejection.is_invalid_argument() || rejection.is_conflict(),
            "{rejection:?}"
        );
        assert_contains(&rejection, reason);
    }
    assert!(all_know(&c, &[asked], 1, Some(2)));
}

/// All nodes of the new layout are lost. The old nodes hold all data until the change is complete.
/// So they can continue after an operator has declared the new ones dead.
#[test]
fn all_new_nodes_die_during_the_layout_change() {
    let mut c = Cluster::at_rest_with_spares(3, 3, no_maintenance());
    let old = [0, 1, 2];
    add(&mut c, 0, KEY, "v");
    c.apply(0, layout_of(2, [3, 4, 5], &[]));
    c.run_without(SECOND, is_exchange);
    (3..6).for_each(|node| c.disconnect(node));
    let rejection = c.rejected(0, layout_of(3, old, &[3, 4, 5]));
    assert_matches!(
        &rejection,
        Rejection::ChangeBlocked(b) if b.blocker == ChangeBlocker::DataLoss
    );
    assert_eq!(read_values(&mut c, &old, KEY), ["v"]);
    c.apply(0, layout_of(3, old, &[3, 4, 5]).accepting_loss());
    add(&mut c, 1, KEY, "w");
    assert_eq!(read_values(&mut c, &old, KEY), ["v", "w"]);
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &old, 3, None));
    assert_eq!(read_values(&mut c, &old, KEY), ["v", "w"]);
}

/// Two of three nodes are lost. The last one chooses a layout alone if the operator accepts the
/// loss of data. It passes its data on to the new nodes.
#[test]
fn the_last_of_three_nodes_continues_with_two_new_ones() {
    let mut c = Cluster::at_rest_with_spares(3, 2, no_maintenance());
    add(&mut c, 0, KEY, "v");
    c.quietly(|c| c.run_for(SECOND));
    (1..3).for_each(|node| c.disconnect(node));
    // This also works if the node has restarted since, and no other node has confirmed that its
    // state is complete.
    c.disks[0].crash(usize::MAX);
    c.start(0);
    for node in [3, 4] {
        c.link(0, node);
    }
    let rejection = c.rejected(0, layout_of(2, [0, 3, 4], &[1, 2]));
    assert_matches!(
        &rejection,
        Rejection::ChangeBlocked(b) if b.blocker == ChangeBlocker::DataLoss
    );
    assert_contains(&rejection, "a majority of replicas is lost");
    c.apply(0, layout_of(2, [0, 3, 4], &[1, 2]).accepting_loss());
    // Writes succeed at once, because the old layout has no other living node.
    add(&mut c, 0, "new", "w");
    assert_eq!(read_values(&mut c, &[0], "new"), ["w"]);
    c.run_for(20 * SECOND);
    let all = [0, 3, 4];
    assert!(all_know(&c, &all, 2, None));
    assert_eq!(read_values(&mut c, &all, KEY), ["v"]);
    assert_eq!(read_values(&mut c, &all, "new"), ["w"]);

    // A dead node is started again by mistake. It learns that it has left.
    c.reconnect(1);
    c.run_for(20 * SECOND);
    assert_eq!(c.versions(1), (2, None));
    assert!(c.has_no_record(1, KEY));
    assert_eq!(read_values(&mut c, &[0, 1, 3, 4], KEY), ["v"]);
}

/// Some partitions have lost all replicas. Requests do not wait for them, and new writes can be
/// read at once.
#[test]
fn a_partition_without_living_replicas_starts_empty() {
    let mut c = Cluster::at_rest_with_spares(5, 1, no_maintenance());
    let dead = c.replicas(KEY);
    let rest: Vec<usize> = (0..6).filter(|n| !dead.contains(n)).collect();
    add(&mut c, rest[0], KEY, "v");
    dead.iter().for_each(|node| c.disconnect(*node));
    c.apply(rest[0], layout_of(2, rest.clone(), &dead).accepting_loss());
    // This also works before the other nodes are bootstrapped.
    c.run_without(SECOND, is_exchange);
    assert!(all_know(&c, &rest, 1, Some(2)));
    assert_eq!(read_values(&mut c, &rest, KEY), [""; 0]);
    add(&mut c, rest[1], KEY, "w");
    assert_eq!(read_values(&mut c, &rest, KEY), ["w"]);
    c.run_for(20 * SECOND);
    assert!(all_know(&c, &rest, 2, None));
    assert_eq!(read_values(&mut c, &rest, KEY), ["w"]);
}

/// Two nodes that were declared dead are alive and have chosen another layout. Neither side merges
/// data from the other, and both report the conflict.
#[test]
fn nodes_wrongly_declared_dead_have_chosen_another_layout() {
    let mut c = Cluster::at_rest_with_spares(3, 4, no_maintenance());
    add(&mut c, 0, KEY, "v");
    let sides = [[0, 3, 4], [1, 2, 5]];
    let is_across = move |a: usize, b: usize| sides[0].contains(&a) != sides[0].contains(&b);
    for a in 0..6 {
        for b in (0..6).filter(|b| is_across(a, *b)) {
            c.down(a, b);
        }
    }
    let caller = c.submit(1, layout_of(2, sides[1], &[0]));
    c.settle_without(|e| is_across(e.from, e.to));
    assert_eq!(c.response_to(caller), Some(&Response::Applied(2)));
    let caller = c.submit(0, layout_of(2, sides[0], &[1, 2]).accepting_loss());
    c.settle_without(|e| is_across(e.from, e.to));
    assert_eq!(c.response_to(caller), Some(&Response::Applied(2)));
    c.run_without(20 * SECOND, |e| is_across(e.from, e.to));
    for a in 0..6 {
        for b in (0..6).filter(|b| is_across(a, *b)) {
            c.up(a, b);
        }
    }
    c.run_for(5 * SECOND);
    for side in sides {
        let layout = c.nodes[side[0]].layouts().current.clone();
        let nodes: Vec<usize> = layout.nodes().iter().map(|n| n.id.0 as usize).collect();
        assert_eq!(nodes, side);
        assert!(
            side.iter()
                .any(|at| c.event_count(*at, "LayoutConflictDetected") > 0)
        );
    }
}
