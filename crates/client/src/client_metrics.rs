//! The client's metrics. They go to the recorder that the program has installed for the `metrics`
//! crate.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};

use crate::error::Error;

/// At least the number of request names, with some spare places.
const REQUEST_NAMES_MAX: usize = 24;

/// The metrics of one kind of request.
struct RequestMetrics {
    request: &'static str,
    done: Counter,
    rejected: Counter,
    unknown: Counter,
    failed: Counter,
    dropped: Counter,
    duration: Histogram,
}

/// Created once per client, because looking up a metric by its labels costs more than counting.
pub(crate) struct ClientMetrics {
    /// Filled from the front, in the order in which the kinds are first used.
    by_request: [OnceLock<RequestMetrics>; REQUEST_NAMES_MAX],
    /// Reads that were also sent to another node.
    pub(crate) hedged: Counter,
    /// Of these, the reads that the other node responded first.
    pub(crate) hedges_won: Counter,
    /// Retries.
    pub(crate) retried: Counter,
    /// Retries that were not made, because the limit was reached.
    pub(crate) suppressed: Counter,
    /// Failovers from a region that was down.
    pub(crate) failovers: ReadableCounter,
    /// Failbacks to the client's local region.
    pub(crate) failbacks: ReadableCounter,
    /// Requests that one region rejected, and that were then sent to another one.
    pub(crate) cross_region_retries: ReadableCounter,
}

/// A counter that a gateway also exports itself, because it installs no recorder.
pub(crate) struct ReadableCounter {
    recorded: Counter,
    count: AtomicU64,
}

impl ReadableCounter {
    fn new(recorded: Counter) -> Self {
        let count = AtomicU64::new(0);
        ReadableCounter { recorded, count }
    }

    pub(crate) fn increment(&self) {
        self.recorded.increment(1);
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

impl Default for ClientMetrics {
    fn default() -> Self {
        ClientMetrics {
            by_request: [const { OnceLock::new() }; REQUEST_NAMES_MAX],
            hedged: counter!("quorate_client_hedges_total"),
            hedges_won: counter!("quorate_client_hedges_won_total"),
            retried: counter!("quorate_client_retries_total"),
            suppressed: counter!("quorate_client_retries_suppressed_total"),
            failovers: ReadableCounter::new(counter!("quorate_client_region_failovers_total")),
            failbacks: ReadableCounter::new(counter!("quorate_client_region_failbacks_total")),
            cross_region_retries: ReadableCounter::new(counter!(
                "quorate_client_cross_region_retries_total"
            )),
        }
    }
}

impl std::fmt::Debug for ClientMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClientMetrics")
    }
}

impl RequestMetrics {
    fn new(request: &'static str) -> RequestMetrics {
        let outcome = |outcome: &'static str| {
            counter!(
                "quorate_client_requests_total",
                "request" => request,
                "outcome" => outcome
            )
        };
        RequestMetrics {
            request,
            done: outcome("done"),
            rejected: outcome("rejected"),
            unknown: outcome("unknown"),
            failed: outcome("failed"),
            dropped: outcome("dropped"),
            duration: histogram!("quorate_client_request_duration_seconds", "request" => request),
        }
    }
}

impl ClientMetrics {
    /// Starts to measure a request. It is counted when it ends or is dropped.
    pub(crate) fn begin(&self, request: &'static str) -> RequestTimer<'_> {
        let by_request = self.by_request.iter();
        let mut by_request = by_request
            .map(|request_metrics| request_metrics.get_or_init(|| RequestMetrics::new(request)));
        RequestTimer {
            request_metrics: by_request.find(|request_metrics| request_metrics.request == request),
            began: Instant::now(),
        }
    }
}

/// A request in progress.
pub(crate) struct RequestTimer<'a> {
    request_metrics: Option<&'a RequestMetrics>,
    began: Instant,
}

impl RequestTimer<'_> {
    pub(crate) fn finish<T>(mut self, result: &Result<T, Error>) {
        self.count(|request_metrics| match result {
            Ok(_) => &request_metrics.done,
            Err(error) if error.is_outcome_unknown() => &request_metrics.unknown,
            Err(Error::Rejected { .. }) => &request_metrics.rejected,
            Err(_) => &request_metrics.failed,
        });
    }

    fn count(&mut self, outcome: impl Fn(&RequestMetrics) -> &Counter) {
        if let Some(request_metrics) = self.request_metrics.take() {
            request_metrics.duration.record(self.began.elapsed());
            outcome(request_metrics).increment(1);
        }
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        self.count(|request_metrics| &request_metrics.dropped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_name_has_its_own_metrics() {
        let metrics = ClientMetrics::default();
        let of = |request: &'static str| {
            let timer = metrics.begin(request);
            std::ptr::from_ref(timer.request_metrics.expect("there is room"))
        };
        let (get, put) = (of("get"), of("put"));
        assert_ne!(get, put);
        assert_eq!((of("get"), of("put")), (get, put));
    }
}
