//! Standalone gateway metrics.

use std::sync::{Arc, OnceLock};

use prometheus_client::registry::Registry;
use quorate_client::Client;

use super::http::{FrontendStats, HttpMetrics};
use super::table::{new_registry, scraped, text_of};
use super::{process, redis};

/// The metrics of the HTTP API, of the Redis frontend, of the client, and of the process.
#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    registry: Registry,
    pub(crate) http: HttpMetrics,
}

impl GatewayMetrics {
    pub(crate) fn new(frontends: &FrontendStats, client: &Arc<OnceLock<Client>>) -> GatewayMetrics {
        let mut registry = new_registry();
        let http = HttpMetrics::register(&mut registry, &frontends.http);
        redis::register(&mut registry, &frontends.redis);
        let stats = |client: &OnceLock<Client>| {
            client.get().map(Client::failover_stats).unwrap_or_default()
        };
        scraped!(registry, client, {
            client_region_failovers: Counter = stats(&client).failovers,
                "Failovers from an unavailable region";
            client_region_failbacks: Counter = stats(&client).failbacks,
                "Failbacks to the gateway's local region";
            client_cross_region_retries: Counter = stats(&client).cross_region_retries,
                "Rejected requests retried in another region";
            client_region_failed_over: Gauge = stats(&client).is_failed_over,
                "1 if the gateway has failed over to a remote region";
        });
        process::register(&mut registry);
        GatewayMetrics { registry, http }
    }

    /// All metrics as OpenMetrics text.
    pub(crate) fn text(&self) -> String {
        text_of(&self.registry)
    }
}
