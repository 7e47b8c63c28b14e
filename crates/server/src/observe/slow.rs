//! The slow request log. It is rate-limited, so that an overloaded cluster does not flood its logs.
//! The latest entries also appear in the node status.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use quorate_node::{SlowRequest, SmallMap};
use quorate_protocol::{LogLimiter, SlowRequestReport};
use quorate_ring::NodeId;

/// The maximum number of slow request log lines per [`WINDOW`].
const LINES_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// The number of slow requests in the node status.
const LATEST: usize = 5;

/// Limits how many slow requests are logged, and remembers the latest.
#[derive(Debug)]
pub(crate) struct SlowLog {
    limiter: LogLimiter<(), Instant>,
    latest: VecDeque<SlowRequestReport>,
}

impl Default for SlowLog {
    fn default() -> Self {
        SlowLog {
            limiter: LogLimiter::new(LINES_MAX, WINDOW),
            latest: VecDeque::new(),
        }
    }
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
        let Some(suppressed) = self.limiter.admit((), Instant::now()) else {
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
}
