//! Replication lag between two regions.

use std::time::Duration;

use quorate_node::{HostStats, Input, PeerLink};
use quorate_protocol::{BacklogTrend, BucketAction, RegionLink};
use quorate_ring::NodeId;

use crate::harness::*;

/// The status of the link to `us`, as reported by a node in `eu`.
fn link(c: &mut Cluster, at: usize) -> RegionLink {
    // The report refers to the time of the node's last input.
    c.input(at, Input::Wake);
    let links = c.nodes[at].region_links();
    assert_eq!(links.len(), 1);
    let link = links.into_iter().next().expect("there is one");
    assert_eq!((&*link.from, &*link.to), ("eu", "us"));
    link
}

/// Writes some keys in `eu`, one after another.
fn write(d: &mut WanCluster, keys: &[String]) {
    for (at, key) in keys.iter().enumerate() {
        let caller = d.c.submit(at % 3, put(key, "v"));
        d.drive(SECOND, FAR, |c| c.response_to(caller).is_some());
        assert!(d.c.is_written(caller));
    }
}

fn has_all(c: &Cluster, keys: &[String]) -> bool {
    let has = |at: usize, key: &String| c.nodes[at].inspect().stored(BUCKET, key).is_some();
    keys.iter().all(|key| (3..6).all(|at| has(at, key)))
}

fn keys(name: &str) -> Vec<String> {
    (0..60).map(|i| format!("{name}-{i}")).collect()
}

#[test]
#[ignore = "slow"]
fn the_lag_grows_until_a_disconnected_region_has_caught_up() {
    let mut d = WanCluster::new();
    let links = (3..6).map(|us| {
        let link = PeerLink {
            round_trip: 2 * FAR,
            bytes_per_second: 100,
            ..PeerLink::default()
        };
        (NodeId(us), link)
    });
    let host_stats = HostStats {
        links: links.collect(),
        ..HostStats::default()
    };
    for eu in 0..3 {
        d.c.input(eu, Input::HostStats(Box::new(host_stats.clone())));
        // No value has been written yet.
        let link = link(&mut d.c, eu);
        assert_eq!(link.lag_ms, 75);
        assert_eq!((link.round_trip_us, link.bytes_per_second), (150_000, 300));
    }

    let before = keys("before");
    write(&mut d, &before);
    d.drive(10 * SECOND, FAR, |c| has_all(c, &before));
    for eu in 0..3 {
        let link = link(&mut d.c, eu);
        assert!((70..100).contains(&link.lag_ms), "{link:?}");
        assert_eq!(link.unreachable_s, None);
    }

    let both = || (0..3).flat_map(|eu| (3..6).map(move |us| (eu, us)));
    for (eu, us) in both() {
        d.c.down(eu, us);
        d.c.down(us, eu);
    }
    let cut_at = d.c.now;
    let during = keys("during");
    write(&mut d, &during);
    d.drive(20 * SECOND, FAR, |c| c.now.since(cut_at) >= 10 * SECOND);
    for eu in 0..3 {
        let link = link(&mut d.c, eu);
        assert!((10_000..10_100).contains(&link.lag_ms), "{link:?}");
        assert_eq!((link.unreachable_s, link.round_trip_us), (Some(10), 0));
    }

    for (eu, us) in both() {
        d.c.up(eu, us);
        d.c.up(us, eu);
    }
    assert_eq!(link(&mut d.c, 0).unreachable_s, None);
    let took = d.drive(60 * SECOND, FAR, |c| {
        let is_behind = (0..3).any(|eu| link(c, eu).lag_ms >= 10_000);
        assert!(is_behind || has_all(c, &during), "data is missing");
        !is_behind
    });
    assert!(took > Duration::ZERO);
}

/// What a node reports in each of 40 seconds, if its queue to `us` has so many KiB in that second.
/// A queue of 16 MiB drops writes. With `is_late`, a write waits in the queue meanwhile.
fn backlogs(is_late: bool, queued_kib: impl Fn(u64) -> u64) -> Vec<Option<BacklogTrend>> {
    let mut d = WanCluster::new();
    let delay = if is_late { 100 * SECOND } else { FAR };
    let caller = d.c.submit(0, put("k", "v"));
    d.drive(SECOND, delay, |c| c.response_to(caller).is_some());
    let report = |second| {
        let until = d.c.now.after(SECOND);
        d.drive(2 * SECOND, delay, |c| c.now >= until);
        let queue = PeerLink {
            queued_bytes: queued_kib(second).min(16 << 10) << 10,
            has_dropped: queued_kib(second) > 16 << 10,
            ..PeerLink::default()
        };
        let host_stats = HostStats {
            links: [(NodeId(3), queue)].into(),
            ..HostStats::default()
        };
        d.c.input(0, Input::HostStats(Box::new(host_stats)));
        link(&mut d.c, 0).backlog
    };
    (0..40).map(report).collect()
}

#[test]
#[ignore = "slow"]
fn only_a_standing_queue_that_does_not_shrink_is_a_saturated_link() {
    let growing = Some(BacklogTrend::Growing);
    let draining = Some(BacklogTrend::Draining);
    // The link acknowledges 1.5 MiB at once, every six seconds.
    let sent = |second: u64| second / 6 * 1_536;
    for written_kib in [280, 600, 5_000] {
        let found = backlogs(true, |second| written_kib * (second + 1) - sent(second));
        assert_eq!(found[..15], [None; 15]);
        assert_eq!(found[15..], [growing; 25], "{written_kib} KiB per second");
    }
    // Clients write as much as the link carries, so the other region stays behind.
    let constant = backlogs(true, |second| 10_000 + 256 * second - sent(second));
    assert_eq!(constant[15..], [growing; 25]);
    // A burst of three seconds drains, also beside further writes.
    for written_kib in [0, 100] {
        let queue = |second: u64| 4_000 * second.min(3) + written_kib * second - sent(second);
        let found = backlogs(true, queue);
        assert!(!found.contains(&growing), "{found:?}");
        assert_eq!(found[39], draining);
    }
    let short_bursts = backlogs(true, |second| second % 10 * 1_000);
    assert_eq!(short_bursts, [None; 40]);
    // A fast link to a distant region has more and more bytes in flight.
    assert_eq!(backlogs(false, |second| 100 * (second + 1)), [None; 40]);
}

/// The nodes in `us` forget the keyspace in their restart, so they reject its exchanges.
#[test]
fn the_keyspace_of_a_dropped_bucket_causes_no_lag() {
    let mut c = Cluster::at_rest_in(&EU_AND_US, no_maintenance());
    let two = properties(|p| p.n = Some(2));
    for action in [BucketAction::Create(two), BucketAction::Drop] {
        c.submit(0, bucket("two", action));
        c.quietly(|c| c.run_for(2 * SECOND));
    }
    (3..6).for_each(|at| c.reboot(at));
    c.quietly(|c| c.run_for(10 * SECOND));
    assert!(link(&mut c, 0).lag_ms < 1_000);
}
