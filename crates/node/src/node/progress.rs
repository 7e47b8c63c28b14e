//! Progress and estimated remaining time of background work, for `quorate status`.

use std::collections::BTreeMap;

use quorate_protocol::{MaintenanceProgress, MaintenanceTask};

use crate::node::Node;
use crate::time::Time;

/// Tracks the progress of each running maintenance task.
#[derive(Debug, Default)]
pub(crate) struct ProgressTracker(BTreeMap<MaintenanceTask, ProgressCounter>);

/// The progress of one task, in that task's unit: keys or partitions.
#[derive(Debug)]
struct ProgressCounter {
    since: Time,
    /// The amount that was already done at `since`. It is excluded from the rate.
    done_before: u64,
    done: u64,
    left: u64,
}

impl ProgressTracker {
    /// Records how much of a task is left; 0 ends the task. An increase is treated as additional
    /// work, so the measured rate remains valid. If `left` is only an estimate, `done` must give
    /// the completed amount.
    fn record_remaining(&mut self, now: Time, work: MaintenanceTask, done: Option<u64>, left: u64) {
        if left == 0 {
            self.0.remove(&work);
            return;
        }
        let measured = self.0.entry(work).or_insert(ProgressCounter {
            since: now,
            done_before: done.unwrap_or(0),
            done: 0,
            left,
        });
        measured.done = done.unwrap_or(measured.done + measured.left.saturating_sub(left));
        measured.left = left;
    }

    /// Returns the progress and estimated remaining time of each running task.
    pub(crate) fn report(&self, now: Time) -> Vec<MaintenanceProgress> {
        let all = self.0.iter().map(|(work, measured)| {
            let ProgressCounter { done, left, .. } = *measured;
            let seconds = now.since(measured.since).as_secs();
            let done_since = done.saturating_sub(measured.done_before);
            MaintenanceProgress {
                work: *work,
                percent: (100 * done / (done + left)) as u8,
                remaining_seconds: seconds.saturating_mul(left).checked_div(done_since),
            }
        });
        all.collect()
    }
}

impl Node {
    /// Measures the remaining work of each maintenance task. Call this once a second.
    pub(crate) fn measure_progress(&mut self) {
        let cx = &self.cx;
        let (copied, to_copy) = self.anti_entropy.streaming_progress(cx).unwrap_or_default();
        self.progress
            .record_remaining(cx.now, MaintenanceTask::Copy, Some(copied), to_copy);
        let own = cx.own_vnodes();
        let unloaded = own
            .iter()
            .filter(|v| cx.replica.vnodes.hashes(**v).is_none());
        for (work, left) in [
            (MaintenanceTask::LoadTrees, unloaded.count() as u64),
            (MaintenanceTask::Purge, cx.jobs.partitions_to_purge() as u64),
            (MaintenanceTask::Scrub, self.scrub.vnodes_left() as u64),
        ] {
            self.progress.record_remaining(cx.now, work, None, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_estimated_from_the_rate_so_far() {
        let at = |seconds: u64| Time(seconds * 1_000_000);
        let mut progress = ProgressTracker::default();
        let mut report_after = |seconds, left| {
            progress.record_remaining(at(seconds), MaintenanceTask::Purge, None, left);
            let work = progress.report(at(seconds)).pop()?;
            Some((work.percent, work.remaining_seconds))
        };
        assert_eq!(report_after(5, 400), Some((0, None)));
        assert_eq!(report_after(15, 300), Some((25, Some(30))));
        assert_eq!(report_after(15, 900), Some((10, Some(90))));
        assert_eq!(report_after(99, 0), None);
    }
}
