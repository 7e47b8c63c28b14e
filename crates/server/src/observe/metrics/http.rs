//! The metrics of the HTTP API.

use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use quorate_gateway::{ConnectionStats, RedisStats};

use super::make::{Maker, Number};

/// What the ports for HTTP and for Redis clients count.
#[derive(Debug, Default)]
pub(crate) struct PortStats {
    pub(crate) http: Arc<ConnectionStats>,
    pub(crate) redis: Arc<RedisStats>,
}

/// The classes of HTTP statuses.
const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The counters of responses.
#[derive(Debug)]
pub(super) struct Http {
    responses: [Counter; CLASSES.len()],
    throttled: Counter,
}

impl Http {
    pub(super) fn new(make: &mut Maker, traffic: &Arc<ConnectionStats>) -> Http {
        register_connections(make, traffic);
        Http {
            responses: make.counters(
                "http_responses",
                "HTTP responses, by the class of their status",
                "class",
                CLASSES,
            ),
            throttled: make.counter(
                "http_requests_throttled",
                "HTTP requests that were refused because their token had exceeded a rate limit",
            ),
        }
    }

    /// Counts a response.
    pub(super) fn responded(&self, status: u16) {
        let class = usize::from(status / 100).clamp(1, CLASSES.len());
        self.responses[class - 1].inc();
        if status == 429 {
            self.throttled.inc();
        }
    }
}

fn register_connections(make: &mut Maker, traffic: &Arc<ConnectionStats>) {
    let of = |number: fn(&ConnectionStats) -> Number| {
        let traffic = Arc::clone(traffic);
        move || number(&traffic)
    };
    make.at_scrape(
        "http_connections",
        "Open HTTP connections",
        of(|traffic| Number::Gauge(traffic.open() as i64)),
    );
    make.at_scrape(
        "http_response_bytes",
        "Bytes of HTTP responses that clients have not read yet",
        of(|traffic| Number::Gauge(traffic.response_bytes() as i64)),
    );
    make.at_scrape(
        "http_connections_refused",
        "HTTP connections that were closed at once, because the limit for this node or for the \
         client was reached",
        of(|traffic| Number::Counter(traffic.refused() as f64)),
    );
    make.at_scrape(
        "http_connections_timed_out",
        "HTTP connections that were closed because the client was idle, or read its response too \
         slowly",
        of(|traffic| Number::Counter(traffic.timed_out() as f64)),
    );
}
