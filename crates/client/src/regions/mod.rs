//! Region failover: chooses the region (data centre) that a request goes to. No I/O and no clock:
//! the driver reports what it has seen, and sends the probes.
//!
//! Another region may lack the latest writes, and has its own owners of Redis keys. So a client
//! sends all requests to its *local* region until that is down. Then it moves to the nearest region
//! that is up, and stays there until its local region is back. `health` decides whether a region is
//! down.
//!
//! The local region is the configured one, or else the nearest one. Until the first request, every
//! measurement counts, because a pause may have delayed a handshake. After it, only the first
//! measurement of a region can make it the nearest, because later ones would let load move a
//! client.

mod health;
mod local_region;
mod rejection_cause;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::{Rejection, Request};
use quorate_ring::{Layout, NodeId};

pub(crate) use self::health::PROBE_INTERVAL;
use self::health::{RegionHealth, RejectionPattern};
pub(crate) use self::local_region::DefaultLocalRegion;
use self::rejection_cause::RejectionCause;

/// The time between two RTT probes of a region. It limits how often a client dials a region that is
/// down.
const RTT_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// When a client sends its first RTT probes. Commands that make one request end before that, so
/// they do not connect to nodes that they do not need.
const FIRST_RTT_PROBE: Duration = Duration::from_millis(100);

/// How many nodes of a suspect region get a probe in one round. Ten rounds reach 40 nodes.
const PROBES_PER_ROUND: usize = 4;

/// A region is nearer than another only if its round trip is shorter by a fifth and by this much.
const NEARER_BY: Duration = Duration::from_millis(2);

/// The minimum time between two log lines about cross-region retries.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The name of a region.
pub(crate) type RegionName = Arc<str>;

/// The region settings.
#[derive(Clone, Debug)]
pub(crate) struct RegionPolicy {
    /// The client's local region. `None` for the nearest.
    pub(crate) region: Option<String>,
    /// Whether the client may leave its local region.
    pub(crate) allows_failover: bool,
}

/// Requests go to another region than before. The driver logs this.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Event {
    pub(crate) from: RegionName,
    pub(crate) to: RegionName,
    pub(crate) kind: EventKind,
}

/// A routing event. Its text, if any, describes the failure of region `from`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EventKind {
    Failover(&'static str),
    Failback,
    /// `to` is the local region from now on.
    NewLocalRegion,
    /// Single requests go to `to`. This is reported at most once in [`RETRY_LOG_INTERVAL`].
    CrossRegionRetry(&'static str),
}

/// The next step for a request that a region's nodes rejected.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum RetryDecision {
    /// Return the rejection.
    Fail,
    /// Send the request again after a pause.
    Retry,
    /// Send the request to this region. If that serves it, call [`Regions::served_instead`].
    TryRegion(RegionName),
}

/// The RTT probe of one region.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct RttProbe {
    pub(crate) nodes: Vec<NodeId>,
    pub(crate) is_down: bool,
    /// The node to probe if the region is down, or if none of its nodes is connected.
    pub(crate) probe: NodeId,
}

#[derive(Debug)]
struct Region {
    name: RegionName,
    /// Sorted.
    nodes: Vec<NodeId>,
    /// The node that responded last. The client probably has a connection to it.
    contact: Option<NodeId>,
    /// The shortest measurement, because load can only make one longer.
    round_trip: Option<Duration>,
    /// Whether the next measurement may make this the client's local region.
    may_be_nearest: bool,
    /// Counts probes, so that each goes to another node.
    probes: usize,
    health: RegionHealth,
}

impl Region {
    fn next_probe(&mut self) -> NodeId {
        self.probes = (self.probes + 1) % self.nodes.len();
        self.nodes[self.probes]
    }

    fn next_round(&mut self) -> Vec<NodeId> {
        let count = self.nodes.len().min(PROBES_PER_ROUND);
        (0..count).map(|_| self.next_probe()).collect()
    }
}

/// All regions of the cluster, as one client sees them.
#[derive(Debug)]
pub(crate) struct Regions {
    all: Vec<Region>,
    local: RegionName,
    /// The region that gets the requests.
    current: RegionName,
    /// Whether the client chooses its local region, because none is configured.
    chooses_local_region: bool,
    allows_failover: bool,
    /// Whether a request was routed. Before that, a change of the region is no event.
    is_used: bool,
    /// Whether the driver calls [`Regions::tick`].
    is_ticking: bool,
    next_rtt_probe: Instant,
    random: usize,
    next_retry_log: Instant,
    events: Vec<Event>,
}

impl Regions {
    /// `first` is a node that the client has reached. `random` lets different clients probe
    /// different nodes.
    pub(crate) fn new(
        policy: RegionPolicy,
        layout: &Layout,
        first: NodeId,
        random: u16,
        now: Instant,
    ) -> Self {
        // A node that has not joined yet is in no layout.
        let reached = layout.node(first).unwrap_or(&layout.nodes()[0]);
        let local = RegionName::from(policy.region.as_deref().unwrap_or(&reached.region));
        let mut regions = Regions {
            all: Vec::new(),
            current: local.clone(),
            local,
            chooses_local_region: policy.region.is_none(),
            allows_failover: policy.allows_failover,
            is_used: false,
            is_ticking: false,
            next_rtt_probe: now + FIRST_RTT_PROBE,
            random: random.into(),
            next_retry_log: now,
            events: Vec::new(),
        };
        regions.use_layout(layout);
        for region in &mut regions.all {
            region.may_be_nearest = policy.region.is_none() && region.name != regions.local;
        }
        regions.responded(first);
        regions
    }

    /// Takes the regions from a new layout. A region with a new node counts as up.
    pub(crate) fn use_layout(&mut self, layout: &Layout) {
        let mut before = std::mem::take(&mut self.all);
        for name in layout.regions() {
            let nodes = layout.nodes().iter().filter(|node| node.region == name);
            let mut region = Region {
                name: name.into(),
                nodes: nodes.map(|node| node.id).collect(),
                contact: None,
                round_trip: None,
                may_be_nearest: false,
                probes: self.random,
                health: RegionHealth::default(),
            };
            if let Some(old) = before.iter_mut().find(|old| old.name == region.name) {
                region.contact = old.contact.filter(|node| region.nodes.contains(node));
                region.round_trip = old.round_trip;
                region.may_be_nearest = old.may_be_nearest;
                let is_old = |node| old.nodes.binary_search(node).is_ok();
                if region.nodes.iter().all(is_old) {
                    region.health = std::mem::take(&mut old.health);
                }
            }
            if !region.nodes.is_empty() {
                self.all.push(region);
            }
        }
        if self.chooses_local_region
            && self.named(&self.local).is_none()
            && let Some(best) = self.best(None)
        {
            self.set_local_region(best.name.clone());
        }
        self.choose();
    }

    fn set_local_region(&mut self, to: RegionName) {
        let from = std::mem::replace(&mut self.local, to.clone());
        self.current = to.clone();
        self.report(from, to, EventKind::NewLocalRegion);
        self.choose();
    }

    fn report(&mut self, from: RegionName, to: RegionName, kind: EventKind) {
        if self.is_used {
            self.events.push(Event { from, to, kind });
        }
    }

    fn named(&self, name: &str) -> Option<&Region> {
        self.all.iter().find(|region| *region.name == *name)
    }

    fn named_mut(&mut self, name: &str) -> Option<&mut Region> {
        self.all.iter_mut().find(|region| *region.name == *name)
    }

    fn of_node(&mut self, node: NodeId) -> Option<&mut Region> {
        let holds = |region: &&mut Region| region.nodes.binary_search(&node).is_ok();
        self.all.iter_mut().find(holds)
    }

    /// Whether there is a region to fail over to. If not, the health of regions is not tracked.
    pub(crate) fn may_fail_over(&self) -> bool {
        self.allows_failover && self.all.len() > 1
    }

    /// The best region apart from `except`. If all are down, prefers one that responds.
    fn best(&self, except: Option<&str>) -> Option<&Region> {
        let others = self.all.iter().filter(|r| Some(&*r.name) != except);
        others.min_by_key(|region| {
            let is_down = region.health.outage().is_some();
            (
                region.health.is_unreachable(),
                is_down,
                is_down || region.name != self.local,
                region.name != self.current,
                region.round_trip.unwrap_or(Duration::MAX),
            )
        })
    }

    /// Makes the best region the current one.
    fn choose(&mut self) {
        let to = match self.best(None) {
            Some(best) if self.allows_failover => &best.name,
            _ => &self.local,
        };
        if *to == self.current {
            return;
        }
        let to = to.clone();
        let from = std::mem::replace(&mut self.current, to.clone());
        let outage = self.named(&from).and_then(|from| from.health.outage());
        let kind = if to == self.local {
            EventKind::Failback
        } else {
            EventKind::Failover(outage.unwrap_or("region removed from cluster"))
        };
        self.report(from, to, kind);
    }

    /// The events since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// The local region, if the client has chosen it among several.
    pub(crate) fn chosen_local_region(&self) -> Option<RegionName> {
        (self.chooses_local_region && self.all.len() > 1).then(|| self.local.clone())
    }

    /// Whether requests go to another region than the client's own.
    pub(crate) fn is_failed_over(&self) -> bool {
        self.current != self.local
    }

    /// Whether requests may ever go to this region.
    pub(crate) fn allows(&self, region: &str) -> bool {
        self.allows_failover || *self.local == *region
    }

    /// The region for a request. If the local region is down because it rejects such requests, it
    /// gets one of them each second.
    pub(crate) fn route(&mut self, request: &Request, now: Instant) -> RegionName {
        self.is_used = true;
        let local = self.all.iter_mut().find(|region| region.name == self.local);
        if local.is_some_and(|local| local.health.take_half_open(request, now)) {
            return self.local.clone();
        }
        self.current.clone()
    }

    /// The region's most recent responder, or else any of its nodes.
    pub(crate) fn contact(&self, region: &str) -> Option<NodeId> {
        let region = self.named(region)?;
        Some(region.contact.unwrap_or(region.nodes[0]))
    }

    /// Whether the client still finds out if this region responds.
    pub(crate) fn is_suspect(&self, region: &str) -> bool {
        self.named(region).is_some_and(|r| r.health.is_suspect())
    }

    /// Whether a request should stop waiting for this region, and go to the current one.
    pub(crate) fn has_left(&self, region: &str) -> bool {
        let is_unreachable = self.named(region).is_none_or(|r| r.health.is_unreachable());
        is_unreachable && *self.current != *region
    }

    /// Records any response of a node, also a rejection.
    pub(crate) fn responded(&mut self, node: NodeId) {
        if let Some(region) = self.of_node(node) {
            region.contact = Some(node);
            region.health.responded();
            self.choose();
        }
    }

    /// Records that a node has responded to a probe, and has said that it is ready.
    pub(crate) fn ready(&mut self, node: NodeId, now: Instant) {
        if let Some(region) = self.of_node(node) {
            region.health.ready(now);
        }
        self.responded(node);
    }

    /// Records that a region has carried out a request.
    pub(crate) fn served(&mut self, region: &str, request: &Request) {
        if let Some(region) = self.named_mut(region) {
            region.health.served(request);
            self.choose();
        }
    }

    /// Records that a request has waited for a node for too long, or could not reach it.
    pub(crate) fn silent(&mut self, node: NodeId) {
        if self.may_fail_over()
            && let Some(region) = self.of_node(node)
        {
            region.health.suspect();
        }
    }

    /// Records that a dial has failed.
    pub(crate) fn dial_failed(&mut self, node: NodeId) {
        if self.may_fail_over()
            && let Some(region) = self.of_node(node)
        {
            region.health.dial_failed(node, &region.nodes);
            self.choose();
        }
    }

    /// Records that all reachable nodes of a region have rejected a request. `first_at` is when the
    /// request was first rejected.
    pub(crate) fn rejected(
        &mut self,
        region: &str,
        request: &Request,
        rejections: &[Rejection],
        first_at: Instant,
        now: Instant,
    ) -> RetryDecision {
        let cause = RejectionCause::of(rejections, region).filter(|_| self.may_fail_over());
        let (Some(cause), Some(rejecter)) = (cause, self.named_mut(region)) else {
            return RetryDecision::Fail;
        };
        let rejecting = rejecter.health.rejected(request, cause, first_at, now);
        let other = self.best(Some(region));
        match (rejecting, other.filter(|r| r.health.outage().is_none())) {
            (RejectionPattern::BelowThreshold, Some(_)) => RetryDecision::Retry,
            (RejectionPattern::Sustained, Some(other)) => {
                let to = other.name.clone();
                if to != self.current && now >= self.next_retry_log {
                    self.next_retry_log = now + RETRY_LOG_INTERVAL;
                    let kind = EventKind::CrossRegionRetry(cause.text());
                    self.report(region.into(), to.clone(), kind);
                }
                RetryDecision::TryRegion(to)
            }
            (RejectionPattern::Intermittent, _) | (_, None) => RetryDecision::Fail,
        }
    }

    /// Records that another region has served a request that `rejecter` rejects. Only this proves
    /// that the cause is in that region, and not in the request or in the whole cluster.
    pub(crate) fn served_instead(&mut self, rejecter: &str, request: &Request, now: Instant) {
        if let Some(region) = self.named_mut(rejecter) {
            region.health.served_elsewhere(request, now);
            self.choose();
        }
    }

    pub(crate) fn local_round_trip(&self) -> Option<Duration> {
        self.named(&self.local)?.round_trip
    }

    /// Records a measured round trip to a node.
    pub(crate) fn measured(&mut self, node: NodeId, round_trip: Duration) {
        let local = self.local_round_trip();
        let is_choosing = self.chooses_local_region && !self.is_used;
        let Some(region) = self.of_node(node) else {
            return;
        };
        let shortest = round_trip.min(region.round_trip.unwrap_or(round_trip));
        region.round_trip = Some(shortest);
        let is_nearer = local.is_some_and(|local| shortest + NEARER_BY.max(shortest / 4) < local);
        let (is_first, name) = (
            std::mem::take(&mut region.may_be_nearest),
            region.name.clone(),
        );
        if is_nearer && name != self.local && (is_choosing || (is_first && self.allows_failover)) {
            self.set_local_region(name);
        }
    }

    /// The nodes to probe in order to find the nearest region. None if no region can be nearer.
    /// They include nodes of the local region, whose first measurement may have met a pause.
    pub(crate) fn probes_for_nearest(&mut self) -> Vec<NodeId> {
        let is_far = self
            .local_round_trip()
            .is_some_and(|local| local > NEARER_BY);
        if !is_far || self.chosen_local_region().is_none() {
            return Vec::new();
        }
        self.all.iter_mut().flat_map(Region::next_round).collect()
    }

    /// The RTT probes that are due. None if the client cannot fail over.
    pub(crate) fn rtt_probes(&mut self, now: Instant) -> Vec<RttProbe> {
        if !self.may_fail_over() || now < self.next_rtt_probe {
            return Vec::new();
        }
        self.next_rtt_probe = now + RTT_PROBE_INTERVAL;
        let probes = self.all.iter_mut().map(|region| RttProbe {
            nodes: region.nodes.clone(),
            is_down: region.health.outage().is_some(),
            probe: region.next_probe(),
        });
        probes.collect()
    }

    /// Whether a region is suspect, or the client waits for its local region to return.
    fn needs_ticks(&self) -> bool {
        let is_awaited = |region: &Region| {
            region.health.is_suspect() || (region.name == self.local && self.is_failed_over())
        };
        self.all.iter().any(is_awaited)
    }

    /// Whether the driver must begin to call [`Regions::tick`].
    pub(crate) fn start_ticking(&mut self) -> bool {
        let starts = !self.is_ticking && self.needs_ticks();
        self.is_ticking |= starts;
        starts
    }

    /// Begins the next round of probes, and returns their nodes. The driver calls this again after
    /// [`PROBE_INTERVAL`], unless the result is `None`.
    pub(crate) fn tick(&mut self) -> Option<Vec<NodeId>> {
        self.is_ticking = self.needs_ticks();
        let mut probes = Vec::new();
        for region in &mut self.all {
            if region.health.next_round() {
                probes.extend(region.next_round());
            }
        }
        self.choose();
        self.is_ticking.then_some(probes)
    }
}
