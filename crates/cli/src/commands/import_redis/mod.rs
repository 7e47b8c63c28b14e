//! `quorate import --from`: copies the databases of a running Redis or Valkey.
//!
//! One thread reads the source, and hands over batches of jobs. The main thread carries out one
//! batch while the next one is read. So memory does not grow with the number of keys.

mod read;
mod report;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use quorate_backup::{RetryState, StoredCrdt, change_crdt, create_bucket};
use quorate_client::{Client, RejectionKind};
use quorate_crdt::redis::from_text;
use quorate_protocol::{BucketAction, BucketKind, Options, Quorum};
use quorate_redis::DATABASES;
use redis::cmd;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::commands::import_lines::IN_FLIGHT_MAX;
use crate::failure::Failure;
use crate::hints::error_message;
use crate::options::ClusterArgs;
use crate::output::{self, Format};
use crate::runtime;
use read::{Reader, on_key};
use report::{Outcome, Report};
use source::{RedisSource, SourceDatabaseStats, TlsArgs};

/// The arguments of other imports. Each option must name them, because the parser does not require
/// `--from` beside them.
const FOR_FILES: [&str; 4] = ["from", "dirs", "bucket", "skip_invalid"];

/// The options of an import from Redis.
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

    /// Dry run: list incompatible keys and unsupported commands in use. Does not require a cluster
    #[arg(long, requires = "url", conflicts_with_all = FOR_FILES, conflicts_with = "overwrite")]
    check: bool,

    /// Allow non-empty buckets and overwrite keys that differ
    #[arg(long, requires = "url", conflicts_with_all = FOR_FILES)]
    overwrite: bool,

    /// Delete keys missing from the source (in all 16 databases, unless the URL selects one)
    #[arg(long, requires = "overwrite", conflicts_with_all = FOR_FILES, conflicts_with = "check")]
    delete: bool,

    #[command(flatten)]
    tls: TlsArgs,
}

/// The name of a key in its bucket, and what to do about it.
type KeyImportJob = (String, ImportAction);

enum ImportAction {
    /// Store this value, which has so many bytes.
    Store(StoredCrdt, usize),
    Delete,
    /// The key has expired or was deleted since the scan found it.
    Gone,
    /// The key does not fit, for this reason.
    Skip(String),
}

/// The cluster, and how to write to it.
#[derive(Clone)]
struct ImportTarget {
    client: Client,
    options: Options,
    timeout: Option<Duration>,
}

fn bucket_of(database: u32) -> String {
    format!("redis-{database}")
}

impl RedisImportArgs {
    pub(crate) fn run(
        self,
        value_bytes_max: usize,
        options: Options,
        timeout: Option<Duration>,
        cluster: &ClusterArgs,
        format: Format,
    ) -> Result<(), Failure> {
        let mut source = RedisSource::connect(self.url.as_deref().unwrap_or_default(), &self.tls)?;
        let mut databases = source.databases()?;
        let beyond = databases.split_off(&DATABASES.into());
        if self.delete && databases.is_empty() {
            return Err(Failure::new(
                "source has no keys: --delete would remove all data (nothing was written); \
                 check the address and database",
            ));
        }
        let commands = self.check.then(|| source.commands()).transpose()?;
        runtime::block_on(async {
            let mut target = None;
            if !self.check {
                let client = cluster.connect().await?;
                self.prepare(&client, &databases).await?;
                target = Some(ImportTarget {
                    client,
                    options,
                    timeout,
                });
            }
            let keys = databases.values().map(|database| database.keys).sum();
            let mut report = Report::start(format, keys, commands)?;
            for (number, database) in beyond {
                report.leave_out_database(number, database.keys)?;
            }
            // The receiver closes only after an error, which is reported instead.
            let (sender, batches) = mpsc::channel(1);
            let send = move |batch| sender.blocking_send(batch).map_err(|_| Failure::Reported);
            let to_prune = target.clone().filter(|_| self.delete);
            let reader = tokio::task::spawn_blocking(move || {
                for &number in databases.keys() {
                    source.query::<()>(cmd("SELECT").arg(number))?;
                    let take = |jobs| send((number, jobs));
                    Reader::read_all(&mut source, number, value_bytes_max, take)?;
                }
                to_prune.map_or(Ok(()), |target| target.find_surplus(&mut source, send))
            });
            let written = carry_out(target.as_ref(), batches, &mut report).await;
            let read = reader.await.map_err(Failure::new)?;
            report.finish(written.and(read))
        })
    }

    /// Checks the buckets of all databases. Only then it creates the missing ones.
    async fn prepare(
        &self,
        client: &Client,
        databases: &BTreeMap<u32, SourceDatabaseStats>,
    ) -> Result<(), Failure> {
        let kind = BucketKind::Redis.name();
        let mut missing = Vec::new();
        for name in databases.keys().copied().map(bucket_of) {
            let failed = |error| Failure::new(format!("'{name}': {error}"));
            let bucket = client.bucket(&name);
            let shown = bucket.manage(BucketAction::Show).await.map_err(failed)?;
            let first = bucket.keys().r(Quorum::Majority).limit(1);
            let has_keys = !first.await.map_err(failed)?.is_empty();
            let why = if shown.kind != kind && (shown.created || has_keys) {
                "not a Redis bucket; drop the bucket first"
            } else if has_keys && !self.overwrite {
                "bucket is not empty; use --overwrite to replace keys that differ"
            } else {
                let is_missing = shown.kind != kind || !shown.accepts_writes;
                missing.extend(is_missing.then_some(name));
                continue;
            };
            let why = format!("cannot import into bucket '{name}': {why}");
            return Err(Failure::new(why));
        }
        for name in missing {
            let created = create_bucket(client, &name, &[("kind".into(), kind.into())]).await;
            let failed = |error| {
                Failure::new(format!(
                    "failed to create bucket '{name}': {}",
                    error_message(&error)
                ))
            };
            if let Some(remark) = created.map_err(failed)? {
                output::remark(&remark);
            }
        }
        Ok(())
    }
}

/// Carries out all jobs. Without a target, it only counts them.
async fn carry_out(
    target: Option<&ImportTarget>,
    mut batches: mpsc::Receiver<(u32, Vec<KeyImportJob>)>,
    report: &mut Report,
) -> Result<(), Failure> {
    while let Some((database, jobs)) = report.during(batches.recv()).await {
        let bucket = &bucket_of(database);
        let outcomes = stream::iter(jobs).map(async |(key, work)| {
            let outcome = match (work, target) {
                (ImportAction::Skip(why), _) => Ok(Outcome::LeftOut(why)),
                (ImportAction::Store(stored, bytes), Some(target)) => {
                    target.write(bucket, &key, Some(&stored), bytes).await
                }
                (ImportAction::Delete, Some(target)) => target.write(bucket, &key, None, 0).await,
                (ImportAction::Store(_, bytes), None) => Ok(Outcome::Unchanged(bytes)),
                (ImportAction::Gone | ImportAction::Delete, _) => Ok(Outcome::Gone),
            };
            (key, outcome)
        });
        let mut outcomes = outcomes.buffer_unordered(IN_FLIGHT_MAX);
        while let Some((key, outcome)) = report.during(outcomes.next()).await {
            report.count(database, &key, outcome?)?;
        }
    }
    Ok(())
}

impl ImportTarget {
    /// Makes a key hold this value, or deletes it, with retries.
    async fn write(
        &self,
        bucket: &str,
        key: &str,
        stored: Option<&StoredCrdt>,
        bytes: usize,
    ) -> Result<Outcome, Failure> {
        let (client, options, timeout) = (&self.client, self.options, self.timeout);
        let mut retries = RetryState::default();
        loop {
            let error = match stored {
                Some(stored) => {
                    match change_crdt(client, bucket, key, stored, options, timeout).await {
                        Ok(Ok(true)) => return Ok(Outcome::Stored(bytes)),
                        Ok(Ok(false)) => return Ok(Outcome::Unchanged(bytes)),
                        Ok(Err(error)) => error,
                        Err(why) => return Ok(Outcome::LeftOut(why)),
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

    /// Sends a job for each key of the cluster that the source lacks. This function blocks.
    fn find_surplus(
        &self,
        source: &mut RedisSource,
        send: impl Fn((u32, Vec<KeyImportJob>)) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let runtime = Handle::current();
        for number in 0..DATABASES.into() {
            if !source.includes(number) {
                continue;
            }
            let name = bucket_of(number);
            let failed = |error| Failure::new(format!("failed to list bucket '{name}': {error}"));
            let bucket = self.client.bucket(&name);
            let shown = runtime.block_on(bucket.manage(BucketAction::Show));
            if shown.map_err(failed)?.kind != BucketKind::Redis.name() {
                continue;
            }
            let has_database = source.select(number)?;
            let mut keys = bucket.keys().r(Quorum::Majority).timeout(self.timeout);
            let mut page = Vec::new();
            while let Some(key) = runtime.block_on(keys.try_next()).map_err(failed)? {
                page.push(key);
                if !keys.is_page_end() {
                    continue;
                }
                let mut jobs =
                    Vec::from_iter(page.drain(..).map(|key| (key, ImportAction::Delete)));
                if has_database {
                    let commands = jobs
                        .iter()
                        .map(|(key, _)| on_key("EXISTS", &from_text(key)));
                    let responses = source.query_all(commands)?.into_iter();
                    let exists = responses.map(|response| source.parse::<bool>(response));
                    let mut exists = exists.collect::<Result<Vec<_>, _>>()?.into_iter();
                    jobs.retain(|_| exists.next() == Some(false));
                }
                send((number, jobs))?;
            }
        }
        Ok(())
    }
}
