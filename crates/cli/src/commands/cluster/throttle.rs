//! `quorate cluster pause` and `resume`: throttle a rebalance.

use std::time::Duration;

use quorate_protocol::BootstrapThrottle;
use serde_json::json;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, human_bytes};
use crate::runtime;

/// How long to wait for the queried node to adopt the new setting. Nodes propagate a new setting
/// immediately, and resend it within seconds if a message is lost.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Pause rebalancing
///
/// Both layouts stay live, so no data is lost. The pause also applies to later layout changes,
/// until `resume`.
#[derive(clap::Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Resume rebalancing, or change its rate limit
#[derive(clap::Args)]
pub(crate) struct ResumeArgs {
    /// Inbound rate limit per node, in bytes per second [default: each node's
    /// stream_bytes_per_second or anti_entropy_bytes_per_second]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    bytes_per_second: Option<u64>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl PauseArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        set_throttle(&self.cluster, Some(0), format)
    }
}

impl ResumeArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        set_throttle(&self.cluster, self.bytes_per_second, format)
    }
}

fn set_throttle(cluster: &ClusterArgs, bytes: Option<u64>, format: Format) -> Result<(), Failure> {
    let throttle = runtime::block_on(async {
        let client = cluster.connect().await?;
        let mut throttle = client
            .set_bootstrap_throttle(bytes)
            .await
            .map_err(Failure::new)?;
        let started = Instant::now();
        loop {
            let known = client.layouts().await.map_err(Failure::new)?.live.throttle;
            if known == throttle {
                return Ok(known);
            }
            // Resubmit the setting if another one takes precedence over it. This happens if the
            // node that accepted this command was unaware of the other setting.
            if known > throttle {
                throttle = client
                    .set_bootstrap_throttle(bytes)
                    .await
                    .map_err(Failure::new)?;
            }
            if started.elapsed() > TIMEOUT {
                return Err(Failure::new(
                    "setting changed, but not yet applied on all nodes; check `quorate cluster \
                     progress`",
                ));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })?;
    match format {
        Format::Json => output::json(&json!({
            "paused": throttle.is_paused(),
            "bytes_per_second": throttle.bytes_per_second.filter(|bytes| *bytes > 0),
        })),
        Format::Table => output::line(&describe_throttle(throttle)),
    }
}

fn describe_throttle(throttle: BootstrapThrottle) -> String {
    match throttle.bytes_per_second {
        Some(0) => "Paused rebalancing. To resume, run: quorate cluster resume".to_owned(),
        Some(bytes) => format!(
            "Resumed rebalancing at up to {}/s per node.",
            human_bytes(bytes)
        ),
        None => "Resumed rebalancing at each node's configured rate.".to_owned(),
    }
}
