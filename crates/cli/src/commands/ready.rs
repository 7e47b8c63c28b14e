//! `quorate ready`

use std::time::Duration;

use quorate_client::internal::NodeDescription;
use quorate_client::{Client, ClientConfig, Error};
use quorate_protocol::format_duration;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::failure::Failure;
use crate::options::{ClusterArgs, duration};
use crate::output::{self, Format};
use crate::runtime;

/// The timeout per attempt. A starting node rejects the probe immediately, but a stopped or
/// firewalled node never responds.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// The delay between attempts. A node takes a few hundred milliseconds to start, and polling faster
/// would compete with it for CPU.
const PAUSE: Duration = Duration::from_millis(100);

/// Wait until a node can serve requests
///
/// A node is ready when it can reach enough peers for reads and writes, as reported by /readyz.
/// Waits for any endpoint by default; use --endpoint to select a node.
#[derive(clap::Args)]
pub(crate) struct ReadyArgs {
    #[command(flatten)]
    cluster: ClusterArgs,

    /// Maximum time to wait
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "30s")]
    timeout: Duration,
}

impl ReadyArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async move {
            let described = self.wait_until_ready().await?;
            let version = described.layout.version();
            let nodes = described.layout.nodes().len();
            match format {
                Format::Json => output::json(
                    &json!({ "node": described.node, "layout_version": version, "nodes": nodes }),
                ),
                Format::Table => {
                    output::remark(&format!(
                        "{} is ready (layout version {version}, {nodes} nodes)",
                        described.node
                    ));
                    if self.cluster.endpoints.is_empty() && nodes > 1 {
                        output::remark("To wait for a specific node, add --endpoint HOST:PORT.");
                    }
                    Ok(())
                }
            }
        })
    }

    /// Polls until a node is ready or the timeout expires. Reloads the configuration on each
    /// attempt, because the cluster's files may not exist yet.
    async fn wait_until_ready(&self) -> Result<NodeDescription, Failure> {
        // A deadline could overflow, because the timeout has no upper limit.
        let started = Instant::now();
        let remaining = || self.timeout.saturating_sub(started.elapsed());
        // Keep the previous error, because the timeout may cut the final attempt short.
        let mut last_failure = Failure::new("no node responded");
        loop {
            last_failure = match self.cluster.load() {
                Ok(config) => match timeout(remaining(), probe_once(config)).await {
                    Ok(Ok(described)) => {
                        let Some(reason) = &described.not_ready else {
                            return Ok(described);
                        };
                        Failure::new(format!("{} is not ready: {reason}", described.node))
                    }
                    Ok(Err(error)) => Failure::new(error),
                    Err(_) => last_failure,
                },
                Err(failure) => failure,
            };
            if remaining() <= PAUSE {
                let within = format_duration(self.timeout);
                output::remark(&format!("not ready within {within}"));
                return Err(last_failure);
            }
            sleep(PAUSE).await;
        }
    }
}

async fn probe_once(config: ClientConfig) -> Result<NodeDescription, Error> {
    Client::probe_endpoints(&config, ATTEMPT_MAX).await
}
