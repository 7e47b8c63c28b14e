//! `quorate ready`

use std::time::Duration;

use quorate_client::internal::NodeDescription;
use quorate_client::{Client, ClientConfig, Error};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use crate::failure::Failure;
use crate::options::{ClusterArgs, duration};
use crate::output::{self, Format};
use crate::runtime;

/// How long one attempt may take. A node that is starting rejects at once. A node that is stopped
/// or behind a firewall does not respond.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// The pause between two attempts. A node takes some hundred milliseconds to start. A shorter pause
/// would take CPU time from it.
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
            let described = self.wait().await?;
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

    /// Tries until the timeout. It reads the configuration again each time, because the files of
    /// the cluster may not exist yet.
    async fn wait(&self) -> Result<NodeDescription, Failure> {
        let until = Instant::now() + self.timeout;
        // The last attempt may have no time to find out more than an earlier one.
        let mut last = Failure::new("no node responded");
        loop {
            last = match self.cluster.load() {
                Ok(config) => match timeout_at(until, attempt(config)).await {
                    Ok(Ok(described)) => {
                        let Some(reason) = &described.not_ready else {
                            return Ok(described);
                        };
                        Failure::new(format!("{} is not ready: {reason}", described.node))
                    }
                    Ok(Err(error)) => Failure::new(error),
                    Err(_) => last,
                },
                Err(failure) => failure,
            };
            if Instant::now() + PAUSE >= until {
                let within = humantime::format_duration(self.timeout);
                output::remark(&format!("not ready within {within}"));
                return Err(last);
            }
            sleep(PAUSE).await;
        }
    }
}

async fn attempt(config: ClientConfig) -> Result<NodeDescription, Error> {
    Client::probe_endpoints(&config, ATTEMPT_MAX).await
}
