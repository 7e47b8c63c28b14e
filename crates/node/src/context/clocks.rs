//! Monitors clock skew against the other nodes. While the skew is too large or unknown, this node
//! rejects writes that store a wall-clock time. `cluster::clocks` has the rules and the reasons.
//!
//! A much smaller skew makes the clock an *outlier*. The node then only avoids owning linearizable
//! vnodes (rule L13).

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{CommitReport, Rejection, format_seconds};
use quorate_ring::NodeId;
use quorate_storage::StorageError;

use crate::cluster::clock_sample::ClockSample;
use crate::cluster::clocks::{ClockSkewMonitor, ClockState, ClockVote};
use crate::context::NodeContext;
use crate::logging::{log_debug, log_warn};
use crate::time::Time;

/// The skew at which a clock becomes an outlier.
const OUTLIER_SKEW: Duration = Duration::from_secs(5);
/// The skew below which a clock stops being an outlier. Without this hysteresis, jitter would move
/// ownership back and forth.
const RECOVERED_SKEW: Duration = Duration::from_secs(4);

impl NodeContext {
    /// Returns whether this node's wall clock is synchronized with its peers.
    pub(crate) fn clock_state(&self) -> ClockState {
        match self.clocks.state(self.clock_reporter_count() > 1) {
            // Trust the clock of a single node, which has no other clock to compare with. Keep
            // trusting it while the first other nodes join, unless their clocks disagree.
            ClockState::Unchecked if self.is_only_member() => ClockState::Synchronized,
            state => state,
        }
    }

    /// Whether this node is the only one in the oldest live layout.
    fn is_only_member(&self) -> bool {
        matches!(self.layouts.current().nodes(), [only] if only.id == self.config.me)
    }

    /// Loads the nodes whose wall clocks outvoted this node's clock before the restart, if any.
    pub(crate) fn load_clocks(&mut self) -> Result<(), StorageError> {
        self.stored_outvoted_by = self.replica.outvoted_by()?;
        let mut majority = self.stored_outvoted_by.clone();
        majority.retain(|node| self.peers.contains_key(node));
        self.clocks = ClockSkewMonitor::at_startup(majority);
        Ok(())
    }

    /// Compares the local wall clock with those of the peers. If a majority disagrees with it,
    /// persists the ids of those nodes.
    pub(crate) fn compare_clocks(&mut self) {
        let up = self.up_peers();
        let off_max = self.config.limits.clock_off_max;
        self.clocks.compare(self.peers.len(), &up, off_max);
        self.update_wall_clock();
        self.update_owner_clock_vote();
        let majority = self.clocks.outvoted_by().cloned().unwrap_or_default();
        if majority == self.stored_outvoted_by {
            return;
        }
        // A node whose disk has failed coordinates no writes, so failing to persist this is
        // harmless.
        if self.replica.store_outvoted_by(&majority).is_ok() {
            self.stored_outvoted_by = majority;
        }
    }

    /// Records the wall-clock time from a peer's reply to a commit report.
    pub(crate) fn record_clock_sample(&mut self, from: NodeId, requested_at: Time, clock_ms: u64) {
        if clock_ms > 0
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.clock = Some(ClockSample {
                clock_ms,
                requested_at,
                received_at: self.now,
            });
            self.update_owner_clock_vote();
        }
    }

    fn update_owner_clock_vote(&mut self) {
        let was_outlier = self.is_clock_outlier();
        self.owner_clock_vote = self.compare_clock_samples();
        if self.is_clock_outlier() && !was_outlier {
            log_warn!(
                self,
                "clock differs from most peers; stepping aside as owner of linearizable keys",
                skew_seconds_min = OUTLIER_SKEW.as_secs()
            );
        } else if was_outlier && !self.is_clock_outlier() {
            log_debug!(self, "clock agrees with peers again; resuming ownership");
        }
    }

    /// Whether a majority of all clocks, counting this node's own, differ from the local clock in
    /// the same direction.
    pub(crate) fn is_clock_outlier(&self) -> bool {
        self.owner_clock_vote == ClockVote::Outvoted
    }

    /// Whether this node has just started, and the next reply may show that its clock is an
    /// outlier.
    pub(crate) fn awaits_clock_tiebreak(&self) -> bool {
        self.owner_clock_vote == ClockVote::Tied
            && self.is_starting()
            && self.peers.values().any(|peer| peer.clock.is_none())
    }

    fn compare_clock_samples(&self) -> ClockVote {
        let local_ms = self.clocks.local_time_ms(self.now);
        if local_ms == 0 {
            return ClockVote::Accepted;
        }
        let threshold = if self.is_clock_outlier() {
            RECOVERED_SKEW
        } else {
            OUTLIER_SKEW
        };
        let mut ahead = 0;
        let mut behind = 0;
        let mut agreeing = 1;
        for sample in self.peers.values().filter_map(|peer| peer.clock) {
            match sample.compare(self.now, local_ms, threshold) {
                Ordering::Greater => ahead += 1,
                Ordering::Less => behind += 1,
                Ordering::Equal => agreeing += 1,
            }
        }
        ClockVote::tally(usize::max(ahead, behind), ahead + behind + agreeing)
    }

    /// The number of nodes that report their clocks to each other, including this one.
    fn clock_reporter_count(&self) -> usize {
        1 + self.peers.len()
    }

    /// Advances the replica's wall clock to the time of the current input.
    pub(crate) fn update_wall_clock(&mut self) {
        let now = self.now;
        let nodes = self.clock_reporter_count();
        let skew_max = self.config.limits.ttl_skew_max;
        let wall_clock = self.clocks.wall_clock(now, nodes, skew_max);
        self.replica.set_wall_clock(wall_clock);
    }

    /// Records the wall-clock time from a peer's commit report.
    pub(crate) fn record_peer_clock(&mut self, from: NodeId, report: &CommitReport) {
        if self.peers.contains_key(&from) {
            self.clocks.record_peer(from, self.now, report.clock_ms);
            self.clocks.record_peer_outvoted(from, report.is_outvoted);
            self.compare_clocks();
        }
    }

    /// Describes the problem with this node's clock, if any, as a sentence without a final period.
    pub(crate) fn clock_fault(&self) -> Option<String> {
        let name = self.name_of(self.config.me);
        match self.clock_state() {
            ClockState::Unknown | ClockState::Synchronized => None,
            ClockState::Unchecked => Some(format!("initial clock skew check pending on {name}")),
            ClockState::OutvotedBeforeRestart => Some(format!(
                "clock skew detected on {name} before restart; recheck pending"
            )),
            ClockState::Skewed(ahead_ms) => {
                let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
                let span = format_seconds(ahead_ms.unsigned_abs() / 1_000);
                let others = self.describe_disagreeing_clocks();
                Some(format!("{name}'s clock is {span} {direction} {others}"))
            }
        }
    }

    /// Describes the clocks that disagree with this node's clock.
    fn describe_disagreeing_clocks(&self) -> String {
        let disagreeing_peers = self.clocks.disagreeing_peers();
        if self.clocks.outvoted_by().is_some() {
            if disagreeing_peers.iter().all(|node| self.is_up(*node)) {
                return "the peer clocks".to_owned();
            }
            return "the peer clocks (some peers are down)".to_owned();
        }
        let regions: BTreeSet<_> = disagreeing_peers
            .iter()
            .map(|node| self.region_of(*node))
            .collect();
        match disagreeing_peers {
            [] => "the last synchronized time".to_owned(),
            [other] => format!(
                "{}'s clock (no third node to break the tie)",
                self.name_of(*other)
            ),
            _ if regions.contains(self.region_of(self.config.me)) => {
                "at least half of the peer clocks".to_owned()
            }
            _ => format!(
                "the clocks in region {} (no majority)",
                regions.into_iter().collect::<Vec<_>>().join(" and ")
            ),
        }
    }

    /// Rejects a write that stores a timestamp, unless this node's clock is synchronized.
    pub(crate) fn check_clock(&self) -> Result<(), Rejection> {
        match (self.clock_state(), self.clock_fault()) {
            (ClockState::Unknown, _) => Err(Rejection::Overloaded),
            (_, Some(fault)) => Err(Rejection::ClockSkew(fault)),
            (_, None) => Ok(()),
        }
    }
}
