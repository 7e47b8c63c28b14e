//! Client metrics, reported to the application's recorder through the `metrics` crate.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metrics::{Counter, Histogram, counter, histogram};

use crate::error::Error;

/// An upper bound on the number of distinct request names, with some headroom.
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

/// Cached metric handles, because looking up a metric by its labels costs more than updating it.
pub(crate) struct ClientMetrics {
    /// The metrics per request kind, initialized lazily in order of first use.
    by_request: [OnceLock<RequestMetrics>; REQUEST_NAMES_MAX],
    /// Reads that were also sent to another node.
    pub(crate) hedged: Counter,
    /// Hedged reads in which the second node responded first.
    pub(crate) hedges_won: Counter,
    /// Retries that were sent.
    pub(crate) retried: Counter,
    /// Retries that the retry budget denied.
    pub(crate) suppressed: Counter,
    /// Failovers from a region that was down.
    pub(crate) failovers: ReadableCounter,
    /// Failbacks to the client's local region.
    pub(crate) failbacks: ReadableCounter,
    /// Requests that were rejected in one region and retried in another.
    pub(crate) cross_region_retries: ReadableCounter,
}

/// A counter whose value can be read back. Gateways need this because they install no metrics
/// recorder and export the value themselves.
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
    /// Starts timing a request. The request is counted when the timer is finished or dropped.
    pub(crate) fn start_timer(&self, request: &'static str) -> RequestTimer<'_> {
        let request_metrics = self
            .by_request
            .iter()
            .map(|slot| slot.get_or_init(|| RequestMetrics::new(request)))
            .find(|request_metrics| request_metrics.request == request);
        RequestTimer {
            request_metrics,
            began: Instant::now(),
        }
    }
}

/// Records the latency and outcome of one request.
pub(crate) struct RequestTimer<'a> {
    request_metrics: Option<&'a RequestMetrics>,
    began: Instant,
}

impl RequestTimer<'_> {
    pub(crate) fn finish<T>(mut self, result: &Result<T, Error>) {
        self.record(|request_metrics| match result {
            Ok(_) => &request_metrics.done,
            Err(error) if error.is_outcome_unknown() => &request_metrics.unknown,
            Err(Error::Rejected { .. }) => &request_metrics.rejected,
            Err(_) => &request_metrics.failed,
        });
    }

    fn record(&mut self, outcome: impl Fn(&RequestMetrics) -> &Counter) {
        if let Some(request_metrics) = self.request_metrics.take() {
            request_metrics.duration.record(self.began.elapsed());
            outcome(request_metrics).increment(1);
        }
    }
}

impl Drop for RequestTimer<'_> {
    fn drop(&mut self) {
        self.record(|request_metrics| &request_metrics.dropped);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_name_has_its_own_metrics() {
        let metrics = ClientMetrics::default();
        let address_of = |request: &'static str| {
            let timer = metrics.start_timer(request);
            std::ptr::from_ref(timer.request_metrics.expect("there is room"))
        };
        let get = address_of("get");
        let put = address_of("put");
        assert_ne!(get, put);
        assert_eq!((address_of("get"), address_of("put")), (get, put));
    }
}
