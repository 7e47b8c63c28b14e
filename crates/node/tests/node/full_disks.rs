//! Full disks: a node that starts with one serves reads, and responses name it as the cause. A
//! layout change frees space, or reports why it has stalled.

use std::time::Duration;

use quorate_node::{HostStats, Input};
use quorate_protocol::{
    CLUSTER_BUCKET, ClusterStatus, NodeStatus, QuorumFailureCause, Rejection, RepairRequest,
    Request, Response,
};
use quorate_report::{LayoutProgress, WarningCode};

use crate::harness::*;

#[test]
fn nodes_that_all_start_on_a_full_disk_serve_strict_reads() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put("k", "v").with(w(3)));
    for at in 0..3 {
        c.disconnect(at);
    }
    for at in 0..3 {
        c.disks[at].crash(usize::MAX);
        c.start(at);
        // A storage engine that was opened read-only reports this first.
        c.input(at, Input::DiskFailed("no space left".to_owned()));
    }
    for at in 0..3 {
        c.reconnect(at);
    }
    c.run_for(2 * SECOND);
    assert!(c.nodes.iter().all(|node| node.inspect().is_verified()));
    assert_eq!(c.read(0, get("k").with(r(3))), ["v"]);
    assert_matches!(c.rejected(0, put("k", "w")), Rejection::DiskFailed(_));
}

#[test]
fn a_write_that_needs_a_full_disk_is_rejected_before_it_is_stored() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    c.store(0, put("old", "v").with(w(3)));
    c.set_free_bytes(1, 99);
    c.set_free_bytes(2, 99);

    // The coordinator has not heard of the disks yet.
    let missed = c.call(0, put("early", "v")).timeout();
    assert_eq!(missed.cause(), QuorumFailureCause::DisksFull);
    assert!(missed.may_have_written);

    c.pass(Duration::ZERO);
    c.settle();
    for at in 0..3 {
        assert_matches!(c.rejected(at, put("k", "v")), Rejection::DiskFull { .. });
    }
    assert!((0..3).all(|at| c.record(at, "k").is_empty()));
    for request in [put("k", "v").with(w(1)), delete("old")] {
        c.store(0, request);
    }

    c.set_free_bytes(1, 100);
    c.pass(Duration::ZERO);
    c.settle();
    c.store(0, put("new", "v"));
}

/// Makes a disk nearly full. A layout change may use `usable` bytes of its reserve.
fn fill(c: &mut Cluster, at: usize, usable: u64) {
    let host_stats = HostStats {
        disk_free_bytes: Some(750_000 + usable),
        disk_reserve_bytes: 1_000_000,
        ..HostStats::default()
    };
    c.input(at, Input::HostStats(Box::new(host_stats)));
    c.pass(Duration::ZERO);
    c.settle();
}

/// Three members and three spare nodes. Node 2 is nearly full, and has missed the returned keys.
fn with_one_behind(usable: u64) -> (Cluster, Vec<String>) {
    let mut c = Cluster::at_rest_with_spares(3, 3, no_maintenance());
    fill(&mut c, 2, usable);
    let keys = keys_where(21, |_| true);
    for key in &keys {
        c.store(0, put(key, "v"));
    }
    c.start_exchanges(2, 0);
    c.run_for(SECOND);
    assert_eq!(
        count_on(&c, 2, &keys),
        0,
        "only a layout change uses the reserve"
    );
    (c, keys)
}

fn count_on(c: &Cluster, at: usize, keys: &[String]) -> usize {
    keys.iter()
        .filter(|key| !c.live(at, key).is_empty())
        .count()
}

fn change_to(c: &mut Cluster, version: u64, nodes: &[usize]) {
    c.apply(0, layout_of(version, nodes.iter().copied(), &[]));
    c.run_for(30 * SECOND);
}

#[track_caller]
fn assert_all_replicas_have(c: &mut Cluster, version: u64, keys: &[String]) {
    assert_eq!(c.versions(0), (version, None));
    c.layout = c.nodes[0].layouts().newest().clone();
    for key in keys {
        c.assert_live(c.replicas(key), key, &["v"]);
    }
}

pub(crate) fn progress(c: &mut Cluster, at: usize) -> LayoutProgress {
    let status = c.call_and_wait(at, Request::Status).status();
    progress_with(c, at, &status)
}

fn progress_with(c: &mut Cluster, at: usize, status: &ClusterStatus) -> LayoutProgress {
    let quorate_protocol::Response::Layouts(known) = c.call_and_wait(at, Request::Layouts) else {
        panic!("the node has not responded with its layouts");
    };
    LayoutProgress::new(&known, status)
}

/// Checks that the progress blames this node for this reason.
#[track_caller]
fn assert_waits_for(c: &mut Cluster, node: usize, code: WarningCode) {
    assert_stall(&progress(c, 0), node, code);
}

#[track_caller]
fn assert_stall(progress: &LayoutProgress, node: usize, code: WarningCode) {
    let name = node_spec(node, "").name;
    let stalls = progress.stalls();
    let stall = stalls.iter().find(|stall| stall.nodes.contains(&name));
    assert_eq!(stall.map(|stall| stall.code), Some(code), "{stalls:?}");
}

#[test]
fn a_full_node_that_is_behind_serves_as_a_source_and_leaves() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    c.store_record(2, KEY, &record_with(&[(foreign_dot(1), "a")], &[]));
    fill(&mut c, 2, 100_000);
    for at in [0, 1] {
        c.store_record(at, KEY, &record_with(&[(foreign_dot(3), "b")], &[]));
    }
    // The change waits for node 3, so node 2 has not handed over anything yet.
    c.disconnect(3);
    change_to(&mut c, 2, &[0, 1, 3]);
    c.assert_live([0, 1], KEY, &["a", "b"]);
    assert_eq!(c.live(2, KEY), ["a"], "a vnode that leaves uses no reserve");
    c.reconnect(3);
    c.run_for(30 * SECOND);
    assert_eq!(c.versions(2), (2, None));
    c.assert_live([3], KEY, &["a", "b"]);
}

#[test]
fn a_full_source_that_is_behind_and_has_lost_a_value_does_not_block_a_bootstrap() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    let a = (foreign_dot(1), "a");
    let b = (foreign_dot(3), "b");
    c.store_record(2, KEY, &record_with(&[a], &[]));
    fill(&mut c, 2, 100_000);
    lose_record(&c.disks[2], KEY, true);
    for at in [0, 1] {
        c.store_record(at, KEY, &record_with(&[a, b], &[]));
    }
    // Node 3 gets both values before its first exchange with node 2.
    c.unlink(2, 3);
    change_to(&mut c, 2, &[0, 1, 3]);
    c.link(2, 3);
    c.run_for(30 * SECOND);
    assert_eq!(c.versions(3), (2, None));
    c.assert_live([3], KEY, &["a", "b"]);
}

#[test]
fn remaining_full_nodes_catch_up_using_their_disk_reserve() {
    let (mut c, keys) = with_one_behind(100_000);
    fill(&mut c, 0, 0);
    fill(&mut c, 1, 0);
    change_to(&mut c, 2, &[0, 1, 2, 3, 4, 5]);
    assert_all_replicas_have(&mut c, 2, &keys);
}

/// Rule R4: the node must not count as bootstrapped while it lacks acknowledged writes.
#[test]
fn a_node_whose_backlog_exceeds_its_reserve_is_reported_and_can_leave() {
    let (mut c, keys) = with_one_behind(1);
    change_to(&mut c, 2, &[0, 1, 2, 3]);
    assert_eq!(count_on(&c, 2, &keys), 1);
    fill(&mut c, 2, 0);
    assert_waits_for(&mut c, 2, WarningCode::DiskFull);
    let nodes = progress(&mut c, 0).nodes;
    assert_eq!(
        nodes.iter().map(|n| n.bootstrapped).collect::<Vec<_>>(),
        [true, true, false, true]
    );
    change_to(&mut c, 3, &[0, 1, 3]);
    assert_all_replicas_have(&mut c, 3, &keys);
}

#[test]
fn new_partitions_and_writes_of_clients_do_not_use_the_reserve() {
    let (mut c, keys) = with_one_behind(100_000);
    fill(&mut c, 3, 100_000);
    change_to(&mut c, 2, &[0, 2, 3]);
    assert_eq!(count_on(&c, 3, &keys), 0);
    assert_waits_for(&mut c, 3, WarningCode::DiskFull);
    c.store(0, put("late", "v").with(w(1)));
    assert!(c.live(2, "late").is_empty());
}

#[test]
fn changes_are_staged_while_all_disks_are_nearly_full() {
    let mut c = Cluster::at_rest(3, no_maintenance());
    (0..3).for_each(|at| fill(&mut c, at, 0));
    let staged = put("staged/node-4", "{}")
        .in_bucket(CLUSTER_BUCKET)
        .with(w(3));
    assert_matches!(c.call_as(0, as_admin(), staged), Response::Keys(_));
    assert_matches!(c.rejected(0, put("k", "v")), Rejection::DiskFull { .. });
}

#[test]
fn the_progress_names_the_node_and_the_reason_of_a_stall() {
    let stalls = |code: WarningCode, fault: fn(&mut Cluster)| {
        let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
        c.store(0, put(KEY, "v").with(w(3)));
        fault(&mut c);
        change_to(&mut c, 2, &[0, 1, 3]);
        assert_waits_for(&mut c, 2, code);
    };
    stalls(WarningCode::NodeDown, |c| c.disconnect(2));
    stalls(WarningCode::NodeNotReady, |c| {
        c.input(2, Input::DiskFailed("broken".to_owned()));
    });
    stalls(WarningCode::CorruptRecords, |c| {
        fill(c, 2, 0);
        c.corrupt(2, quorate_storage::Family::Records, KEY);
        c.call_and_wait(2, get(KEY));
        c.store(0, put(KEY, "w"));
    });
}

#[test]
fn the_progress_names_a_broken_link_and_a_recovering_node() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    c.store(0, put(KEY, "v").with(w(3)));
    c.unlink(1, 3);
    change_to(&mut c, 2, &[0, 1, 3]);
    assert_waits_for(&mut c, 1, WarningCode::PeerUnreachable);
    c.disconnect(2);
    c.replace_disk(2);
    fill(&mut c, 2, 0);
    c.reconnect(2);
    c.run_for(5 * SECOND);
    assert_waits_for(&mut c, 2, WarningCode::NodeRecovering);
    // A full node is a source even if its recovery cannot end.
    c.link(1, 3);
    c.run_for(30 * SECOND);
    assert_all_replicas_have(&mut c, 2, &[KEY.to_owned()]);
}

#[test]
fn the_progress_explains_the_faults_that_nodes_report() {
    let mut c = Cluster::at_rest_with_spares(3, 1, no_maintenance());
    c.disconnect(2);
    change_to(&mut c, 2, &[0, 1, 3]);
    let status = c.call_and_wait(0, Request::Status).status();
    let mut says = |node: usize, code: WarningCode, fault: fn(&mut NodeStatus)| {
        let mut status = status.clone();
        fault(&mut status.nodes[1]);
        assert_stall(&progress_with(&mut c, 0, &status), node, code);
    };
    says(2, WarningCode::NodeFailed, |node| {
        node.failed_colocated_nodes
            .insert("n2".into(), "no files".into());
    });
    says(1, WarningCode::NodeUnhealthy, |node| {
        node.unhealthy = vec![(node.id, "it is slow".into())];
    });
    says(1, WarningCode::LayoutOutdated, |node| {
        node.layout_version = 1
    });
    says(1, WarningCode::CleanupPending, |node| {
        (node.layout_version, node.maintenance.pending_cleanup) = (1, 1);
    });
    says(1, WarningCode::RepairPending, |node| {
        node.maintenance.missing_value_checks_active = 1;
    });
}

#[test]
fn a_repair_names_a_full_replica_that_has_stored_nothing() {
    let (mut c, keys) = with_one_behind(0);
    // Node 0 cannot finish its bootstrap, so node 2 responds to it without storing.
    c.disconnect(1);
    change_to(&mut c, 2, &[0, 1, 3]);
    let partition = c.vnode(&keys[0]).partition.0;
    let response = c.call_and_wait(0, Request::Repair(RepairRequest { partition }));
    let Response::Repaired(done) = response else {
        panic!("the repair has not ended: {response:?}");
    };
    assert_eq!(count_on(&c, 2, &keys), 0);
    assert_contains(
        &done.unfinished.join("\n"),
        "repair may be incomplete on n2",
    );
}

#[test]
#[ignore = "slow"]
fn a_recovery_waits_for_a_full_replica_until_it_has_room_or_leaves() {
    let cures: [fn(&mut Cluster); 2] = [|c| fill(c, 2, 1 << 30), |c| change_to(c, 2, &[0, 1, 3])];
    for cure in cures {
        let (mut c, keys) = with_one_behind(0);
        c.disconnect(1);
        c.restart_unclean(1);
        c.reconnect(1);
        c.run_for(30 * SECOND);
        assert!(c.nodes[1].maintenance_status().recovering > 0);
        assert_eq!(c.read(1, get(&keys[0])), ["v"]);
        cure(&mut c);
        c.run_for(60 * SECOND);
        assert_eq!(c.nodes[1].maintenance_status().recovering, 0);
    }
}

/// The changes have delete markers, but no new data.
#[test]
fn full_disks_accept_a_batch_that_adds_no_data() {
    let mut c = Cluster::for_redis(&["here"; 3]);
    let both = |line: &str| batch(&[run("{t}a", line), run("{t}b", line)]).with(w(3));
    c.call(0, both("SET v"));
    (0..3).for_each(|at| c.set_free_bytes(at, 0));
    c.run_for(SECOND);
    assert_matches!(c.call(0, both("DEL")), Response::Keys(_));
}
