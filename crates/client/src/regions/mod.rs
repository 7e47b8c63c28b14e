//! Region failover: chooses the region (data centre) for each request. This module performs no I/O
//! and reads no clock; the driver reports its observations and sends the probes.
//!
//! Another region may lack the latest writes. A client therefore sends all requests to its *local*
//! region until that is down. It then fails over to the nearest healthy region until the local one
//! recovers. `health` decides whether a region is down.
//!
//! The local region is the configured one, or else the nearest. Before the first request, every RTT
//! sample can change this choice, because a process stall may have delayed a handshake. Afterwards,
//! only a region's first sample can, so that load-induced latency does not switch regions.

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

/// The delay before the first RTT probes. Single-request CLI commands finish sooner, and so open no
/// unnecessary connections.
const FIRST_RTT_PROBE: Duration = Duration::from_millis(100);

/// How many nodes of a suspect region get a probe in one round. Ten rounds reach 40 nodes.
const PROBES_PER_ROUND: usize = 4;

/// A region counts as nearer only if its round trip is shorter by both 20% and this margin.
const NEARER_BY: Duration = Duration::from_millis(2);

/// The minimum time between two log lines about cross-region retries.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The name of a region.
pub(crate) type RegionName = Arc<str>;

/// A client's region and failover settings.
#[derive(Clone, Debug)]
pub(crate) struct RegionPolicy {
    /// The client's local region, or `None` to use the nearest region.
    pub(crate) region: Option<String>,
    /// Whether the client may fail over from its local region.
    pub(crate) allows_failover: bool,
}

/// A change in the region that receives requests. The driver logs it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Event {
    pub(crate) from: RegionName,
    pub(crate) to: RegionName,
    pub(crate) kind: EventKind,
}

/// The kind of routing change. The string, if any, describes the failure of region `from`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EventKind {
    Failover(&'static str),
    Failback,
    /// `to` is the local region from now on.
    NewLocalRegion,
    /// Individual requests are retried in `to`. Reported at most once per [`RETRY_LOG_INTERVAL`].
    CrossRegionRetry(&'static str),
}

/// The next step for a request that a region's nodes rejected.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum RetryDecision {
    /// Return the rejection.
    Fail,
    /// Send the request again after a pause.
    Retry,
    /// Send the request to this region. On success, call [`Regions::record_served_elsewhere`].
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
    /// The region's nodes, sorted by id.
    nodes: Vec<NodeId>,
    /// The node that responded last. The client probably has a connection to it.
    contact: Option<NodeId>,
    /// The lowest RTT sample, because load can only inflate a sample.
    round_trip: Option<Duration>,
    /// Whether the next RTT sample may make this region the client's local region.
    may_be_nearest: bool,
    /// A round-robin index into `nodes`, so that successive probes go to different nodes.
    probes: usize,
    health: RegionHealth,
}

impl Region {
    fn next_probe_target(&mut self) -> NodeId {
        self.probes = (self.probes + 1) % self.nodes.len();
        self.nodes[self.probes]
    }

    fn next_probe_batch(&mut self) -> Vec<NodeId> {
        let count = self.nodes.len().min(PROBES_PER_ROUND);
        (0..count).map(|_| self.next_probe_target()).collect()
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
    /// Whether any request has been routed. Region changes emit events only after the first
    /// request.
    is_used: bool,
    /// Whether the driver is calling [`Regions::tick`] periodically.
    is_ticking: bool,
    next_rtt_probe: Instant,
    random: usize,
    next_retry_log: Instant,
    events: Vec<Event>,
}

impl Regions {
    /// Creates the region state. `first` is the first node that responded. `random` offsets the
    /// probe order, so that different clients probe different nodes.
    pub(crate) fn new(
        policy: RegionPolicy,
        layout: &Layout,
        first: NodeId,
        random: u16,
        now: Instant,
    ) -> Self {
        // Fall back to any node of the layout if the responding node has not joined the cluster.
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
        regions.record_response(first);
        regions
    }

    /// Rebuilds the regions from a new layout. A region that gained a node is assumed to be up.
    pub(crate) fn use_layout(&mut self, layout: &Layout) {
        let mut previous = std::mem::take(&mut self.all);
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
            if let Some(old) = previous.iter_mut().find(|old| old.name == region.name) {
                region.contact = old.contact.filter(|node| region.nodes.contains(node));
                region.round_trip = old.round_trip;
                region.may_be_nearest = old.may_be_nearest;
                if region
                    .nodes
                    .iter()
                    .all(|node| old.nodes.binary_search(node).is_ok())
                {
                    region.health = std::mem::take(&mut old.health);
                }
            }
            if !region.nodes.is_empty() {
                self.all.push(region);
            }
        }
        if self.chooses_local_region
            && self.region_by_name(&self.local).is_none()
            && let Some(best) = self.best_region(None)
        {
            self.set_local_region(best.name.clone());
        }
        self.select_current_region();
    }

    fn set_local_region(&mut self, to: RegionName) {
        let from = std::mem::replace(&mut self.local, to.clone());
        self.current = to.clone();
        self.emit_event(from, to, EventKind::NewLocalRegion);
        self.select_current_region();
    }

    fn emit_event(&mut self, from: RegionName, to: RegionName, kind: EventKind) {
        if self.is_used {
            self.events.push(Event { from, to, kind });
        }
    }

    fn region_by_name(&self, name: &str) -> Option<&Region> {
        self.all.iter().find(|region| *region.name == *name)
    }

    fn region_by_name_mut(&mut self, name: &str) -> Option<&mut Region> {
        self.all.iter_mut().find(|region| *region.name == *name)
    }

    fn region_of_node_mut(&mut self, node: NodeId) -> Option<&mut Region> {
        self.all
            .iter_mut()
            .find(|region| region.nodes.binary_search(&node).is_ok())
    }

    /// Returns whether there is a region to fail over to. If not, region health is not tracked.
    pub(crate) fn may_fail_over(&self) -> bool {
        self.allows_failover && self.all.len() > 1
    }

    /// Returns the best region other than `except`. If all are down, prefers one that is reachable.
    fn best_region(&self, except: Option<&str>) -> Option<&Region> {
        let others = self.all.iter().filter(|r| Some(&*r.name) != except);
        others.min_by_key(|region| {
            let is_down = region.health.outage_reason().is_some();
            (
                region.health.is_unreachable(),
                is_down,
                is_down || region.name != self.local,
                region.name != self.current,
                region.round_trip.unwrap_or(Duration::MAX),
            )
        })
    }

    /// Routes requests to the best region, and emits an event if that is a failover or failback.
    fn select_current_region(&mut self) {
        let to = match self.best_region(None) {
            Some(best) if self.allows_failover => &best.name,
            _ => &self.local,
        };
        if *to == self.current {
            return;
        }
        let to = to.clone();
        let from = std::mem::replace(&mut self.current, to.clone());
        let outage = self
            .region_by_name(&from)
            .and_then(|from| from.health.outage_reason());
        let kind = if to == self.local {
            EventKind::Failback
        } else {
            EventKind::Failover(outage.unwrap_or("region removed from cluster"))
        };
        self.emit_event(from, to, kind);
    }

    /// Drains the events emitted since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Returns the local region if it was chosen automatically among several.
    pub(crate) fn chosen_local_region(&self) -> Option<RegionName> {
        (self.chooses_local_region && self.all.len() > 1).then(|| self.local.clone())
    }

    /// Returns whether requests currently go to a region other than the local one.
    pub(crate) fn is_failed_over(&self) -> bool {
        self.current != self.local
    }

    /// Returns whether the failover policy permits requests to this region.
    pub(crate) fn allows_region(&self, region: &str) -> bool {
        self.allows_failover || *self.local == *region
    }

    /// Returns the region for a request. While the local region is down because of rejections, it
    /// still receives one half-open request per second.
    pub(crate) fn route(&mut self, request: &Request, now: Instant) -> RegionName {
        self.is_used = true;
        let local = self.all.iter_mut().find(|region| region.name == self.local);
        if local.is_some_and(|local| local.health.try_start_half_open_trial(request, now)) {
            return self.local.clone();
        }
        self.current.clone()
    }

    /// Returns the region's node that responded most recently. If none has responded, returns any
    /// of its nodes.
    pub(crate) fn contact_node(&self, region: &str) -> Option<NodeId> {
        let region = self.region_by_name(region)?;
        Some(region.contact.unwrap_or(region.nodes[0]))
    }

    /// Returns whether the client is still probing to determine if this region is reachable.
    pub(crate) fn is_suspect(&self, region: &str) -> bool {
        self.region_by_name(region)
            .is_some_and(|r| r.health.is_suspect())
    }

    /// Returns whether `region` is unreachable and the client has switched to another one. Requests
    /// should then stop waiting for it.
    pub(crate) fn has_failed_over_from(&self, region: &str) -> bool {
        let is_unreachable = self
            .region_by_name(region)
            .is_none_or(|r| r.health.is_unreachable());
        is_unreachable && *self.current != *region
    }

    /// Records any response from a node, including a rejection.
    pub(crate) fn record_response(&mut self, node: NodeId) {
        if let Some(region) = self.region_of_node_mut(node) {
            region.contact = Some(node);
            region.health.record_response();
            self.select_current_region();
        }
    }

    /// Records that a node responded to a probe and reported that it is ready.
    pub(crate) fn record_ready(&mut self, node: NodeId, now: Instant) {
        if let Some(region) = self.region_of_node_mut(node) {
            region.health.record_ready(now);
        }
        self.record_response(node);
    }

    /// Records that a region served a request.
    pub(crate) fn record_success(&mut self, region: &str, request: &Request) {
        if let Some(region) = self.region_by_name_mut(region) {
            region.health.record_success(request);
            self.select_current_region();
        }
    }

    /// Marks a node's region as suspect, because the node is unreachable or its response is
    /// overdue.
    pub(crate) fn record_no_response(&mut self, node: NodeId) {
        if self.may_fail_over()
            && let Some(region) = self.region_of_node_mut(node)
        {
            region.health.mark_suspect();
        }
    }

    /// Records that a dial has failed.
    pub(crate) fn record_dial_failure(&mut self, node: NodeId) {
        if self.may_fail_over()
            && let Some(region) = self.region_of_node_mut(node)
        {
            region.health.record_dial_failure(node, &region.nodes);
            self.select_current_region();
        }
    }

    /// Records that all reachable nodes of a region have rejected a request. `first_at` is when the
    /// request was first rejected.
    pub(crate) fn record_rejection(
        &mut self,
        region: &str,
        request: &Request,
        rejections: &[Rejection],
        first_at: Instant,
        now: Instant,
    ) -> RetryDecision {
        let Some(cause) = RejectionCause::from_rejections(rejections, region) else {
            return RetryDecision::Fail;
        };
        if !self.may_fail_over() {
            return RetryDecision::Fail;
        }
        let Some(rejecter) = self.region_by_name_mut(region) else {
            return RetryDecision::Fail;
        };
        let pattern = rejecter
            .health
            .record_rejection(request, cause, first_at, now);
        let alternative = self
            .best_region(Some(region))
            .filter(|other| other.health.outage_reason().is_none());
        match (pattern, alternative) {
            (RejectionPattern::BelowThreshold, Some(_)) => RetryDecision::Retry,
            (RejectionPattern::Sustained, Some(other)) => {
                let to = other.name.clone();
                if to != self.current && now >= self.next_retry_log {
                    self.next_retry_log = now + RETRY_LOG_INTERVAL;
                    let kind = EventKind::CrossRegionRetry(cause.description());
                    self.emit_event(region.into(), to.clone(), kind);
                }
                RetryDecision::TryRegion(to)
            }
            (RejectionPattern::Intermittent, _) | (_, None) => RetryDecision::Fail,
        }
    }

    /// Records that another region served a request that the region `rejecter` keeps rejecting.
    /// This proves that `rejecter` is at fault, rather than the request or the whole cluster.
    pub(crate) fn record_served_elsewhere(
        &mut self,
        rejecter: &str,
        request: &Request,
        now: Instant,
    ) {
        if let Some(region) = self.region_by_name_mut(rejecter) {
            region.health.record_served_elsewhere(request, now);
            self.select_current_region();
        }
    }

    pub(crate) fn local_round_trip(&self) -> Option<Duration> {
        self.region_by_name(&self.local)?.round_trip
    }

    /// Records a measured round trip to a node.
    pub(crate) fn record_round_trip(&mut self, node: NodeId, round_trip: Duration) {
        let local = self.local_round_trip();
        let is_choosing = self.chooses_local_region && !self.is_used;
        let Some(region) = self.region_of_node_mut(node) else {
            return;
        };
        let shortest = round_trip.min(region.round_trip.unwrap_or(round_trip));
        region.round_trip = Some(shortest);
        let is_nearer = local.is_some_and(|local| shortest + NEARER_BY.max(shortest / 4) < local);
        let is_first = std::mem::take(&mut region.may_be_nearest);
        let name = region.name.clone();
        if is_nearer && name != self.local && (is_choosing || (is_first && self.allows_failover)) {
            self.set_local_region(name);
        }
    }

    /// Returns the nodes to probe to find the nearest region, or none if no region can be nearer.
    /// The local region is included, because a process stall may have inflated its first sample.
    pub(crate) fn nearest_region_probes(&mut self) -> Vec<NodeId> {
        let is_far = self
            .local_round_trip()
            .is_some_and(|local| local > NEARER_BY);
        if !is_far || self.chosen_local_region().is_none() {
            return Vec::new();
        }
        self.all
            .iter_mut()
            .flat_map(Region::next_probe_batch)
            .collect()
    }

    /// Returns the RTT probes that are due. There are none if the client cannot fail over.
    pub(crate) fn take_due_rtt_probes(&mut self, now: Instant) -> Vec<RttProbe> {
        if !self.may_fail_over() || now < self.next_rtt_probe {
            return Vec::new();
        }
        self.next_rtt_probe = now + RTT_PROBE_INTERVAL;
        self.all
            .iter_mut()
            .map(|region| RttProbe {
                nodes: region.nodes.clone(),
                is_down: region.health.outage_reason().is_some(),
                probe: region.next_probe_target(),
            })
            .collect()
    }

    /// Returns whether a region is suspect, or the client is waiting to fail back.
    fn needs_ticks(&self) -> bool {
        self.all.iter().any(|region| {
            region.health.is_suspect() || (region.name == self.local && self.is_failed_over())
        })
    }

    /// Returns whether the driver must start calling [`Regions::tick`]. If so, records that ticking
    /// has started.
    pub(crate) fn try_start_ticking(&mut self) -> bool {
        let starts = !self.is_ticking && self.needs_ticks();
        self.is_ticking |= starts;
        starts
    }

    /// Starts the next probe round, and returns the nodes to probe. The driver calls this again
    /// after [`PROBE_INTERVAL`], unless the result is `None`.
    pub(crate) fn tick(&mut self) -> Option<Vec<NodeId>> {
        self.is_ticking = self.needs_ticks();
        let mut probes = Vec::new();
        for region in &mut self.all {
            if region.health.try_begin_probe_round() {
                probes.extend(region.next_probe_batch());
            }
        }
        self.select_current_region();
        self.is_ticking.then_some(probes)
    }
}
