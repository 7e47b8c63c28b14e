//! `quorate list`

use std::io;

use quorate_backup::StoredValue;
use quorate_client::{Range, RejectionKind};
use quorate_protocol::{Options, shell_word};
use serde_json::json;

use crate::failure::Failure;
use crate::lines::{Writer, WriterStats};
use crate::ndjson;
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs};
use crate::output::{self, Format};
use crate::runtime;

/// The number of keys per request. Every request reads from all partitions, so larger pages cost
/// less per key, whereas smaller pages return the first keys sooner.
const PAGE_KEYS: u32 = 4_000;

/// List keys in a bucket
///
/// Streams live keys in byte order, one per line. A key that contains control characters or starts
/// with a quotation mark is printed as a JSON string. With -o json, each line is {"key":"..."}. A
/// complete listing requires r reachable replicas of every partition. On failure, the exit code is
/// 1, and the keys printed so far are valid.
///
/// With --values, prints tab-separated keys and values, one line per sibling. With -o json, uses
/// the export format.
#[derive(clap::Args)]
pub(crate) struct ListArgs {
    /// Bucket name
    bucket: String,

    /// List only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    /// Also print the values
    #[arg(long)]
    values: bool,

    /// List in descending order
    #[arg(long)]
    reverse: bool,

    /// Lower bound (inclusive)
    #[arg(long, value_name = "KEY")]
    start: Option<String>,

    /// Upper bound (exclusive)
    #[arg(long, value_name = "KEY")]
    end: Option<String>,

    /// Resume after this key in listing order; the key need not exist
    #[arg(long, value_name = "KEY")]
    after: Option<String>,

    /// Maximum number of keys
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The output buffer size in bytes.
const CHUNK_BYTES: usize = 64 * 1024;

impl ListArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        runtime::block_on(async {
            let bucket = self.cluster.connect().await?.bucket(&self.bucket);
            if self.values {
                let entries = self.apply_range_options(bucket.range());
                print_range(entries, |entry| {
                    let key = entry.key.clone();
                    (entry_lines(&self.bucket, entry, format), key)
                })
                .await
            } else {
                let keys = self.apply_range_options(bucket.keys().page_size(PAGE_KEYS));
                print_range(keys, |key| (key_line(&key, format), key)).await
            }
        })
    }

    fn apply_range_options<T>(&self, range: Range<T>) -> Range<T> {
        let mut range = range.prefix(&self.prefix);
        if self.reverse {
            range = range.reverse();
        }
        if let Some(start) = &self.start {
            range = range.start(start);
        }
        if let Some(end) = &self.end {
            range = range.end(end);
        }
        if let Some(after) = &self.after {
            range = range.after(after);
        }
        range
            .limit(self.limit.unwrap_or(u64::MAX))
            .options(self.read.into_options(Options::default()))
            .timeout(self.timeout.timeout)
    }
}

fn key_line(key: &str, format: Format) -> String {
    match format {
        Format::Table => format!("{}\n", output::quoted(key)),
        Format::Json => format!("{}\n", output::escape(&json!({ "key": key }).to_string())),
    }
}

/// Formats a key and its values as output lines.
pub(super) fn entry_lines(bucket: &str, entry: quorate_client::Entry, format: Format) -> String {
    let key = entry.key.clone();
    let content = ndjson::RecordPayload::from(quorate_backup::BackupPayload::from(entry));
    if format == Format::Json {
        let entry = ndjson::Entry {
            bucket: bucket.to_owned(),
            key,
            content,
        };
        return String::from_utf8_lossy(&entry.to_line()).into_owned();
    }
    let line = |value: &str| {
        let key = output::quoted(&key);
        let value = output::escape(value);
        format!("{key}\t{value}\n")
    };
    match content {
        ndjson::RecordPayload::Values(values) => values
            .iter()
            .map(
                |StoredValue { value, .. }| match std::str::from_utf8(&value.data) {
                    Ok(text) => line(text),
                    Err(_) => line(&format!("({} bytes, binary)", value.data.len())),
                },
            )
            .collect(),
        ndjson::RecordPayload::Crdt(stored) => line(&stored.value.to_json().to_string()),
        ndjson::RecordPayload::Properties(_) => String::new(),
    }
}

/// Prints a range. `line` maps each item to its output lines and its key.
async fn print_range<T>(
    mut range: Range<T>,
    mut line: impl FnMut(T) -> (String, String),
) -> Result<(), Failure> {
    let writer = Writer::start(Box::new(io::stdout()));
    let mut chunk = String::new();
    let mut last = None;
    let outcome = loop {
        let item = match range.try_next().await {
            Ok(Some(item)) => item,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        };
        let (lines, key) = line(item);
        chunk.push_str(&lines);
        last = Some(key);
        let is_due = chunk.len() >= CHUNK_BYTES || range.is_page_end();
        if is_due {
            let lines = std::mem::take(&mut chunk).into_bytes();
            if writer.write(lines, last.take()).await.is_err() {
                break Ok(());
            }
        }
    };
    let _ = writer.write(chunk.into_bytes(), last).await;
    let WriterStats { last, result } = writer.finish().ignore_broken_pipe();
    let outcome = match (result, outcome) {
        (Err(error), _) => Err(format!("failed to write output: {error}")),
        (Ok(()), Err(error)) if error.rejection() == Some(RejectionKind::BucketNotFound) => {
            return Err(Failure::from_client_error(&error));
        }
        (Ok(()), outcome) => outcome.map_err(|error| error.to_string()),
    };
    outcome.map_err(|reason| match last {
        Some(last) => Failure::new(format!("{reason}\n{}", resume_hint(&last))),
        None => Failure::new(reason),
    })
}

/// Explains how to resume a listing, given the last key that was printed completely.
fn resume_hint(last: &str) -> String {
    format!(
        "to resume, rerun with: --after {}\nDiscard any output after this key before resuming.",
        shell_word(last)
    )
}
