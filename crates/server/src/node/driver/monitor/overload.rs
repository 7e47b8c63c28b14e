//! Summarizes the recent overload for the node status.

use std::collections::VecDeque;

use quorate_node::{Node, Time};
use quorate_protocol::{Flow, OverloadStatus};

use crate::node::environment::Environment;
use crate::node::requests::AdmissionQueue;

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

impl OverloadLog {
    /// Samples the load, and returns the overload status, or `None` if there is nothing to report.
    /// Call this once a second.
    pub(super) fn measure(
        &mut self,
        env: &Environment<'_>,
        now: Time,
        admission: &AdmissionQueue,
        node: &mut Node,
    ) -> Option<OverloadStatus> {
        let total = env.metrics.rejected_as_overloaded();
        let second = OverloadSample {
            rejected: total - std::mem::replace(&mut self.rejected_total, total),
            has_queue: admission.is_overloaded(now),
        };
        let runs_deferred_work = node.runs_deferred_work();
        if second.rejected > 0 || second.has_queue {
            self.busiest = admission.busiest_flow().or(self.busiest);
            // Report the overload explicitly, because the driver never sees the requests that the
            // gateway sheds.
            node.note_overload();
        }
        if self.seconds.len() == SECONDS {
            self.seconds.pop_front();
        }
        self.seconds.push_back(second);
        let rejected = self.seconds.iter().map(|second| second.rejected).sum();
        let queueing = self.seconds.iter().filter(|second| second.has_queue);
        let has_standing_queue = 2 * queueing.count() > SECONDS;
        (rejected > 0 || has_standing_queue || runs_deferred_work).then(|| OverloadStatus {
            rejected,
            has_standing_queue,
            runs_deferred_work,
            busiest_percent: self.busiest.map_or(0, |(_, percent)| percent),
            busiest_credential: self
                .busiest
                .and_then(|(flow, _)| env.handle.access.credential_name(flow)),
        })
    }
}
