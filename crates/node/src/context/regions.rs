//! Reachability and replication lag of the other regions.
//!
//! Normally, a region's replication lag is the time that a write takes to get there. This node
//! measures one write at a time, the *lag probe*.
//!
//! When this node cannot reach a majority of a partition's replicas in a region, reads there may
//! miss writes, so the lag grows with time. It resets once a majority is reachable again and this
//! node has compared the partition with one of those replicas. If another lost replica returns
//! later, the partition must be compared again. Each local node compares with a different remote
//! replica, so a region's lag is the maximum that any node reports.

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

/// How long a lag sample remains valid, and how long a probe waits for replies.
const RECENT: Duration = Duration::from_secs(60);
/// The maximum number of lag samples to keep. Between regions that are 100 ms apart, there are
/// about ten probes per second.
const LAG_SAMPLES_MAX: usize = 256;
/// A standing queue is reported as a backlog only if writes take at least this long, because a fast
/// link also has many bytes in flight.
const BACKLOG_LAG_MIN: Duration = Duration::from_secs(2);

/// Tracks the remote regions of the live layouts.
#[derive(Debug, Default)]
pub(crate) struct RegionTracker {
    others: SmallMap<String, RegionState>,
    probe: Option<LagProbe>,
}

impl RegionTracker {
    /// Whether the cluster has only one region.
    pub(crate) fn is_single_region(&self) -> bool {
        self.others.is_empty()
    }
}

#[derive(Debug, Default)]
struct RegionState {
    /// When the region's last node became unreachable. `None` while any node is reachable.
    lost_at: Option<Time>,
    /// The vnodes whose replicas in the region may lack writes, and since when.
    behind: SmallMap<VnodeId, Time>,
    /// The nodes that have been unreachable since a vnode fell behind, with the time at which it
    /// fell behind.
    away: SmallMap<NodeId, Time>,
    /// The end time of each recent probe, and how long it took to reach all replicas in the region.
    lags: VecDeque<(Time, Duration)>,
    queues: QueueTrend,
    /// When a full send queue last dropped a write for the region.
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
        let rank = (lags.len() * 99).div_ceil(100);
        lags.get(rank.checked_sub(1)?).copied()
    }
}

impl NodeContext {
    /// Initializes region tracking at startup, when this node does not know yet which writes the
    /// other regions lack.
    pub(crate) fn init_region_tracking(&mut self) {
        self.update_regions();
        self.mark_lagging_vnodes();
    }

    /// Adds the regions that are new in the live layouts, and removes the ones that are gone.
    pub(crate) fn update_regions(&mut self) {
        let now = self.now;
        let own = self.region_of(self.config.me);
        let names: BTreeSet<&str> = self
            .layouts
            .nodes()
            .into_iter()
            .map(|n| self.region_of(n))
            .filter(|name| *name != own)
            .collect();
        let names: Vec<(String, bool)> = names
            .into_iter()
            .map(|name| (name.to_owned(), self.reaches_region(name)))
            .collect();
        let regions = &mut self.regions;
        regions.probe = None;
        regions
            .others
            .retain(|name, _| names.iter().any(|(live, _)| live == name));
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
    fn replicas_in_region(&self, name: &str, vnode: VnodeId) -> Vec<NodeId> {
        let mut replicas = self.primaries(vnode);
        replicas.retain(|node| self.region_of(*node) == name);
        replicas
    }

    /// Whether a majority of these replicas is reachable.
    fn reaches_majority(&self, replicas: &[NodeId]) -> bool {
        let up = replicas.iter().filter(|node| self.is_up(**node));
        up.count() > replicas.len() / 2
    }

    /// Marks a vnode as behind in a remote region if this node cannot reach a majority of its
    /// replicas there. Reads in that region may miss writes from now on.
    fn mark_lagging_vnodes(&mut self) {
        let now = self.now;
        let own = self.own_vnodes();
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            for vnode in &own {
                let replicas = self.replicas_in_region(name, *vnode);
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

    /// Records that the local replica of `vnode` and the one on `node` have the same data.
    pub(crate) fn mark_region_synced(&mut self, vnode: VnodeId, node: NodeId) {
        let name = self.region_of(node).to_owned();
        if !self.reaches_majority(&self.replicas_in_region(&name, vnode)) {
            return;
        }
        if let Some(region) = self.regions.others.get_mut(&name) {
            region.behind.remove(&vnode);
        }
    }

    /// Whether the region of `node` is known to have missed writes to `vnode` since this node last
    /// compared the vnode with `node`.
    pub(crate) fn has_region_missed_writes(&self, vnode: VnodeId, node: NodeId) -> bool {
        let compared_at = self.freshness.last_equal_at(vnode, node);
        let region = self.regions.others.get(self.region_of(node));
        region.is_some_and(|state| {
            state.behind.contains_key(&vnode) || state.dropped_at > compared_at
        })
    }

    /// Updates the state of a node's region after the node became unreachable.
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
            self.mark_lagging_vnodes();
        }
    }

    /// Updates the state of a node's region after the node became reachable.
    pub(crate) fn on_region_node_up(&mut self, node: NodeId) {
        let name = self.region_of(node).to_owned();
        let Some(region) = self.regions.others.get_mut(&name) else {
            return;
        };
        region.lost_at = None;
        let Some(since) = region.away.remove(&node) else {
            return;
        };
        // The returning node lacks all writes since it was lost, even if other replicas in its
        // region have already caught up.
        let mut shared = self.own_vnodes();
        shared.retain(|vnode| self.primaries(*vnode).contains(&node));
        if let Some(region) = self.regions.others.get_mut(&name) {
            for vnode in shared {
                region.behind.entry(vnode).or_insert(since);
            }
        }
    }

    /// Samples the send queue sizes from the driver's latest host statistics.
    pub(crate) fn sample_region_queues(&mut self) {
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            let links = self.peer_links_to_region(name);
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
    fn peer_links_to_region(&self, name: &str) -> Vec<&PeerLink> {
        let links = self
            .host_stats
            .links
            .iter()
            .filter(|(n, _)| self.is_up(**n) && self.region_of(**n) == name);
        links.map(|(_, link)| link).collect()
    }

    // ---- Lag probes ----

    /// Makes the write that is about to be sent the lag probe, if no probe is in flight and the key
    /// has reachable replicas in other regions. Returns whether it did. All replicas must
    /// acknowledge a probe, even those that the client does not wait for.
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

    /// Records a replica's reply, if it is a reply to the lag probe.
    pub(crate) fn on_lag_probe_reply(&mut self, from: NodeId, id: RequestId, reply: &ReplicaReply) {
        let probe = self.regions.probe.as_ref();
        if probe.is_none_or(|probe| !probe.awaits(id, from)) {
            return;
        }
        // The reply's return trip is not part of the replication lag.
        let return_trip = self.host_stats.links.get(&from).map(PeerLink::one_way);
        let region = self.region_of(from).to_owned();
        let Some(probe) = &mut self.regions.probe else {
            return;
        };
        match reply {
            ReplicaReply::Merged { .. } => {
                probe.record_ack(self.now, region, return_trip.unwrap_or_default());
            }
            // The write will be resent to this replica.
            ReplicaReply::Rejected(Rejection::LayoutMismatch { .. }) => return,
            _ => {}
        }
        probe.remove(from);
        self.end_lag_probe();
    }

    /// Records the result of the lag probe, if it has finished.
    fn end_lag_probe(&mut self) {
        let now = self.now;
        let Some(probe) = self
            .regions
            .probe
            .take_if(|probe| probe.is_finished(now, RECENT))
        else {
            return;
        };
        let mut regions = std::mem::take(&mut self.regions);
        for (name, region) in &mut regions.others {
            match probe.region_lag(name) {
                Some(lag) => region.add_lag(now, lag),
                // No replica in this region acknowledged the probe, so mark the vnode as behind
                // there.
                None if !self.replicas_in_region(name, probe.vnode).is_empty() => {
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
        self.forget_unshared_vnodes();
        self.regions
            .others
            .iter()
            .map(|(name, region)| self.region_link(name, region))
            .collect()
    }

    fn region_link(&self, name: &str, region: &RegionState) -> RegionLink {
        let now = self.now;
        let links = self.peer_links_to_region(name);
        let round_trips = links.iter().map(|link| link.round_trip);
        let round_trip = round_trips.filter(|time| !time.is_zero()).min();
        let behind = region
            .behind
            .values()
            .copied()
            .chain(region.lost_at)
            .min()
            .map(|since| now.since(since));
        let one_way = round_trip.unwrap_or_default() / 2;
        // If no replica in the region has acknowledged the probe yet, the lag is at least the
        // probe's age, minus the return trip of an acknowledgement that may be in flight.
        let probe = self.regions.probe.as_ref().filter(|probe| {
            probe.region_lag(name).is_none()
                && !self.replicas_in_region(name, probe.vnode).is_empty()
        });
        let probe_age = probe.map(|probe| now.since(probe.began).saturating_sub(one_way));
        // Without recent writes, the lag is the time that the next write would take: half a round
        // trip.
        let write_lag = region.recent_lag(now).unwrap_or(one_way);
        let lag = behind.max(probe_age).unwrap_or_default().max(write_lag);
        let latest = region.lags.back().map(|(_, lag)| *lag);
        let is_late = probe_age.max(latest) >= Some(BACKLOG_LAG_MIN);
        RegionLink {
            from: self.region_of(self.config.me).to_owned(),
            to: name.to_owned(),
            round_trip_us: round_trip.unwrap_or_default().as_micros() as u64,
            bytes_per_second: links.iter().map(|link| link.bytes_per_second).sum(),
            lag_ms: millis_rounded_up(lag).max(1),
            unreachable_s: region.lost_at.map(|at| now.since(at).as_secs()),
            backlog: if is_late {
                region.queues.backlog()
            } else {
                None
            },
        }
    }

    /// Stops tracking the vnodes that this node no longer shares with a region, because they will
    /// never be compared again.
    pub(crate) fn forget_unshared_vnodes(&mut self) {
        if self
            .regions
            .others
            .values()
            .all(|region| region.behind.is_empty())
        {
            return;
        }
        let mut regions = std::mem::take(&mut self.regions);
        let in_use = self.vnodes_in_use();
        for (name, region) in &mut regions.others {
            region
                .behind
                .retain(|vnode, _| self.is_shared_with_region(name, *vnode, &in_use));
        }
        self.regions = regions;
    }

    /// Counts the local vnodes that are behind in remote regions, once per region. Used by the
    /// simulator's checks.
    pub(crate) fn count_lagging_remote_vnodes(&self) -> usize {
        let in_use = self.vnodes_in_use();
        self.regions
            .others
            .iter()
            .flat_map(|(name, region)| region.behind.keys().map(move |vnode| (*vnode, name)))
            .filter(|(vnode, name)| self.is_shared_with_region(name, *vnode, &in_use))
            .count()
    }

    /// Whether both this node and a node in `region` store `vnode`. Only the vnodes in `in_use`
    /// ([`NodeContext::vnodes_in_use`]) count, because no exchange would ever reset the lag of a
    /// dropped keyspace.
    fn is_shared_with_region(&self, region: &str, vnode: VnodeId, in_use: &[VnodeId]) -> bool {
        in_use.binary_search(&vnode).is_ok() && !self.replicas_in_region(region, vnode).is_empty()
    }
}

/// Converts a duration to milliseconds, rounding up.
fn millis_rounded_up(time: Duration) -> u64 {
    time.as_micros().div_ceil(1_000) as u64
}
