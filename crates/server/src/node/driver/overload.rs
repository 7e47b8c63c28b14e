//! Reports overload to the gateway, which sheds requests, to the sans-I/O node, which defers
//! background work, and to operators through the node status.

use std::collections::VecDeque;

use quorate_protocol::{Flow, OverloadStatus};

use super::Driver;

/// The overload status covers this many recent seconds.
const SECONDS: usize = 10;

/// The recent overload of this node.
#[derive(Default)]
pub(super) struct OverloadLog {
    seconds: VecDeque<OverloadSample>,
    rejected_total: u64,
    /// The busiest admission control flow in the latest second of overload, and its share of the
    /// load in percent.
    busiest: Option<(Flow, u8)>,
}

struct OverloadSample {
    rejected: u64,
    /// Whether requests were queued in admission control at the end of this second.
    has_queue: bool,
}

impl Driver {
    /// Publishes the state of admission control to the gateway and the sans-I/O node, at the end of
    /// an iteration.
    pub(super) fn publish_overload(&mut self) {
        let now = self.now();
        let admission = &self.pending.admission;
        self.config.saturated_flows.set(admission.full_flows(now));
        if admission.is_overloaded(now) {
            self.node.note_overload();
        }
    }

    /// Samples the load, and returns the overload status, or `None` if there is nothing to report.
    /// Call this once a second.
    pub(super) fn measure_overload(&mut self) -> Option<OverloadStatus> {
        let now = self.now();
        let total = self.metrics.rejected_as_overloaded();
        let log = &mut self.overload;
        let admission = &self.pending.admission;
        let second = OverloadSample {
            rejected: total - std::mem::replace(&mut log.rejected_total, total),
            has_queue: admission.is_overloaded(now),
        };
        let runs_deferred_work = self.node.runs_deferred_work();
        if second.rejected > 0 || second.has_queue {
            log.busiest = admission.busiest_flow().or(log.busiest);
            // Report the overload explicitly, because the driver never sees the requests that the
            // gateway sheds.
            self.node.note_overload();
        }
        if log.seconds.len() == SECONDS {
            log.seconds.pop_front();
        }
        log.seconds.push_back(second);
        let rejected = log.seconds.iter().map(|second| second.rejected).sum();
        let queueing = log.seconds.iter().filter(|second| second.has_queue);
        let has_standing_queue = 2 * queueing.count() > SECONDS;
        (rejected > 0 || has_standing_queue || runs_deferred_work).then(|| OverloadStatus {
            rejected,
            has_standing_queue,
            runs_deferred_work,
            busiest_percent: log.busiest.map_or(0, |(_, percent)| percent),
            busiest_credential: log
                .busiest
                .and_then(|(flow, _)| self.config.access.credential_name(flow)),
        })
    }
}
