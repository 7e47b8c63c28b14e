//! `quorate import --from`: copies the databases of a running Redis or Valkey.
//!
//! A reader thread scans the source and produces batches of jobs. The main thread executes one
//! batch while the next is being read, so memory use does not grow with the number of keys.

mod memory;
mod read;
mod report;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_backup::{RetryState, StoredCrdt, change_crdt, create_bucket, has_keys};
use quorate_client::{Client, RejectionKind};
use quorate_crdt::redis::from_text;
use quorate_protocol::{BucketAction, BucketKind, Options, Quorum};
use quorate_redis::DATABASES;
use redis::cmd;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::commands::import_lines::{IN_FLIGHT_MAX, LineImportArgs};
use crate::failure::Failure;
use crate::hints::error_message;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;
use memory::MemoryGuard;
use read::{Reader, key_command};
use report::{Outcome, Report};
use source::{RedisSource, SourceDatabaseStats, TlsArgs};

/// The arguments that apply only to file imports. Each Redis option must list them as conflicts,
/// because clap does not enforce `requires = "url"` when one of them is present.
const FOR_FILES: [&str; 6] = ["from", "dirs", "bucket", "key", "format", "skip_invalid"];

/// Options for importing from Redis.
#[derive(clap::Args)]
#[command(next_help_heading = "Redis and Valkey options")]
pub(crate) struct RedisImportArgs {
    /// Source URL: redis://[USER@]HOST[:PORT][/DATABASE], or rediss:// for TLS. Imports all
    /// databases unless one is specified. The password is read from the URL or REDISCLI_AUTH
    #[allow(rustdoc::broken_intra_doc_links, reason = "missing help text")]
    #[arg(
        id = "url",
        long = "from",
        value_name = "URL",
        conflicts_with_all = FOR_FILES
    )]
    pub(crate) url: Option<String>,

    /// Delete keys missing from the source (in all 16 databases, unless the URL selects one)
    #[arg(
        long,
        requires_all = ["url", "overwrite"],
        conflicts_with_all = FOR_FILES,
        conflicts_with = "check"
    )]
    delete: bool,

    #[command(flatten)]
    tls: TlsArgs,
}

/// A key's name in the target bucket, and the action to take for it.
type KeyImportJob = (String, ImportAction);

enum ImportAction {
    /// Store this value. The second field is its size in bytes.
    Store(StoredCrdt, usize),
    Delete,
    /// The key has expired or was deleted since the scan found it.
    Gone,
    /// Skip the key, which Quorate cannot store for this reason.
    Skip(String),
}

/// The target cluster and the options for writing to it.
#[derive(Clone)]
struct ImportTarget {
    client: Client,
    options: Options,
    timeout: Option<Duration>,
}

fn bucket_name(database: u32) -> String {
    format!("redis-{database}")
}

impl RedisImportArgs {
    pub(crate) fn run(
        self,
        shared: &LineImportArgs,
        options: Options,
        timeout: Option<Duration>,
        cluster: &ClusterArgs,
        format: Format,
    ) -> Result<(), Failure> {
        let value_bytes_max = shared.value_bytes_max;
        let mut source = RedisSource::connect(self.url.as_deref().unwrap_or_default(), &self.tls)?;
        let mut databases = source.databases()?;
        let unsupported = databases.split_off(&DATABASES.into());
        if self.delete && databases.is_empty() {
            return Err(Failure::new(
                "source has no keys: --delete would remove all data (nothing was written); \
                 check the address and database",
            ));
        }
        let memory = MemoryGuard::new(&mut source)?;
        let commands = shared
            .check
            .then(|| source.command_call_counts())
            .transpose()?;
        runtime::block_on(async {
            let mut target = None;
            if !shared.check {
                let client = cluster.connect().await?;
                Self::prepare_buckets(&client, &databases, shared.overwrite).await?;
                target = Some(ImportTarget {
                    client,
                    options,
                    timeout,
                });
            }
            let keys = databases.values().map(|database| database.keys).sum();
            let mut report = Report::start(format, keys, commands)?;
            for (number, database) in unsupported {
                report.skip_database(number, database.keys)?;
            }
            // A failed send needs no error message: the receiver closes only after an error of its
            // own, and that error is reported.
            let (sender, batches) = mpsc::channel(1);
            let send = move |batch| sender.blocking_send(batch).map_err(|_| Failure::Reported);
            let to_prune = if self.delete { target.clone() } else { None };
            let reader = tokio::task::spawn_blocking(move || {
                for &number in databases.keys() {
                    source.query::<()>(cmd("SELECT").arg(number))?;
                    Reader::read_all(&mut source, &memory, number, value_bytes_max, |jobs| {
                        send((number, jobs))
                    })?;
                }
                to_prune.map_or(Ok(()), |target| {
                    target.find_keys_to_delete(&mut source, &memory, send)
                })
            });
            let written = execute_jobs(target.as_ref(), batches, &mut report).await;
            let read = reader.await.map_err(Failure::new)?;
            report.finish(written.and(read))
        })
    }

    /// Validates the target buckets of all databases before creating any that are missing.
    async fn prepare_buckets(
        client: &Client,
        databases: &BTreeMap<u32, SourceDatabaseStats>,
        may_overwrite: bool,
    ) -> Result<(), Failure> {
        let kind = BucketKind::Redis.name();
        let mut missing = Vec::new();
        for name in databases.keys().copied().map(bucket_name) {
            let to_failure = |error| Failure::new(format!("'{name}': {error}"));
            let bucket = client.bucket(&name);
            let description = bucket
                .manage(BucketAction::Show)
                .await
                .map_err(to_failure)?;
            let has_keys = has_keys(client, &name).await.map_err(to_failure)?;
            let reason = if description.kind != kind && (description.created || has_keys) {
                "not a Redis bucket; drop the bucket first"
            } else if has_keys && !may_overwrite {
                "bucket is not empty; use --overwrite to replace keys that differ"
            } else {
                let is_missing = description.kind != kind || !description.accepts_writes;
                missing.extend(is_missing.then_some(name));
                continue;
            };
            let reason = format!("cannot import into bucket '{name}': {reason}");
            return Err(Failure::new(reason));
        }
        for name in missing {
            let remark = create_bucket(client, &name, &[("kind".into(), kind.into())])
                .await
                .map_err(|error| {
                    Failure::new(format!(
                        "failed to create bucket '{name}': {}",
                        error_message(&error)
                    ))
                })?;
            if let Some(remark) = remark {
                output::remark(&remark);
            }
        }
        Ok(())
    }
}

/// Executes all jobs. Without a target (a dry run), only counts them.
async fn execute_jobs(
    target: Option<&ImportTarget>,
    mut batches: mpsc::Receiver<(u32, Vec<KeyImportJob>)>,
    report: &mut Report,
) -> Result<(), Failure> {
    while let Some((database, jobs)) = report.await_with_progress(batches.recv()).await {
        let bucket = &bucket_name(database);
        let mut outcomes = stream::iter(jobs)
            .map(async |(key, action)| {
                let outcome = match (action, target) {
                    (ImportAction::Skip(reason), _) => Ok(Outcome::LeftOut(reason)),
                    (ImportAction::Store(stored, bytes), Some(target)) => {
                        target.write(bucket, &key, Some(&stored), bytes).await
                    }
                    (ImportAction::Delete, Some(target)) => {
                        target.write(bucket, &key, None, 0).await
                    }
                    (ImportAction::Store(_, bytes), None) => Ok(Outcome::Unchanged(bytes)),
                    (ImportAction::Gone | ImportAction::Delete, _) => Ok(Outcome::Gone),
                };
                (key, outcome)
            })
            .buffer_unordered(IN_FLIGHT_MAX);
        while let Some((key, outcome)) = report.await_with_progress(outcomes.next()).await {
            report.count(database, &key, outcome?)?;
        }
    }
    Ok(())
}

impl ImportTarget {
    /// Overwrites a key with `stored`, or deletes it if `stored` is `None`, with retries.
    async fn write(
        &self,
        bucket: &str,
        key: &str,
        stored: Option<&StoredCrdt>,
        bytes: usize,
    ) -> Result<Outcome, Failure> {
        let client = &self.client;
        let options = self.options;
        let timeout = self.timeout;
        let mut retries = RetryState::default();
        loop {
            let error = match stored {
                Some(stored) => {
                    match change_crdt(client, bucket, key, stored, options, timeout).await {
                        Ok(Ok(true)) => return Ok(Outcome::Stored(bytes)),
                        Ok(Ok(false)) => return Ok(Outcome::Unchanged(bytes)),
                        Ok(Err(error)) => error,
                        Err(reason) => return Ok(Outcome::LeftOut(reason)),
                    }
                }
                None => {
                    let delete = client.bucket(bucket).delete(key).options(options);
                    match delete.timeout(timeout).await {
                        Ok(_) => return Ok(Outcome::Deleted),
                        Err(error) => error,
                    }
                }
            };
            if error.rejection() == Some(RejectionKind::TooLarge) {
                return Ok(Outcome::LeftOut(error.to_string()));
            }
            if !retries.wait_to_write(&error, client, bucket).await {
                let key = output::escape(key);
                let error = error_message(&error);
                return Err(Failure::new(format!(
                    "key '{key}' in bucket '{bucket}': {error}"
                )));
            }
        }
    }

    /// Sends a delete job for each key that exists in the cluster but not in the source. Blocks the
    /// calling thread.
    fn find_keys_to_delete(
        &self,
        source: &mut RedisSource,
        memory: &MemoryGuard,
        send: impl Fn((u32, Vec<KeyImportJob>)) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let runtime = Handle::current();
        for number in 0..DATABASES.into() {
            if !source.includes(number) {
                continue;
            }
            let name = bucket_name(number);
            let to_failure =
                |error| Failure::new(format!("failed to list bucket '{name}': {error}"));
            let bucket = self.client.bucket(&name);
            let description = runtime.block_on(bucket.manage(BucketAction::Show));
            if description.map_err(to_failure)?.kind != BucketKind::Redis.name() {
                continue;
            }
            let has_database = source.select(number)?;
            let mut keys = bucket.keys().r(Quorum::Majority).timeout(self.timeout);
            let mut page = Vec::new();
            while let Some(key) = runtime.block_on(keys.try_next()).map_err(to_failure)? {
                page.push(key);
                if !keys.is_page_end() {
                    continue;
                }
                let mut jobs: Vec<_> = page
                    .drain(..)
                    .map(|key| (key, ImportAction::Delete))
                    .collect();
                if has_database {
                    let commands = jobs
                        .iter()
                        .map(|(key, _)| key_command("EXISTS", &from_text(key)));
                    let mut exists = source
                        .query_all(commands)?
                        .into_iter()
                        .map(|response| source.parse::<bool>(response))
                        .collect::<Result<Vec<_>, _>>()?
                        .into_iter();
                    jobs.retain(|_| exists.next() == Some(false));
                }
                memory.check(source)?;
                send((number, jobs))?;
            }
        }
        Ok(())
    }
}
