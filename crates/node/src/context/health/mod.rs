//! Detects gray failures: nodes that are up, but slow, hanging or flapping. Such a node would
//! otherwise keep its write ownership, and fail more requests than a dead one.
//!
//! Once a second, each node checks its own disk and the peers that it monitors. Its commit reports
//! serve as probes and carry its suspicions to all nodes, so connected nodes count the same votes.
//!
//! - A node is *suspected* if it reports a symptom itself, or if most of its observers in its own
//!   region or in the other regions report one.
//! - A suspected node is *avoided* as a coordinator, if the healthy nodes are a majority.
//! - A suspected or full node is *degraded* for a vnode that has better owners.
//! - A suspected node is *unhealthy* once its symptom persists. Only then is it reported.
//! - Below these thresholds, a latency outlier is *slow* (`slowness`).
//!
//! *Invariant:* health changes only the order of preference, and rule A9. All other quorums,
//! replication, permissions and maintenance depend on [`NodeContext::is_up`] alone.
//!
//! # Reasons
//!
//! - Commit reports queue behind replicated writes, and their replies wait for the disk. So one
//!   delay covers the link, the event loop and slow syncs.
//! - Nodes vote, because with private opinions they would prefer different owners, and the
//!   ownership would move with each write.
//! - A node is avoided early and reported late. A wrong preference only moves ownership, whereas a
//!   wrong report wakes an operator.
//! - Overload is no symptom. A node with a saturated thread reports that, and its latency does not
//!   count.
//!
//! # Limits
//!
//! - Slow nodes are found only among three or more, and flapping ones only in regions of three or
//!   more. One slow link is not found, nor is a slow link of a node that no other region monitors.
//! - A node that swaps or lacks CPU time counts as overloaded, and not as slow.
//! - A hanging disk is found only when the node uses it.
//! - A node behind a congested link hears votes and requests for permission late. The first
//!   exclusive write of each vnode then waits two seconds.
//! - While a link between two healthy nodes is cut, nodes may disagree about whom to avoid.
//! - Health moves no request with a local quorum out of its region, because reads from the region's
//!   replicas would miss acknowledged writes. So writes fail while a region's only replica has a
//!   full or hanging disk, and succeed once that node is stopped.

mod slowness;

use std::time::Duration;

use quorate_protocol::{HealthReport, LatencyComparison, RequestId, Suspicion, Symptom};
use quorate_ring::NodeId;

use crate::cluster::monitoring::FAR;
use crate::cluster::quorum::ReplicaNode;
use crate::context::NodeContext;
use crate::context::health::slowness::{MovingMedian, SlownessDetector};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The shortest time between two rounds of checks.
const ROUND: Duration = Duration::from_secs(1);

/// The delay at which a probe or a commit is considered late. It must not be shorter than the stall
/// that `docs/using/guarantees.md` defines as slow, because switching to another coordinator may
/// create a sibling.
const LATE: Duration = Duration::from_millis(500);

/// Like [`LATE`], for a probe to another region: about twice the longest terrestrial round trip.
const LATE_REMOTE: Duration = Duration::from_millis(750);

/// A late node is an outlier if its delay is this many times that of the others.
const OUTLIER_FACTOR: u32 = 4;

/// How long a peer's health report remains valid. Over a congested link, reports arrive many
/// seconds apart. Each idle peer adds two rounds, because idle peers get their reports round-robin.
const REPORT_LIFETIME: Duration = Duration::from_secs(30);

/// A node's earlier suspicions are forgotten after this many good health check rounds. Until then,
/// they lengthen its next probation (the number of good rounds that ends a suspicion).
const RELAPSE_ROUNDS: u32 = 120;

/// The thresholds of one symptom, in rounds.
struct SymptomThresholds {
    symptom: Symptom,
    /// The number of bad rounds that raises a suspicion.
    suspect_at: u32,
    /// The number of bad rounds that confirms a suspicion.
    confirm_at: u32,
    /// The number of consecutive good rounds that resets the count of bad rounds, as long as no
    /// suspicion is raised.
    reset_after: u32,
    /// The number of consecutive good rounds that ends a suspicion.
    probation: u32,
    /// How many times `probation` may be doubled for a node that is suspected repeatedly.
    doublings_max: u32,
}

/// The thresholds for a slow node. Its probation grows exponentially, because a congested link may
/// look healthy only as long as the node is avoided.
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

/// The suspicion for hanging disk reads. The storage engine reports this symptom until its own
/// probes of the disk have succeeded.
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
    /// Records the outcome of a round, and returns the resulting suspicion.
    fn record_round(&mut self, rule: &SymptomThresholds, is_bad: bool) -> Option<Suspicion> {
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
/// commits, so it measures the whole write path.
#[derive(Debug)]
struct Probe {
    id: RequestId,
    sent_at: Time,
    responded_at: Option<Time>,
}

/// This node's observations of a peer, and the peer's latest health report.
#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    probe: Option<Probe>,
    /// The delay of the last round's probe. `None` for nodes that are down, idle or in other
    /// regions.
    delay: Option<Duration>,
    /// The values of `delay` in the last rounds.
    delays: MovingMedian,
    /// The peer's response time, compared with those of the other peers in the region.
    pub(crate) response: Option<LatencyComparison>,
    /// When the peer last reported a new sync time.
    sync_changed_at: Time,
    /// Like `delay`, for monitored nodes in other regions.
    remote_delay: Option<Duration>,
    /// Whether the connection to the peer was lost in this round, other than by a planned shutdown.
    was_lost: bool,
    slow: FlapDamper,
    slow_link: FlapDamper,
    flapping: FlapDamper,
    suspicion: Option<Suspicion>,
    report: HealthReport,
    reported_at: Time,
}

impl PeerHealth {
    /// Records that a commit report was sent. Only the first one of each round is timed.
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

    /// Stores the peer's latest report. Returns whether its suspicions or its verdict on itself
    /// have changed.
    pub(crate) fn on_report(&mut self, report: HealthReport, now: Time) -> bool {
        let has_changed = report.suspects != self.report.suspects
            || report.slowness.is_some() != self.report.slowness.is_some();
        if report.sync_us != self.report.sync_us {
            self.sync_changed_at = now;
        }
        self.report = report;
        self.reported_at = now;
        has_changed
    }

    pub(crate) fn on_down(&mut self, is_planned: bool) {
        self.was_lost |= !is_planned;
        self.probe = None;
        self.delay = None;
    }
}

/// This node's checks of its own disk, and the outcome of the cluster's health votes.
#[derive(Debug, Default)]
pub(crate) struct HealthMonitor {
    next_round_at: Time,
    /// The time of the oldest commit that was not yet durable in the last round.
    oldest_commit_at: Option<Time>,
    /// The median delay of the last round's probes.
    median_delay: Option<Duration>,
    syncs: FlapDamper,
    suspicion: Option<Suspicion>,
    suspected: SmallMap<NodeId, Suspicion>,
    avoided: Vec<NodeId>,
    pub(crate) slowness: SlownessDetector,
    /// The nodes that have announced that they are slow, possibly including this one.
    slow: Vec<NodeId>,
}

impl HealthMonitor {
    /// Whether `node` is avoided, which makes it the last choice for all requests.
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

/// Returns the most severe suspicion that a majority of the voters shares or exceeds.
fn majority_suspicion(mut votes: Vec<Suspicion>, voters: usize) -> Option<Suspicion> {
    votes.sort_unstable();
    votes.into_iter().rev().nth(voters / 2)
}

fn is_outlier(delay: Duration, others: Duration) -> bool {
    delay >= LATE.max(others * OUTLIER_FACTOR)
}

impl NodeContext {
    /// Runs a round of health checks if one is due. The caller must send the commit reports
    /// afterwards.
    pub(crate) fn check_health(&mut self) {
        if self.now >= self.health.next_round_at {
            self.health.next_round_at = self.now.after(ROUND);
            self.check_syncs();
            self.check_peers();
            self.compare_response_times();
            self.check_slowness();
            self.count_health_votes();
        }
    }

    /// Checks for hanging syncs. A round is bad only if the disk made no progress at all, since an
    /// overloaded disk lags but still progresses.
    fn check_syncs(&mut self) {
        let health = &mut self.health;
        let oldest = self.replica.disk.oldest_commit_at();
        let is_stuck = oldest.is_some() && oldest == health.oldest_commit_at;
        health.suspicion = health.syncs.record_round(&SYNCS_HANG, is_stuck);
        health.oldest_commit_at = oldest;
        // An idle disk gives no evidence of recovery, so force a sync.
        let symptom = health.suspected.get(&self.config.me).map(|s| s.symptom);
        if oldest.is_none()
            && matches!(
                symptom,
                Some(Symptom::SyncsHang | Symptom::Slow | Symptom::SlowLink)
            )
        {
            self.replica.disk.probe_disk();
            health.oldest_commit_at = Some(self.now);
        }
    }

    /// Detects peers whose probe delay is an outlier. Only nodes in the same region are comparable,
    /// so remote nodes are checked against a fixed limit.
    fn check_peers(&mut self) {
        let now = self.now;
        let monitored = self.monitoring.monitored();
        let local_peers: Vec<_> = monitored
            .iter()
            .filter(|node| self.is_in_own_region(**node))
            .collect();
        let idle = self.peers.len().saturating_sub(monitored.len()) as u32;
        let is_member = self.layouts.nodes().contains(&self.config.me);
        let lifetime = REPORT_LIFETIME + 2 * idle * ROUND;
        let mut delays = Vec::new();
        let mut is_any_stable = false;
        for (node, peer) in self.peers.iter_mut() {
            let health = &mut peer.health;
            let is_local = local_peers.contains(&node);
            let delay = match health.probe.take() {
                Some(probe) if monitored.contains(node) => {
                    Some(probe.responded_at.unwrap_or(now).since(probe.sent_at))
                }
                _ => None,
            };
            health.delay = if is_local { delay } else { None };
            health.remote_delay = if is_local { None } else { delay };
            delays.extend(health.delay);
            health.was_lost &= is_local;
            is_any_stable |= is_local && peer.up && !health.was_lost;
            if now.since(health.reported_at) > lifetime {
                health.report = HealthReport::default();
            }
            // Clear the peers' disk-full flags if this node has left the cluster. It receives no
            // more reports, so it would otherwise avoid a full owner forever.
            if !is_member {
                peer.full = None;
            }
        }
        delays.sort_unstable();
        let median = delays.get(delays.len().saturating_sub(1) / 2).copied();
        self.health.median_delay = median;
        let is_well_connected = self.is_well_connected();
        for (_, peer) in self.peers.iter_mut() {
            let health = &mut peer.health;
            // The probation advances only while the peer is connected.
            if !peer.up && !health.was_lost && health.suspicion.is_some() {
                continue;
            }
            let delays = health.delay.zip(median);
            let is_slow = delays.is_some_and(|(delay, median)| is_outlier(delay, median))
                && !health.report.is_saturated;
            // Count a lost connection as flapping only if another connection was stable. If all
            // were lost, the fault is on this node.
            let has_flapped = std::mem::take(&mut health.was_lost) && is_any_stable;
            let has_slow_link = health.remote_delay >= Some(LATE_REMOTE)
                && is_well_connected
                && !health.report.is_saturated;
            let slow = health
                .slow
                .record_round(&SLOW, is_slow)
                .max(health.slow_link.record_round(&SLOW_LINK, has_slow_link));
            health.suspicion = slow.max(health.flapping.record_round(&FLAPPING, has_flapped));
        }
    }

    /// Whether this node is on the majority side of its slow cross-region links. To keep the count
    /// fair, the local region's size is capped at the number of nodes monitored per remote region.
    fn is_well_connected(&self) -> bool {
        let mut local = 1;
        let mut prompt = 0;
        let mut late = 0;
        for health in self.peers.values().map(|peer| &peer.health) {
            local += usize::from(health.delay.is_some_and(|delay| delay < LATE));
            prompt += usize::from(health.remote_delay.is_some_and(|delay| delay < LATE));
            late += usize::from(health.remote_delay >= Some(LATE));
        }
        local.min(FAR) + prompt > late
    }

    /// Returns this node's suspicions about itself and its peers.
    pub(crate) fn health_report(&self) -> HealthReport {
        let reads = self.host_stats.reads_hang.then_some(READS_HANG);
        let own = (self.config.me, reads.max(self.health.suspicion));
        let all = self
            .peers
            .iter()
            .map(|(node, peer)| (*node, peer.health.suspicion))
            .chain([own]);
        HealthReport {
            suspects: all.filter_map(|(node, s)| Some((node.0, s?))).collect(),
            is_saturated: self.host_stats.is_saturated,
            sync_us: Some(self.health.slowness.sync_time().as_micros() as u64),
            response: None,
            slowness: self.health.slowness.verdict(),
        }
    }

    /// Decides which nodes are suspected, avoided and slow. Call this when a report or a connection
    /// has changed.
    pub(crate) fn count_health_votes(&mut self) {
        let me = self.config.me;
        let own = self.health_report();
        let up = self.peers.iter().filter(|(_, peer)| peer.up);
        let reports = up.map(|(node, peer)| (*node, &peer.health.report));
        let mut votes: SmallMap<NodeId, SmallMap<NodeId, Suspicion>> = SmallMap::new();
        self.health.slow.clear();
        for (voter, report) in reports.chain([(me, &own)]) {
            if report.slowness.is_some() {
                self.health.slow.push(voter);
            }
            for (node, suspicion) in &report.suspects {
                let node = NodeId(*node);
                if node == me || self.peers.get(&node).is_some_and(|peer| peer.up) {
                    votes.entry(node).or_default().insert(voter, *suspicion);
                }
            }
        }
        self.health.suspected = votes
            .into_iter()
            .filter_map(|(node, votes)| Some((node, self.tally_suspicions(node, votes)?)))
            .collect();
        // Do not avoid a node only for a slow cross-region link, which does not affect requests
        // within its region.
        let suspected = self
            .health
            .suspected
            .iter()
            .filter(|(_, s)| s.symptom != Symptom::SlowLink)
            .map(|(node, _)| *node);
        self.health.avoided = suspected
            .filter(|node| self.has_healthy_majority_without(*node))
            .collect();
    }

    /// Combines the votes about `node`, keyed by voter, into a verdict.
    fn tally_suspicions(
        &self,
        node: NodeId,
        mut votes: SmallMap<NodeId, Suspicion>,
    ) -> Option<Suspicion> {
        let self_reported = votes.remove(&node);
        let (remote, local) = votes
            .values()
            .copied()
            .partition(|vote| vote.symptom == Symptom::SlowLink);
        let voters = self
            .monitoring
            .local_observer_count(node)
            .unwrap_or_else(|| self.region_members(node).len() - 1);
        let remote = majority_suspicion(remote, self.monitoring.remote_observer_count(node));
        let worst = self_reported
            .max(majority_suspicion(local, voters))
            .or(remote)?;
        // A node whose disk hangs also looks slow to its peers, so prefer its own diagnosis.
        let symptom = self_reported.unwrap_or(worst).symptom;
        Some(Suspicion { symptom, ..worst })
    }

    /// Whether a majority of the nodes in the suspect's region is healthy. If the suspect is the
    /// only node in its region, the whole cluster counts instead.
    fn has_healthy_majority_without(&self, suspect: NodeId) -> bool {
        let mut nodes = self.region_members(suspect);
        if nodes.len() == 1 {
            nodes = self.layouts.nodes().into_iter().collect();
        }
        nodes
            .iter()
            .filter(|node| self.is_healthy(**node, false))
            .count()
            > nodes.len() / 2
    }

    fn has_full_disk(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.map_or_else(|| self.replica.disk.is_full(), |peer| peer.full.is_some())
    }

    /// Whether a node is up, has disk space, and is not suspected. A slow link counts only if
    /// `spans_regions` is set.
    fn is_healthy(&self, node: NodeId, spans_regions: bool) -> bool {
        let suspicion = self.health.suspected.get(&node);
        let is_suspect = suspicion.is_some_and(|s| spans_regions || s.symptom != Symptom::SlowLink);
        self.is_up(node) && !self.has_full_disk(node) && !is_suspect
    }

    /// Whether a node is up, but is treated as down when choosing the owner among `replicas`, and
    /// for rule A9. A full or hanging disk is self-reported and always counts. Other symptoms are
    /// observed by peers, and count only if most replicas are healthy.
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

    /// Returns all nodes in the region of `member`, including `member` itself.
    fn region_members(&self, member: NodeId) -> Vec<NodeId> {
        let region = self.region_of(member);
        let all = self.peers.keys().copied().chain([self.config.me]);
        all.filter(|node| self.region_of(*node) == region).collect()
    }

    /// Whether this node's disk lags far behind that of another node in its region. An idle
    /// peer counts as fast as the median.
    pub(crate) fn lags_behind(&self, node: NodeId) -> bool {
        let lag = self.replica.disk.disk_lag(self.now);
        if lag < LATE {
            return false;
        }
        let Some(peer) = self.peers.get(&node) else {
            return false;
        };
        let delay = if self.monitoring.is_idle(node) && self.is_in_own_region(node) {
            self.health.median_delay
        } else {
            peer.health.delay
        };
        delay.is_some_and(|delay| is_outlier(lag, delay) && delay < LATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Raises a suspicion. Returns the number of good rounds that end it.
    fn rounds_until_recovery(damper: &mut FlapDamper) -> usize {
        while damper.record_round(&SLOW, true).is_none() {}
        1 + std::iter::from_fn(|| damper.record_round(&SLOW, false)).count()
    }

    #[test]
    fn each_relapse_doubles_the_probation_until_the_node_is_stable() {
        let mut damper = FlapDamper::default();
        assert_eq!(
            [(); 5].map(|()| rounds_until_recovery(&mut damper)),
            [5, 10, 20, 40, 40]
        );
        for _ in 0..RELAPSE_ROUNDS {
            damper.record_round(&SLOW, false);
        }
        assert_eq!(rounds_until_recovery(&mut damper), 5);
    }

    #[test]
    fn short_stalls_do_not_add_up() {
        let mut damper = FlapDamper::default();
        assert!((0..100).all(|round| damper.record_round(&SLOW, round % 4 < 2).is_none()));
    }
}
