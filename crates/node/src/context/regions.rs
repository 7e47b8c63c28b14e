//! Reachability and replication lag of the other regions.
//!
//! Normally, the replication lag of a region is the time that a write takes to get there. This node
//! measures one write at a time, the *lag probe*.
//!
//! Suppose that this node cannot reach a majority of a partition's replicas in a region. From then
//! on, reads there may miss writes, so the lag grows with time. The lag ends when a majority is
//! reachable again, and this node has compared the partition with one of these replicas. If another
//! lost replica returns later, the partition must be compared again. Each node of this region
//! compares with another replica there. So the lag of the region is the longest that any node
//! reports.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_protocol::{RegionLink, Rejection, ReplicaReply, RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::context::NodeContext;
use crate::context::backlog::{QueueSample, QueueTrend};
use crate::context::lag_probe::LagProbe;
use crate::host_stats::PeerLink;
use crate::small_map::SmallMap;
use crate::time::Time;

/// How long a probe counts, and how long it waits for replies.
const RECENT: Duration = Duration::from_secs(60);
/// The maximum number of probes that count. Between regions that are 100 ms apart, there are about
/// ten probes per second.
const LAG_SAMPLES_MAX: usize = 256;
/// A standing queue is a backlog only if writes take this long. A fast link has many bytes in
/// flight, too.
const BACKLOG_LAG_MIN: Duration = Duration::from_secs(2);

/// The other regions of the live layouts.
#[derive(Debug, Default)]
pub(crate) struct RegionTracker {
    others: SmallMap<String, RegionState>,
    probe: Option<LagProbe>,
}

impl RegionTracker {
    /// Whether the cluster has only one region.
    pub(crate) fn is_only_one(&self) -> bool {
        self.others.is_empty()
    }
}

#[derive(Debug, Default)]
struct RegionState {
    /// Since when no node of the region is reachable.
    lost_at: Option<Time>,
    /// The vnodes whose replicas in the region may lack writes, and since when.
    behind: SmallMap<VnodeId, Time>,
    /// The nodes that were unreachable when a vnode fell behind, and still are. The time is when
    /// the vnode fell behind.
    away: SmallMap<NodeId, Time>,
    /// How long recent probes took to reach all replicas there, and when each ended.
    lags: VecDeque<(Time, Duration)>,
    queues: QueueTrend,
    /// When a full queue has last dropped the copy of a write for the region.
    dropped_at: Option<Time>,
}

impl RegionState {
    fn add_lag(&mut self, now: Time, lag: Duration) {
        if self.lags.len() >= LAG_SAMPLES_MAX {
            self.lags.pop_front();
        }
        self.lags.push_back((now, lag));
    }

    /// The 99th percentile of the recent lags. `None` if there were no recent writes.
    fn recent_lag(&self, now: Time) -> Option<Duration> {
        let recent = self.lags.iter().filter(|(at, _)| now.since(*at) < RECENT);
        let mut lags: Vec<Duration> = recent.map(|(_, lag)| *lag).collect();
        lags.sort_unstable();
        let at = (lags.len() * 99).div_ceil(100);
        lags.get(at.checked_sub(1)?).copied()
    }
}

impl NodeContext {
    /// This node starts, and does not know yet what the other regions lack.
    pub(crate) fn begin_regions(&mut self) {
        self.update_regions();
        self.fall_behind();
    }

    /// Adds the regions that are new in the live layouts, and removes the ones that are gone.
    pub(crate) fn update_regions(&mut self) {
        let now = self.now;
        let own = self.region_of(self.config.me);
        let names = self.layouts.nodes().into_iter().map(|n| self.region_of(n));
        let names: BTreeSet<&str> = names.filter(|name| *name != own).collect();
        let names: Vec<(String, bool)> = names
            .into_iter()
            .map(|name| (name.to_owned(), self.reaches_region(name)))
            .collect();
        let regions = &mut self.regions;
        regions.probe = None;
        let is_left = |name: &String| names.iter().any(|(left, _)| left == name);
        regions.others.retain(|name, _| is_left(name));
        for (name, is_reached) in names {
            // Replicas in a new region serve no reads until bootstrapped, so their missing data is
            // not lag.
            regions.others.entry(name).or_insert_with(|| RegionState {
                lost_at: (!is_reached).then_some(now),
                ..RegionState::default()
            });
        }
    }

    fn reaches_region(&self, name: &str) -> bool {
        let mut up = self.peers.iter().filter(|(_, peer)| peer.up);
        up.any(|(node, _)| self.region_of(*node) == name)
    }

    /// The replicas of a vnode in a region.
    fn replicas_in(&self, name: &str, vnode: VnodeId) -> Vec<NodeId> {
        let mut replicas = self.primaries(vnode);
        replicas.retain(|node| self.region_of(*node) == name);
        replicas
    }

    /// Whether a majority of these replicas is reachable.
    fn reaches_majority(&self, replicas: &[NodeId]) -> bool {
        let up = replicas.iter().filter(|node| self.is_up(**node));
        up.count() > replicas.len() / 2
    }

    /// Records which vnodes fall behind in other regions now: those for which this node reaches no
    /// majority of the replicas there. Reads there may miss what is written from now on.
    fn fall_behind(&mut self) {
        let now = self.now;
        // Only an exchange ends this state, and without maintenance there are none.
        if !self.config.maintenance {
            return;
        }
        let own = self.own_vnodes();
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            for vnode in &own {
                let replicas = self.replicas_in(name, *vnode);
                if replicas.is_empty() || self.reaches_majority(&replicas) {
                    continue;
                }
                region.behind.entry(*vnode).or_insert(now);
                for node in replicas.into_iter().filter(|node| !self.is_up(*node)) {
                    region.away.entry(node).or_insert(now);
                }
            }
        }
        self.regions = regions;
    }

    /// This node's replica of a vnode and the one on `node` have the same data.
    pub(crate) fn compared_with(&mut self, vnode: VnodeId, node: NodeId) {
        let name = self.region_of(node).to_owned();
        if !self.reaches_majority(&self.replicas_in(&name, vnode)) {
            return;
        }
        if let Some(region) = self.regions.others.get_mut(&name) {
            region.behind.remove(&vnode);
        }
    }

    /// Whether the region of another node is known to have missed writes to a vnode, since this
    /// node has last compared the vnode with that node.
    pub(crate) fn has_region_missed_writes(&self, vnode: VnodeId, node: NodeId) -> bool {
        let compared_at = self.last_equal_at.get(&(vnode, node)).copied();
        let region = self.regions.others.get(self.region_of(node));
        region.is_some_and(|of| of.behind.contains_key(&vnode) || of.dropped_at > compared_at)
    }

    /// A node became unreachable.
    pub(crate) fn on_region_node_down(&mut self, node: NodeId) {
        let now = self.now;
        if let Some(probe) = &mut self.regions.probe {
            probe.remove(node);
        }
        let name = self.region_of(node).to_owned();
        let is_reached = self.reaches_region(&name);
        if let Some(region) = self.regions.others.get_mut(&name) {
            if !is_reached {
                region.lost_at.get_or_insert(now);
            }
            self.fall_behind();
        }
    }

    /// A node became reachable.
    pub(crate) fn on_region_node_up(&mut self, node: NodeId) {
        let name = self.region_of(node).to_owned();
        let Some(region) = self.regions.others.get_mut(&name) else {
            return;
        };
        region.lost_at = None;
        let Some(since) = region.away.remove(&node) else {
            return;
        };
        // This node lacks the writes since then, even if other replicas in its region have already
        // caught up.
        let mut shared = self.own_vnodes();
        shared.retain(|vnode| self.primaries(*vnode).contains(&node));
        if let Some(region) = self.regions.others.get_mut(&name) {
            for vnode in shared {
                region.behind.entry(vnode).or_insert(since);
            }
        }
    }

    /// The driver has measured the send queues.
    pub(crate) fn sample_region_queues(&mut self) {
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            let links = self.links_to(name);
            if links.iter().any(|link| link.has_dropped) {
                region.dropped_at = Some(self.now);
            }
            region.queues.add(QueueSample {
                bytes: links.iter().map(|link| link.queued_bytes).sum(),
                has_dropped: links.iter().any(|link| link.has_dropped),
            });
        }
        self.regions = regions;
    }

    /// The links to the reachable nodes of a region.
    fn links_to(&self, name: &str) -> Vec<&PeerLink> {
        let links = self.host_stats.links.iter();
        let links = links.filter(|(n, _)| self.is_up(**n) && self.region_of(**n) == name);
        links.map(|(_, link)| link).collect()
    }

    // ---- Lag probes ----

    /// The write that is about to be sent becomes the probe, if none is under way and the key has
    /// reachable replicas in other regions. Returns whether it did. All replicas must acknowledge a
    /// probe, even those for which the client does not wait.
    pub(crate) fn begin_lag_probe(&mut self, id: RequestId, vnode: VnodeId) -> bool {
        self.end_lag_probe();
        if self.regions.others.is_empty() || self.regions.probe.is_some() {
            return false;
        }
        let own = self.region_of(self.config.me);
        let mut awaited = self.primaries(vnode);
        awaited.retain(|node| self.is_up(*node) && self.region_of(*node) != own);
        if awaited.is_empty() {
            return false;
        }
        self.regions.probe = Some(LagProbe::new(id, vnode, self.now, awaited));
        true
    }

    /// A replica has replied. If it replied to the probe, records when.
    pub(crate) fn on_lag_probe_reply(&mut self, from: NodeId, id: RequestId, reply: &ReplicaReply) {
        let probe = self.regions.probe.as_ref();
        if probe.is_none_or(|probe| !probe.awaits(id, from)) {
            return;
        }
        // The replica had the write before its reply was on its way.
        let return_trip = self.host_stats.links.get(&from).map(PeerLink::one_way);
        let region = self.region_of(from).to_owned();
        let Some(probe) = &mut self.regions.probe else {
            return;
        };
        match reply {
            ReplicaReply::Merged { .. } => {
                probe.record_ack(self.now, region, return_trip.unwrap_or_default());
            }
            // The replica is asked again.
            ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }) => return,
            _ => {}
        }
        probe.remove(from);
        self.end_lag_probe();
    }

    /// Records the result of the probe, if it is over.
    fn end_lag_probe(&mut self) {
        let now = self.now;
        let is_over = |probe: &mut LagProbe| probe.is_finished(now, RECENT);
        let Some(probe) = self.regions.probe.take_if(is_over) else {
            return;
        };
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            match probe.lag_of(name) {
                Some(lag) => region.add_lag(now, lag),
                // No replica there has accepted the write.
                None if self.config.maintenance
                    && !self.replicas_in(name, probe.vnode).is_empty() =>
                {
                    region.behind.entry(probe.vnode).or_insert(probe.began);
                }
                None => {}
            }
        }
        self.regions = regions;
    }

    /// The status of each remote region.
    pub(crate) fn region_links(&mut self) -> Vec<RegionLink> {
        self.end_lag_probe();
        self.forget_gone_vnodes();
        let regions = self.regions.others.iter();
        let links = regions.map(|(name, region)| self.region_link(name, region));
        links.collect()
    }

    fn region_link(&self, name: &str, region: &RegionState) -> RegionLink {
        let now = self.now;
        let links = self.links_to(name);
        let round_trips = links.iter().map(|link| link.round_trip);
        let round_trip = round_trips.filter(|time| !time.is_zero()).min();
        let behind = region.behind.values().copied().chain(region.lost_at).min();
        let behind = behind.map(|since| now.since(since));
        let one_way = round_trip.unwrap_or_default() / 2;
        // If no replica there has acknowledged the probe yet, the lag is at least the time since it
        // began. The acknowledgement may already be on its way, so the time for that is subtracted.
        let probe = self.regions.probe.as_ref().filter(|probe| {
            probe.lag_of(name).is_none() && !self.replicas_in(name, probe.vnode).is_empty()
        });
        let waits = probe.map(|probe| now.since(probe.began).saturating_sub(one_way));
        // Without recent writes, the lag is the time that the next write would take: half a round
        // trip.
        let writes = region.recent_lag(now).unwrap_or(one_way);
        let lag = behind.max(waits).unwrap_or_default().max(writes);
        let latest = region.lags.back().map(|(_, lag)| *lag);
        let is_late = waits.max(latest) >= Some(BACKLOG_LAG_MIN);
        RegionLink {
            from: self.region_of(self.config.me).to_owned(),
            to: name.to_owned(),
            round_trip_us: round_trip.unwrap_or_default().as_micros() as u64,
            bytes_per_second: links.iter().map(|link| link.bytes_per_second).sum(),
            lag_ms: whole_ms(lag).max(1),
            unreachable_s: region.lost_at.map(|at| now.since(at).as_secs()),
            backlog: region.queues.backlog().filter(|_| is_late),
        }
    }

    /// Forgets the vnodes that this node no longer shares with a region, because no exchange
    /// compares them any more.
    pub(crate) fn forget_gone_vnodes(&mut self) {
        if self.regions.others.values().all(|of| of.behind.is_empty()) {
            return;
        }
        let (mut regions, in_use) = (std::mem::take(&mut self.regions), self.vnodes_in_use());
        for (name, region) in &mut regions.others {
            region
                .behind
                .retain(|vnode, _| self.shares_with(name, *vnode, &in_use));
        }
        self.regions = regions;
    }

    /// The number of this node's vnodes that are behind in other regions, counted once for each
    /// region. For the simulator's checks.
    pub(crate) fn behind_elsewhere(&self) -> usize {
        let (regions, in_use) = (self.regions.others.iter(), self.vnodes_in_use());
        let behind = regions.flat_map(|(name, of)| of.behind.keys().map(move |v| (*v, name)));
        behind
            .filter(|(vnode, name)| self.shares_with(name, *vnode, &in_use))
            .count()
    }

    /// Whether this node and a node of another region both store a vnode. `in_use` is the result of
    /// [`NodeContext::vnodes_in_use`], because no exchange ends the lag of a dropped keyspace.
    fn shares_with(&self, region: &str, vnode: VnodeId, in_use: &[VnodeId]) -> bool {
        in_use.binary_search(&vnode).is_ok() && !self.replicas_in(region, vnode).is_empty()
    }
}

/// Milliseconds, rounded up.
fn whole_ms(time: Duration) -> u64 {
    time.as_micros().div_ceil(1_000) as u64
}
