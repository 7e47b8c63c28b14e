//! `quorate import`

use std::path::PathBuf;
use std::time::Instant;

use quorate_backup::RetryState;
use quorate_client::{Client, Error, RejectionKind};
use quorate_protocol::{Options, Value};
use serde_json::json;

use crate::commands::import_guard::OverwriteGuard;
use crate::commands::import_lines::{self, LineImportArgs};
use crate::commands::import_redis::RedisImportArgs;
use crate::content_type;
use crate::failure::Failure;
use crate::feed::{self, LoadedFile};
use crate::hints::error_message;
use crate::options::{ClusterArgs, TimeoutArgs, WriteArgs};
use crate::output::{self, Format, human_bytes};
use crate::problems::ErrorReport;
use crate::runtime;
use crate::tree::{SkipReason, SourceDirectory};

/// Import data from CSV, JSON, DynamoDB, an export, a directory or a Redis server
///
/// With --bucket and --key, reads CSV, JSON Lines, a JSON array or DynamoDB's JSON export from FILE
/// or standard input, which may be gzipped. Each record becomes a JSON value. Nothing is written if
/// a record is invalid or repeats a key.
///
/// Without --key, reads JSON Lines in the `quorate export` format. Each line has "bucket" and
/// "key". A plain value has "value" or "value_base64", and optionally "content_type",
/// "meta" and "expires". Siblings are listed in "siblings". A counter, set or map has "type" and
/// "value". A line with "bucket" and "properties" creates the bucket if it does not exist. An
/// existing bucket keeps its properties and keyspace: to move data to another keyspace, create a
/// bucket in that keyspace and select it with --bucket. Expired values are skipped and counted.
///
/// A bucket that already has keys requires --overwrite. Each key is then read first, and replaced
/// only if it differs. To resume an interrupted import, rerun it with --overwrite.
///
/// With --dir, each file in the directory becomes a key of BUCKET. The key is the path relative to
/// the directory, with '/' as the separator. Symbolic links and special files are skipped and
/// reported. So are non-UTF-8 names and oversized files, which result in exit code 1.
///
/// With --from, copies all databases from a running Redis or Valkey server, including TTLs.
/// Database 3 maps to the bucket redis-3. Each key is imported atomically. Incompatible keys are
/// listed, and result in exit code 1.
#[derive(clap::Args)]
pub(crate) struct ImportArgs {
    /// Input file, or - for standard input (the default); with --dir, the target bucket
    #[arg(value_name = "FILE|BUCKET")]
    from: Option<String>,

    /// Directory to import (repeatable); NAME=PATH adds the key prefix NAME/. A path containing '='
    /// must start with / or ./
    #[arg(
        long = "dir",
        value_name = "[NAME=]PATH",
        requires = "from",
        conflicts_with_all = ["bucket", "key", "format", "check", "skip_invalid"]
    )]
    dirs: Vec<SourceDirectory>,

    #[command(flatten)]
    lines: LineImportArgs,

    #[command(flatten)]
    timeout: TimeoutArgs,

    #[command(flatten)]
    redis: RedisImportArgs,

    #[command(flatten)]
    write: WriteArgs,

    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The result for one file.
enum FileOutcome {
    Stored(u64),
    Unchanged(u64),
    TooLarge(std::path::PathBuf),
    Failed(String, Error),
}

/// The totals reported in the import summary.
#[derive(Default)]
struct ImportStats {
    stored: u64,
    unchanged: u64,
    bytes: u64,
}

impl ImportArgs {
    pub(crate) fn run(self, format: Format) -> Result<(), Failure> {
        let options = self.write.into_options(Options::default());
        if self.redis.url.is_some() {
            let redis = self.redis;
            let timeout = self.timeout.timeout;
            return redis.run(&self.lines, options, timeout, &self.cluster, format);
        }
        // Reject URLs early: the "file not found" error would print any password in them.
        if self.from.as_ref().is_some_and(|from| from.contains("://")) {
            return Err(Failure::Usage(
                "expected a file but got a URL; use --from to import from a server".to_owned(),
            ));
        }
        if self.dirs.is_empty() {
            let file = self.from.filter(|from| from != "-").map(PathBuf::from);
            return import_lines::run(
                file,
                self.lines,
                options,
                self.timeout,
                &self.cluster,
                format,
            );
        }
        // The default is never used, because clap requires this argument with `--dir`.
        let bucket = self.from.unwrap_or_default();
        let started = Instant::now();
        let mut problems = ErrorReport::default();
        let mut counts = ImportStats::default();
        runtime::block_on(async {
            let client = self.cluster.connect().await?;
            let mut guard = OverwriteGuard::new(self.lines.overwrite);
            guard.check(&client, &bucket).await.map_err(Failure::new)?;
            let work =
                |item| store_file(client.clone(), bucket.clone(), item, options, self.timeout);
            let done = |problems: &mut ErrorReport, outcome| match outcome {
                FileOutcome::Stored(bytes) => {
                    counts.stored += 1;
                    counts.bytes += bytes;
                }
                FileOutcome::Unchanged(bytes) => {
                    counts.unchanged += 1;
                    counts.bytes += bytes;
                }
                FileOutcome::TooLarge(path) => problems.skip(&path, SkipReason::ValueTooLarge),
                FileOutcome::Failed(key, error) => problems.fail(&key, &error_message(&error)),
            };
            let bytes_max = self.lines.value_bytes_max as u64;
            feed::process_files(self.dirs, bytes_max, &mut problems, work, done).await
        })?;
        let seconds = started.elapsed().as_secs_f64();
        let ImportStats {
            stored,
            unchanged,
            bytes,
        } = counts;
        match format {
            Format::Json => output::json(&json!({
                "bucket": bucket,
                "files": stored + unchanged,
                "bytes": bytes,
                "stored": stored,
                "unchanged": unchanged,
                "seconds": seconds,
                "problems": problems.to_json(),
            }))?,
            Format::Table => {
                problems.print();
                output::line(&format!(
                    "{} files, {} in {seconds:.1} s: {stored} stored, {unchanged} unchanged, {} \
                     skipped, {} failed",
                    stored + unchanged,
                    human_bytes(bytes),
                    problems.skipped(),
                    problems.failed(),
                ))?;
            }
        }
        Failure::reported_unless(problems.failed() == 0 && !problems.has_skipped_data())
    }
}

/// Stores one file, with retries. Each attempt reads the key first.
async fn store_file(
    client: Client,
    bucket: String,
    item: LoadedFile,
    options: Options,
    timeout: TimeoutArgs,
) -> FileOutcome {
    let size = item.data.len() as u64;
    let value = Value {
        content_type: content_type::guess(&item.key).map(str::to_owned),
        ..Value::new(item.data)
    };
    let mut retries = RetryState::default();
    loop {
        match put_if_changed(&client, &bucket, &item.key, &value, true, options, timeout).await {
            Ok(true) => return FileOutcome::Stored(size),
            Ok(false) => return FileOutcome::Unchanged(size),
            Err(error) => {
                if error.rejection() == Some(RejectionKind::TooLarge) {
                    return FileOutcome::TooLarge(item.path);
                }
                if !retries.wait_to_write(&error, &client, &bucket).await {
                    return FileOutcome::Failed(item.key, error);
                }
            }
        }
    }
}

/// Makes one attempt to store a value, with the TTL of its bucket. Returns `false` if the key
/// already had this value. Siblings are replaced, even if they all equal it. Unless the key
/// `may_exist`, it is not read, and the put requires that it is absent.
pub(crate) async fn put_if_changed(
    client: &Client,
    bucket: &str,
    key: &str,
    value: &Value,
    may_exist: bool,
    options: Options,
    TimeoutArgs { timeout }: TimeoutArgs,
) -> Result<bool, Error> {
    let fetched = if may_exist {
        client.bucket(bucket).get(key).timeout(timeout).await?
    } else {
        None
    };
    let is_unchanged = fetched
        .as_ref()
        .is_some_and(|fetched| match &fetched.siblings[..] {
            [only] => {
                only.value.data == value.data && only.value.content_type == value.content_type
            }
            _ => false,
        });
    if is_unchanged {
        return Ok(false);
    }
    let mut put = client
        .bucket(bucket)
        .put(key, value.data.clone())
        .options(options)
        .timeout(timeout)
        // Make the put conditional, so that concurrent imports do not create identical siblings.
        .if_unchanged(fetched.map(|fetched| fetched.context));
    if let Some(content_type) = &value.content_type {
        put = put.content_type(content_type);
    }
    put.await?;
    Ok(true)
}
