//! Progress and estimated remaining time of background work, for `quorate status`.

use std::collections::BTreeMap;

use quorate_protocol::{MaintenanceProgress, MaintenanceTask};

use crate::node::Node;
use crate::time::Time;

/// The work that is under way.
#[derive(Debug, Default)]
pub(crate) struct ProgressTracker(BTreeMap<MaintenanceTask, ProgressCounter>);

/// Amounts of one kind of work, in its own unit: keys or partitions.
#[derive(Debug)]
struct ProgressCounter {
    since: Time,
    /// The amount that was done at `since`. It does not count for the speed.
    done_before: u64,
    done: u64,
    left: u64,
}

impl ProgressTracker {
    /// Notes how much of some work is left. 0 ends the work. If the amount has grown, there is more
    /// work than before, and the speed stays valid. If `left` is only an estimate, `done` must say
    /// how much is done.
    fn note(&mut self, now: Time, work: MaintenanceTask, done: Option<u64>, left: u64) {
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

    /// The work that is under way.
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
    /// Measures what is left of each kind of work. Call this once a second.
    pub(crate) fn measure_progress(&mut self) {
        let cx = &self.cx;
        let (copied, to_copy) = self.anti_entropy.measure_copy(cx).unwrap_or_default();
        self.progress
            .note(cx.now, MaintenanceTask::Copy, Some(copied), to_copy);
        let own = cx.own_vnodes();
        let unloaded = own.iter().filter(|v| cx.replica.hashes(**v).is_none());
        for (work, left) in [
            (MaintenanceTask::LoadTrees, unloaded.count() as u64),
            (MaintenanceTask::Purge, cx.jobs.partitions_to_purge() as u64),
            (MaintenanceTask::Scrub, self.scrub.vnodes_left() as u64),
        ] {
            self.progress.note(cx.now, work, None, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_speed_so_far() {
        let at = |seconds: u64| Time(seconds * 1_000_000);
        let mut progress = ProgressTracker::default();
        let mut shown = |seconds, left| {
            progress.note(at(seconds), MaintenanceTask::Purge, None, left);
            let work = progress.report(at(seconds)).pop()?;
            Some((work.percent, work.remaining_seconds))
        };
        assert_eq!(shown(5, 400), Some((0, None)));
        assert_eq!(shown(15, 300), Some((25, Some(30))));
        assert_eq!(shown(15, 900), Some((10, Some(90))));
        assert_eq!(shown(99, 0), None);
    }
}
