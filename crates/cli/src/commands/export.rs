//! `quorate export`

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use quorate_backup::{Paginator, RetryState, ScanEntry};
use quorate_client::{Client, Error};
use quorate_protocol::{
    BucketAction, BucketDescription, ListRequest, Options, Rejection, with_hint,
};
use serde_json::json;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::hints::error_message;
use crate::lines::{Writer, WriterClosedError};
use crate::ndjson::{self, Entry, RecordPayload};
use crate::options::{ClusterArgs, ReadArgs, TimeoutArgs};
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;
use crate::runtime;

/// Export buckets as JSON Lines
///
/// Each key is one line with "bucket", "key", "value" or "value_base64", "content_type", "meta",
/// and "expires" if it has a TTL. Siblings are listed in "siblings". Counters, sets and maps have
/// "type" and "value". An explicitly created bucket starts with a "properties" line. `quorate
/// import` restores exactly what was exported.
///
/// Keys are written in order. Concurrent writes may or may not be included. An interrupted export
/// cannot be resumed: remove the file and retry.
#[derive(clap::Args)]
pub(crate) struct ExportArgs {
    /// Buckets to export
    #[arg(required = true, value_name = "BUCKET")]
    buckets: Vec<String>,

    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Export only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    read: ReadArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The totals reported in the export summary.
#[derive(Default)]
struct ExportStats {
    keys: u64,
    siblings: u64,
    bytes: u64,
}

/// Why an export ended early.
enum ExportError {
    /// The writer thread has exited. [`Writer::finish`] returns the cause.
    WriterClosed,
    Failed(String),
}

impl From<WriterClosedError> for ExportError {
    fn from(_: WriterClosedError) -> Self {
        ExportError::WriterClosed
    }
}

impl ExportArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let started = std::time::Instant::now();
        let ExportStats {
            keys,
            siblings,
            bytes,
        } = runtime::block_on(self.export())?;
        let seconds = started.elapsed().as_secs_f64();
        match format {
            // The exported lines went to standard output, so the summary goes to standard error.
            _ if self.file.is_none() => output::remark(&format!(
                "{keys} keys, {} in {seconds:.1} s; {siblings} with siblings",
                human_bytes(bytes)
            )),
            Format::Json => output::json(&json!({
                "buckets": self.buckets,
                "keys": keys,
                "with_siblings": siblings,
                "bytes": bytes,
                "seconds": seconds,
            }))?,
            Format::Table => output::line(&format!(
                "{keys} keys, {} in {seconds:.1} s; {siblings} with siblings",
                human_bytes(bytes)
            ))?,
        }
        Ok(())
    }

    async fn export(&self) -> Result<ExportStats, Failure> {
        let client = self.cluster.connect().await?;
        let mut buckets = Vec::new();
        for bucket in &self.buckets {
            buckets.push(self.describe_bucket(&client, bucket).await?);
        }
        // Create the file only after the lookups, so that a mistyped bucket name leaves no empty
        // file.
        let target: Box<dyn Write + Send> = match &self.file {
            None => Box::new(io::stdout()),
            Some(path) => Box::new(create_output_file(path)?),
        };
        let writer = Writer::start(target);
        let mut progress = RunProgress::start("keys", None, None);
        let mut counts = ExportStats::default();
        let mut outcome = Ok(());
        for bucket in &buckets {
            outcome = self
                .export_bucket(&client, bucket, &writer, &mut progress, &mut counts)
                .await;
            if outcome.is_err() {
                break;
            }
        }
        progress.finish();
        let reason = match (writer.finish().result, outcome) {
            (Err(error), _) => format!("failed to write output: {error}"),
            (Ok(()), Err(ExportError::Failed(reason))) => reason,
            (Ok(()), _) => return Ok(counts),
        };
        Err(Failure::new(format!(
            "{reason}\nThe output is incomplete; remove it and retry the export."
        )))
    }

    /// Fetches a bucket's properties, with retries. Fails if the bucket is closed, or was never
    /// created and has no keys.
    async fn describe_bucket(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<BucketDescription, Failure> {
        let describe = async || {
            let bucket = client.bucket(name).manage(BucketAction::Show).await?;
            let is_superseded = quorate_protocol::SupersededGenerations::parse_name(name).is_some();
            let exists = bucket.has_fixed_kind() || is_superseded || {
                let keys = client
                    .bucket(name)
                    .keys()
                    .limit(1)
                    .options(self.read.into_options(Options {
                        allow_missing_bucket: true,
                        ..Options::default()
                    }))
                    .timeout(self.timeout.timeout)
                    .await?;
                !keys.is_empty()
            };
            Ok::<_, Error>(exists.then_some(bucket))
        };
        let mut retries = RetryState::default();
        loop {
            match describe().await {
                Ok(Some(bucket)) if bucket.is_closed() => {
                    let closed = Rejection::BucketClosed(bucket.name);
                    return Err(Failure::new(with_hint(&closed, closed.default_hint())));
                }
                Ok(Some(bucket)) => return Ok(bucket),
                Ok(None) => {
                    return Err(Failure::NotFound(format!("bucket not found: '{name}'")));
                }
                Err(error) if retries.wait(&error).await => {}
                Err(error) => {
                    return Err(Failure::new(format!("'{name}': {}", error_message(&error))));
                }
            }
        }
    }

    /// Writes a bucket's properties, if it has its own, followed by its keys.
    async fn export_bucket(
        &self,
        client: &Client,
        bucket: &BucketDescription,
        writer: &Writer,
        progress: &mut RunProgress,
        counts: &mut ExportStats,
    ) -> Result<(), ExportError> {
        let name = &bucket.name;
        if bucket.has_own_properties() {
            let properties = Entry {
                bucket: name.clone(),
                key: String::new(),
                content: RecordPayload::Properties(ndjson::bucket_properties(bucket)),
            };
            writer.write(properties.to_line(), None).await?;
        }
        let mut pages = Paginator::new(ListRequest {
            bucket: name.clone(),
            prefix: self.prefix.clone(),
            options: self.read.into_options(Options {
                allow_oversized: true,
                ..Options::default()
            }),
            ..ListRequest::default()
        });
        let client = client.clone();
        let timeout = self.timeout.timeout;
        // Fetch in a separate task, so that the next page is requested while this one is written.
        let (sender, mut receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(page) = pages.next(&client, timeout).await.transpose() {
                let failed = page.is_err();
                if sender.send(page).await.is_err() || failed {
                    return;
                }
            }
        });
        loop {
            let page = tokio::select! {
                page = receiver.recv() => page,
                () = progress.tick() => {
                    progress.print_line();
                    continue;
                }
            };
            let Some(page) = page else {
                return Ok(());
            };
            let page = page.map_err(|error| {
                ExportError::Failed(match error {
                    quorate_backup::Error::Cluster { doing, source } => {
                        format!("'{name}': {doing}: {}", error_message(&source))
                    }
                    other => format!("'{name}': {other}"),
                })
            })?;
            for ScanEntry { key, content, .. } in page {
                let size = content.bytes() as u64;
                let siblings = content.siblings();
                let entry = Entry {
                    bucket: name.clone(),
                    key,
                    content: content.into(),
                };
                writer.write(entry.to_line(), None).await?;
                counts.keys += 1;
                counts.siblings += u64::from(siblings > 1);
                counts.bytes += size;
                progress.advance(size);
            }
        }
    }
}

/// Creates the output file. Never overwrites an existing file, which may be an export that is still
/// needed. The file is readable only by its owner, because exports are not encrypted.
fn create_output_file(path: &Path) -> Result<File, Failure> {
    let created = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    created.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Failure::new(format!(
            "{} already exists; remove it or choose another name",
            path.display()
        )),
        _ => Failure::io(format!("create {}", path.display()), &error),
    })
}
