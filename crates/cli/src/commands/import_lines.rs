//! `quorate import` for a file: an export, or records in CSV or JSON.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use quorate_backup::{
    RetryState, change_crdt, create_bucket, missing_regions_hint, replace_values,
};
use quorate_client::internal::rejection;
use quorate_client::{Client, Error};
use quorate_protocol::{Options, Quorum, Rejection, VALUE_BYTES_MAX};
use serde_json::json;

use crate::commands::import::put_if_changed;
use crate::commands::import_check;
use crate::commands::import_guard::OverwriteGuard;
use crate::failure::Failure;
use crate::hints::error_message;
use crate::input::{
    self, Batches, InputFile, Item, KeyTemplate, Position, RecordFormat, RecordSchema, Schema,
};
use crate::ndjson::{Entry, RecordPayload};
use crate::options::{ClusterArgs, TimeoutArgs};
use crate::output::{self, Format, human_bytes};
use crate::progress::RunProgress;
use crate::runtime;

/// The maximum number of keys in flight. With three nodes on one disk, throughput stops improving
/// beyond a few dozen.
pub(crate) const IN_FLIGHT_MAX: usize = 64;

/// The maximum total size of the lines in flight, in bytes. A line that exceeds it is processed
/// alone.
const BYTES_IN_FLIGHT_MAX: usize = 64 * 1024 * 1024;

/// How many invalid lines an import reports individually.
pub(crate) const REPORTED_MAX: u64 = 20;

/// Options for importing a file. Some also apply to the other sources.
#[derive(clap::Args)]
pub(crate) struct LineImportArgs {
    /// Target bucket; overrides the bucket in each line
    #[arg(long)]
    bucket: Option<String>,

    /// Import CSV or JSON records, with keys from this template, such as '{tenant}/{id}'
    #[arg(long, value_name = "TEMPLATE", requires = "bucket")]
    key: Option<KeyTemplate>,

    /// Format of the records [default: detected from the content]
    #[arg(long, value_enum, requires = "key")]
    format: Option<RecordFormat>,

    /// Dry run without a cluster: show the first keys and all problems of a file, or the
    /// incompatible keys and commands of a Redis server
    #[arg(long, conflicts_with_all = ["overwrite", "skip_invalid"])]
    pub(crate) check: bool,

    /// Maximum value size for --key, --dir and --from, in bytes; should match the nodes'
    /// value_bytes_max
    #[arg(long, value_name = "BYTES", default_value_t = VALUE_BYTES_MAX)]
    pub(crate) value_bytes_max: usize,

    /// Skip and report lines that cannot be stored, instead of stopping at the first one
    #[arg(long)]
    skip_invalid: bool,

    /// Allow non-empty buckets, and replace the keys that differ
    #[arg(long)]
    pub(crate) overwrite: bool,
}

impl LineImportArgs {
    fn schema(&self) -> Schema {
        match (self.bucket.clone(), self.key.clone()) {
            (Some(bucket), Some(key)) => Schema::Records(RecordSchema {
                bucket,
                key,
                format: self.format,
                value_bytes_max: self.value_bytes_max,
            }),
            (bucket, _) => Schema::Export(bucket),
        }
    }
}

/// A valid line or record.
struct Line {
    position: Position,
    /// The size in the input, in bytes.
    size: usize,
    /// Whether the value is a record, to which the TTL of its bucket applies.
    is_record: bool,
}

/// The totals reported in the import summary.
#[derive(Default)]
struct ImportStats {
    stored: u64,
    unchanged: u64,
    /// The number of lines whose values had all expired.
    expired: u64,
    bad: u64,
    bytes: u64,
}

/// The result for one line.
enum LineOutcome {
    /// The line describes a bucket, which now exists.
    Bucket,
    Stored,
    Unchanged,
    Expired,
    /// The line is invalid, so a retry would fail too.
    Bad(String),
    Failed(String),
}

/// The outcome of a line, with the details needed to report it.
struct LineImportResult {
    bucket_and_key: (String, String),
    position: Position,
    size: usize,
    outcome: LineOutcome,
}

/// Imports a file, or standard input.
pub(crate) fn run(
    file: Option<PathBuf>,
    lines: LineImportArgs,
    options: Options,
    timeout: TimeoutArgs,
    cluster: &ClusterArgs,
    format: Format,
) -> Result<(), Failure> {
    let started = Instant::now();
    let mut file = InputFile::open(file.as_deref())?;
    let schema = lines.schema();
    if lines.check {
        return runtime::block_on(import_check::report(&file, &schema, format));
    }
    let mut counts = ImportStats::default();
    let ended = runtime::block_on(async {
        let client = cluster.connect().await?;
        let (total, length) = if lines.key.is_some() {
            file = file.into_repeatable()?;
            let keys = import_check::count_keys(&file, &schema, lines.skip_invalid).await?;
            (Some(keys), None)
        } else {
            (None, file.length)
        };
        let mut progress = RunProgress::start("keys", total, length);
        let ended = store_all(
            &client,
            input::read(&file, &schema),
            &lines,
            options,
            timeout,
            &mut progress,
            &mut counts,
        )
        .await;
        progress.finish();
        Ok(ended)
    })?;
    if let Err(reason) = ended {
        if counts.stored + counts.unchanged == 0 {
            return Err(Failure::new(reason));
        }
        return Err(Failure::new(format!(
            "{reason}\nAll preceding lines were imported; rerun with --overwrite to store the rest."
        )));
    }
    let seconds = started.elapsed().as_secs_f64();
    let ImportStats {
        stored,
        unchanged,
        expired,
        bad,
        bytes,
    } = counts;
    match format {
        Format::Json => output::json(&json!({
            "keys": stored + unchanged,
            "bytes": bytes,
            "stored": stored,
            "unchanged": unchanged,
            "expired": expired,
            "invalid": bad,
            "seconds": seconds,
        })),
        Format::Table => output::line(&format!(
            "{} keys, {} in {seconds:.1} s: {stored} stored, {unchanged} unchanged, {expired} \
             expired, {bad} skipped",
            stored + unchanged,
            human_bytes(bytes),
        )),
    }?;
    if bad > 0 && stored + unchanged + expired == 0 {
        return Err(Failure::new("nothing was imported: all keys were skipped"));
    }
    Ok(())
}

async fn store_all(
    client: &Client,
    mut batches: Batches,
    lines: &LineImportArgs,
    options: Options,
    timeout: TimeoutArgs,
    progress: &mut RunProgress,
    counts: &mut ImportStats,
) -> Result<(), String> {
    let mut guard = OverwriteGuard::new(lines.overwrite);
    let mut waiting = Vec::<Item>::new().into_iter();
    let mut storing = FuturesOrdered::new();
    // The keys with a write in flight. Two lines for the same key must not be stored concurrently,
    // because their values would become siblings.
    let mut busy: BTreeSet<(String, String)> = BTreeSet::new();
    let mut bytes = 0;
    let mut next: Option<(Line, Entry)> = None;
    // Whether the line in flight creates a bucket. Later lines must wait, because their keys may
    // belong to that bucket.
    let mut is_creating = false;
    // Either error stops the intake of lines: `input_error` if a line cannot be read or parsed,
    // `store_error` if one could not be stored. In-flight requests are still awaited, because a
    // delayed counter increment could otherwise take effect after the next import has read the
    // counter.
    let mut input_error = None;
    let mut store_error = None;
    let mut has_more_input = true;
    loop {
        // Start requests up to the in-flight limits.
        while input_error.is_none() && store_error.is_none() {
            if next.is_none() {
                let Some(Item {
                    position,
                    size,
                    entry,
                }) = waiting.next()
                else {
                    break;
                };
                let is_record = lines.key.is_some();
                match entry {
                    Ok(entry) => {
                        next = Some((
                            Line {
                                position,
                                size,
                                is_record,
                            },
                            entry,
                        ))
                    }
                    Err(reason) if lines.skip_invalid => report_skipped(counts, position, &reason),
                    Err(reason) => input_error = Some(format!("{position}: {reason}")),
                }
                continue;
            }
            if let Some((line, entry)) = &next
                && !guard.allows(&entry.bucket)
            {
                // Finish the lines in flight first, because they are not polled during the check.
                if !storing.is_empty() {
                    break;
                }
                if let Err(reason) = guard.check(client, &entry.bucket).await {
                    return Err(format!("{}: {reason}", line.position));
                }
            }
            let startable = next.take_if(|(line, entry)| {
                let bucket_and_key = (entry.bucket.clone(), entry.key.clone());
                let fits = storing.is_empty() || bytes + line.size <= BYTES_IN_FLIGHT_MAX;
                let is_bucket = matches!(entry.content, RecordPayload::Properties(_));
                let may_begin = storing.is_empty() || !(is_bucket || is_creating);
                storing.len() < IN_FLIGHT_MAX && fits && may_begin && busy.insert(bucket_and_key)
            });
            let Some((line, entry)) = startable else {
                break;
            };
            is_creating = matches!(entry.content, RecordPayload::Properties(_));
            bytes += line.size;
            storing.push_back(store_line(
                client.clone(),
                line,
                entry,
                lines.overwrite,
                options,
                timeout,
            ));
        }
        if storing.is_empty() && store_error.is_some() {
            return store_error.map_or(Ok(()), Err);
        }
        let wants_more =
            next.is_none() && input_error.is_none() && store_error.is_none() && has_more_input;
        if storing.is_empty() && !wants_more && next.is_none() {
            return input_error.map_or(Ok(()), Err);
        }
        tokio::select! {
            batch = batches.next(), if wants_more => match batch {
                Ok(Some(batch)) => waiting = batch.into_iter(),
                Ok(None) => has_more_input = false,
                Err(reason) => input_error = Some(reason),
            },
            Some(processed) = storing.next(), if !storing.is_empty() => {
                let LineImportResult { bucket_and_key, position, size, outcome } = processed;
                busy.remove(&bucket_and_key);
                bytes -= size;
                if store_error.is_some() {
                    // Ignore outcomes after the first failed line, because the next import repeats
                    // those lines.
                    continue;
                }
                match outcome {
                    LineOutcome::Bucket => {}
                    LineOutcome::Stored => counts.stored += 1,
                    LineOutcome::Unchanged => counts.unchanged += 1,
                    LineOutcome::Expired => counts.expired += 1,
                    LineOutcome::Bad(reason) if lines.skip_invalid => {
                        report_skipped(counts, position, &reason);
                    }
                    LineOutcome::Bad(reason) | LineOutcome::Failed(reason) => {
                        let (bucket, key) = bucket_and_key;
                        let target = if key.is_empty() {
                            format!("bucket '{}'", output::escape(&bucket))
                        } else {
                            format!("key '{}'", output::escape(&key))
                        };
                        store_error = Some(format!("{position}, {target}: {reason}"));
                        continue;
                    }
                }
                counts.bytes += size as u64;
                progress.advance(size as u64);
            }
            () = progress.tick() => progress.print_line(),
        }
    }
}

fn report_skipped(counts: &mut ImportStats, position: Position, reason: &str) {
    counts.bad += 1;
    if counts.bad <= REPORTED_MAX {
        output::remark(&format!("skipped {position}: {reason}"));
    } else if counts.bad == REPORTED_MAX + 1 {
        output::remark("further skipped lines are not shown; see the summary for the total");
    }
}

/// Returns the local wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

/// Stores one line, with retries. Expired values are skipped. The key is read before each attempt,
/// except for the first attempt to store plain values without `overwrite`, whose bucket was empty.
async fn store_line(
    client: Client,
    line: Line,
    mut entry: Entry,
    overwrite: bool,
    options: Options,
    timeout: TimeoutArgs,
) -> LineImportResult {
    let mut retries = RetryState::default();
    let is_crdt = matches!(entry.content, RecordPayload::Crdt(_));
    let mut may_exist = overwrite || !matches!(entry.content, RecordPayload::Values(_));
    let outcome = loop {
        let now = now_ms();
        let has_expired = |expires_ms: Option<u64>| expires_ms.is_some_and(|end| end <= now);
        let stored = match &mut entry.content {
            RecordPayload::Values(values) if line.is_record => {
                let value = &values[0].value;
                let bucket = &*entry.bucket;
                let key = &*entry.key;
                put_if_changed(&client, bucket, key, value, may_exist, options, timeout).await
            }
            RecordPayload::Values(values) => {
                values.retain(|stored| !has_expired(stored.expires_ms));
                if values.is_empty() {
                    break LineOutcome::Expired;
                }
                let bucket = &*entry.bucket;
                let key = &*entry.key;
                let timeout = timeout.timeout;
                replace_values(&client, bucket, key, values, may_exist, options, timeout).await
            }
            RecordPayload::Properties(properties) => {
                let properties: Vec<(String, String)> = properties.clone().into_iter().collect();
                match create_bucket(&client, &entry.bucket, &properties).await {
                    Ok(remark) => {
                        remark.iter().for_each(|remark| output::remark(remark));
                        break LineOutcome::Bucket;
                    }
                    Err(error) if matches!(rejection(&error), Some(Rejection::NoReplicas(_))) => {
                        let remedy = missing_regions_hint(&entry.bucket, &properties);
                        break LineOutcome::Failed(format!("{error}. {remedy}."));
                    }
                    // Fail the import instead of skipping the line. Without its properties, the
                    // bucket would lack its kind, TTL, regions or consistency.
                    Err(error) if !error.is_retryable() => {
                        break LineOutcome::Failed(error_message(&error));
                    }
                    Err(error) => Err(error),
                }
            }
            RecordPayload::Crdt(_)
                if !matches!(
                    options.w,
                    None | Some(Quorum::Majority | Quorum::Each | Quorum::All)
                ) =>
            {
                break LineOutcome::Failed(
                    "write quorum too low for an idempotent import of counters, sets or maps; \
                     use --w quorum, each_quorum or all"
                        .to_owned(),
                );
            }
            RecordPayload::Crdt(stored) if has_expired(stored.expires_ms) => {
                break LineOutcome::Expired;
            }
            RecordPayload::Crdt(stored) => {
                let bucket = &*entry.bucket;
                let key = &*entry.key;
                match change_crdt(&client, bucket, key, stored, options, timeout.timeout).await {
                    Ok(changed) => changed,
                    Err(reason) => break LineOutcome::Bad(reason),
                }
            }
        };
        let has_read = std::mem::replace(&mut may_exist, true);
        match stored {
            Ok(true) => break LineOutcome::Stored,
            Ok(false) => break LineOutcome::Unchanged,
            // An earlier line or another client may have written the key.
            Err(error) if !has_read && rejection(&error).is_some() => {}
            // The key already holds a value of a different type.
            Err(error @ Error::Decode { .. }) if is_crdt => {
                break LineOutcome::Bad(error.to_string());
            }
            Err(error) => match rejection(&error) {
                // Either the change exceeds the value size limit, or the value's type does not
                // match the bucket kind.
                Some(rejection)
                    if is_crdt && (rejection.is_conflict() || rejection.is_invalid_argument()) =>
                {
                    break LineOutcome::Bad(error_message(&error));
                }
                Some(Rejection::SiblingsTooLarge { size, limit }) => {
                    break LineOutcome::Bad(format!(
                        "siblings too large: {size} bytes in total (limit {limit}); raise \
                         value_bytes_max on the nodes"
                    ));
                }
                // These rejections affect only this line, so it can be skipped. Other rejections
                // would affect every line.
                Some(
                    rejection @ (Rejection::TooLarge { .. }
                    | Rejection::LimitExceeded(_)
                    | Rejection::Conflict(_)),
                ) => {
                    break LineOutcome::Bad(rejection.to_string());
                }
                // The value has expired by the cluster's clock, or its expiry is too far in the
                // future.
                Some(rejection @ Rejection::InvalidArgument(_))
                    if matches!(
                        &entry.content,
                        RecordPayload::Values(values)
                            if values.iter().any(|stored| stored.expires_ms.is_some())
                    ) =>
                {
                    break LineOutcome::Bad(rejection.to_string());
                }
                Some(Rejection::ConditionFailed(_)) if retries.wait(&error).await => {}
                Some(rejection)
                    if !rejection.may_succeed_elsewhere()
                        && !matches!(rejection, Rejection::NotFound(_)) =>
                {
                    break LineOutcome::Failed(error_message(&error));
                }
                _ if retries.wait_to_write(&error, &client, &entry.bucket).await => {}
                _ => break LineOutcome::Failed(error_message(&error)),
            },
        }
    };
    LineImportResult {
        bucket_and_key: (entry.bucket, entry.key),
        position: line.position,
        size: line.size,
        outcome,
    }
}
