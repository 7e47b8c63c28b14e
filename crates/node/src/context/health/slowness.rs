//! Latency outlier detection below the thresholds of the symptoms. Quorums mask such a node, but
//! each Paxos round needs the owner's vote.
//!
//! Commit reports tell each node the sync times of its peers, and how promptly it responds to their
//! probes. From these, the node decides whether it is *slow*, and announces that in its own
//! reports. The only effect is that it comes last as an owner of linearizable vnodes.
//!
//! The node decides for itself, so that all nodes agree on the owner. Disks are compared with
//! disks, because a probe waits for pending commits, and the replicas of a hot key respond later
//! than idle nodes. Load is no fault, because it would follow the ownership.
//!
//! # Limits
//!
//! - Response times are compared only among three or more machines of a region. A node that is much
//!   farther away than the rest of its region counts as slow.
//! - A node is not slow if half of the other machines are as slow, or if most of its syncs are
//!   fast.
//! - Stepping aside ignores distance. With one replica per region, the next owner is in another
//!   region.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{LatencyComparison, Slowness};
use quorate_ring::NodeId;

use super::{FlapDamper, OUTLIER_FACTOR, PeerHealth, ROUND, SLOW, SymptomThresholds};
use crate::context::NodeContext;
use crate::time::Time;

/// Faster syncs are never an outlier. A busy hard disk stays just below this.
const SYNC_FLOOR: Duration = Duration::from_millis(50);

/// Like [`SYNC_FLOOR`], while a node has more work than its peers.
const LOADED_SYNC_FLOOR: Duration = Duration::from_millis(200);

/// Faster responses are never an outlier. It is half the median delay of a process that is paused
/// for 90 of every 100 ms.
const RESPONSE_FLOOR: Duration = Duration::from_millis(20);

/// The number of samples of which a latency is the median.
const SAMPLES: usize = 5;

/// The time after which all samples are replaced, at one per round.
const SAMPLE_MEMORY: Duration = Duration::from_secs(SAMPLES as u64);

/// `suspect_at` gives idle peers the time to measure their own disks, which takes up to five
/// rounds. The probation is long, because each change of owner restarts the leases of locks.
const THRESHOLDS: SymptomThresholds = SymptomThresholds {
    suspect_at: 6,
    probation: 10,
    ..SLOW
};

/// A moving median, which ignores single stalls. Missing samples count as zero.
#[derive(Debug, Default)]
pub(super) struct MovingMedian {
    samples: [Duration; SAMPLES],
    next: usize,
}

impl MovingMedian {
    fn record(&mut self, sample: Duration) {
        self.samples[self.next] = sample;
        self.next = (self.next + 1) % SAMPLES;
    }

    fn get(&self) -> Duration {
        let mut samples = self.samples;
        samples.sort_unstable();
        samples[SAMPLES / 2]
    }
}

/// This node's measurements of itself, and whether they make it slow.
#[derive(Debug, Default)]
pub(crate) struct SlownessDetector {
    syncs: MovingMedian,
    /// Whether a sync other than a probe has completed in this round.
    has_new_sync: bool,
    /// Whether the next sync to complete is a probe.
    is_probing: bool,
    /// The sum of the long gaps between inputs in this round, in which the node was idle or paused.
    inactive: Duration,
    /// Until when this node counts as having more work than its peers.
    loaded_until: Time,
    damper: FlapDamper,
    /// While this node is slow, the latencies of the last round in which it was an outlier.
    verdict: Option<Slowness>,
}

impl SlownessDetector {
    /// Records the time from a commit to the end of its sync.
    pub(crate) fn record_sync(&mut self, took: Duration) {
        self.syncs.record(took);
        self.has_new_sync |= !std::mem::take(&mut self.is_probing);
    }

    /// Records the time between two inputs.
    pub(crate) fn record_input_gap(&mut self, gap: Duration) {
        if gap >= RESPONSE_FLOOR {
            self.inactive += gap;
        }
    }

    /// Records that this node has extra work, such as sending or receiving a stream.
    pub(crate) fn record_load(&mut self, now: Time) {
        self.loaded_until = now.after(SAMPLE_MEMORY);
    }

    /// Updates the verdict. Returns whether the node was an outlier in this round.
    fn record_round(&mut self, latencies: Slowness, is_saturated: bool, now: Time) -> bool {
        // A paused process looks saturated too, but it handles its inputs in bursts.
        let is_mostly_active = std::mem::take(&mut self.inactive) < ROUND / 2;
        if is_saturated && is_mostly_active {
            self.record_load(now);
        }
        let (sync_floor, response_floor) = self.floors(now);
        // The reply to a probe waits for the sync in progress, and for the next one.
        let disk_time = 2 * self.sync_time();
        let is_bad = is_outlier(latencies.sync, sync_floor)
            || (latencies.response.zip(response_floor))
                .is_some_and(|(response, floor)| is_outlier(response, floor + disk_time));
        if self.damper.record_round(&THRESHOLDS, is_bad).is_none() {
            self.verdict = None;
        } else if is_bad {
            self.verdict = Some(latencies);
        }
        is_bad
    }

    /// Returns the floors of the sync time and, if it is checked, of the response time. They are
    /// lower for a slow node, so that one near a floor does not flap.
    fn floors(&self, now: Time) -> (Duration, Option<Duration>) {
        if self.verdict.is_some() {
            (SYNC_FLOOR / 2, Some(RESPONSE_FLOOR / 2))
        } else if now < self.loaded_until {
            (LOADED_SYNC_FLOOR, None)
        } else {
            (SYNC_FLOOR, Some(RESPONSE_FLOOR))
        }
    }

    pub(super) fn sync_time(&self) -> Duration {
        self.syncs.get()
    }

    /// This node's latencies, if it is slow.
    pub(crate) fn verdict(&self) -> Option<Slowness> {
        self.verdict
    }
}

/// Whether a latency reaches `floor`, and is several times that of the peers.
fn is_outlier(latency: LatencyComparison, floor: Duration) -> bool {
    latency.node() >= floor.max(latency.peers() * OUTLIER_FACTOR)
}

impl NodeContext {
    /// Compares the response time of each monitored peer in this region with those of the others.
    /// The next commit report tells the peer the result.
    pub(super) fn compare_response_times(&mut self) {
        for (_, peer) in self.peers.iter_mut() {
            let health = &mut peer.health;
            health.response = None;
            match health.delay {
                Some(delay) => health.delays.record(delay),
                None => health.delays = MovingMedian::default(),
            }
        }
        let response_time = |health: &PeerHealth| health.delay.map(|_| health.delays.get());
        let comparisons: Vec<_> = self
            .local_observers()
            .filter_map(|(node, health)| {
                let own = response_time(health)?;
                let peers = self.median_of_other_machines(node, response_time)?;
                Some((node, LatencyComparison::new(own, peers)))
            })
            .collect();
        for (node, comparison) in comparisons {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.health.response = Some(comparison);
            }
        }
    }

    /// Decides whether this node is slow.
    pub(super) fn check_slowness(&mut self) {
        let sync_time = self.health.slowness.sync_time();
        let peer_sync_time = self
            .median_of_other_machines(self.config.me, |health| health.report.sync_time())
            .unwrap_or(sync_time);
        let latencies = Slowness {
            sync: LatencyComparison::new(sync_time, peer_sync_time),
            response: self.observed_response_time(),
        };
        let is_bad =
            self.health
                .slowness
                .record_round(latencies, self.host_stats.is_saturated, self.now);

        // The sync time of an idle disk is outdated, so measure it if a verdict depends on it.
        let detector = &mut self.health.slowness;
        let is_measured = std::mem::take(&mut detector.has_new_sync);
        let is_relevant = is_bad || detector.verdict.is_some() || self.has_slow_peer_disk();
        if is_relevant && !is_measured && self.replica.disk.disk_lag(self.now) < ROUND {
            self.replica.disk.probe_disk();
            self.health.slowness.is_probing = true;
        }
    }

    /// Whether a peer has recently measured syncs that are an outlier compared with this node's.
    fn has_slow_peer_disk(&self) -> bool {
        let own = self.health.slowness.sync_time();
        self.local_observers()
            .filter(|(_, health)| self.now.since(health.sync_changed_at) <= SAMPLE_MEMORY)
            .filter_map(|(_, health)| health.report.sync_time())
            .any(|peer| is_outlier(LatencyComparison::new(peer, own), SYNC_FLOOR))
    }

    /// The connected peers in this region that this node monitors. They also monitor this node.
    fn local_observers(&self) -> impl Iterator<Item = (NodeId, &PeerHealth)> {
        self.monitoring.monitored().iter().filter_map(|node| {
            let peer = self.peers.get(node)?;
            (peer.up && self.is_in_own_region(*node)).then_some((*node, &peer.health))
        })
    }

    /// Returns the upper median of a latency among the local observers that are not on the machine
    /// of `node`. Each machine counts once, because its nodes share their disk and CPUs.
    fn median_of_other_machines(
        &self,
        node: NodeId,
        latency: impl Fn(&PeerHealth) -> Option<Duration>,
    ) -> Option<Duration> {
        let machine = |node| self.layouts.node(node).map(|spec| spec.machine_name());
        let mut by_machine: BTreeMap<_, _> = self
            .local_observers()
            .filter_map(|(peer, health)| Some((machine(peer), latency(health)?)))
            .collect();
        by_machine.remove(&machine(node));
        let mut latencies: Vec<Duration> = by_machine.into_values().collect();
        latencies.sort_unstable();
        latencies.get(latencies.len() / 2).copied()
    }

    /// Returns the longest response time of this node that a majority of its observers measures or
    /// exceeds, so that one slow link makes neither of its ends slow.
    fn observed_response_time(&self) -> Option<LatencyComparison> {
        let observers = self.monitoring.local_observer_count(self.config.me)?;
        let mut responses: Vec<LatencyComparison> = self
            .local_observers()
            .filter_map(|(_, health)| health.report.response)
            .collect();
        responses.sort_unstable_by_key(|response| response.node_us);
        responses.into_iter().rev().nth(observers / 2)
    }

    /// Whether `node` has announced that it is slow.
    pub(crate) fn is_slow(&self, node: NodeId) -> bool {
        self.health.slow.contains(&node)
    }

    /// Whether `node` takes slow nodes into account when it chooses an owner. That takes an
    /// exchange of health reports, which nodes outside the layouts do not get.
    pub(crate) fn knows_slow_nodes(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.is_some_and(|peer| peer.health.report.sync_us.is_some())
    }
}
