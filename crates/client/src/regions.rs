//! Region failover: chooses the region (data centre) that a request goes to first. No I/O and no
//! clock: the driver reports what it measured.
//!
//! Regions are kept in order of preference: the configured region first, then the others by round
//! trip. A region is *away* when several of its nodes in a row did not answer. Requests then go to
//! the next region, and the driver probes the region once a second until one of its nodes answers.
//!
//! A read can also take long because it waits for other regions. One silent node does not prove
//! that its region is unreachable. So the driver then probes another node of the region. Its answer
//! shows that the region can be reached.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_ring::{Layout, NodeId};

/// How many nodes of the preferred region a client stays connected to. With fewer connections it
/// would have to connect first to find out whether the region is away.
const CONNECTED_NODES: usize = SILENT_NODES;

/// How many nodes of a region must fail to answer, with no answer from the region in between,
/// before the region counts as away. With 1, the failure of a single node would count as the
/// failure of its region. Each further node would cost another timeout.
const SILENT_NODES: usize = 2;

/// The time between two surveys. It limits how often a client dials a region that is away.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);

/// When a client first surveys the regions. Commands that make one request end before that, so they
/// do not connect to nodes that they do not need.
const FIRST_SURVEY: Duration = Duration::from_millis(100);

/// The minimum time between probes of a region that may still answer. It keeps the extra load on
/// busy nodes small.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// How long a probe may take in addition to its round trips.
const PROBE_SLACK: Duration = Duration::from_millis(250);
/// How long a probe may take if the round trip is unknown.
const PROBE_UNKNOWN: Duration = Duration::from_secs(2);

/// A region is preferred to another only if its round trip is shorter by a fifth and by this much.
/// Otherwise, small variations in the measurements would move a client back and forth between two
/// regions.
const NEARER_BY: Duration = Duration::from_millis(2);

/// The rank of a node's region in the order in which regions are asked. Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct RegionRank {
    pub(crate) is_away: bool,
    pub(crate) preference: usize,
}

#[derive(Debug)]
struct Region {
    name: String,
    /// Sorted.
    nodes: Vec<NodeId>,
    /// The node that has answered last. The client probably has a connection to it.
    contact: Option<NodeId>,
    round_trip: Option<Duration>,
    /// The nodes that have failed to answer since the region last answered.
    silent: BTreeSet<NodeId>,
    is_away: bool,
    /// Whether the log already says that the region is away.
    is_reported: bool,
    probed_at: Option<Instant>,
}

impl Region {
    /// Whether this region is clearly nearer than the other. Small differences do not count,
    /// because measurements vary.
    fn is_nearer(&self, other: &Region) -> bool {
        let distance = |region: &Region| region.round_trip.unwrap_or(Duration::MAX);
        let own = distance(self);
        own.saturating_add(NEARER_BY.max(own / 4)) < distance(other)
    }
}

/// One region in a survey.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct SurveyedRegion {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) is_away: bool,
    /// How many of the nodes should have an open connection.
    pub(crate) connections: usize,
    /// The node to probe if there are fewer connections, or if the region is away.
    pub(crate) probe: NodeId,
}

/// All regions of the cluster, the preferred one first.
#[derive(Debug)]
pub(crate) struct Regions {
    configured: Option<String>,
    order: Vec<Region>,
    next_survey: Instant,
    /// Counts probes, so that each goes to another node.
    probes: u32,
}

impl Regions {
    /// `first` is the node that the client is connected to, with the round trip to it. The client
    /// prefers the region of this node until it knows a nearer one. `probes` is a random number, so
    /// that different clients probe different nodes.
    pub(crate) fn new(
        configured: Option<String>,
        layout: &Layout,
        first: (NodeId, Duration),
        probes: u32,
        now: Instant,
    ) -> Self {
        let mut regions = Regions {
            configured,
            order: Vec::new(),
            next_survey: now + FIRST_SURVEY,
            probes,
        };
        regions.use_layout(layout);
        let (node, round_trip) = first;
        regions.measured(node, round_trip);
        regions
    }

    /// Takes the regions from a new layout. Measurements of regions that stay are kept.
    pub(crate) fn use_layout(&mut self, layout: &Layout) {
        for region in &mut self.order {
            region.nodes.clear();
        }
        for node in layout.nodes() {
            match self.order.iter_mut().find(|r| r.name == node.region) {
                Some(region) => region.nodes.push(node.id),
                None => self.order.push(Region {
                    name: node.region.clone(),
                    nodes: vec![node.id],
                    contact: None,
                    round_trip: None,
                    silent: BTreeSet::new(),
                    is_away: false,
                    is_reported: false,
                    probed_at: None,
                }),
            }
        }
        self.order.retain(|region| !region.nodes.is_empty());
        for region in &mut self.order {
            region.nodes.sort_unstable();
            region.contact.take_if(|node| !region.nodes.contains(node));
            region.silent.retain(|node| region.nodes.contains(node));
        }
        self.sort();
    }

    fn position(&self, node: NodeId) -> Option<usize> {
        let holds = |region: &Region| region.nodes.binary_search(&node).is_ok();
        self.order.iter().position(holds)
    }

    fn region(&mut self, node: NodeId) -> Option<&mut Region> {
        // With a single region there is nothing to choose.
        let at = self.position(node).filter(|_| self.order.len() > 1)?;
        self.order.get_mut(at)
    }

    /// Moves each region before regions that are clearly farther away, and the configured one to
    /// the front.
    fn sort(&mut self) {
        for end in 1..self.order.len() {
            for at in (1..=end).rev() {
                if self.order[at].is_nearer(&self.order[at - 1]) {
                    self.order.swap(at, at - 1);
                }
            }
        }
        let is_configured = |region: &Region| Some(&region.name) == self.configured.as_ref();
        if let Some(at) = self.order.iter().position(is_configured) {
            self.order[..=at].rotate_right(1);
        }
    }

    /// The node of each region that has answered last.
    pub(crate) fn contacts(&self) -> impl Iterator<Item = NodeId> {
        self.order.iter().filter_map(|region| region.contact)
    }

    /// Records that the client has a working connection to a node.
    pub(crate) fn set_contact(&mut self, node: NodeId) {
        if let Some(at) = self.position(node) {
            self.order[at].contact = Some(node);
        }
    }

    /// The rank of a node's region.
    pub(crate) fn region_rank(&self, node: NodeId) -> RegionRank {
        if self.order.len() < 2 {
            return RegionRank::default();
        }
        let at = self.position(node);
        RegionRank {
            is_away: at.is_some_and(|at| self.order[at].is_away),
            preference: at.unwrap_or(self.order.len()),
        }
    }

    /// Whether a read that waits for the node `asked` may also be sent to `other`.
    ///
    /// With `local_quorum`, another region may lack the latest writes. So a read is sent to another
    /// region only if its own region is unreachable.
    pub(crate) fn may_hedge(&self, asked: NodeId, other: NodeId) -> bool {
        let (asked, other) = (self.region_rank(asked), self.region_rank(other));
        !other.is_away && (asked.is_away || asked.preference == other.preference)
    }

    /// Records that a node has answered. Returns the region's name if it was reported as away.
    pub(crate) fn answered(&mut self, node: NodeId) -> Option<&str> {
        self.set_contact(node);
        let region = self.region(node)?;
        region.silent.clear();
        region.is_away = false;
        std::mem::take(&mut region.is_reported).then_some(&region.name)
    }

    /// Records that a node did not answer in time or could not be reached. Returns a node to probe,
    /// if a probe is needed.
    pub(crate) fn silent(&mut self, node: NodeId, now: Instant) -> Option<NodeId> {
        let region = self.region(node)?;
        let has_changed = region.silent.insert(node);
        // If a region has a single node, only a probe can tell an unreachable region from a slow
        // answer.
        let goes_away = !region.is_away && region.silent.len() >= SILENT_NODES;
        region.is_away |= goes_away;
        let is_due = region
            .probed_at
            .is_none_or(|at| now.duration_since(at) >= PROBE_INTERVAL);
        let is_first = has_changed && region.silent.len() == 1 && is_due;
        if !goes_away && !is_first {
            return None;
        }
        region.probed_at = Some(now);
        let at = self.position(node)?;
        Some(self.next_probe(at))
    }

    /// Records that a node did not answer a probe. Returns the region's name if the region is away
    /// and this was not reported yet.
    pub(crate) fn probe_failed(&mut self, node: NodeId, now: Instant) -> Option<&str> {
        // The next survey probes another node.
        let _ = self.silent(node, now);
        let region = self.region(node)?;
        region.is_away |= region.nodes.len() == 1;
        if !region.is_away {
            return None;
        }
        let was_reported = std::mem::replace(&mut region.is_reported, true);
        (!was_reported).then_some(&region.name)
    }

    /// Records a measured round trip to a node.
    ///
    /// A shorter one counts at once, a longer one gradually, because load can only make a
    /// measurement longer.
    pub(crate) fn measured(&mut self, node: NodeId, round_trip: Duration) {
        self.set_contact(node);
        let Some(region) = self.region(node) else {
            return;
        };
        let known = region.round_trip;
        let most = known.map_or(Duration::MAX, |known| known + known / 8 + NEARER_BY / 20);
        region.round_trip = Some(round_trip.min(most));
        self.sort();
    }

    /// The regions to survey now. None if no survey is due, or if there is only one region.
    pub(crate) fn survey(&mut self, now: Instant) -> Vec<SurveyedRegion> {
        if self.order.len() < 2 || now < self.next_survey {
            return Vec::new();
        }
        self.next_survey = now + SURVEY_INTERVAL;
        let probes: Vec<NodeId> = (0..self.order.len())
            .map(|at| self.next_probe(at))
            .collect();
        let regions = self.order.iter().zip(probes).enumerate();
        let surveyed = regions.map(|(at, (region, probe))| SurveyedRegion {
            nodes: region.nodes.clone(),
            is_away: region.is_away,
            connections: match at {
                0 => region.nodes.len().min(CONNECTED_NODES),
                _ => 1,
            },
            probe,
        });
        surveyed.collect()
    }

    /// The timeout of a probe. It covers two round trips, one to connect and one for the answer,
    /// and the loss of each packet once.
    pub(crate) fn probe_timeout(&self, node: NodeId) -> Duration {
        let region = self.position(node).map(|at| &self.order[at]);
        let round_trip = region.and_then(|region| region.round_trip);
        round_trip.map_or(PROBE_UNKNOWN, |time| 4 * time + PROBE_SLACK)
    }

    /// A node of the region, another one each time. Silent nodes come last.
    fn next_probe(&mut self, region: usize) -> NodeId {
        self.probes = self.probes.wrapping_add(1);
        let region = &self.order[region];
        let from = self.probes as usize % region.nodes.len();
        let mut all = region.nodes[from..].iter().chain(&region.nodes[..from]);
        let answering = all.find(|node| !region.silent.contains(node));
        *answering.unwrap_or(&region.nodes[from])
    }
}

#[cfg(test)]
mod tests {
    use quorate_crdt::Grouping;
    use std::collections::BTreeMap;

    use quorate_protocol::{Get, Options, Request};
    use quorate_ring::{ClusterId, LayoutSpec, NodeSpec, ReplicaSet};

    use super::*;
    use crate::routing::{LinkStatus, Routes};

    const MS: Duration = Duration::from_millis(1);

    /// Three nodes in each region: 1 to 3 are in the first one, 4 to 6 in the second one.
    fn layout(regions: &[&str]) -> Layout {
        layout_of(regions, 3)
    }

    fn layout_of(regions: &[&str], nodes_each: usize) -> Layout {
        let node = |(at, region): (u64, &&str)| NodeSpec {
            id: NodeId(at + 1),
            name: format!("node-{}", at + 1),
            region: (*region).into(),
            zone: format!("z{at}"),
            weight: 1,
            quic: format!("10.0.0.{at}:7400"),
            http: format!("10.0.0.{at}:8080"),
            machine: None,
        };
        let all = regions.iter();
        let all = all.flat_map(|region| std::iter::repeat_n(region, nodes_each));
        let nodes = (0..).zip(all).map(node).collect();
        Layout::first(ClusterId(7), LayoutSpec::new(nodes)).unwrap()
    }

    fn get(key: u32) -> Request {
        Request::Get(Get::new("b", key.to_string(), Options::default()))
    }

    /// A client and the round trips from it to the regions.
    struct World {
        round_trips: BTreeMap<&'static str, Duration>,
        layout: Layout,
        routes: Routes,
        regions: Regions,
        now: Instant,
    }

    impl World {
        /// The client is connected to node 1, which is in `ap`.
        fn new(configured: Option<&str>, ap: u32, eu: u32, us: u32) -> World {
            World::of(layout(&["ap", "eu", "us"]), configured, ap, eu, us)
        }

        fn of(layout: Layout, configured: Option<&str>, ap: u32, eu: u32, us: u32) -> World {
            let now = Instant::now();
            let configured = configured.map(str::to_owned);
            World {
                round_trips: BTreeMap::from([("ap", ap * MS), ("eu", eu * MS), ("us", us * MS)]),
                routes: Routes::new(layout.clone()),
                regions: Regions::new(configured, &layout, (NodeId(1), ap * MS), 0, now),
                layout,
                now,
            }
        }

        fn region(&self, node: NodeId) -> &str {
            &self.layout.node(node).unwrap().region
        }

        /// Runs one survey. Each region for which `answers` is true is measured. For the others,
        /// the probe fails.
        fn survey(&mut self, answers: impl Fn(&str) -> bool) {
            self.now += SURVEY_INTERVAL;
            for surveyed in self.regions.survey(self.now) {
                let region = self.region(surveyed.probe).to_owned();
                if answers(&region) {
                    self.regions.answered(surveyed.probe);
                    let round_trip = self.round_trips[region.as_str()];
                    self.regions.measured(surveyed.probe, round_trip);
                } else {
                    self.regions.probe_failed(surveyed.probe, self.now);
                }
            }
        }

        /// For one hundred requests, counts the region of the first node that is asked.
        fn regions_of(&self, request: impl Fn(u32) -> Request) -> BTreeMap<&str, usize> {
            let mut counts = BTreeMap::new();
            for key in 0..100 {
                let first = self.candidates(&request(key))[0];
                *counts.entry(self.region(first)).or_default() += 1;
            }
            counts
        }

        fn candidates(&self, request: &Request) -> Vec<NodeId> {
            let region_rank = |node| self.regions.region_rank(node);
            let status = |_| LinkStatus::Untried;
            self.routes
                .candidates(
                    request,
                    &Grouping::None,
                    self.regions.contacts(),
                    status,
                    region_rank,
                )
                .into()
        }
    }

    #[test]
    fn requests_stay_in_the_nearest_region() {
        let mut world = World::new(None, 220, 1, 90);
        assert_eq!(world.regions_of(get), BTreeMap::from([("ap", 100)]));
        for _ in 0..3 {
            world.survey(|_| true);
            assert_eq!(world.regions_of(get), BTreeMap::from([("eu", 100)]));
            // If `preferred` were outside the preferred region, the client would open connections
            // there.
            let region_rank = |node| world.regions.region_rank(node);
            let preferred = world
                .routes
                .preferred(&get(1), &Grouping::None, region_rank)
                .unwrap();
            assert_eq!(world.region(preferred), "eu");
        }
        let all = world.candidates(&get(1));
        let all: Vec<&str> = all.iter().map(|node| world.region(*node)).collect();
        assert_eq!(all, ["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"]);
    }

    #[test]
    fn the_node_that_has_answered_last_is_a_candidate_for_every_key() {
        let mut world = World::of(layout_of(&["ap"], 40), None, 1, 1, 1);
        let is_always = |world: &World, node| {
            (0..100).all(|key| world.candidates(&get(key)).contains(&NodeId(node)))
        };
        assert!(is_always(&world, 1) && !is_always(&world, 30));
        world.regions.answered(NodeId(30));
        assert!(is_always(&world, 30) && !is_always(&world, 1));
    }

    #[test]
    fn keys_go_to_a_replica_and_spread_over_the_region() {
        // Each region has five nodes, and three of them have a key.
        let layout = layout_of(&["ap", "eu", "us"], 5);
        let mut world = World::of(layout, Some("us"), 1, 1, 90);
        world.survey(|_| true);
        let replicas = ReplicaSet::new(3, None).unwrap();
        let mut asked = BTreeSet::new();
        for key in 0..100 {
            let first = world.candidates(&get(key))[0];
            let partition = world.layout.partition_of("b", key.to_string().as_bytes());
            let primaries = world.layout.preference(partition, &replicas).primaries;
            assert!(
                primaries.contains(&first),
                "{first:?} is not in {primaries:?}"
            );
            assert_eq!(world.region(first), "us");
            asked.insert(first);
        }
        assert_eq!(asked.len(), 5);
    }

    #[test]
    fn the_configured_region_comes_first_however_far_it_is() {
        let mut world = World::new(Some("us"), 1, 50, 90);
        assert_eq!(world.regions_of(get), BTreeMap::from([("us", 100)]));
        world.survey(|_| true);
        assert_eq!(world.regions_of(get), BTreeMap::from([("us", 100)]));
        // The new layout lacks the configured region, so the client uses the nearest one.
        world.regions.use_layout(&layout(&["ap", "eu"]));
        assert_eq!(world.regions_of(get), BTreeMap::from([("ap", 100)]));
    }

    #[test]
    fn measurements_that_vary_a_little_move_no_client() {
        let mut world = World::new(None, 30, 31, 90);
        for (ap, eu) in [(30, 31), (33, 30), (34, 29), (30, 30)] {
            world.round_trips.insert("ap", ap * MS);
            world.round_trips.insert("eu", eu * MS);
            world.survey(|_| true);
            assert_eq!(world.regions_of(get), BTreeMap::from([("ap", 100)]));
        }
        // One slow measurement may be load. Many in a row mean distance.
        world.round_trips.insert("ap", 200 * MS);
        world.survey(|_| true);
        assert_eq!(world.regions_of(get), BTreeMap::from([("ap", 100)]));
        (0..10).for_each(|_| world.survey(|_| true));
        assert_eq!(world.regions_of(get), BTreeMap::from([("eu", 100)]));
    }

    #[test]
    fn two_silent_nodes_are_enough_to_leave_a_region_and_one_answer_to_return() {
        let mut world = World::new(None, 220, 1, 90);
        world.survey(|_| true);
        let now = world.now;
        // The driver probes another node, whose answer may show that the region can be reached.
        assert_eq!(world.regions.silent(NodeId(4), now), Some(NodeId(5)));
        assert!(!world.regions.may_hedge(NodeId(4), NodeId(7)));
        assert!(world.regions.may_hedge(NodeId(4), NodeId(5)));
        // A node answers in between, so single nodes are down and not the region.
        assert_eq!(world.regions.answered(NodeId(6)), None);
        assert_eq!(world.regions.silent(NodeId(5), now), None);
        assert_eq!(world.regions_of(get), BTreeMap::from([("eu", 100)]));

        // The driver probes the last node that may still answer at once.
        assert_eq!(world.regions.silent(NodeId(4), now), Some(NodeId(6)));
        assert_eq!(world.regions.probe_failed(NodeId(6), now), Some("eu"));
        assert_eq!(world.regions.probe_failed(NodeId(5), now), None);
        assert!(world.regions.may_hedge(NodeId(4), NodeId(7)));
        assert_eq!(world.regions_of(get), BTreeMap::from([("us", 100)]));
        for _ in 0..5 {
            world.survey(|region| region != "eu");
            assert_eq!(world.regions_of(get), BTreeMap::from([("us", 100)]));
        }
        world.survey(|_| true);
        assert_eq!(world.regions_of(get), BTreeMap::from([("eu", 100)]));
    }

    #[test]
    fn a_region_with_one_node_is_left_when_a_probe_has_failed() {
        let start = Instant::now();
        let few = layout(&["eu", "us"]);
        let mut regions = Regions::new(None, &few, (NodeId(1), MS), 0, start);
        regions.order.iter_mut().for_each(|r| r.nodes.truncate(1));
        assert_eq!(regions.silent(NodeId(1), start), Some(NodeId(1)));
        assert!(!regions.may_hedge(NodeId(1), NodeId(4)));
        assert_eq!(regions.probe_failed(NodeId(1), start), Some("eu"));
        assert!(regions.may_hedge(NodeId(1), NodeId(4)));
    }

    #[test]
    fn regions_are_surveyed_once_a_second_and_only_where_there_are_several() {
        let mut world = World::new(None, 1, 1, 1);
        let start = world.now;
        assert_eq!(world.regions.survey(start), []);
        assert_eq!(world.regions.survey(start + FIRST_SURVEY).len(), 3);
        assert_eq!(world.regions.survey(start + SURVEY_INTERVAL), []);
        let next = start + FIRST_SURVEY + SURVEY_INTERVAL;
        assert_eq!(world.regions.survey(next).len(), 3);

        let alone = layout(&["eu"]);
        let mut regions = Regions::new(None, &alone, (NodeId(1), MS), 0, start);
        assert_eq!(regions.survey(next), []);
        assert_eq!(regions.silent(NodeId(1), next), None);
        assert_eq!(regions.silent(NodeId(2), next), None);
        assert_eq!(regions.region_rank(NodeId(1)), RegionRank::default());
    }
}
