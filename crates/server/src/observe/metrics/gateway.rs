//! Standalone gateway metrics.

use std::sync::{Arc, OnceLock};
use std::time::UNIX_EPOCH;

use quorate_client::Client;
use quorate_gateway::MetricsFormat;

use super::http::{FrontendStats, HttpMetrics};
use super::redis;
use super::registry::Registry;
use super::scrape::Scrape;
use super::table::scraped;

/// The metrics of the HTTP API, of the Redis frontend, of the client, and of the process.
#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    registry: Registry,
    pub(crate) http: HttpMetrics,
}

impl GatewayMetrics {
    pub(crate) fn new(frontends: &FrontendStats, client: &Arc<OnceLock<Client>>) -> GatewayMetrics {
        let mut registry = Registry::with_build_info();
        let http = HttpMetrics::register(&mut registry, &frontends.http);
        redis::register(&mut registry, &frontends.redis);
        let stats = |client: &OnceLock<Client>| {
            client.get().map(Client::failover_stats).unwrap_or_default()
        };
        scraped!(registry, client, {
            ca_expiration_timestamp_seconds: Gauge = ca_expiry_s(&client).unwrap_or(0),
                "Expiry time of the CA that issued the certificate, in seconds since the Unix \
                 epoch";
            client_region_failovers: Counter = stats(&client).failovers,
                "Failovers from an unavailable region";
            client_region_failbacks: Counter = stats(&client).failbacks,
                "Failbacks to the gateway's local region";
            client_cross_region_retries: Counter = stats(&client).cross_region_retries,
                "Rejected requests retried in another region";
            client_region_failed_over: Gauge = stats(&client).is_failed_over,
                "1 if the gateway has failed over to a remote region";
        });
        GatewayMetrics { registry, http }
    }

    /// Encodes all metrics.
    pub(crate) fn text(&self, format: MetricsFormat) -> String {
        let mut scrape = Scrape::default();
        scrape.add(None, self.registry.clone());
        scrape.encode(format)
    }
}

/// The CA's expiry in seconds since the Unix epoch. `None` until the gateway has connected.
fn ca_expiry_s(client: &OnceLock<Client>) -> Option<u64> {
    let expiry = client.get()?.ca_expiry()?;
    Some(expiry.duration_since(UNIX_EPOCH).ok()?.as_secs())
}
