//! Logs the start, progress and completion of recovery after data loss.

use std::time::Duration;

use quorate_protocol::{MaintenanceStatus, MaintenanceTask};

/// The interval between progress log lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of the current recovery from data loss. Partitions are counted once per keyspace.
#[derive(Default)]
pub(super) struct RecoveryLog {
    /// The number of recovered partitions. It is counted from events, because a small recovery can
    /// start and finish between two checks.
    recovered: u64,
    /// The uptime at which the start of the recovery was logged.
    began: Option<Duration>,
    /// The uptime at which the latest line was logged.
    logged: Duration,
}

/// A recovery event to log.
#[derive(PartialEq, Eq, Debug)]
enum RecoveryEvent {
    Started { partitions: u64 },
    Progress { recovered: u64 },
    Finished { recovered: u64, seconds: u64 },
}

impl RecoveryLog {
    /// Counts a recovered partition.
    pub(super) fn count_partition(&mut self) {
        self.recovered += 1;
    }

    /// Logs the start, progress or completion of a recovery. Call this once a second.
    pub(super) fn log(&mut self, node: &str, uptime: Duration, status: &MaintenanceStatus) {
        let remaining = status.recovering;
        for line in self.advance(uptime, remaining) {
            match line {
                RecoveryEvent::Started { partitions } => tracing::warn!(
                    node,
                    partitions,
                    "recovery started: possible data loss, syncing from replicas"
                ),
                RecoveryEvent::Progress { recovered } => {
                    let copy = status
                        .work
                        .iter()
                        .find(|work| work.work == MaintenanceTask::Copy);
                    let remaining_seconds = copy.and_then(|copy| copy.remaining_seconds);
                    tracing::info!(
                        node,
                        recovered,
                        remaining,
                        remaining_seconds,
                        "recovery in progress; see `quorate status`"
                    );
                }
                RecoveryEvent::Finished { recovered, seconds } => {
                    tracing::info!(node, recovered, seconds, "recovery finished");
                }
            }
        }
    }

    fn advance(&mut self, uptime: Duration, remaining: u64) -> Vec<RecoveryEvent> {
        let mut lines = Vec::new();
        let recovered = self.recovered;
        let partitions = recovered + remaining;
        if self.began.is_none() && partitions > 0 {
            self.began = Some(uptime);
            self.logged = uptime;
            lines.push(RecoveryEvent::Started { partitions });
        }
        let Some(began) = self.began else {
            return lines;
        };
        if remaining == 0 {
            let seconds = (uptime - began).as_secs();
            lines.push(RecoveryEvent::Finished { recovered, seconds });
            *self = RecoveryLog::default();
        } else if uptime - self.logged >= PROGRESS_INTERVAL {
            self.logged = uptime;
            lines.push(RecoveryEvent::Progress { recovered });
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_logs_its_beginning_progress_and_end() {
        let mut log = RecoveryLog::default();
        let mut check = |seconds, recovered, remaining| {
            (0..recovered).for_each(|_: u64| log.count_partition());
            log.advance(Duration::from_secs(seconds), remaining)
        };
        let finished = |recovered, seconds| RecoveryEvent::Finished { recovered, seconds };
        assert_eq!(check(1, 0, 0), []);
        assert_eq!(check(2, 1, 7), [RecoveryEvent::Started { partitions: 8 }]);
        assert_eq!(check(11, 2, 5), []);
        assert_eq!(check(12, 0, 5), [RecoveryEvent::Progress { recovered: 3 }]);
        assert_eq!(check(13, 0, 5), []);
        assert_eq!(check(14, 5, 0), [finished(8, 12)]);
        assert_eq!(check(15, 0, 0), []);
        // The next recovery begins and ends between two checks.
        let both = [RecoveryEvent::Started { partitions: 8 }, finished(8, 0)];
        assert_eq!(check(16, 8, 0), both);
    }
}
