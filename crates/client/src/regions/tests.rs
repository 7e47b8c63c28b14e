//! Tests of region selection and failover, in virtual time.

use quorate_crdt::Operation;
use quorate_protocol::{
    Action, Change, ExpirySpec, Get, KeyWrite, NewValue, Options, Quorum, RegionReplicas, Value,
    Write,
};
use quorate_ring::{ClusterId, LayoutSpec, NodeSpec};

use super::*;
use crate::config::{ClientConfig, ConfigError};

const MS: Duration = Duration::from_millis(1);
const FULL: Rejection = Rejection::DiskFull { free: 0, needed: 1 };

/// The nodes of `eu`. Nodes 7 to 12 are in `us`, and 13 to 18 in `ap`.
const EU: [u64; 6] = [1, 2, 3, 4, 5, 6];

fn layout(regions: &[&str]) -> Layout {
    let node = |id: u64| NodeSpec {
        id: NodeId(id),
        name: format!("node-{id}"),
        region: ["eu", "us", "ap"][(id as usize - 1) / 6].into(),
        zone: format!("z{id}"),
        weight: 1,
        quic: format!("10.0.0.{id}:7400"),
        http: format!("10.0.0.{id}:8080"),
        machine: None,
    };
    let nodes = (1..=18).map(node).filter(|n| regions.contains(&&*n.region));
    Layout::first(ClusterId(7), LayoutSpec::new(1, nodes.collect())).unwrap()
}

fn get() -> Request {
    Request::Get(Get::new("b", "k", Options::default()))
}

fn put() -> Request {
    write("b", Action::put(Value::new("v")))
}

fn write(bucket: &str, action: Action) -> Request {
    Request::Write(Write::one(KeyWrite::new(bucket, "k", action)))
}

fn change(operation: &Operation) -> Request {
    let change = Change {
        operations: vec![operation.encode()],
        ..Change::default()
    };
    write("b", Action::Change(change))
}

fn get_from_one_replica() -> Request {
    let options = Options {
        r: Some(Quorum::Count(1)),
        ..Options::default()
    };
    Request::Get(Get::new("b", "k", options))
}

fn quorum_unavailable(region: &str, responded: u32) -> Rejection {
    Rejection::Unavailable {
        needed: responded + 1,
        responded,
        regions: vec![RegionReplicas {
            region: region.to_owned(),
            replicas: 3,
            responded,
            home_of: None,
        }],
    }
}

/// A client's region state, with a simulated driver and clock.
struct World {
    regions: Regions,
    now: Instant,
}

impl World {
    fn new(region: Option<&str>, allows_failover: bool, first: u64) -> World {
        let policy = RegionPolicy {
            region: region.map(str::to_owned),
            allows_failover,
        };
        let layout = layout(&["eu", "us", "ap"]);
        let now = Instant::now();
        let regions = Regions::new(policy, &layout, NodeId(first), 0, now);
        World { regions, now }
    }

    /// A client in `eu`, to which `us` is nearer than `ap`.
    fn in_eu(allows_failover: bool) -> World {
        let mut world = World::new(Some("eu"), allows_failover, 1);
        for (node, ms) in [(1, 1), (7, 90), (13, 220)] {
            world.regions.record_round_trip(NodeId(node), ms * MS);
        }
        assert_eq!(world.region(), "eu");
        world
    }

    /// Returns the region to which a read is currently routed.
    fn region(&mut self) -> String {
        self.regions.route(&get(), self.now).to_string()
    }

    /// Drains the events, and returns the reason for each failover and `None` for each failback.
    fn take_failover_reasons(&mut self) -> Vec<Option<&'static str>> {
        self.regions
            .take_events()
            .into_iter()
            .filter_map(|event| match event.kind {
                EventKind::Failover(reason) => Some(Some(reason)),
                EventKind::Failback => Some(None),
                EventKind::NewLocalRegion | EventKind::CrossRegionRetry(_) => None,
            })
            .collect()
    }

    /// Advances the clock. All nodes except the `silent` ones respond to probes as ready.
    fn run(&mut self, ms: u32, silent: &[u64]) {
        let until = self.now + ms * MS;
        while self.now < until {
            let mut probes = self.regions.tick().unwrap_or_default();
            probes.extend(
                self.regions
                    .take_due_rtt_probes(self.now)
                    .iter()
                    .map(|rtt_probe| rtt_probe.probe),
            );
            for node in probes.into_iter().filter(|node| !silent.contains(&node.0)) {
                self.regions.record_ready(node, self.now);
            }
            self.now += PROBE_INTERVAL;
        }
    }

    /// Makes requests to all nodes of `eu` overdue.
    fn mark_eu_overdue(&mut self) {
        for node in EU {
            self.regions.record_no_response(NodeId(node));
        }
    }

    /// Rejects a put in `eu` until the client stops retrying it there. Returns the final decision
    /// and the elapsed time.
    fn reject_until_decided(&mut self, rejections: &[Rejection]) -> (RetryDecision, Duration) {
        let began = self.now;
        loop {
            match self
                .regions
                .record_rejection("eu", &put(), rejections, began, self.now)
            {
                RetryDecision::Retry => self.run(200, &[]),
                other => return (other, self.now - began),
            }
            // This success must not end the rejection streak, because the read needs no quorum,
            // disk space or accurate clock.
            self.regions.record_success("eu", &get_from_one_replica());
        }
    }

    /// Simulates two seconds in which `eu` rejects one request but serves another. Returns whether
    /// the client fails over. If it does, checks that only the rejected request is used as a
    /// half-open trial.
    fn fails_over(rejected: &Request, rejection: Rejection, served: &Request) -> bool {
        let mut world = World::in_eu(true);
        let rejections = [rejection];
        for _ in 0..10 {
            let now = world.now;
            let next = world
                .regions
                .record_rejection("eu", rejected, &rejections, now, now);
            if next == RetryDecision::TryRegion("us".into()) {
                world.regions.record_served_elsewhere("eu", rejected, now);
                world.run(1_000, &[]);
                assert_eq!(&*world.regions.route(served, world.now), "us");
                assert_eq!(&*world.regions.route(rejected, world.now), "eu");
                return true;
            }
            world.run(200, &[]);
            world.regions.record_success("eu", served);
        }
        false
    }

    /// Returns a client that has failed over from `eu` because of this rejection.
    fn failed_over_by(rejection: Rejection) -> World {
        let mut world = World::in_eu(true);
        let elsewhere = RetryDecision::TryRegion("us".into());
        assert_eq!(
            world.reject_until_decided(&[rejection]),
            (elsewhere, 1_000 * MS)
        );
        assert_eq!(world.region(), "eu");
        world
            .regions
            .record_served_elsewhere("eu", &put(), world.now);
        assert_eq!(world.region(), "us");
        world
    }
}

#[test]
fn stalls_shorter_than_a_second_cause_no_failover() {
    let mut world = World::in_eu(true);
    for ms in [100, 500, 900].repeat(20) {
        world.mark_eu_overdue();
        world.run(ms, &EU);
        world.run(100, &[]);
    }
    assert_eq!(world.take_failover_reasons(), []);
    assert_eq!(world.regions.tick(), None);
}

#[test]
fn one_responsive_node_prevents_a_failover() {
    for alive in EU {
        let mut world = World::in_eu(true);
        let dead: Vec<_> = EU.into_iter().filter(|node| *node != alive).collect();
        for _ in 0..50 {
            world.mark_eu_overdue();
            for node in &dead {
                world.regions.record_dial_failure(NodeId(*node));
            }
            world.run(100, &dead);
        }
        assert_eq!(world.take_failover_reasons(), []);
    }
}

#[test]
fn a_client_stall_is_not_a_region_outage() {
    let mut world = World::in_eu(true);
    world.mark_eu_overdue();
    world.run(100, &EU);
    world.now += 60_000 * MS;
    world.run(100, &EU);
    assert_eq!(world.region(), "eu");
}

#[test]
fn client_fails_over_after_a_second_of_silence_and_fails_back_when_a_node_is_ready() {
    let mut world = World::in_eu(true);
    world.mark_eu_overdue();
    assert!(world.regions.try_start_ticking() && !world.regions.try_start_ticking());
    world.run(1_000, &EU);
    assert!(world.regions.is_suspect("eu") && !world.regions.has_failed_over_from("eu"));
    world.run(100, &EU);
    assert!(world.regions.has_failed_over_from("eu"));
    world.run(30_000, &EU);
    // A response from a node that is not ready must not cause a failback.
    world.regions.record_response(NodeId(1));
    assert_eq!(world.region(), "us");
    assert!(world.regions.tick().is_some(), "an idle client probes too");
    world.run(1_000, &[]);
    assert_eq!(world.region(), "eu");
    let silent = Some("no response from any node for 1s");
    assert_eq!(world.take_failover_reasons(), [silent, None]);
}

#[test]
fn client_fails_over_immediately_if_no_node_accepts_a_connection() {
    let mut world = World::in_eu(true);
    for (nodes, next) in [(1..=6, "us"), (7..=12, "ap")] {
        for node in nodes {
            assert_ne!(world.region(), next);
            world.regions.record_dial_failure(NodeId(node));
        }
        assert_eq!(world.region(), next);
    }
    // The client leaves a healthy region only to fail back to its local one.
    world.run(3_000, &EU);
    assert_eq!(world.region(), "ap");
    world.run(1_000, &[]);
    assert_eq!(world.region(), "eu");
}

#[test]
fn sustained_rejections_cause_a_failover_until_a_half_open_request_succeeds() {
    let clock = Rejection::ClockSkew(String::new());
    for rejection in [quorum_unavailable("eu", 1), FULL, clock] {
        let mut world = World::failed_over_by(rejection.clone());
        let mut half_open = 0;
        for _ in 0..300 {
            world.run(100, &[]);
            if &*world.regions.route(&put(), world.now) == "eu" {
                half_open += 1;
                let at_once = (RetryDecision::TryRegion("us".into()), Duration::ZERO);
                assert_eq!(
                    world.reject_until_decided(std::slice::from_ref(&rejection)),
                    at_once
                );
            }
        }
        assert_eq!((half_open, world.take_failover_reasons().len()), (30, 1));
        world.regions.record_success("eu", &put());
        assert_eq!(world.take_failover_reasons(), [None]);
    }
}

#[test]
fn client_without_half_open_requests_fails_back_after_ten_seconds() {
    let mut world = World::failed_over_by(FULL);
    world.run(9_900, &[]);
    assert_eq!(world.region(), "us");
    world.run(1_100, &[]);
    assert_eq!(world.region(), "eu");
}

#[test]
fn overload_and_quorums_beyond_a_local_majority_cause_no_failover() {
    let all = [
        vec![Rejection::Overloaded],
        vec![FULL, Rejection::Overloaded],
        vec![quorum_unavailable("eu", 2)],
        vec![quorum_unavailable("us", 0)],
    ];
    for rejections in all {
        let mut world = World::in_eu(true);
        for _ in 0..30 {
            assert_eq!(
                world.reject_until_decided(&rejections),
                (RetryDecision::Fail, Duration::ZERO)
            );
            world.run(100, &[]);
        }
    }
}

#[test]
fn a_key_without_replicas_fails_while_the_region_serves_other_keys() {
    let mut world = World::in_eu(true);
    let rejections = [quorum_unavailable("eu", 1)];
    for _ in 0..30 {
        let began = world.now;
        let first = world
            .regions
            .record_rejection("eu", &put(), &rejections, began, began);
        world.run(200, &[]);
        world.regions.record_success("eu", &put());
        let second = world
            .regions
            .record_rejection("eu", &put(), &rejections, began, world.now);
        assert_eq!((first, second), (RetryDecision::Retry, RetryDecision::Fail));
    }
}

#[test]
fn client_never_switches_regions_if_failover_is_disabled() {
    let mut world = World::in_eu(false);
    assert_eq!(
        world.reject_until_decided(&[FULL]),
        (RetryDecision::Fail, Duration::ZERO)
    );
    world.mark_eu_overdue();
    for node in EU {
        world.regions.record_dial_failure(NodeId(node));
    }
    world.run(5_000, &EU);
    world.regions.use_layout(&layout(&["us", "ap"]));
    assert_eq!(
        (world.region(), world.take_failover_reasons()),
        ("eu".into(), vec![])
    );
}

#[test]
fn client_fails_over_from_a_removed_region() {
    let mut world = World::in_eu(true);
    world.regions.use_layout(&layout(&["us", "ap"]));
    assert_eq!(world.region(), "us");
    assert_eq!(
        world.take_failover_reasons(),
        [Some("region removed from cluster")]
    );
    assert_eq!(world.regions.tick(), None);
}

#[test]
fn only_the_first_measurement_makes_a_region_the_nearest() {
    let mut world = World::new(None, true, 13);
    world.regions.record_round_trip(NodeId(13), 220 * MS);
    assert_eq!(world.regions.nearest_region_probes().len(), 12);
    for (node, ms) in [(1, 30), (7, 29)] {
        world.regions.record_round_trip(NodeId(node), ms * MS);
    }
    for _ in 0..100 {
        assert_eq!(world.region(), "eu");
        world.regions.record_round_trip(NodeId(1), 300 * MS);
        world.regions.record_round_trip(NodeId(7), MS);
    }
    assert_eq!(world.take_failover_reasons(), []);

    let mut near = World::new(None, true, 1);
    near.regions.record_round_trip(NodeId(1), MS);
    assert_eq!(near.regions.nearest_region_probes(), []);
}

#[test]
fn the_configured_region_is_used_however_far_it_is() {
    let mut world = World::new(Some("ap"), true, 1);
    for (node, ms) in [(13, 220), (1, 1), (7, 90)] {
        world.regions.record_round_trip(NodeId(node), ms * MS);
    }
    assert_eq!(world.region(), "ap");
}

#[test]
fn rtts_are_probed_once_a_second_and_only_with_several_regions() {
    let World { mut regions, now } = World::in_eu(true);
    assert_eq!(regions.take_due_rtt_probes(now), []);
    assert_eq!(regions.take_due_rtt_probes(now + FIRST_RTT_PROBE).len(), 3);
    assert_eq!(regions.take_due_rtt_probes(now + RTT_PROBE_INTERVAL), []);
    assert_eq!(
        regions
            .take_due_rtt_probes(now + 2 * RTT_PROBE_INTERVAL)
            .len(),
        3
    );

    regions.use_layout(&layout(&["eu"]));
    regions.record_no_response(NodeId(1));
    assert_eq!(
        regions.take_due_rtt_probes(now + 9 * RTT_PROBE_INTERVAL),
        []
    );
    assert!(!regions.try_start_ticking());
}

#[test]
fn one_unavailable_bucket_causes_no_failover_while_the_region_serves_quorums() {
    let rare = Request::Get(Get::new("rare", "k", Options::default()));
    let fails_over = |served| World::fails_over(&rare, quorum_unavailable("eu", 0), &served);
    assert!(!fails_over(change(&Operation::Increment(1))));
    assert!(!fails_over(get()));
    assert!(fails_over(get_from_one_replica()));
}

#[test]
fn only_writes_that_add_data_show_that_disks_have_space() {
    let add = change(&Operation::Increment(1));
    let fails_over = |served| World::fails_over(&add, FULL, &served);
    assert!(fails_over(change(&Operation::Delete)));
    assert!(fails_over(write("b", Action::Delete)));
    assert!(fails_over(get()));
    assert!(!fails_over(write("other", Action::put(Value::new("")))));
}

#[test]
fn only_writes_that_store_a_time_show_that_clock_skew_has_ended() {
    let skew = || Rejection::ClockSkew(String::new());
    let expiring = |bucket| {
        let value = Value::new("v");
        let lifetime = Some(ExpirySpec::Ms(60_000));
        write(bucket, Action::Put(vec![NewValue { value, lifetime }]))
    };
    assert!(World::fails_over(&expiring("b"), skew(), &put()));
    assert!(!World::fails_over(&expiring("b"), skew(), &expiring("c")));
    // A plain put stores a timestamp only if its bucket's properties require one.
    let elsewhere = write("c", Action::put(Value::new("v")));
    assert!(World::fails_over(&put(), skew(), &elsewhere));
    assert!(!World::fails_over(&put(), skew(), &put()));
}

#[test]
fn a_slow_handshake_does_not_decide_the_local_region() {
    for (first, other) in [(1, 7), (7, 1)] {
        let mut world = World::new(None, true, first);
        let handshake = |node| if node == 1 { 100 * MS } else { 50 * MS };
        world
            .regions
            .record_round_trip(NodeId(first), handshake(first));
        let probes = world.regions.nearest_region_probes();
        assert!(probes.iter().any(|node| EU.contains(&node.0)));
        world
            .regions
            .record_round_trip(NodeId(other), handshake(other));
        world.regions.record_round_trip(NodeId(2), MS);
        assert_eq!(world.region(), "eu");
    }
}

#[test]
fn the_nearest_region_replaces_a_retired_local_region_unless_that_is_configured() {
    for region in [None, Some("eu")] {
        let mut world = World::new(region, true, 1);
        for (node, ms) in [(1, 1), (7, 90), (13, 220)] {
            world.regions.record_round_trip(NodeId(node), ms * MS);
        }
        assert_eq!(world.region(), "eu");
        world.regions.use_layout(&layout(&["us", "ap"]));
        assert_eq!(world.region(), "us");
        assert_eq!(world.regions.is_failed_over(), region.is_some());
    }
}

#[test]
fn a_cross_region_retry_is_reported_before_its_outcome_is_known() {
    let mut world = World::in_eu(true);
    for _ in 0..3 {
        assert_eq!(
            world.reject_until_decided(&[FULL]).0,
            RetryDecision::TryRegion("us".into())
        );
    }
    let [event] = world.regions.take_events().try_into().unwrap();
    let kind = EventKind::CrossRegionRetry(RejectionCause::DiskSpace.description());
    assert_eq!((&*event.from, &*event.to, event.kind), ("eu", "us", kind));
}

#[test]
fn the_local_region_does_not_depend_on_the_endpoint_that_responds_first() {
    use DefaultLocalRegion::{FirstEndpoint, Nearest};
    let local = |default: DefaultLocalRegion, allows_failover, nodes: &[u64], reached| {
        let endpoints = nodes.iter().map(|id| format!("10.0.0.{id}:7400"));
        let mut config = ClientConfig::new(endpoints, "ca.pem", "c.pem", "k.pem");
        config.region_failover = allows_failover;
        default.resolve(&config, &layout(&["eu", "us"]), NodeId(reached))
    };
    let eu = Some("eu".to_owned());
    assert_eq!(local(FirstEndpoint, true, &[1, 7], 7).unwrap(), eu);
    assert_eq!(local(FirstEndpoint, true, &[99, 2], 2).unwrap(), eu);
    assert_eq!(local(Nearest, true, &[1, 7], 7).unwrap(), None);
    for default in [FirstEndpoint, Nearest] {
        assert_eq!(local(default, false, &[1, 2], 2).unwrap(), eu);
        assert_eq!(local(default, false, &[99], 2).unwrap(), eu);
        for nodes in [[1, 7], [98, 99]] {
            let rejected = local(default, false, &nodes, 7);
            assert!(matches!(rejected, Err(ConfigError::NoRegion { .. })));
        }
    }
}
