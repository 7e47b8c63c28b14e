//! `quorate cluster progress`: shows the progress of a rebalance.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::Client;
use quorate_protocol::shell_words;
use quorate_report::{LayoutProgress, LayoutStage, MachineMap, NodeProgress, group_in_order};
use tokio::time::Instant;

use super::refresh::update_cluster_dir;
use crate::failure::Failure;
use crate::options::ClusterArgs;
use crate::output::{self, Format, remark};
use crate::runtime;

/// How often the progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between progress lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Show the progress of a layout change
///
/// After the change, shows the purge status (database files and hints) of each region that was
/// removed from a keyspace.
#[derive(clap::Args)]
pub(crate) struct ProgressArgs {
    /// Wait for the change and any keyspace purges to complete
    #[arg(long)]
    follow: bool,

    #[command(flatten)]
    cluster: ClusterArgs,
}

impl ProgressArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            if self.follow {
                follow(&self.cluster, &client, 0, format).await
            } else {
                let progress = read_progress(&client).await?;
                match format {
                    Format::Json => output::json(&progress),
                    Format::Table => print_progress(&progress),
                }
            }
        })
    }
}

pub(crate) async fn read_progress(client: &Client) -> Result<LayoutProgress, Failure> {
    let known = client.layouts().await.map_err(Failure::new)?;
    let status = client.status().await.map_err(Failure::new)?;
    Ok(LayoutProgress::new(&known, &status))
}

/// Whether this layout version or a later one is active, and all regions have purged the keyspaces
/// that they have left. The responding node may still report on an older layout.
pub(crate) fn is_finished(progress: &LayoutProgress, version: u64) -> bool {
    progress.version >= version
        && matches!(progress.stage, LayoutStage::Done | LayoutStage::Dropping)
        && progress.keyspace_purges.iter().all(|purge| purge.free)
}

fn print_progress(progress: &LayoutProgress) -> Result<(), Failure> {
    output::lines(&format!(
        "Layout version {}: {}.\n",
        progress.version,
        progress.describe()
    ))?;
    let mut table = output::table(&[
        "NAME",
        "CHANGE",
        "DONE",
        "TOTAL",
        "BOOTSTRAPPED",
        "CLEANUP",
        "HINTS",
    ]);
    for row in table_rows(&progress.nodes) {
        table.add_row(row);
    }
    output::lines(&table.trim_fmt())?;
    output::warnings(&progress.stalls())?;
    show_keyspace_purges(progress)?;
    let unreachable = progress.unresponsive_blockers();
    if unreachable.len() > 1 {
        remark(&format!(
            "Restart the nodes or restore connectivity. For permanently lost nodes only, run: \
             quorate cluster declare-dead {}",
            shell_words(&unreachable)
        ));
    } else if !unreachable.is_empty() {
        remark(&format!(
            "Restart the node, with an empty data directory if its disk was lost. If the node \
             is permanently lost, run: quorate cluster declare-dead {}",
            shell_words(&unreachable)
        ));
    } else if let Some(unfinished) = progress.describe_unfinished() {
        remark(&unfinished);
    }
    Ok(())
}

fn show_keyspace_purges(progress: &LayoutProgress) -> Result<(), Failure> {
    let lines = progress.describe_keyspace_purges();
    lines.iter().try_for_each(|line| output::line(line))
}

/// Returns a one-line summary of the work that `follow` is waiting for.
fn describe_wait(progress: &LayoutProgress) -> String {
    let mut keyspace_purges = progress
        .keyspace_purges
        .iter()
        .zip(progress.describe_keyspace_purges());
    let unfinished = keyspace_purges.find(|(keyspace_purge, _)| !keyspace_purge.free);
    match (unfinished, progress.stalls().first()) {
        (Some((_, line)), _) => line,
        (None, Some(stall)) => format!("{}. {}", progress.describe(), stall.message),
        (None, None) => progress.describe(),
    }
}

/// Returns one table row per machine, or one per node if a machine's nodes differ in reachability
/// or in their role in the change.
fn table_rows(nodes: &[NodeProgress]) -> Vec<[String; 7]> {
    let machines = MachineMap::new(nodes.iter().map(|node| (&*node.name, &*node.machine)));
    let row = |group: &[&NodeProgress]| {
        let names: Vec<_> = group.iter().map(|node| &*node.name).collect();
        let sum = |field: fn(&NodeProgress) -> Option<u64>| {
            let sum: Option<u64> = group.iter().copied().map(field).sum();
            sum.map_or_else(|| "-".to_owned(), |sum| sum.to_string())
        };
        let is_bootstrapped = group.iter().all(|node| node.bootstrapped);
        [
            machines.names(&names).concat(),
            group[0].role.display_name().to_owned(),
            sum(|node| node.bootstrap_partitions_done),
            sum(|node| node.bootstrap_partitions),
            if is_bootstrapped { "yes" } else { "no" }.to_owned(),
            sum(|node| node.pending_cleanup),
            sum(|node| node.hints),
        ]
    };
    let state = |node: &NodeProgress| (node.role, node.bootstrap_partitions.is_some());
    let mut rows = Vec::new();
    for machine in group_in_order(nodes, |node| &node.machine) {
        if machine.iter().all(|node| state(node) == state(machine[0])) {
            rows.push(row(&machine));
        } else {
            rows.extend(machine.chunks(1).map(row));
        }
    }
    rows
}

/// Shows the progress until the change to this layout version [has finished](is_finished).
pub(super) async fn follow(
    cluster: &ClusterArgs,
    client: &Client,
    version: u64,
    format: Format,
) -> Result<(), Failure> {
    let started = Instant::now();
    let bar = std::io::stderr().is_terminal().then(|| {
        let style = ProgressStyle::with_template("{bar:30} {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        ProgressBar::new(1).with_style(style)
    });
    let mut last_line = Instant::now();
    let mut failing_since: Option<Instant> = None;
    loop {
        match read_progress(client).await {
            Ok(progress) => {
                failing_since = None;
                if is_finished(&progress, version) {
                    if let Some(bar) = &bar {
                        bar.finish_and_clear();
                    }
                    update_cluster_dir(cluster, client, progress.version).await;
                    if format == Format::Json {
                        return output::json(&progress);
                    }
                    output::line(&format!(
                        "Layout version {} is active (waited {:.0} s).",
                        progress.version,
                        started.elapsed().as_secs_f64()
                    ))?;
                    return show_keyspace_purges(&progress);
                }
                match &bar {
                    Some(bar) => {
                        bar.set_length(progress.bootstrap_partitions.max(1));
                        bar.set_position(progress.bootstrap_partitions_done);
                        bar.set_message(describe_wait(&progress));
                    }
                    None if last_line.elapsed() >= LINE_INTERVAL => {
                        last_line = Instant::now();
                        remark(&format!("    {}", describe_wait(&progress)));
                    }
                    None => {}
                }
            }
            // Tolerate transient failures, because nodes start and stop during a layout change.
            Err(failure) => {
                if failing_since.is_none() {
                    let line = format!("    failed to fetch progress, retrying: {failure}");
                    match &bar {
                        Some(bar) => bar.suspend(|| remark(&line)),
                        None => remark(&line),
                    }
                }
                let since = *failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() > Duration::from_secs(30) {
                    return Err(failure);
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
