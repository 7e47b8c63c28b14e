//! Monitors clock skew against the other machines. While the skew is too large or unknown, this
//! node rejects writes that store a wall-clock time. `cluster::clocks` has the rules and reasons.
//!
//! A much smaller skew makes the clock an *outlier* (`cluster::clock_correction`). The node then
//! uses the median time, and avoids owning linearizable vnodes (rule L13). It deletes data only by
//! a time that another machine confirms (`cluster::wall_clock`).

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{CommitReport, Rejection, format_seconds};
use quorate_ring::{NodeId, NodeSpec};
use quorate_storage::StorageError;

use crate::cluster::clock_correction::OUTLIER_SKEW_MS;
use crate::cluster::clock_sample::ClockSample;
use crate::cluster::clock_voters::MachineId;
use crate::cluster::clocks::{ClockSkewMonitor, ClockState, clock_at};
use crate::cluster::wall_clock::WallClock;
use crate::context::NodeContext;
use crate::logging::{log_debug, log_warn};
use crate::time::Time;

/// How long a pending vote waits for a connected peer's sample. Its report times out by then.
const SAMPLE_WAIT: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Returns whether this node's wall clock is synchronized with its peers.
    pub(crate) fn clock_state(&self) -> ClockState {
        match self.clocks.state(self.clock_voters.count() > 0) {
            // Trust the clock of a single machine, which has no other clock to compare with. Keep
            // trusting it while the first other machines join, unless their clocks disagree.
            ClockState::Unchecked if self.clock_voters.is_only_machine() => {
                ClockState::Synchronized
            }
            state => state,
        }
    }

    /// Loads the nodes whose wall clocks outvoted this node's clock before the restart, if any.
    pub(crate) fn load_clocks(&mut self) -> Result<(), StorageError> {
        self.stored_outvoted_by = self.replica.disk.outvoted_by()?;
        let nodes = self.stored_outvoted_by.iter().copied();
        self.clocks = ClockSkewMonitor::at_startup(self.clock_voters.machines_of(nodes));
        Ok(())
    }

    /// Lets the other machines of the current layouts vote, and discards all other clocks.
    pub(super) fn update_clock_voters(&mut self) {
        for machine in self.clock_voters.update(&self.layouts, self.config.me) {
            self.clocks.forget(machine);
            self.clock_correction.forget(machine);
        }
        self.compare_clocks();
    }

    /// The other machines with a reachable node.
    pub(crate) fn up_clock_voters(&self) -> BTreeSet<MachineId> {
        self.clock_voters.machines_of(self.up_peers())
    }

    /// Compares the local wall clock with those of the other machines. If a majority disagrees with
    /// it, persists the ids of their nodes.
    pub(crate) fn compare_clocks(&mut self) {
        let up = self.up_clock_voters();
        let off_max = self.config.limits.clock_off_max;
        self.clocks.compare(self.clock_voters.count(), up, off_max);
        self.update_clock_correction();
        let majority = match self.clocks.outvoted_by() {
            Some(machines) => self.clock_voters.nodes_of(machines),
            None => BTreeSet::new(),
        };
        if majority == self.stored_outvoted_by {
            return;
        }
        // A node whose disk has failed coordinates no writes, so failing to persist this is
        // harmless.
        if self.replica.disk.store_outvoted_by(&majority).is_ok() {
            self.stored_outvoted_by = majority;
        }
    }

    /// Records the driver's wall-clock time, in milliseconds since the Unix epoch (0 if unknown).
    /// Returns whether the caller must request new clock samples.
    pub(crate) fn record_local_clock(&mut self, clock_ms: u64) -> bool {
        let off_max = self.config.limits.clock_off_max;
        self.clocks.record_local(self.now, clock_ms, off_max);
        let has_stepped = self.clock_correction.record_local(self.now, clock_ms);
        self.compare_clocks();
        has_stepped && !self.has_large_skew()
    }

    /// Records the wall-clock time from a peer's reply to a commit report.
    pub(crate) fn record_clock_sample(&mut self, from: NodeId, requested_at: Time, clock_ms: u64) {
        if clock_ms > 0
            && let Some(machine) = self.clock_voters.machine_of(from)
        {
            let sample = ClockSample::new(clock_ms, requested_at, self.now);
            self.clock_correction
                .record_peer(machine, requested_at, sample);
            self.update_clock_correction();
        }
    }

    fn update_clock_correction(&mut self) {
        let awaited = self.awaited_clock_samples();
        let is_member = self.layouts.node(self.config.me).is_some();
        self.clock_correction.vote(&awaited, is_member);
        self.nearest_clock_offset_ms = self
            .corrected_clock()
            .and_then(|origin_ms| self.clock_correction.nearest_offset_ms(origin_ms))
            .or(self.clock_voters.is_only_machine().then_some(0));
        self.update_wall_clock();
        let is_corrected = self.clock_correction.is_corrected();
        if self.awaits_clock_samples() || is_corrected == self.has_logged_clock_correction {
            return;
        }
        self.has_logged_clock_correction = is_corrected;
        if is_corrected {
            log_warn!(
                self,
                "clock differs from most peers; using their median time",
                ahead_ms = -self.clock_correction.offset_ms()
            );
        } else {
            log_debug!(self, "clock agrees with peers again");
        }
    }

    /// Returns the machines that lack a confirmed clock sample, and should provide one soon. A step
    /// and a new connection each send a report at once. An isolated node awaits no machine.
    fn awaited_clock_samples(&self) -> BTreeSet<MachineId> {
        let mut awaited = BTreeSet::new();
        if !self.peers.values().any(|peer| peer.up) {
            return awaited;
        }
        for (node, peer) in self.peers.iter() {
            let Some(machine) = self.clock_voters.machine_of(*node) else {
                continue;
            };
            let is_reply_expected = if peer.up {
                let requested_at = peer.up_since.max(self.clock_correction.stepped_at());
                !peer.is_report_due && self.now.since(requested_at) < SAMPLE_WAIT
            } else {
                self.may_connect_soon(*node)
            };
            if is_reply_expected && !self.clock_correction.has_confirmed_sample(machine) {
                awaited.insert(machine);
            }
        }
        awaited
    }

    /// Whether another machine's clock is within seconds of the time that this node uses, or the
    /// cluster has no other machine.
    pub(crate) fn has_agreeing_clock(&self) -> bool {
        self.nearest_clock_offset_ms
            .is_some_and(|offset_ms| offset_ms.unsigned_abs() < OUTLIER_SKEW_MS)
    }

    /// Whether other machines probably know the time better: most clocks differ from the local one
    /// by seconds in the same direction, or none agrees with it. Two machines that disagree are
    /// equally suspect, so the latter needs a third.
    pub(crate) fn is_clock_suspect(&self) -> bool {
        self.clock_correction.is_outlier()
            || (self.clock_voters.count() >= 2 && !self.has_agreeing_clock())
    }

    /// Whether new requests must wait, because the next clock samples decide which time they use.
    pub(crate) fn awaits_clock_samples(&self) -> bool {
        self.clock_correction.is_pending() && !self.has_large_skew()
    }

    /// Whether the rule for skew above 30 minutes applies, which has its own median.
    fn has_large_skew(&self) -> bool {
        matches!(
            self.clock_state(),
            ClockState::Skewed(_) | ClockState::OutvotedBeforeRestart
        )
    }

    /// Returns the milliseconds to add to the local wall clock if it is an outlier.
    fn clock_correction_ms(&self) -> i64 {
        let offset_ms = self.clock_correction.offset_ms();
        // Ignore a larger offset. It comes from peers that the rule for large skew no longer
        // counts, because they are down. The margin leaves no gap between the two rules.
        let offset_ms_max = self.config.limits.clock_off_max.as_millis() as u64 + OUTLIER_SKEW_MS;
        if offset_ms == 0 || offset_ms.unsigned_abs() > offset_ms_max || self.has_large_skew() {
            return 0;
        }
        offset_ms
    }

    /// The reading at `Time(0)` of the clock that this node uses, if the time is known.
    fn corrected_clock(&self) -> Option<i64> {
        let origin_ms = self.clocks.effective_clock()?;
        Some(origin_ms.saturating_add(self.clock_correction_ms()))
    }

    /// Advances the replica's wall clock to the time of the current input.
    pub(crate) fn update_wall_clock(&mut self) {
        let Some(origin_ms) = self.corrected_clock() else {
            return;
        };
        let now_ms = clock_at(self.now, origin_ms);
        let confirmed_ms = match self.nearest_clock_offset_ms {
            None => 0,
            Some(_) if self.has_agreeing_clock() => now_ms,
            Some(offset_ms) => now_ms.saturating_add_signed(offset_ms.min(0)),
        };
        let expired_up_to_ms = if self.clocks.has_majority(self.clock_voters.count()) {
            confirmed_ms.saturating_sub(self.config.limits.ttl_skew_max.as_millis() as u64)
        } else {
            0
        };
        self.replica.set_wall_clock(WallClock {
            now_ms,
            confirmed_ms,
            expired_up_to_ms,
        });
    }

    /// Records the wall-clock time from a peer's commit report.
    pub(crate) fn record_peer_clock(&mut self, from: NodeId, report: &CommitReport) {
        if let Some(machine) = self.clock_voters.machine_of(from)
            && let Some(peer) = self.peers.get_mut(&from)
        {
            // Without this, the next sample of an idle peer could take minutes.
            peer.is_report_due |=
                self.clock_correction
                    .is_sample_outdated(machine, self.now, report.clock_ms);
            self.clocks.record_peer(machine, self.now, report.clock_ms);
            self.clocks
                .record_peer_outvoted(machine, report.is_outvoted);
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
        let machines = self.clocks.disagreeing_peers();
        if self.clocks.outvoted_by().is_some() {
            if machines.is_subset(&self.up_clock_voters()) {
                return "the peer clocks".to_owned();
            }
            return "the peer clocks (some peers are down)".to_owned();
        }
        let nodes: Vec<&NodeSpec> = self
            .clock_voters
            .nodes_of(machines)
            .into_iter()
            .filter_map(|node| self.layouts.node(node))
            .collect();
        let regions: BTreeSet<&str> = nodes.iter().map(|node| node.region.as_str()).collect();
        match nodes.first() {
            None => "the last synchronized time".to_owned(),
            Some(other) if machines.len() == 1 => format!(
                "{}'s clock (no third machine to break the tie)",
                other.machine_name()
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
