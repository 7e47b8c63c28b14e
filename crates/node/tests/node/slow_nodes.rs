//! A latency outlier below the thresholds of `health` is named, and steps aside as a linearizable
//! owner.

use std::time::Duration;

use quorate_node::{Limits, RequestLogConfig};
use quorate_protocol::{
    BucketKind, Condition, MaintenanceRequest, Message, ReplicaRequest, Request,
};
use quorate_report::{Overview, WarningCode};
use quorate_ring::NodeId;

use crate::harness::*;

/// The limits of a real node's probes.
fn limits() -> Limits {
    Limits {
        report_jitter_max: 100 * MS,
        ..no_maintenance()
    }
}

/// Creates a linearizable bucket, and returns the cluster with the primaries of [`KEY`].
fn with_linearizable_bucket(c: Cluster) -> (TimedCluster, [usize; 3]) {
    let mut c = c.with_bucket(linearizable(BucketKind::MultiValue));
    let primaries = c.primaries(KEY);
    c.call_and_wait(0, put(KEY, "v"));
    c.run_for(SECOND);
    (TimedCluster::new(c), primaries)
}

fn cluster(nodes: usize) -> (TimedCluster, [usize; 3]) {
    with_linearizable_bucket(Cluster::at_rest_with_spares(nodes, 0, limits()))
}

fn slow_nodes(t: &TimedCluster) -> Vec<usize> {
    let nodes = 0..t.c.nodes.len();
    nodes
        .filter(|at| t.c.nodes[*at].slowness().is_some())
        .collect()
}

/// Puts [`KEY`] through `entry` ten times per second, without waiting for the responses.
fn run_with_puts(t: &mut TimedCluster, entry: usize, time: Duration) {
    for _ in 0..ms(time) / 100 {
        t.c.submit(entry, put(KEY, "v"));
        t.run_for(100 * MS);
    }
}

/// Checks once per second that exactly these nodes are slow.
#[track_caller]
fn assert_stay_slow(t: &mut TimedCluster, seconds: u32, expected: &[usize]) {
    for second in 0..seconds {
        t.run_for(SECOND);
        assert_eq!(slow_nodes(t), expected, "in second {second}");
    }
}

/// The longest latency of a put of [`KEY`] through any node.
fn worst_latency(t: &mut TimedCluster) -> Duration {
    let latencies = (0..t.hosts.len()).map(|at| t.time(at, put(KEY, "v")));
    latencies.max().unwrap()
}

/// The Rust client sends its puts to the first primary, which is the slow node.
#[test]
fn linearizable_puts_through_any_node_recover_from_slow_syncs_within_15_seconds() {
    for nodes in [3, 5] {
        let (mut t, [owner, second, _]) = cluster(nodes);
        let normal = worst_latency(&mut t);
        t.hosts[owner].sync_time = 300 * MS;
        assert!(t.time(second, put(KEY, "v")) >= 600 * MS);
        run_with_puts(&mut t, second, 10 * SECOND);
        for _ in 0..20 {
            t.run_for(170 * MS);
            let latency = worst_latency(&mut t);
            assert!(latency < 2 * normal, "{latency:?}, normally {normal:?}");
        }
        assert_eq!(slow_nodes(&t), [owner]);
    }
}

#[test]
fn a_slow_node_is_named_but_stays_ready_and_keeps_its_other_ownerships() {
    let mut c = Cluster::at_rest(3, limits());
    let [owner, second, _] = c.primaries(KEY);
    c.run_for(SECOND);
    let mut t = TimedCluster::new(c);
    t.hosts[owner].sync_time = 100 * MS;
    run_with_puts(&mut t, second, 10 * SECOND);

    let mut c = t.c;
    assert_eq!(c.nodes[owner].ready(), Ok(()));
    assert!(c.nodes.iter().all(|node| node.avoided().is_empty()));
    c.submit(second, put(KEY, "v").on_condition(Condition::Absent));
    assert_eq!(c.recipients(is_forwarded), [owner]);
    let status = c.call(second, Request::Status).status();
    let warnings = Overview::new(&status, &c.layout, 0).warnings;
    let mut slow = warnings.iter().filter(|w| w.code == WarningCode::NodeSlow);
    assert_eq!(slow.next().unwrap().nodes, [format!("n{owner}")]);
    assert_eq!(slow.next(), None);
}

#[test]
fn a_node_without_load_stays_aside_until_its_disk_is_fast_again() {
    let (mut t, [owner, second, _]) = cluster(3);
    t.hosts[owner].sync_time = 100 * MS;
    run_with_puts(&mut t, second, 10 * SECOND);
    // This would be too fast to make a node slow.
    t.hosts[owner].sync_time = 35 * MS;
    assert_stay_slow(&mut t, 20, &[owner]);
    t.hosts[owner].sync_time = 2 * MS;
    assert_stay_slow(&mut t, 9, &[owner]);
    t.run_for(8 * SECOND);
    t.c.submit(second, get(KEY));
    assert_eq!(t.c.recipients(is_forwarded), [owner]);
}

#[test]
fn a_process_that_is_paused_most_of_the_time_is_slow_even_if_it_looks_saturated() {
    for (nodes, period_ms, is_saturated) in [(3, 100, true), (5, 100, false), (5, 1_000, true)] {
        let (mut t, [owner, ..]) = cluster(nodes);
        t.hosts[owner].pause_period = Some(period_ms * MS);
        t.hosts[owner].is_saturated = is_saturated;
        let deadline = t.c.now.after(30 * SECOND);
        while slow_nodes(&t).is_empty() {
            assert!(t.c.now < deadline, "{nodes} nodes, period {period_ms} ms");
            t.run_for(SECOND);
        }
        assert_stay_slow(&mut t, 20, &[owner]);
    }
}

/// The other nodes are idle, so their last syncs were fast, and their responses wait for no disk.
#[test]
fn the_replicas_of_a_hot_key_are_no_outliers_if_all_disks_are_slow() {
    for sync_ms in [40, 200] {
        let (mut t, [owner, ..]) = cluster(9);
        for host in &mut t.hosts {
            host.sync_time = sync_ms * MS;
        }
        for _ in 0..12 {
            run_with_puts(&mut t, owner, SECOND);
            assert_eq!(slow_nodes(&t), [0; 0]);
        }
    }
}

#[test]
fn slow_links_and_distant_regions_make_no_outlier() {
    let (mut t, _) = cluster(3);
    t.link_delays.insert((0, 1), 100 * MS);
    assert_stay_slow(&mut t, 13, &[]);
    for host in &mut t.hosts {
        host.delay = 100 * MS;
    }
    assert_stay_slow(&mut t, 13, &[]);

    let mut t = TimedCluster::new(Cluster::at_rest_in(&["eu", "eu", "eu", "us"], limits()));
    t.hosts[3].delay = 150 * MS;
    assert_stay_slow(&mut t, 13, &[]);
}

#[test]
fn an_overloaded_node_is_slow_only_if_its_disk_is() {
    let (mut t, [owner, second, _]) = cluster(3);
    t.hosts[owner].is_saturated = true;
    t.hosts[owner].delay = 100 * MS;
    assert_stay_slow(&mut t, 13, &[]);
    t.hosts[owner].sync_time = 300 * MS;
    run_with_puts(&mut t, second, 10 * SECOND);
    assert_eq!(slow_nodes(&t), [owner]);
}

/// Returns a cluster in which a rebuilding node has asked for a stream, and that request. Its
/// recipient responds late.
fn cluster_with_a_late_stream_source() -> (TimedCluster, Envelope) {
    let mut filled = PopulatedCluster::new(3_000, no_maintenance());
    filled.lose_disk();
    let is_stream =
        |e: &Envelope| matches!(e.as_maintenance(), Some(MaintenanceRequest::Stream(_)));
    while filled.c.in_flight(is_stream) == 0 {
        filled.c.run_without(5 * MS, is_stream);
    }
    let request = filled.c.hold(is_stream).remove(0);
    let mut t = TimedCluster::new(filled.c);
    t.hosts[request.to].delay = 100 * MS;
    (t, request)
}

#[test]
fn a_rebuilding_node_and_its_source_are_not_slow() {
    let (mut t, request) = cluster_with_a_late_stream_source();
    // Repeat the request, so that the stream lasts.
    for _ in 0..7 {
        t.c.wire.push(request.clone());
        assert_stay_slow(&mut t, 2, &[]);
    }
    t.run_for(14 * SECOND);
    assert_eq!(slow_nodes(&t), [request.to]);
}

#[test]
#[ignore = "slow"]
fn a_node_that_declines_streams_is_slow() {
    let (mut t, mut request) = cluster_with_a_late_stream_source();
    if let Message::Replica(_, _, ReplicaRequest::Maintenance(maintenance)) = &mut request.message
        && let MaintenanceRequest::Stream(stream) = &mut **maintenance
    {
        stream.keys_min = u64::MAX;
    }
    for _ in 0..14 {
        t.c.wire.push(request.clone());
        t.run_for(2 * SECOND);
    }
    assert_eq!(slow_nodes(&t), [request.to]);
}

#[test]
fn all_nodes_of_a_machine_with_a_slow_disk_are_slow() {
    let mut t = TimedCluster::new(Cluster::on_machines(&["a", "a", "a", "b", "c"]));
    for host in &mut t.hosts[..3] {
        host.sync_time = 100 * MS;
    }
    for number in 0..100 {
        t.c.submit(3, put(&number.to_string(), "v"));
        t.run_for(100 * MS);
    }
    assert_eq!(slow_nodes(&t), [0, 1, 2]);
}

#[test]
fn a_slow_node_steps_aside_for_requests_from_a_non_member() {
    let (mut t, [owner, second, _]) =
        with_linearizable_bucket(Cluster::at_rest_with_spares(3, 1, limits()));
    let spare = 3;
    t.c.call_and_wait(spare, put(KEY, "v"));
    t.hosts[owner].sync_time = 100 * MS;
    run_with_puts(&mut t, second, 10 * SECOND);
    t.c.log.clear();
    assert!(t.time(spare, put(KEY, "v")) < 50 * MS);
    assert_eq!(t.c.total("OwnershipAcquired"), 0);
}

#[test]
fn a_slow_node_still_votes_and_serves_if_no_other_primary_can() {
    let (mut t, [owner, second, third]) = cluster(5);
    t.hosts[owner].sync_time = 100 * MS;
    run_with_puts(&mut t, second, 10 * SECOND);
    t.run_for(SECOND);

    // Only the slow node reaches both other primaries, so the ownership settles there.
    t.c.unlink(second, third);
    for round in 0..20 {
        if round == 14 {
            t.c.log.clear();
        }
        for at in 0..5 {
            t.time(at, get(KEY));
        }
        t.run_for(SECOND);
    }
    assert_eq!(t.c.total("BallotPrepared"), 0);
    assert_eq!(slow_nodes(&t), [owner]);

    t.c.disconnect(third);
    t.time(second, put(KEY, "v"));
}

fn log_requests_slower_than(c: &mut Cluster, threshold: Duration) {
    for node in &mut c.nodes {
        node.set_request_log(RequestLogConfig {
            slower_than: Some(threshold),
            ..RequestLogConfig::default()
        });
    }
}

#[test]
fn the_slow_log_of_a_linearizable_put_names_the_last_vote_and_no_healthy_replica() {
    let (mut t, [owner, ..]) = cluster(3);
    log_requests_slower_than(&mut t.c, 500 * MS);
    t.hosts[owner].sync_time = 300 * MS;
    t.time(owner, put(KEY, "v"));
    let (_, slow) = &t.c.slow[0];
    assert_eq!(slow.silent, []);
    assert_eq!(slow.replicas.len(), 3);
    assert_eq!(slow.replicas[2], (NodeId(owner as u64), slow.took));
}

#[test]
fn a_linearizable_timeout_counts_the_votes_and_names_the_missing_one() {
    let (t, [owner, ..]) = cluster(3);
    let mut c = t.c;
    log_requests_slower_than(&mut c, 50 * MS);
    let caller = c.submit_within(owner, 450, put(KEY, "v"));
    c.run_without_disk(500 * MS, owner);
    let timeout = c.timeout(caller);
    assert_eq!((timeout.needed, timeout.responded), (3, 2));
    assert_eq!(c.slow[0].1.silent, [NodeId(owner as u64)]);
}

#[test]
fn the_slow_log_does_not_accuse_a_replica_that_is_just_behind_the_quorum() {
    let mut c = Cluster::of(3);
    let [first, second, _] = c.primaries(KEY);
    log_requests_slower_than(&mut c, Duration::ZERO);
    c.submit(first, put(KEY, "v"));
    c.sync(first);
    c.replicate(first, second);
    assert_eq!(c.slow[0].1.silent, []);
}
