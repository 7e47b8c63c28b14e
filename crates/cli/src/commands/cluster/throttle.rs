//! `quorate cluster pause` and `resume`: throttle a rebalance.

use std::time::Duration;

use quorate_protocol::BootstrapThrottle;
use serde_json::json;
use tokio::time::Instant;

use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, human_bytes};
use crate::runtime;

/// How long the node that is asked for its setting may take to adopt the new one. Nodes send a new
/// setting to each other at once, and repeat it within seconds if a message is lost.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Stop moving data during layout changes, until `resume`
///
/// Both layouts stay live, so no data is lost. The change only takes longer. The pause also applies
/// to later changes.
#[derive(clap::Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Continue to move data, or change the rate
#[derive(clap::Args)]
pub(crate) struct ResumeArgs {
    /// Maximum rate at which each node receives data, in bytes per second, such as 5000000
    /// [default: stream_bytes_per_second or anti_entropy_bytes_per_second of each node]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    bytes_per_second: Option<u64>,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl PauseArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        set(&self.cluster, Some(0), format)
    }
}

impl ResumeArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        set(&self.cluster, self.bytes_per_second, format)
    }
}

fn set(cluster: &ClusterArgs, bytes: Option<u64>, format: Format) -> Result<(), Failure> {
    let throttle = runtime::block_on(async {
        let client = cluster.connect().await?;
        let mut throttle = client
            .set_bootstrap_throttle(bytes)
            .await
            .map_err(Failure::new)?;
        let began = Instant::now();
        loop {
            let known = client.layouts().await.map_err(Failure::new)?.live.throttle;
            if known == throttle {
                return Ok(known);
            }
            // Another setting counts as newer, because the node that accepted this one did not know
            // that setting yet. Set this one again, so that it becomes the newest.
            if known > throttle {
                throttle = client
                    .set_bootstrap_throttle(bytes)
                    .await
                    .map_err(Failure::new)?;
            }
            if began.elapsed() > TIMEOUT {
                return Err(Failure::new(
                    "the setting was changed, but not all nodes use it yet: check with quorate \
                     cluster progress",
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
        Format::Table => output::line(&describe(throttle)),
    }
}

fn describe(throttle: BootstrapThrottle) -> String {
    match throttle.bytes_per_second {
        Some(0) => "Paused: no data moves until quorate cluster resume.".to_owned(),
        Some(bytes) => format!(
            "Resumed: each node receives up to {} per second.",
            human_bytes(bytes)
        ),
        None => "Resumed: each node uses the rate of its configuration.".to_owned(),
    }
}
