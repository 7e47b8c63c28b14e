//! Passes clock readings to `cluster::clocks`, which has the rules and reasons, and acts on its
//! decisions. While the skew is too large or unknown, this node rejects writes that store a
//! wall-clock time. With a smaller skew, it avoids owning linearizable vnodes (rule L13).

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_protocol::{CommitReport, Rejection, format_seconds};
use quorate_ring::{NodeId, NodeSpec};
use quorate_storage::StorageError;

use crate::cluster::clocks::skew::{ClockSkew, ClockState};
use crate::cluster::clocks::table::MachineId;
use crate::context::NodeContext;
use crate::logging::{log_debug, log_warn};
use crate::time::Time;

/// How long a pending vote waits for a connected peer's sample. Its report times out by then.
const SAMPLE_WAIT: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Loads the nodes whose wall clocks outvoted this node's clock before the restart, if any.
    pub(crate) fn load_clocks(&mut self) -> Result<(), StorageError> {
        self.stored_outvoted_by = self.replica.disk.outvoted_by()?;
        let nodes = self.stored_outvoted_by.iter().copied();
        self.clock_skew = ClockSkew::at_startup(self.clocks.machines_of(nodes));
        Ok(())
    }

    /// The other machines with a reachable node.
    pub(crate) fn up_clock_voters(&self) -> BTreeSet<MachineId> {
        self.clocks.machines_of(self.up_peers())
    }

    /// Compares the local wall clock with those of the other machines. If a majority disagrees with
    /// it, persists the ids of their nodes.
    pub(crate) fn compare_clocks(&mut self) {
        self.clock_skew
            .compare(&self.clocks, self.up_clock_voters());
        self.update_clock_correction();
        let majority = match self.clock_skew.outvoted_by() {
            Some(machines) => self.clocks.nodes_of(machines),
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
        let has_stepped = self.clocks.record_local(self.now, clock_ms);
        self.compare_clocks();
        has_stepped && !self.clock_skew.is_large()
    }

    /// Records the wall-clock time from a peer's reply to a commit report.
    pub(crate) fn record_clock_sample(&mut self, from: NodeId, requested_at: Time, clock_ms: u64) {
        if clock_ms > 0
            && let Some(machine) = self.clocks.machine_of(from)
        {
            self.clocks
                .record_reply(machine, requested_at, self.now, clock_ms);
            self.update_clock_correction();
        }
    }

    fn update_clock_correction(&mut self) {
        let awaited = self.awaited_clock_samples();
        let is_member = self.layouts.node(self.config.me).is_some();
        self.clock_correction
            .vote(&self.clocks, &self.clock_skew, &awaited, is_member);
        self.update_wall_clock();
        let offset_ms = self.clock_correction.confirmed_offset_ms(&self.clocks);
        if self.clock_correction.is_pending()
            || offset_ms.is_some() == self.has_logged_clock_correction
        {
            return;
        }
        self.has_logged_clock_correction = offset_ms.is_some();
        if let Some(offset_ms) = offset_ms {
            log_warn!(
                self,
                "clock differs from most peers; using their median time",
                ahead_ms = -offset_ms
            );
        } else {
            log_debug!(self, "clock agrees with peers again");
        }
    }

    /// Returns the machines whose replies to commit reports should arrive soon. A step and a new
    /// connection each send a report at once. An isolated node awaits no machine.
    fn awaited_clock_samples(&self) -> BTreeSet<MachineId> {
        if !self.peers.values().any(|peer| peer.up) {
            return BTreeSet::new();
        }
        let awaited = self.peers.iter().filter(|(node, peer)| {
            if peer.up {
                let requested_at = peer.up_since.max(self.clocks.stepped_at());
                !peer.is_report_due && self.now.since(requested_at) < SAMPLE_WAIT
            } else {
                self.may_connect_soon(**node)
            }
        });
        self.clocks.machines_of(awaited.map(|(node, _)| *node))
    }

    /// Advances the replica's wall clock to the time of the current input.
    pub(crate) fn update_wall_clock(&mut self) {
        let ttl_skew_max = self.config.limits.ttl_skew_max;
        if let Some(clock) = self.clock_correction.wall_clock(self.now, ttl_skew_max) {
            self.replica.set_wall_clock(clock);
        }
    }

    /// Records the wall-clock time from a peer's commit report.
    pub(crate) fn record_peer_clock(&mut self, from: NodeId, report: &CommitReport) {
        if let Some(machine) = self.clocks.machine_of(from)
            && let Some(peer) = self.peers.get_mut(&from)
        {
            let is_sample_outdated =
                self.clocks
                    .record_report(machine, self.now, report.clock_ms, report.is_outvoted);
            // Without this, the next sample of an idle peer could take minutes.
            peer.is_report_due |= is_sample_outdated;
            self.compare_clocks();
        }
    }

    /// Describes the problem with this node's clock, if any, as a sentence without a final period.
    pub(crate) fn clock_fault(&self) -> Option<String> {
        let name = || self.name_of(self.config.me);
        match self.clock_skew.state() {
            ClockState::Unknown | ClockState::Synchronized => None,
            ClockState::Unchecked => {
                Some(format!("initial clock skew check pending on {}", name()))
            }
            ClockState::OutvotedBeforeRestart => Some(format!(
                "clock skew detected on {} before restart; recheck pending",
                name()
            )),
            ClockState::Skewed(ahead_ms) => {
                let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
                let span = format_seconds(ahead_ms.unsigned_abs() / 1_000);
                let others = self.describe_disagreeing_clocks();
                Some(format!("{}'s clock is {span} {direction} {others}", name()))
            }
        }
    }

    /// Describes the clocks that disagree with this node's clock.
    fn describe_disagreeing_clocks(&self) -> String {
        let machines = self.clock_skew.disagreeing_peers();
        if self.clock_skew.outvoted_by().is_some() {
            if machines.is_subset(&self.up_clock_voters()) {
                return "the peer clocks".to_owned();
            }
            return "the peer clocks (some peers are down)".to_owned();
        }
        let nodes: Vec<&NodeSpec> = self
            .clocks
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
        match (self.clock_skew.state(), self.clock_fault()) {
            (ClockState::Unknown, _) => Err(Rejection::Overloaded),
            (_, Some(fault)) => Err(Rejection::ClockSkew(fault)),
            (_, None) => Ok(()),
        }
    }
}
