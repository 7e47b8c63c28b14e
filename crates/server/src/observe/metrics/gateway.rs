//! The metrics of a gateway without a node.

use prometheus_client::encoding::text;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use super::PortStats;
use super::http::Http;
use super::make::Maker;

/// The metrics of the HTTP API, of the port for Redis clients, and of the process.
#[derive(Debug)]
pub(crate) struct GatewayMetrics {
    registry: Registry,
    http: Http,
}

impl GatewayMetrics {
    pub(crate) fn new(traffic: &PortStats) -> GatewayMetrics {
        let mut make = Maker(Registry::with_prefix("quorate"));
        let info = Info::new(vec![("version", env!("CARGO_PKG_VERSION"))]);
        make.0.register("build", "The running release", info);
        let http = Http::new(&mut make, &traffic.http);
        super::redis::register(&mut make, &traffic.redis);
        super::process(&mut make);
        GatewayMetrics {
            registry: make.0,
            http,
        }
    }

    /// All metrics as OpenMetrics text.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        text::encode(&mut out, &self.registry).expect("writing to memory succeeds");
        out
    }

    /// Counts a response.
    pub(crate) fn responded(&self, status: u16) {
        self.http.responded(status);
    }
}
