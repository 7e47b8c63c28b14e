//! The metrics of the HTTP API.

use std::sync::{Arc, Mutex};

use prometheus_client::metrics::counter::Counter;
use quorate_gateway::{ConnectionStats, RedisStats};

use super::registry::{Family, Registry};
use super::table::{metrics, metrics_by_label, scraped};

/// HTTP and Redis frontend counters. They outlive a node's restarts, so that no total in a
/// machine's `INFO` decreases.
#[derive(Debug, Default)]
pub(crate) struct FrontendStats {
    pub(crate) http: Arc<ConnectionStats>,
    pub(crate) redis: Arc<RedisStats>,
    pub(super) redis_samples: Mutex<super::redis::SampleHistory>,
}

/// The HTTP status classes.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

metrics! {
    /// The responses of the HTTP API.
    Responses {
        http_responses: Family<Counter>, "HTTP responses, by status class";
        http_requests_throttled: Counter,
            "HTTP requests rejected by per-token rate limits";
    }
}

/// HTTP response counters.
#[derive(Debug)]
pub(crate) struct HttpMetrics {
    by_class: Vec<Counter>,
    throttled: Counter,
}

impl HttpMetrics {
    pub(super) fn register(registry: &mut Registry, stats: &Arc<ConnectionStats>) -> HttpMetrics {
        register_connections(registry, stats);
        let responses = Responses::register(registry);
        HttpMetrics {
            by_class: metrics_by_label(&responses.http_responses, "class", &CLASSES),
            throttled: responses.http_requests_throttled,
        }
    }

    /// Counts a response by its status.
    pub(crate) fn record_response(&self, status: u16) {
        let class = usize::from(status / 100).clamp(1, CLASSES.len());
        self.by_class[class - 1].inc();
        if status == 429 {
            self.throttled.inc();
        }
    }
}

fn register_connections(registry: &mut Registry, stats: &Arc<ConnectionStats>) {
    scraped!(registry, stats, {
        http_connections: Gauge = stats.open(), "Open HTTP connections";
        http_response_bytes: Gauge = stats.response_bytes(),
            "Buffered HTTP response bytes";
        http_watches: Gauge = stats.watches(), "Active HTTP watches";
        http_watches_failed: Counter = stats.watches_failed(),
            "HTTP watches closed because a key or memory limit was exceeded or the token was \
             revoked";
        http_connections_rejected: Counter = stats.rejected(),
            "HTTP connections rejected by the per-node or per-client limit";
        http_connections_timed_out: Counter = stats.timed_out(),
            "HTTP connections closed because the client was idle or too slow";
    });
}
