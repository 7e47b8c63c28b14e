//! Sends commit reports, which are a node's heartbeats. A report contains the commit number (rule
//! R2), a hash of the layouts, the wall-clock time, the id of the secret, whether the disk is full,
//! and the node's health observations.
//!
//! [Monitored peers](crate::cluster::monitoring) get a report in every round. Idle peers get one:
//!
//! - when they connect,
//! - when a layout retires, or when the wall clock, the disk-full state or the suspicions change,
//! - when this node becomes slow, or recovers,
//! - when this node may have been partitioned from the others,
//! - when their last report went unanswered,
//! - and in round-robin order, one peer per round.

use std::time::Duration;

use quorate_protocol::{CommitReport, HealthReport, MaintenanceRequest, Suspicion};
use quorate_ring::NodeId;
use rand::RngExt;

use crate::context::NodeContext;
use crate::context::pending_requests::RequestPurpose;
use crate::time::Time;

/// A wall-clock jump is broadcast if it exceeds `clock_off_max` divided by this.
const CLOCK_STEP_DIVISOR: u32 = 100;

/// The state last reported to all peers, and the round-robin position among the idle peers.
#[derive(Debug, Default)]
pub(crate) struct CommitReporter {
    /// The wall clock at `Time(0)`, in milliseconds.
    clock_ms: u64,
    is_outvoted: bool,
    is_full: bool,
    is_slow: bool,
    suspects: Vec<(u64, Suspicion)>,
    last_idle_peer: Option<NodeId>,
}

impl NodeContext {
    /// Sends one round of commit reports.
    pub(crate) fn send_commit_reports(&mut self) {
        let has_changed = self.update_reported_state();
        let up = self.up_peers();
        let mut idle = up
            .iter()
            .copied()
            .filter(|node| self.monitoring.is_idle(*node));
        let last = self.commit_reports.last_idle_peer;
        let next = idle.clone().find(|node| Some(*node) > last).or(idle.next());
        self.commit_reports.last_idle_peer = next;
        let receivers = self.peers.iter().filter(|(node, peer)| {
            let is_due = has_changed || peer.is_report_due || Some(**node) == next;
            peer.up && (is_due || !self.monitoring.is_idle(**node))
        });
        self.report_commits(receivers.map(|(node, _)| *node).collect::<Vec<_>>());
    }

    /// Draws the additional delay before the next round of commit reports.
    pub(crate) fn draw_report_jitter(&mut self) -> Duration {
        let jitter_max = self.config.limits.report_jitter_max;
        if jitter_max.is_zero() {
            return Duration::ZERO;
        }
        self.rng.random_range(Duration::ZERO..jitter_max)
    }

    /// Checks whether any state that all peers act on has changed since the last broadcast, and if
    /// so, records the new state and returns true.
    fn update_reported_state(&mut self) -> bool {
        let last = &self.commit_reports;
        let current = CommitReporter {
            clock_ms: self.clocks.local_time_ms(Time(0)),
            is_outvoted: self.clock_skew.outvoted_by().is_some(),
            is_full: self.host_stats.low_disk_space().is_some(),
            is_slow: self.is_slow(self.config.me),
            suspects: self.health_report().suspects,
            last_idle_peer: last.last_idle_peer,
        };
        let step_max = self.config.limits.clock_off_max / CLOCK_STEP_DIVISOR;
        let has_changed = u128::from(current.clock_ms.abs_diff(last.clock_ms))
            > step_max.as_millis()
            || current.is_outvoted != last.is_outvoted
            || current.is_full != last.is_full
            || current.is_slow != last.is_slow
            || current.suspects != last.suspects;
        if has_changed {
            self.commit_reports = current;
        }
        has_changed
    }

    /// Sends a report to each of these peers.
    pub(crate) fn report_commits(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let report = CommitReport {
            layouts: self.layouts.digest(),
            clock_ms: self.clocks.local_time_ms(self.now),
            is_outvoted: self.clock_skew.outvoted_by().is_some(),
            secret: self.config.secret.id(),
            full: self
                .host_stats
                .low_disk_space()
                .map(|full| (full.free, full.needed)),
            ..self.replica.disk.rollback().commit_report()
        };
        let health = self.health_report();
        for node in nodes {
            let Some(peer) = self.peers.get_mut(&node) else {
                continue;
            };
            peer.is_report_due = false;
            self.replica.disk.rollback_mut().record_report_to(node);
            let report = MaintenanceRequest::CommitReport(CommitReport {
                health: Some(HealthReport {
                    response: peer.health.response,
                    ..health.clone()
                }),
                disconnects: peer.disconnects,
                ..report.clone()
            });
            self.request_maintenance(node, report, RequestPurpose::CommitReport);
        }
    }
}
