//! `quorate erase`

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use quorate_client::Client;
use quorate_protocol::{
    ErasureProgress, ErasureRequest, ErasureState, ErasureStep, TIMEOUT_MAX, format_timestamp,
};
use quorate_ring::{Layout, NodeSpec};
use serde_json::json;

use super::repair::repair;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, remark};
use crate::progress::RunProgress;
use crate::runtime;

/// Nodes that support only level 1 do not know the request.
const FEATURE_LEVEL_MIN: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the command says what it is waiting for.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// What an erasure leaves, each with its name in the JSON output.
const REMAINS: [(&str, &str); 6] = [
    ("key_names", "the names of deleted keys"),
    (
        "removed_members",
        "the names of members and fields that were removed from a collection in the last day",
    ),
    (
        "concurrent_fields",
        "the losing values of concurrent writes to a map register or a Redis field",
    ),
    (
        "expired_values",
        "values that have expired, but were not deleted",
    ),
    (
        "superseded_generations",
        "superseded generations of buckets; see `quorate status`",
    ),
    (
        "backups",
        "older backups and other copies: exports, snapshots, and the directories of former nodes",
    ),
];

/// Remove deleted values from the files of all nodes
///
/// Returns once no node's files contain a value that was deleted, overwritten or dropped before the
/// command began. It delivers the hints, repairs all replicas and prunes hidden items. Then it
/// rewrites all data files, one machine at a time, which needs free space for a second copy.
///
/// The cluster keeps serving requests. The command fails if a node is unreachable, and can be
/// interrupted and repeated.
#[derive(clap::Args)]
pub(crate) struct EraseArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl EraseArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let started = Instant::now();
        let (began_ms, nodes) = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let began_ms = client.cluster_time_ms().await.map_err(Failure::new)?;
            let layout = client.describe().await.map_err(Failure::new)?.layout;
            if layout.feature_level() < FEATURE_LEVEL_MIN {
                return Err(Failure::new(
                    "feature level too low: erasure requires level 2; run \
                     `quorate cluster upgrade`",
                ));
            }
            let erasure = Erasure { client, layout };
            erasure.run().await.map_err(|reason| {
                Failure::new(format!(
                    "erasure incomplete: {reason}; fix the cause, and repeat the command"
                ))
            })?;
            Ok((began_ms, erasure.layout.nodes().len()))
        })?;
        let began = format_timestamp(began_ms);
        let seconds = started.elapsed().as_secs_f64();
        if format == Format::Json {
            return output::json(&json!({
                "deleted_before": began,
                "nodes": nodes,
                "seconds": seconds,
                "remains": REMAINS.map(|(name, _)| name),
            }));
        }
        output::line(&format!(
            "Values deleted before {began} are erased on all {nodes} nodes ({seconds:.1} s)."
        ))?;
        output::line("These can remain:")?;
        for (_, text) in REMAINS {
            output::line(&format!("  - {text}"))?;
        }
        Ok(())
    }
}

/// The client's side of the protocol that [`ErasureRequest`] describes.
struct Erasure {
    client: Client,
    layout: Arc<Layout>,
}

impl Erasure {
    async fn run(&self) -> Result<(), Failure> {
        let all: Vec<&NodeSpec> = self.layout.nodes().iter().collect();
        remark("Delivering hints");
        self.run_step(ErasureStep::Drain, &all).await?;
        self.wait_for_equal_bucket_tables(&all).await?;
        remark("Repairing replicas");
        self.repair_all().await?;
        remark("Pruning hidden items");
        self.run_step(ErasureStep::Prune, &all).await?;
        let mut machines: BTreeMap<&str, Vec<&NodeSpec>> = BTreeMap::new();
        for node in all {
            machines.entry(node.machine_name()).or_default().push(node);
        }
        for (number, (machine, nodes)) in (1..).zip(&machines) {
            let count = machines.len();
            remark(&format!(
                "Rewriting the files of {machine} ({number} of {count})"
            ));
            self.run_step(ErasureStep::Compact, nodes).await?;
        }
        Ok(())
    }

    /// Starts a step on these nodes, and waits until all of them have completed it.
    async fn run_step(&self, step: ErasureStep, nodes: &[&NodeSpec]) -> Result<(), Failure> {
        let mut nodes = nodes.to_vec();
        let mut restart = true;
        let mut reported = Instant::now();
        loop {
            let responses = self.poll(&nodes, ErasureRequest { step, restart }).await?;
            let mut working = Vec::new();
            for (node, progress) in nodes.iter().zip(responses) {
                if let ErasureState::Working(task) = progress.state {
                    working.push((*node, task));
                }
            }
            let Some((node, task)) = working.first() else {
                return Ok(());
            };
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                remark(&format!(
                    "    {}: {task} (nodes left: {})",
                    node.name,
                    working.len()
                ));
            }
            nodes = working.into_iter().map(|(node, _)| node).collect();
            restart = false;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every node knows every drop of a bucket.
    async fn wait_for_equal_bucket_tables(&self, nodes: &[&NodeSpec]) -> Result<(), Failure> {
        let request = ErasureRequest {
            step: ErasureStep::Drain,
            restart: false,
        };
        let started = Instant::now();
        while started.elapsed() < TIMEOUT_MAX {
            let responses = self.poll(nodes, request).await?;
            let tables: BTreeSet<u64> = responses.iter().map(|it| it.bucket_table).collect();
            if tables.len() == 1 {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(Failure::new("the nodes' bucket tables keep differing"))
    }

    async fn repair_all(&self) -> Result<(), Failure> {
        let partitions = self.layout.partitions();
        let mut progress = RunProgress::start("partitions", Some(partitions.into()), None);
        let all = (0..partitions).collect();
        let repaired = repair(&self.client, all, TIMEOUT_MAX, &mut progress).await;
        progress.finish();
        match repaired?.unfinished.first() {
            Some(problem) => Err(Failure::new(problem)),
            None => Ok(()),
        }
    }

    /// Sends a request to these nodes. Fails if one of them cannot complete the erasure.
    async fn poll(
        &self,
        nodes: &[&NodeSpec],
        request: ErasureRequest,
    ) -> Result<Vec<ErasureProgress>, Failure> {
        try_join_all(nodes.iter().map(|node| async move {
            let response = self.client.poll_erasure(node.id, request).await;
            let reason = match response {
                Err(reason)
                | Ok(ErasureProgress {
                    state: ErasureState::Failed(reason),
                    ..
                }) => reason,
                Ok(progress) if progress.layout_version != self.layout.version() => {
                    "the layout has changed".to_owned()
                }
                Ok(progress) => return Ok(progress),
            };
            Err(Failure::new(format!("{}: {reason}", node.name)))
        }))
        .await
    }
}
