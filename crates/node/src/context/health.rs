//! Detects gray failures: nodes that are up, but slow, hanging or flapping. Decision 54 gives the
//! reasons.
//!
//! Once a second, each node checks its own disk, and the peers that it monitors. Its commit reports
//! are the probes, and carry its suspicions to all nodes. So connected nodes count the same votes.
//!
//! - A node is *suspected* if it says so itself, or if most of its observers in its own region or
//!   in the other regions do.
//! - A suspected node is *avoided* as a coordinator, if the healthy nodes are a majority.
//! - A suspected or full node is *degraded* for a vnode that has better owners.
//! - A suspected node is *unhealthy* once its symptom persists. Only then is it reported.
//!
//! *Invariant:* health changes only the order of preference, and rule A9. All other quorums,
//! replication, permissions and maintenance depend on [`NodeContext::is_up`] alone.

use std::time::Duration;

use quorate_protocol::{HealthReport, RequestId, Suspicion, Symptom};
use quorate_ring::NodeId;

use crate::cluster::monitoring::FAR;
use crate::cluster::quorum::ReplicaNode;
use crate::context::NodeContext;
use crate::small_map::SmallMap;
use crate::time::Time;

/// The shortest time between two rounds of checks.
const ROUND: Duration = Duration::from_secs(1);

/// A probe or a commit is late from this delay on. It must not be shorter than the stall from which
/// `docs/using/guarantees.md` calls a node slow, because another coordinator may leave a sibling.
const LATE: Duration = Duration::from_millis(500);

/// The same for a probe to another region. It is about twice the longest terrestrial round trip.
const LATE_REMOTE: Duration = Duration::from_millis(750);

/// A late node is an outlier if its delay is this many times that of the others.
const OUTLIER_FACTOR: u32 = 4;

/// A report counts this long. Over a congested link, reports arrive many seconds apart. Each idle
/// peer adds two rounds, because idle peers get their reports in turn.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);

/// After this many good rounds, earlier suspicions no longer prolong a probation.
const RELAPSE_ROUNDS: u32 = 120;

/// The thresholds of one symptom, in rounds.
struct SymptomThresholds {
    symptom: Symptom,
    /// The bad rounds that raise a suspicion, and that confirm it.
    suspect_at: u32,
    confirm_at: u32,
    /// The good rounds in a row that reset the count before a suspicion, and that end a suspicion.
    reset_after: u32,
    probation: u32,
    /// How often relapses may double the probation.
    doublings_max: u32,
}

/// A congested link may recover only because its node is avoided. So the probation backs off.
const SLOW: SymptomThresholds = SymptomThresholds {
    symptom: Symptom::Slow,
    suspect_at: 3,
    confirm_at: 6,
    reset_after: 2,
    probation: 5,
    doublings_max: 3,
};

const SLOW_LINK: SymptomThresholds = SymptomThresholds {
    symptom: Symptom::SlowLink,
    ..SLOW
};

const SYNCS_HANG: SymptomThresholds = SymptomThresholds {
    symptom: Symptom::SyncsHang,
    doublings_max: 0,
    ..SLOW
};

const FLAPPING: SymptomThresholds = SymptomThresholds {
    symptom: Symptom::Flapping,
    suspect_at: 2,
    confirm_at: 4,
    reset_after: 10,
    probation: 10,
    doublings_max: 0,
};

/// The storage engine reports this symptom until its own probes of the disk have succeeded.
const READS_HANG: Suspicion = Suspicion {
    is_confirmed: true,
    symptom: Symptom::ReadsHang,
};

/// Hysteresis for one symptom of one node, as in flap damping (RFC 2439).
#[derive(Debug, Default)]
struct FlapDamper {
    bad_rounds: u32,
    /// The good rounds since the last bad one.
    good_rounds: u32,
    doublings: u32,
}

impl FlapDamper {
    /// Counts a round. Returns the suspicion that holds afterwards.
    fn count(&mut self, rule: &SymptomThresholds, is_bad: bool) -> Option<Suspicion> {
        let was_suspected = self.bad_rounds >= rule.suspect_at;
        if is_bad {
            self.bad_rounds = rule.confirm_at.min(self.bad_rounds + 1);
            self.good_rounds = 0;
        } else {
            self.good_rounds = RELAPSE_ROUNDS.min(self.good_rounds + 1);
        }
        if was_suspected && self.good_rounds >= rule.probation << self.doublings {
            self.bad_rounds = 0;
            self.doublings = rule.doublings_max.min(self.doublings + 1);
        } else if !was_suspected && self.good_rounds >= rule.reset_after {
            self.bad_rounds = 0;
        }
        if self.good_rounds == RELAPSE_ROUNDS {
            self.doublings = 0;
        }
        (self.bad_rounds >= rule.suspect_at).then_some(Suspicion {
            is_confirmed: self.bad_rounds >= rule.confirm_at,
            symptom: rule.symptom,
        })
    }
}

/// A timed commit report. It queues behind replicated writes, and its reply waits for their
/// commits. So it measures the whole path of a write.
#[derive(Debug)]
struct Probe {
    id: RequestId,
    sent_at: Time,
    responded_at: Option<Time>,
}

/// Observations of a peer, and its reports.
#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    probe: Option<Probe>,
    /// The delay of the last round's probe. `None` for nodes that are down, idle or in other
    /// regions.
    delay: Option<Duration>,
    /// The same for monitored nodes in other regions.
    remote_delay: Option<Duration>,
    /// Whether its connection was lost in this round, without a planned stop.
    was_lost: bool,
    slow: FlapDamper,
    slow_link: FlapDamper,
    flapping: FlapDamper,
    suspicion: Option<Suspicion>,
    report: HealthReport,
    reported_at: Time,
}

impl PeerHealth {
    /// A commit report was sent. The first one of each round is timed.
    pub(crate) fn on_probe(&mut self, id: RequestId, sent_at: Time) {
        self.probe.get_or_insert(Probe {
            id,
            sent_at,
            responded_at: None,
        });
    }

    pub(crate) fn on_reply(&mut self, id: RequestId, now: Time) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.id == id) {
            probe.responded_at = Some(now);
        }
    }

    /// Stores its latest report. Returns whether its votes have changed.
    pub(crate) fn on_report(&mut self, report: HealthReport, now: Time) -> bool {
        let has_changed = report.suspects != self.report.suspects;
        (self.report, self.reported_at) = (report, now);
        has_changed
    }

    pub(crate) fn on_down(&mut self, is_planned: bool) {
        self.was_lost |= !is_planned;
        (self.probe, self.delay) = (None, None);
    }
}

/// This node's self-observations, and the result of all votes.
#[derive(Debug, Default)]
pub(crate) struct HealthMonitor {
    next_round_at: Time,
    /// The oldest commit that waited for the disk in the last round.
    oldest_commit_at: Option<Time>,
    /// The median delay of the last round's probes.
    median_delay: Option<Duration>,
    syncs: FlapDamper,
    suspicion: Option<Suspicion>,
    suspected: SmallMap<NodeId, Suspicion>,
    avoided: Vec<NodeId>,
}

impl HealthMonitor {
    /// Whether a node is the last choice for all requests.
    pub(crate) fn avoids(&self, node: NodeId) -> bool {
        self.avoided.contains(&node)
    }

    pub(crate) fn avoided(&self) -> &[NodeId] {
        &self.avoided
    }

    /// The unhealthy nodes, whether they are avoided or not.
    pub(crate) fn unhealthy(&self) -> impl Iterator<Item = (NodeId, Symptom)> {
        let confirmed = self.suspected.iter().filter(|(_, s)| s.is_confirmed);
        confirmed.map(|(node, suspicion)| (*node, suspicion.symptom))
    }
}

/// The worst suspicion that a majority of the voters has at least.
fn of_majority(mut votes: Vec<Suspicion>, voters: usize) -> Option<Suspicion> {
    votes.sort_unstable();
    votes.into_iter().rev().nth(voters / 2)
}

fn is_outlier(delay: Duration, others: Duration) -> bool {
    delay >= LATE.max(others * OUTLIER_FACTOR)
}

impl NodeContext {
    /// Ends a round of checks, if it is time. The commit reports must follow.
    pub(crate) fn check_health(&mut self) {
        if self.now >= self.health.next_round_at {
            self.health.next_round_at = self.now.after(ROUND);
            self.check_syncs();
            self.check_peers();
            self.count_health_votes();
        }
    }

    /// A round is bad if the disk has made no progress. An overloaded disk lags, but makes some.
    fn check_syncs(&mut self) {
        let (health, oldest) = (&mut self.health, self.replica.oldest_commit_at());
        let is_stuck = oldest.is_some() && oldest == health.oldest_commit_at;
        health.suspicion = health.syncs.count(&SYNCS_HANG, is_stuck);
        health.oldest_commit_at = oldest;
        // An idle disk proves nothing, so it gets a sync to do.
        let symptom = health.suspected.get(&self.config.me).map(|s| s.symptom);
        if oldest.is_none()
            && matches!(
                symptom,
                Some(Symptom::SyncsHang | Symptom::Slow | Symptom::SlowLink)
            )
        {
            let _ = self.replica.force_sync();
            health.oldest_commit_at = Some(self.now);
        }
    }

    /// Outlier detection. Only nodes of one region are comparable, so others have a fixed limit.
    fn check_peers(&mut self) {
        let (now, monitored) = (self.now, self.monitoring.monitored());
        let near = Vec::from_iter(
            monitored
                .iter()
                .filter(|node| self.is_in_own_region(**node)),
        );
        let idle = self.peers.len().saturating_sub(monitored.len()) as u32;
        let is_member = self.layouts.nodes().contains(&self.config.me);
        let lifetime = REPORT_LIFETIME + 2 * idle * ROUND;
        let (mut delays, mut is_any_stable) = (Vec::new(), false);
        for (node, peer) in self.peers.iter_mut() {
            let (health, is_near) = (&mut peer.health, near.contains(&node));
            let probe = health.probe.take().filter(|_| monitored.contains(node));
            let delay = probe.map(|probe| probe.responded_at.unwrap_or(now).since(probe.sent_at));
            health.delay = delay.filter(|_| is_near);
            health.remote_delay = delay.filter(|_| !is_near);
            delays.extend(health.delay);
            health.was_lost &= is_near;
            is_any_stable |= is_near && peer.up && !health.was_lost;
            if now.since(health.reported_at) > lifetime {
                health.report = HealthReport::default();
            }
            // A node that has left gets no more reports, and would avoid an owner forever.
            peer.full.take_if(|_| !is_member);
        }
        delays.sort_unstable();
        let median = delays.get(delays.len().saturating_sub(1) / 2).copied();
        self.health.median_delay = median;
        let is_well_connected = self.is_well_connected();
        for (_, peer) in self.peers.iter_mut() {
            let health = &mut peer.health;
            // A probation counts only while the node is connected.
            if !peer.up && !health.was_lost && health.suspicion.is_some() {
                continue;
            }
            let delays = health.delay.zip(median);
            let is_slow = delays.is_some_and(|(delay, median)| is_outlier(delay, median))
                && !health.report.is_saturated;
            // If this node has lost all connections, the fault is its own.
            let has_flapped = std::mem::take(&mut health.was_lost) && is_any_stable;
            let has_slow_link = health.remote_delay >= Some(LATE_REMOTE)
                && is_well_connected
                && !health.report.is_saturated;
            let slow = health.slow.count(&SLOW, is_slow);
            let slow = slow.max(health.slow_link.count(&SLOW_LINK, has_slow_link));
            health.suspicion = slow.max(health.flapping.count(&FLAPPING, has_flapped));
        }
    }

    /// Whether this node is on the larger side of its slow links to other regions. Its own region
    /// counts with at most as many nodes as it monitors in each other one.
    fn is_well_connected(&self) -> bool {
        let (mut local, mut prompt, mut late) = (1, 0, 0);
        for health in self.peers.values().map(|peer| &peer.health) {
            local += usize::from(health.delay.is_some_and(|delay| delay < LATE));
            prompt += usize::from(health.remote_delay.is_some_and(|delay| delay < LATE));
            late += usize::from(health.remote_delay >= Some(LATE));
        }
        local.min(FAR) + prompt > late
    }

    /// This node's votes.
    pub(crate) fn health_report(&self) -> HealthReport {
        let reads = self.host_stats.reads_hang.then_some(READS_HANG);
        let own = (self.config.me, reads.max(self.health.suspicion));
        let peers = self.peers.iter();
        let all = peers
            .map(|(node, peer)| (*node, peer.health.suspicion))
            .chain([own]);
        HealthReport {
            suspects: all.filter_map(|(node, s)| Some((node.0, s?))).collect(),
            is_saturated: self.host_stats.is_saturated,
        }
    }

    /// Decides which nodes are suspected and avoided. Call this when a report or a connection has
    /// changed.
    pub(crate) fn count_health_votes(&mut self) {
        let (me, own) = (self.config.me, self.health_report());
        let up = self.peers.iter().filter(|(_, peer)| peer.up);
        let reports = up.map(|(node, peer)| (*node, &peer.health.report));
        let mut votes: SmallMap<NodeId, SmallMap<NodeId, Suspicion>> = SmallMap::new();
        for (voter, report) in reports.chain([(me, &own)]) {
            for (node, suspicion) in &report.suspects {
                let node = NodeId(*node);
                if node == me || self.peers.get(&node).is_some_and(|peer| peer.up) {
                    votes.entry(node).or_default().insert(voter, *suspicion);
                }
            }
        }
        let verdict = |(node, mut votes): (NodeId, SmallMap<NodeId, Suspicion>)| {
            let own = votes.remove(&node);
            let is_remote = |vote: &Suspicion| vote.symptom == Symptom::SlowLink;
            let (remote, local) = votes.values().copied().partition(is_remote);
            let voters = self.monitoring.observers_of(node);
            let voters = voters.unwrap_or_else(|| self.region_members(node).len() - 1);
            let remote = of_majority(remote, self.monitoring.remote_observers_of(node));
            let worst = own.max(of_majority(local, voters)).or(remote)?;
            // A node whose disk hangs is also slow. It knows the cause best.
            let symptom = own.unwrap_or(worst).symptom;
            Some((node, Suspicion { symptom, ..worst }))
        };
        self.health.suspected = votes.into_iter().filter_map(verdict).collect();
        // A slow link to other regions does not concern the requests within a region.
        let suspected = self.health.suspected.iter();
        let suspected = suspected
            .filter(|(_, s)| s.symptom != Symptom::SlowLink)
            .map(|(node, _)| *node);
        self.health.avoided = suspected.filter(|node| self.can_spare(*node)).collect();
    }

    /// Whether the healthy nodes are a majority in the region of a suspected one. For the only node
    /// of a region, the whole cluster counts.
    fn can_spare(&self, suspect: NodeId) -> bool {
        let mut nodes = self.region_members(suspect);
        if nodes.len() == 1 {
            nodes = Vec::from_iter(self.layouts.nodes());
        }
        nodes
            .iter()
            .filter(|node| self.is_healthy(**node, false))
            .count()
            > nodes.len() / 2
    }

    fn has_full_disk(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.map_or_else(|| self.replica.is_full(), |peer| peer.full.is_some())
    }

    /// Whether a node is up, has disk space, and has no symptom that matters.
    fn is_healthy(&self, node: NodeId, spans_regions: bool) -> bool {
        let suspicion = self.health.suspected.get(&node);
        let is_suspect = suspicion.is_some_and(|s| spans_regions || s.symptom != Symptom::SlowLink);
        self.is_up(node) && !self.has_full_disk(node) && !is_suspect
    }

    /// Whether a node is up, but counts as down for the ownership among these replicas, and for
    /// rule A9. A node knows that its disk is full or hangs. Other symptoms are opinions, which
    /// count only if most replicas are healthy.
    pub(crate) fn is_degraded(&self, node: NodeId, replicas: &[ReplicaNode]) -> bool {
        let spans_regions = || replicas.iter().any(|it| it.region != replicas[0].region);
        let is_outvoted = || {
            let healthy = replicas
                .iter()
                .filter(|it| self.is_healthy(it.node, spans_regions()));
            healthy.count() > replicas.len() / 2
        };
        let is_suspect = match self.health.suspected.get(&node).map(|s| s.symptom) {
            None => false,
            Some(Symptom::SyncsHang | Symptom::ReadsHang) => true,
            Some(Symptom::Slow | Symptom::Flapping) => self.health.avoids(node) || is_outvoted(),
            Some(Symptom::SlowLink) => spans_regions() && is_outvoted(),
        };
        is_suspect || (self.has_full_disk(node) && self.is_up(node))
    }

    /// Whether most of a vnode's replicas in a region are up and not degraded.
    pub(crate) fn has_working_majority(&self, region: u16, replicas: &[ReplicaNode]) -> bool {
        let there = replicas.iter().filter(|it| it.region == region);
        let works = |it: &&ReplicaNode| {
            !it.is_dead && self.is_up(it.node) && !self.is_degraded(it.node, replicas)
        };
        there.clone().filter(works).count() > there.count() / 2
    }

    /// A node, and all others in its region.
    fn region_members(&self, of: NodeId) -> Vec<NodeId> {
        let (region, all) = (self.region_of(of), self.peers.keys().copied());
        let all = all.chain([self.config.me]);
        all.filter(|node| self.region_of(*node) == region).collect()
    }

    /// Whether this node's disk lags far behind that of another node in its region. An idle
    /// peer counts as fast as the median.
    pub(crate) fn lags_behind(&self, node: NodeId) -> bool {
        let lag = self.replica.disk_lag(self.now);
        let delay = || {
            let peer = self.peers.get(&node)?;
            if self.monitoring.is_idle(node) && self.is_in_own_region(node) {
                self.health.median_delay
            } else {
                peer.health.delay
            }
        };
        lag >= LATE && delay().is_some_and(|delay| is_outlier(lag, delay) && delay < LATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Raises a suspicion. Returns the number of good rounds that end it.
    fn probation(damper: &mut FlapDamper) -> usize {
        while damper.count(&SLOW, true).is_none() {}
        1 + std::iter::from_fn(|| damper.count(&SLOW, false)).count()
    }

    #[test]
    fn each_relapse_doubles_the_probation_until_the_node_is_stable() {
        let mut damper = FlapDamper::default();
        assert_eq!(
            [(); 5].map(|()| probation(&mut damper)),
            [5, 10, 20, 40, 40]
        );
        (0..RELAPSE_ROUNDS).for_each(|_| _ = damper.count(&SLOW, false));
        assert_eq!(probation(&mut damper), 5);
    }

    #[test]
    fn short_stalls_do_not_add_up() {
        let mut damper = FlapDamper::default();
        assert!((0..100).all(|round| damper.count(&SLOW, round % 4 < 2).is_none()));
    }
}
