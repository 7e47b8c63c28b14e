//! The metrics of a gateway without a node.

use prometheus_client::registry::Registry;

use super::http::{FrontendStats, Http};
use super::table::{new_registry, text_of};
use super::{process, redis};

/// The metrics of the HTTP API, of the Redis frontend, and of the process.
#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    registry: Registry,
    pub(crate) http: Http,
}

impl GatewayMetrics {
    pub(crate) fn new(frontends: &FrontendStats) -> GatewayMetrics {
        let mut registry = new_registry();
        let http = Http::register(&mut registry, &frontends.http);
        redis::register(&mut registry, &frontends.redis);
        process::register(&mut registry);
        GatewayMetrics { registry, http }
    }

    /// All metrics as OpenMetrics text.
    pub(crate) fn text(&self) -> String {
        text_of(&self.registry)
    }
}
