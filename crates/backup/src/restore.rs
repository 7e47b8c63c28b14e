//! Writes a backup into a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_access::{ACCESS_KEY, AccessTable};
use quorate_client::{Client, Quorum};
use quorate_protocol::{CLUSTER_BUCKET, timestamp_text};
use tokio::task::{JoinError, JoinSet};

use crate::error::Error;
use crate::key_restore::KeyRestore;
use crate::manifest::Manifest;
use crate::progress::{Progress, Remarks};
use crate::rate_limit::RateLimit;
use crate::repository::Repository;
use crate::retries::RetryState;
use crate::target::RestoreTarget;
use crate::verify::CorruptFile;
use crate::write::BackupPayload;

/// The maximum number of keys that are written at the same time.
const IN_FLIGHT_MAX: usize = 1024;
/// The maximum size of their values together, in bytes. A single larger value is written alone.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// How many rejected keys are named.
const REJECTED_MAX: usize = 20;

/// Restore options.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The buckets to restore, and their new names. `None` for all, with the same names.
    pub buckets: Option<BTreeMap<String, String>>,
    /// Whether an earlier restore was interrupted. Then the buckets may have keys, and keys that
    /// have a value keep it. Missing siblings are added. Within 23 hours, counters, sets and maps
    /// are still merged.
    pub continues: bool,
    /// Whether to restore the credentials of clients, too. They come from the latest backup of the
    /// cluster that has them, and are added to those that exist. If one of both says that a
    /// credential was revoked, it stays revoked.
    pub credentials: bool,
    /// How many bytes of values to write in a second. `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreSummary {
    /// The number of keys that were written.
    pub keys: u64,
    /// The number of keys that had a value already, and were left alone.
    pub present: u64,
    /// The number of keys whose values have expired since the backup.
    pub expired: u64,
    /// The number of keys that are lost, because files are damaged.
    pub lost: u64,
    /// The keys that could not be written or merged, with the reasons. At most `REJECTED_MAX`.
    pub rejected: Vec<String>,
    /// The number of these keys.
    pub rejected_count: u64,
    /// The buckets of the backup that could not be restored, or only in part. Each has a text with
    /// the reason and the remedy.
    pub left_out: BTreeMap<String, String>,
    /// The requested buckets that the backup lacks, because it is partial.
    pub missing: Vec<String>,
    /// The damaged files, with the buckets that they affect.
    pub damage: Vec<CorruptFile>,
    /// Notices about bucket properties. [`Progress::take_remarks`] returns them as they arise.
    pub remarks: Vec<String>,
    /// When the backup began from which the credentials were restored, in milliseconds since the
    /// Unix epoch. Credentials that were revoked later are valid again.
    pub credentials_ms: Option<u64>,
}

impl RestoreSummary {
    /// Whether everything that was requested is restored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let has_all_buckets = self.left_out.is_empty() && self.missing.is_empty();
        has_all_buckets && self.damage.is_empty() && self.rejected_count == 0
    }
}

/// Returns the command-line flags that restore the bucket `source` as `name`, for hints.
#[must_use]
pub fn bucket_flags(source: &str, name: &str) -> String {
    if source == name {
        format!("--bucket '{source}'")
    } else {
        format!("--bucket '{source}' --as '{name}'")
    }
}

/// The outcome for one key.
pub(crate) enum Outcome {
    Written,
    Present,
    Expired,
    /// The key could not be written or merged, for this reason.
    Rejected(String),
}

/// A finished write of one key.
struct WriteCompletion {
    target: Arc<RestoreTarget>,
    bytes: usize,
    outcome: Result<Outcome, Error>,
}

/// Counts the finished writes of a restore.
struct RestoreCounters<'a> {
    restored: RestoreSummary,
    /// The number of keys that each bucket has received, by its name in the backup.
    received: BTreeMap<String, u64>,
    /// The time of the backup, as `--at` takes it.
    time: String,
    progress: &'a Progress,
}

impl RestoreCounters<'_> {
    /// Counts a write, and returns its size. A failed write ends the restore of its bucket.
    fn count(&mut self, done: Result<WriteCompletion, JoinError>) -> usize {
        let done = done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let restored = &mut self.restored;
        match done.outcome {
            Ok(Outcome::Written) => restored.keys += 1,
            Ok(Outcome::Present) => restored.present += 1,
            Ok(Outcome::Expired) => restored.expired += 1,
            Ok(Outcome::Rejected(reason)) => {
                restored.rejected_count += 1;
                if restored.rejected.len() < REJECTED_MAX {
                    restored.rejected.push(reason);
                }
            }
            Err(error) => {
                self.fail(&done.target, &error);
                return done.bytes;
            }
        }
        *self.received.entry(done.target.source.clone()).or_default() += 1;
        self.progress.advance(1, done.bytes as u64);
        done.bytes
    }

    /// Records the first error of a bucket that may already have some keys.
    fn fail(&mut self, target: &RestoreTarget, error: &Error) {
        let (time, source) = (&self.time, &target.source);
        let why = || {
            let flags = bucket_flags(source, &target.name);
            format!(
                "{error} (the bucket may be partially restored); to resume, rerun with --at \
                 {time} {flags} --continue"
            )
        };
        let left_out = &mut self.restored.left_out;
        left_out.entry(source.clone()).or_insert_with(why);
    }

    fn has_failed(&self, bucket: &str) -> bool {
        self.restored.left_out.contains_key(bucket)
    }
}

/// Writes a backup into a cluster, which may have any number of nodes. If a part of the backup is
/// damaged, the rest is restored.
///
/// A bucket [fails alone](Restored::left_out): if the cluster cannot create or write it, if it
/// exists with another consistency, or if it has keys and no interrupted restore is continued.
///
/// # Errors
/// If the storage fails, or if a requested bucket did not exist at the time of the backup.
pub async fn restore(
    client: &Client,
    repository: &Repository,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<RestoreSummary, Error> {
    let names = names(manifest, options)?;
    let mut missing = manifest.missing.clone();
    missing
        .retain(|name| names.contains_key(name) || (options.credentials && name == CLUSTER_BUCKET));
    let mut restored = RestoreSummary {
        missing,
        ..RestoreSummary::default()
    };
    let (mut targets, now_ms) = (BTreeMap::new(), repository.now_ms());
    let time = timestamp_text(manifest.started_ms);
    let mut remarks = Remarks::new(progress);
    for bucket in &manifest.buckets {
        let Some(name) = names.get(&bucket.name) else {
            continue;
        };
        match RestoreTarget::prepare(
            client,
            manifest,
            bucket,
            name,
            options.continues,
            now_ms,
            &mut remarks,
        )
        .await
        {
            Ok(target) => _ = targets.insert(bucket.name.clone(), Arc::new(target)),
            Err(error) => {
                let (source, mut why) = (&bucket.name, error.to_string());
                if matches!(error, Error::Cluster { .. }) {
                    let flags = bucket_flags(source, name);
                    let resume = if options.continues { " --continue" } else { "" };
                    why = format!("{why}; retry with --at {time} {flags}{resume}");
                }
                restored.left_out.insert(source.clone(), why);
            }
        }
    }
    progress.expect(targets.values().map(|target| target.keys).sum());
    let mut tally = RestoreCounters {
        restored,
        received: BTreeMap::new(),
        time,
        progress,
    };
    let rate_limit = RateLimit::new(options.bytes_per_second);
    let is_wanted = |bucket: &str| targets.contains_key(bucket);
    let mut keys = manifest.merged(repository, true).only(is_wanted);
    let mut writing: JoinSet<WriteCompletion> = JoinSet::new();
    let mut bytes_in_flight = 0;
    while let Some(found) = keys.next(|b| is_wanted(b) && !tally.has_failed(b)).await? {
        let Some(content) = found.content else {
            continue; // Its file is damaged.
        };
        let bytes = content.bytes();
        while (writing.len() >= IN_FLIGHT_MAX || bytes_in_flight + bytes > BYTES_IN_FLIGHT_MAX)
            && let Some(done) = writing.join_next().await
        {
            bytes_in_flight -= tally.count(done);
        }
        if tally.has_failed(&found.at.bucket) {
            continue;
        }
        rate_limit.spend(bytes as u64).await;
        bytes_in_flight += bytes;
        let target = Arc::clone(&targets[&found.at.bucket]);
        let (client, clock) = (client.clone(), repository.shared_clock());
        let (key, continues) = (found.at.key, options.continues);
        // A task of its own starts now, and not only when this function waits for it.
        writing.spawn(async move {
            let outcome = KeyRestore::new(client, &target, key, continues)
                .run(&*clock, content)
                .await;
            WriteCompletion {
                target,
                bytes,
                outcome,
            }
        });
        while let Some(done) = writing.try_join_next() {
            bytes_in_flight -= tally.count(done);
        }
    }
    while let Some(done) = writing.join_next().await {
        tally.count(done);
    }
    tally.restored.damage = keys.damaged.iter().map(CorruptFile::of).collect();
    let ended_ms = repository.now_ms();
    // Credentials come before the markers are deleted, so that a failure can be continued.
    if options.credentials {
        match restore_credentials(client, repository, manifest).await {
            Ok(began_ms) => tally.restored.credentials_ms = Some(began_ms),
            Err(error) => {
                let why = error.to_string();
                tally
                    .restored
                    .left_out
                    .insert(CLUSTER_BUCKET.to_owned(), why);
            }
        }
    }
    let is_complete = tally.restored.is_complete();
    for target in targets.values() {
        if !keys.damaged.is_empty() && !tally.has_failed(&target.source) {
            let received = tally.received.get(&target.source).copied();
            tally.restored.lost += target.keys.saturating_sub(received.unwrap_or(0));
        }
        let (name, Some(crdts)) = (&target.name, &target.crdts) else {
            continue;
        };
        if now_ms < crdts.merges_until_ms && crdts.merges_until_ms <= ended_ms {
            remarks.push(format!(
                "restore of bucket '{name}' exceeded the 23-hour limit; remaining keys were \
                 not merged if they already existed"
            ));
        }
        // An incomplete restore keeps its markers, so that it can be continued after a repair.
        if is_complete && let Err(error) = crdts.end(client).await {
            let error =
                Error::cluster(format!("failed to finish restoring bucket '{name}'"))(error);
            tally.fail(target, &error);
        }
    }
    tally.restored.remarks = remarks.into_vec();
    Ok(tally.restored)
}

/// The buckets to restore, with their names in the cluster. They include the missing ones.
fn names(manifest: &Manifest, options: &RestoreOptions) -> Result<BTreeMap<String, String>, Error> {
    let has: BTreeSet<&str> = manifest.buckets.iter().map(|b| &*b.name).collect();
    let mut existed = has.clone();
    existed.extend(manifest.missing.iter().map(String::as_str));
    let names: BTreeMap<String, String> = match &options.buckets {
        Some(buckets) => buckets.clone(),
        None => {
            let own = existed.iter().filter(|name| **name != CLUSTER_BUCKET);
            own.map(|name| ((*name).to_owned(), (*name).to_owned()))
                .collect()
        }
    };
    if let Some(unknown) = names.keys().find(|name| !existed.contains(&***name)) {
        let known = has.iter().filter(|name| **name != CLUSTER_BUCKET);
        let known: Vec<&str> = known.copied().collect();
        return Err(Error::NotFound(format!(
            "bucket '{unknown}' not found in the backup (available: {})",
            known.join(", ")
        )));
    }
    Ok(names)
}

/// Adds the credentials of the latest backup that could read them to those of the cluster. It may
/// be later than the backup with the values, and then it knows of more revocations. Returns when it
/// began. Fails if it has no credentials.
async fn restore_credentials(
    client: &Client,
    repository: &Repository,
    manifest: &Manifest,
) -> Result<u64, Error> {
    let has_them = |backup: &Manifest| backup.has_bucket(CLUSTER_BUCKET);
    let latest = Manifest::latest_where(repository, &manifest.cluster, has_them).await?;
    let latest = latest.as_ref().unwrap_or(manifest);
    if !has_them(latest) {
        return Err(Error::NotFound(
            "no credentials found in any backup".to_owned(),
        ));
    }
    let mut keys = latest
        .merged(repository, true)
        .only(|bucket| bucket == CLUSTER_BUCKET);
    let mut saved = None;
    while let Some(found) = keys.next(|bucket| bucket == CLUSTER_BUCKET).await? {
        if found.at.key == ACCESS_KEY {
            saved = found.content;
        }
    }
    if let Some(damaged) = keys.damaged.first() {
        return Err(crate::repository::damaged(&damaged.path));
    }
    let Some(BackupPayload::Values(saved)) = saved else {
        return Err(Error::NotFound(format!(
            "no credentials found in the backup of {} (cluster {}); check the source with \
             `quorate backup list`",
            timestamp_text(latest.started_ms),
            latest.cluster
        )));
    };
    let invalid = |why: String| Error::Rejected(format!("failed to restore credentials: {why}"));
    let client = client.for_commands();
    let bucket = client.bucket(CLUSTER_BUCKET);
    let mut retries = RetryState::default();
    loop {
        let written = async {
            let found = bucket.get(ACCESS_KEY).pr(Quorum::Local).await?;
            let (present, context) = found.map(|found| (found.siblings, found.context)).unzip();
            let present = present
                .into_iter()
                .flatten()
                .map(|sibling| sibling.value.data);
            let mut table = AccessTable::default();
            let saved = saved.iter().map(|saved| saved.value.data.clone());
            for encoded in saved.chain(present) {
                match AccessTable::decode(&encoded) {
                    Ok(version) => table.merge(version),
                    Err(why) => return Ok(Err(invalid(why))),
                }
            }
            let put = bucket.put(ACCESS_KEY, table.encode());
            let put = put.content_type("application/json").pw(Quorum::Local);
            put.if_unchanged(context).await.map(|_| Ok(()))
        };
        match written.await {
            Ok(written) => return written.map(|()| latest.started_ms),
            Err(error) if retries.wait(&error).await => {}
            Err(error) => return Err(Error::cluster("failed to write credentials")(error)),
        }
    }
}
