//! `quorate repair`

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_protocol::RepairSummary;
use serde_json::json;

use crate::failure::Failure;
use crate::options::{ClusterArgs, request_timeout};
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;
use crate::runtime;

/// Run an anti-entropy repair on all replicas
///
/// Anti-entropy runs continuously in the background. This command starts a repair immediately, and
/// reports the number of differences, the cost and any unreachable replicas. The exit code is 1 if
/// some replicas could not be compared.
#[derive(clap::Args)]
pub(crate) struct RepairArgs {
    /// Repair only this partition
    #[arg(long, value_name = "P")]
    partition: Option<u16>,

    /// Timeout per partition
    #[arg(long, value_name = "DURATION", value_parser = request_timeout, default_value = "5m")]
    timeout: Duration,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl RepairArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let started = Instant::now();
        let (partitions, repaired) = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let all = 0..client.layout().partitions();
            let partitions = match self.partition {
                Some(one) => vec![one],
                None => all.collect(),
            };
            let count = partitions.len() as u64;
            let mut progress = RunProgress::start("partitions", Some(count), None);
            let repaired = repair(&client, partitions, self.timeout, &mut progress).await;
            progress.finish();
            repaired.map(|repaired| (count, repaired))
        })?;
        let seconds = started.elapsed().as_secs_f64();
        match format {
            Format::Json => output::json(&json!({
                "partitions": partitions,
                "exchanges": repaired.exchanges,
                "aborted": repaired.aborted,
                "keys": repaired.keys,
                "rounds": repaired.rounds,
                "bytes": repaired.bytes,
                "seconds": seconds,
                "unfinished": repaired.unfinished,
            }))?,
            Format::Table => {
                for problem in &repaired.unfinished {
                    output::line(&format!("! {problem}"))?;
                }
                let keys = match repaired.keys {
                    0 => "no differences found".to_owned(),
                    1 => "1 key repaired".to_owned(),
                    keys => format!("{keys} keys repaired"),
                };
                output::line(&format!(
                    "{keys}: {partitions} partitions, {} exchanges, {} rounds, {} in {seconds:.1} \
                     s",
                    repaired.exchanges,
                    repaired.rounds,
                    human_bytes(repaired.bytes),
                ))?;
            }
        }
        Failure::reported_unless(repaired.unfinished.is_empty())
    }
}

/// Repairs the partitions sequentially, to report progress and leave capacity for other work.
pub(super) async fn repair(
    client: &Client,
    partitions: Vec<u16>,
    timeout: Duration,
    progress: &mut RunProgress,
) -> Result<RepairSummary, Failure> {
    let mut total = RepairSummary::default();
    for partition in partitions {
        let request = client.repair(partition, timeout);
        tokio::pin!(request);
        let repaired = loop {
            tokio::select! {
                repaired = &mut request => break repaired.map_err(Failure::new)?,
                () = progress.tick() => progress.print_line(),
            }
        };
        progress.advance(repaired.bytes);
        total.add(repaired);
    }
    Ok(total)
}
