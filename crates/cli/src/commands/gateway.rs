//! `quorate gateway`

use std::time::Duration;

use quorate_client::Client;
use quorate_server::{FrontendConfig, LogFormat, StandaloneGateway};
use tracing::{info, warn};

use super::server::{ConfigFlags, environment};
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::runtime;

/// The delay between attempts to connect to the cluster.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Run a stateless HTTP and Redis gateway
///
/// The gateway connects with a client.toml and forwards each request to a replica, so applications
/// need no access to the cluster network. Any number of gateways can run behind a load balancer. On
/// SIGTERM or SIGINT, the gateway drains in-flight requests and exits.
///
/// By default, clients need a token. To check tokens, the gateway's certificate needs the role
/// `metrics`.
#[derive(clap::Args)]
pub(crate) struct GatewayArgs {
    #[command(flatten)]
    cluster: ClusterArgs,

    /// Log format: "text" or "json" (one object per line)
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "text",
        env = "QUORATE_LOG_FORMAT"
    )]
    pub(crate) log_format: LogFormat,

    #[command(flatten)]
    keys: ConfigFlags<true>,
}

impl GatewayArgs {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let config = FrontendConfig::load(environment(), self.keys.0).map_err(Failure::new)?;
        runtime::block_on(async move {
            let mut stop = std::pin::pin!(runtime::stop_signal()?);
            let mut reload = runtime::reload_signal()?;
            let mut gateway = StandaloneGateway::start(config).map_err(Failure::new)?;
            let addresses = gateway.addresses();
            info!(
                http = addresses.http.map(tracing::field::display),
                admin = addresses.admin.map(tracing::field::display),
                redis = addresses.redis.map(tracing::field::display),
                "started"
            );
            tokio::select! {
                client = connect(&self.cluster) => gateway.connect(client?),
                _ = &mut stop => return Ok(()),
            }
            let mut is_checked = false;
            let signal = loop {
                tokio::select! {
                    checked = gateway.check_token_access(), if !is_checked => {
                        checked.map_err(Failure::new)?;
                        is_checked = true;
                    }
                    _ = reload.recv() => gateway.reload(),
                    signal = &mut stop => break signal,
                }
            };
            info!(signal, "shutting down");
            gateway.stop().await;
            Ok(())
        })
    }
}

/// Connects to the cluster. Retries until it succeeds, because a gateway may start before the
/// nodes, or before they know its certificate.
async fn connect(cluster: &ClusterArgs) -> Result<Client, Failure> {
    loop {
        match Client::connect(cluster.load()?).await {
            Err(error) if error.is_retryable() => {
                warn!(%error, "failed to connect to cluster, retrying")
            }
            result => return result.map_err(Failure::new),
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}
