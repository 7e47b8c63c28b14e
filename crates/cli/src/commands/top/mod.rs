//! `quorate top`

mod summary;

use std::time::Duration;

use indicatif::ProgressBar;
use quorate_client::Client;
use quorate_client::internal::NodeSample;
use quorate_protocol::{TOP_DURATION_MAX, TOP_ENTRIES_MAX};
use quorate_report::group_in_order;

use crate::failure::Failure;
use crate::options::{self, ClusterArgs};
use crate::output::{self, Format};
use crate::runtime;
use summary::{Load, SkippedNode, Summary};

/// The table shortens longer keys to this many characters.
const KEY_CHARS_MAX: usize = 60;

const LOAD_HEADINGS: [&str; 4] = ["REQ/S", "SHARE", "R/S", "W/S"];

/// Show the busiest keys, buckets and credentials
///
/// Every node counts the gets, writes and listings of its clients for a few seconds, including
/// those that it sheds. SHARE is the percentage of all these requests, and NODES are the replicas
/// of a key. A key is listed only if it stands out from the sampling error.
///
/// Requires the role `metrics`. Keys are shown only for buckets that the credential may read.
/// Nodes that are unreachable or have not joined are listed as not sampled. The exit code is 0 if
/// any node was sampled.
#[derive(clap::Args)]
pub(crate) struct TopArgs {
    /// How long to sample, from 1s to 60s
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    duration: Duration,

    /// Maximum number of rows per table, up to 100
    #[arg(
        long,
        value_name = "ROWS",
        default_value_t = 10,
        value_parser = clap::value_parser!(u16).range(1..=TOP_ENTRIES_MAX as i64)
    )]
    limit: u16,

    #[command(flatten)]
    cluster: ClusterArgs,
}

fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = options::duration(text)?;
    if !(Duration::from_secs(1)..=TOP_DURATION_MAX).contains(&duration) {
        return Err(format!("expected 1s to {TOP_DURATION_MAX:?}"));
    }
    Ok(duration)
}

impl TopArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let samples = runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let spinner = show_progress(format!("Sampling requests for {:?}...", self.duration));
            let (mut samples, non_members) = tokio::join!(
                client.sample_requests(self.duration),
                non_member_samples(&client, self.duration)
            );
            samples.extend(non_members);
            spinner.finish_and_clear();
            Ok(samples)
        })?;
        let summary = Summary::new(samples, self.duration, self.limit.into());
        if summary.sampled.is_empty() {
            let reasons = describe_skipped(&summary.not_sampled).join("\n  ");
            return Err(Failure::new(format!("no node was sampled:\n  {reasons}")));
        }
        match format {
            Format::Json => output::json(&summary),
            Format::Table => print_summary(&summary, self.duration),
        }
    }
}

/// Lists the nodes that have not joined as not sampled, if the status arrives in time. After
/// `quorate grow`, they already serve a share of their machine's connections.
async fn non_member_samples(client: &Client, timeout: Duration) -> Vec<NodeSample> {
    let Ok(Ok(status)) = tokio::time::timeout(timeout, client.status()).await else {
        return Vec::new();
    };
    let others = status.non_members.into_iter();
    others
        .filter(|node| !node.is_duplicate && !node.has_left)
        .map(|node| NodeSample {
            node: node.name,
            result: Err("not a member of the cluster".to_owned()),
        })
        .collect()
}

/// Shows the message with a spinner on a terminal, and as a line otherwise.
fn show_progress(message: String) -> ProgressBar {
    let spinner = ProgressBar::new_spinner();
    if spinner.is_hidden() {
        output::remark(&message);
    } else {
        spinner.set_message(message);
        spinner.enable_steady_tick(Duration::from_millis(100));
    }
    spinner
}

/// Returns one line per reason, with the names of its nodes.
fn describe_skipped(nodes: &[SkippedNode]) -> Vec<String> {
    let mut lines = Vec::new();
    for group in group_in_order(nodes, |node| &node.reason) {
        let names: Vec<&str> = group.iter().map(|node| &*node.node).collect();
        lines.push(format!("{}: {}", names.join(", "), group[0].reason));
    }
    lines
}

fn print_summary(summary: &Summary, duration: Duration) -> Result<(), Failure> {
    let requests = summary.total.reads.saturating_add(summary.total.writes);
    output::line(&format!(
        "Sampled {} of {} nodes for {duration:?}: {requests} requests, {} per second.",
        summary.sampled.len(),
        summary.sampled.len() + summary.not_sampled.len(),
        format_rate(summary.total.requests_per_second),
    ))?;
    for line in describe_skipped(&summary.not_sampled) {
        output::line(&format!("Not sampled: {line}"))?;
    }
    if requests == 0 {
        return Ok(());
    }
    output::line("")?;
    print_keys(summary, duration)?;

    let mut buckets = output::table(&[&["BUCKET"][..], &LOAD_HEADINGS].concat());
    for row in &summary.buckets {
        let name = output::quoted(&row.bucket).into_owned();
        buckets.add_row([name].into_iter().chain(load_cells(&row.load, duration)));
    }
    output::lines(&format!("\n{}", buckets.trim_fmt()))?;

    let mut credentials = output::table(&[&["CREDENTIAL"][..], &LOAD_HEADINGS].concat());
    for row in &summary.credentials {
        let credential = row.credential.as_deref().unwrap_or("(anonymous)");
        let name = match &row.gateway {
            Some(gateway) => format!("{credential} (via {gateway})"),
            None => credential.to_owned(),
        };
        credentials.add_row([name].into_iter().chain(load_cells(&row.load, duration)));
    }
    output::lines(&format!("\n{}", credentials.trim_fmt()))
}

fn print_keys(summary: &Summary, duration: Duration) -> Result<(), Failure> {
    if !summary.keys.is_empty() {
        let headings = [&["BUCKET", "KEY"][..], &LOAD_HEADINGS, &["NODES"]].concat();
        let mut table = output::table(&headings);
        for row in &summary.keys {
            let mut cells = vec![
                output::quoted(&row.bucket).into_owned(),
                format_key(&row.key),
            ];
            cells.extend(load_cells(&row.load, duration));
            cells.push(row.nodes.join(","));
            table.add_row(cells);
        }
        output::lines(&table.trim_fmt())?;
    } else if summary.hidden_buckets.is_empty() {
        let rate = summary.other_key_requests_max as f64 / duration.as_secs_f64();
        output::line(&format!(
            "No hot key: the busiest key on the sampled nodes had at most {} requests per second.",
            format_rate(rate)
        ))?;
    }
    if !summary.hidden_buckets.is_empty() {
        let names: Vec<&str> = summary.hidden_buckets.iter().map(String::as_str).collect();
        output::line(&format!(
            "Keys are hidden for buckets that this credential may not read: {}.",
            names.join(", ")
        ))?;
    }
    Ok(())
}

/// Returns the cells below [`LOAD_HEADINGS`].
fn load_cells(load: &Load, duration: Duration) -> [String; LOAD_HEADINGS.len()] {
    [
        format_rate(load.requests_per_second),
        format!("{:.1}%", load.share * 100.0),
        format_rate(load.reads as f64 / duration.as_secs_f64()),
        format_rate(load.writes as f64 / duration.as_secs_f64()),
    ]
}

fn format_rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 10.0 {
        format!("{per_second:.1}")
    } else {
        format!("{per_second:.0}")
    }
}

/// Escapes a key, and shortens it in the middle, because keys often share a long prefix.
fn format_key(key: &str) -> String {
    let chars: Vec<char> = output::quoted(key).chars().collect();
    if chars.len() <= KEY_CHARS_MAX {
        return chars.into_iter().collect();
    }
    let head: String = chars[..KEY_CHARS_MAX / 2 - 1].iter().collect();
    let tail: String = chars[chars.len() - KEY_CHARS_MAX / 2..].iter().collect();
    format!("{head}…{tail}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_and_shortened() {
        assert_eq!(format_key("a\x1b[2J"), r#""a\u001b[2J""#);
        let shortened = format_key(&format!("first{}last", "ü".repeat(500)));
        assert_eq!(shortened.chars().count(), KEY_CHARS_MAX);
        assert!(shortened.starts_with("firstü") && shortened.ends_with("ülast"));
    }
}
