//! The slow request log. It is rate-limited, so that an overloaded cluster does not flood its logs.
//! The latest entries also appear in the node status.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use quorate_node::{SlowRequest, SmallMap};
use quorate_protocol::SlowRequestReport;
use quorate_ring::NodeId;

/// The maximum number of slow request log lines per [`WINDOW`].
const LINES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// The number of slow requests in the node status.
const LATEST: usize = 5;

/// Limits how many slow requests are logged, and remembers the latest.
#[derive(Debug, Default)]
pub(crate) struct SlowLog {
    began: Option<Instant>,
    written: u32,
    suppressed: u64,
    latest: VecDeque<SlowRequestReport>,
}

impl SlowLog {
    /// The latest slow requests, the newest first.
    pub(crate) fn latest(&self) -> Vec<SlowRequestReport> {
        self.latest.iter().cloned().collect()
    }

    /// Records a slow request, and logs it if the rate limit allows. The key is only logged at
    /// debug level, because keys may be private and logs are often shared.
    pub(crate) fn add(&mut self, node: &str, peers: &SmallMap<NodeId, String>, slow: &SlowRequest) {
        let name = |id: &NodeId| peers.get(id).map_or(node, String::as_str);
        let silent: Vec<&str> = slow.silent.iter().map(name).collect();
        let reason = match (&silent[..], slow.replicas.last()) {
            ([], Some((last, after))) => {
                format!("{} responded after {} ms", name(last), after.as_millis())
            }
            ([], None) => "no peers contacted".to_owned(),
            (silent, _) => format!("no response from {}", silent.join(", ")),
        };
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let duration_us = slow.took.as_micros() as u64;
        self.latest.truncate(LATEST - 1);
        self.latest.push_front(SlowRequestReport {
            ended_s: now.map_or(0, |now| now.as_secs()),
            operation: slow.operation.to_owned(),
            bucket: slow.bucket.clone(),
            took_us: duration_us,
            reason,
        });
        let Some(suppressed) = self.admit_line(Instant::now()) else {
            return;
        };
        let response_times = slow
            .replicas
            .iter()
            .map(|(id, after)| format!("{}={}us", name(id), after.as_micros()));
        let silent = silent.iter().map(|name| format!("{name}=silent"));
        let replicas: Vec<String> = response_times.chain(silent).collect();
        tracing::warn!(
            node,
            request_id = slow.trace_id.map(|id| format!("{id:032x}")),
            operation = slow.operation,
            bucket = slow.bucket,
            key = tracing::enabled!(tracing::Level::DEBUG).then_some(slow.key.as_str()),
            key_bytes = slow.key.len(),
            partition = slow.partition.0,
            outcome = slow.outcome,
            duration_us,
            forwarded = slow.forwarded,
            replicas = replicas.join(" "),
            suppressed,
            "slow request"
        );
    }

    /// Applies the rate limit to a log line. If the line may be written, returns the number of
    /// lines suppressed since the previous one. Otherwise counts it as suppressed.
    fn admit_line(&mut self, now: Instant) -> Option<u64> {
        if self
            .began
            .is_none_or(|began| now.duration_since(began) >= WINDOW)
        {
            self.began = Some(now);
            self.written = 0;
        }
        if self.written == LINES_MAX {
            self.suppressed += 1;
            return None;
        }
        self.written += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_limited_and_suppressed_lines_are_counted() {
        let mut limit = SlowLog::default();
        let start = Instant::now();
        let allowed = (0..25)
            .filter_map(|_| limit.admit_line(start))
            .collect::<Vec<_>>();
        assert_eq!(allowed, [0; LINES_MAX as usize]);
        assert_eq!(limit.admit_line(start + WINDOW / 2), None);
        assert_eq!(limit.admit_line(start + WINDOW), Some(16));
        assert_eq!(limit.admit_line(start + WINDOW), Some(0));
    }
}
