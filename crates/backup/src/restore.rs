//! Writes a backup into a cluster.
//!
//! *Invariant:* a restore never undoes a client's write. It closes each bucket to clients, and
//! opens it only once it has all keys. In a live bucket, it only creates keys that no primary has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_access::{ACCESS_KEY, AccessTable};
use quorate_client::{Client, Quorum};
use quorate_protocol::{CLUSTER_BUCKET, RestorePhase, format_timestamp, shell_word};
use tokio::task::{JoinError, JoinSet};

use crate::catalog::BackupCatalog;
use crate::error::Error;
use crate::key_restore::KeyRestore;
use crate::lineage::HistoryId;
use crate::manifest::Manifest;
use crate::progress::{Progress, Remarks};
use crate::rate_limit::RateLimit;
use crate::repository::Repository;
use crate::retries::RetryState;
use crate::target::{BucketRestore, RestoreTarget};
use crate::verify::CorruptFile;
use crate::write::{BackupPayload, describe};

/// The maximum number of concurrent key writes.
const IN_FLIGHT_MAX: usize = 1024;
/// The maximum total size of in-flight values, in bytes. A larger value is written on its own.
const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// The maximum number of rejected keys listed in the summary.
const REJECTED_MAX: usize = 20;
/// The maximum number of existing keys listed in the summary.
const EXISTING_MAX: usize = 1_000;

/// The feature level at which nodes can close buckets. Nodes enforce it too, but those of version
/// 0.3 cannot decode the request.
const FEATURE_LEVEL: u32 = 2;

/// Some keys of a bucket.
#[derive(Clone, Debug, Default)]
pub struct KeySelection {
    /// Whole keys.
    pub keys: BTreeSet<String>,
    /// Key prefixes.
    pub prefixes: BTreeSet<String>,
}

impl KeySelection {
    fn contains(&self, key: &str) -> bool {
        self.keys.contains(key) || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Removes the keys and prefixes that match `key`.
    fn remove_matches(&mut self, key: &str) {
        self.keys.remove(key);
        self.prefixes.retain(|prefix| !key.starts_with(prefix));
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }
}

/// Restore options.
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The buckets to restore, mapped to their new names. `None` restores all buckets under their
    /// original names.
    pub buckets: Option<BTreeMap<String, String>>,
    /// Whether to resume an interrupted restore of the same backup. This completes its closed
    /// buckets, and restores those that it has not begun. It never changes an open bucket's keys.
    pub continues: bool,
    /// If set, the buckets stay open, and only these keys are restored, where they are absent.
    pub missing_only: Option<KeySelection>,
    /// Whether to restore client credentials too. They are taken from the cluster's latest backup
    /// that has them, and merged with the existing ones. A credential that is revoked on either
    /// side remains revoked.
    pub credentials: bool,
    /// The history that supplies the credentials, since several may share the restored backup.
    /// `None` for the one to which that backup was added.
    pub history: Option<HistoryId>,
    /// The write rate limit, in value bytes per second. `None` for no limit.
    pub bytes_per_second: Option<u64>,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreSummary {
    /// The number of keys that were written.
    pub keys: u64,
    /// The number of keys that were skipped because they already had a value.
    pub present: u64,
    /// With `missing_only`, the buckets and names of those keys. At most `EXISTING_MAX`.
    pub existing: Vec<(String, String)>,
    /// With `missing_only`, the keys and prefixes that match nothing in the backup.
    pub unmatched: KeySelection,
    /// The buckets that remain closed to clients, by their names in the cluster.
    pub closed: Vec<String>,
    /// The number of keys whose values have expired since the backup.
    pub expired: u64,
    /// The number of keys that are lost, because files are damaged.
    pub lost: u64,
    /// The keys that could not be written, with the reasons. At most `REJECTED_MAX`.
    pub rejected: Vec<String>,
    /// The total number of rejected keys.
    pub rejected_count: u64,
    /// The buckets that could not be fully restored, each with the reason and a hint.
    pub left_out: BTreeMap<String, String>,
    /// The requested buckets that the backup lacks, because it is partial.
    pub missing: Vec<String>,
    /// The damaged files, with the buckets that they affect.
    pub damage: Vec<CorruptFile>,
    /// Notices about bucket properties. [`Progress::take_remarks`] returns them while the restore
    /// runs.
    pub remarks: Vec<String>,
    /// The start time of the backup that supplied the credentials, in milliseconds since the Unix
    /// epoch. Credentials revoked after that time are valid again.
    pub credentials_ms: Option<u64>,
}

impl RestoreSummary {
    /// Whether everything that was requested is restored.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        let has_all_buckets = self.left_out.is_empty() && self.missing.is_empty();
        has_all_buckets
            && self.damage.is_empty()
            && self.rejected_count == 0
            && self.unmatched.is_empty()
    }
}

/// Returns the command-line flags that restore the bucket `source` as `name`, for hints.
#[must_use]
pub fn bucket_flags(source: &str, name: &str) -> String {
    if source == name {
        format!("--bucket {}", shell_word(source))
    } else {
        format!("--bucket {} --as {}", shell_word(source), shell_word(name))
    }
}

/// The outcome of restoring one key.
pub(crate) enum Outcome {
    Written,
    Present,
    Expired,
    /// The backup records the key as deleted, and the bucket no longer has it.
    Deleted,
    /// The key could not be written, for this reason.
    Rejected(String),
}

/// A finished write of one key.
struct WriteCompletion {
    target: Arc<RestoreTarget>,
    key: String,
    bytes: usize,
    outcome: Result<Outcome, Error>,
}

/// Counts the finished writes of a restore.
struct RestoreCounters<'a> {
    restored: RestoreSummary,
    /// The number of keys that each bucket has received, by its name in the backup.
    received: BTreeMap<String, u64>,
    /// The buckets with rejected keys, by their names in the backup.
    with_rejections: BTreeSet<String>,
    /// The backup's start time, formatted for `--at`.
    time: String,
    progress: &'a Progress,
}

impl RestoreCounters<'_> {
    /// Counts a finished write, and returns its size. A failed write aborts the restore of its
    /// bucket.
    fn record_completion(&mut self, done: Result<WriteCompletion, JoinError>) -> usize {
        let done = done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let restored = &mut self.restored;
        match done.outcome {
            Ok(Outcome::Written) => restored.keys += 1,
            Ok(Outcome::Present) => {
                restored.present += 1;
                if !done.target.is_closed() && restored.existing.len() < EXISTING_MAX {
                    restored.existing.push((done.target.name.clone(), done.key));
                }
            }
            Ok(Outcome::Expired) => restored.expired += 1,
            Ok(Outcome::Deleted) => return done.bytes,
            Ok(Outcome::Rejected(reason)) => {
                self.with_rejections.insert(done.target.source.clone());
                restored.rejected_count += 1;
                if restored.rejected.len() < REJECTED_MAX {
                    restored.rejected.push(reason);
                }
            }
            Err(error) => {
                self.record_bucket_failure(&done.target, &error);
                return done.bytes;
            }
        }
        *self.received.entry(done.target.source.clone()).or_default() += 1;
        self.progress.advance(1, done.bytes as u64);
        done.bytes
    }

    /// Records the first error of a bucket that may already have some keys.
    fn record_bucket_failure(&mut self, target: &RestoreTarget, error: &Error) {
        let time = &self.time;
        let source = &target.source;
        self.restored
            .left_out
            .entry(source.clone())
            .or_insert_with(|| {
                if !target.is_closed() {
                    return error.to_string();
                }
                let flags = bucket_flags(source, &target.name);
                format!("{error}; to resume, rerun with --at {time} {flags} --continue")
            });
    }

    /// Whether a bucket has received all its keys from intact files.
    fn is_bucket_complete(&self, bucket: &str) -> bool {
        let mut damaged = self.restored.damage.iter().flat_map(|file| &file.buckets);
        !self.has_failed(bucket)
            && !self.with_rejections.contains(bucket)
            && !damaged.any(|name| name == bucket)
    }

    fn has_failed(&self, bucket: &str) -> bool {
        self.restored.left_out.contains_key(bucket)
    }
}

/// Writes a backup into a cluster, which may have any number of nodes. If a part of the backup is
/// damaged, the rest is restored.
///
/// A bucket [fails](RestoreSummary::left_out) without affecting the others if the cluster cannot
/// close or write it, if it exists with a different consistency, or if it already has keys. A
/// bucket that lacks any key [stays closed](RestoreSummary::closed). Dropping the future leaves all
/// buckets closed.
///
/// # Errors
/// If the storage fails, if a requested bucket did not exist at the time of the backup, if the
/// cluster's feature level is too low, or if there is no restore to resume.
pub async fn restore(
    client: &Client,
    repository: &Repository,
    manifest: &Manifest,
    options: &RestoreOptions,
    progress: &Progress,
) -> Result<RestoreSummary, Error> {
    let level = client.layout().feature_level();
    if level < FEATURE_LEVEL && options.missing_only.is_none() {
        return Err(Error::Rejected(format!(
            "feature level too low: a restore requires level {FEATURE_LEVEL}, cluster has feature \
             level {level}; run `quorate cluster upgrade` once all nodes are updated"
        )));
    }
    let names = target_names(manifest, options)?;
    let mut missing = manifest.missing.clone();
    missing
        .retain(|name| names.contains_key(name) || (options.credentials && name == CLUSTER_BUCKET));
    let mut restored = RestoreSummary {
        missing,
        unmatched: options.missing_only.clone().unwrap_or_default(),
        ..RestoreSummary::default()
    };
    let mut buckets = Vec::new();
    for saved in &manifest.buckets {
        let Some(name) = names.get(&saved.name) else {
            continue;
        };
        match describe(client, name).await {
            Ok(existing) => buckets.push(BucketRestore {
                client,
                manifest,
                saved,
                existing,
            }),
            Err(error) => {
                let error = Error::cluster(format!("failed to describe bucket '{name}'"))(error);
                restored
                    .left_out
                    .insert(saved.name.clone(), error.to_string());
            }
        }
    }
    if options.continues && restored.left_out.is_empty() {
        check_resumable(&buckets, options)?;
    }
    let mut remarks = Remarks::new(progress);
    let targets = prepare_targets(&buckets, options, &mut restored, &mut remarks).await;
    restored.remarks = remarks.into_vec();
    if options.missing_only.is_none() {
        progress.set_keys_expected(targets.values().map(|target| target.keys).sum());
    }
    let mut tally = RestoreCounters {
        restored,
        received: BTreeMap::new(),
        with_rejections: BTreeSet::new(),
        time: format_timestamp(manifest.started_ms),
        progress,
    };
    let rate_limit = RateLimit::new(options.bytes_per_second);
    let is_wanted = |bucket: &str| targets.contains_key(bucket);
    let mut keys = manifest
        .merge_reader(repository, true)
        .retain_buckets(is_wanted)
        // A run that lacked a file may have written a key that this file records as deleted.
        .with_deleted(options.continues);
    let mut writing: JoinSet<WriteCompletion> = JoinSet::new();
    let mut bytes_in_flight = 0;
    while let Some(found) = keys.next(|b| is_wanted(b) && !tally.has_failed(b)).await? {
        if let Some(selection) = &options.missing_only {
            if !selection.contains(&found.at.key) {
                continue;
            }
            tally.restored.unmatched.remove_matches(&found.at.key);
            // The value may be outdated, and a later run could not replace it in a live bucket.
            let mut damaged = keys.damaged.iter().flat_map(|file| &file.buckets);
            if damaged.any(|bucket| *bucket == found.at.bucket) {
                continue;
            }
        }
        if found.content.is_none() && !found.is_deleted {
            continue; // Its file is damaged.
        }
        let content = found.content;
        let bytes = content.as_ref().map_or(0, |content| content.bytes());
        while (writing.len() >= IN_FLIGHT_MAX || bytes_in_flight + bytes > BYTES_IN_FLIGHT_MAX)
            && let Some(done) = writing.join_next().await
        {
            bytes_in_flight -= tally.record_completion(done);
        }
        if tally.has_failed(&found.at.bucket) {
            continue;
        }
        rate_limit.acquire(bytes as u64).await;
        bytes_in_flight += bytes;
        let target = Arc::clone(&targets[&found.at.bucket]);
        let client = client.clone();
        let clock = repository.shared_clock();
        let key = found.at.key;
        // Spawning starts the write immediately, whereas a plain future would wait to be polled.
        writing.spawn(async move {
            let restore = KeyRestore::new(client, &target, key.clone());
            let outcome = match content {
                Some(content) => restore.run(&*clock, content).await,
                None => restore.delete().await,
            };
            WriteCompletion {
                target,
                key,
                bytes,
                outcome,
            }
        });
        while let Some(done) = writing.try_join_next() {
            bytes_in_flight -= tally.record_completion(done);
        }
    }
    while let Some(done) = writing.join_next().await {
        tally.record_completion(done);
    }
    tally.restored.damage = keys.damaged.iter().map(CorruptFile::new).collect();
    if !tally.restored.left_out.is_empty() {
        // The keys of failed buckets were not searched, so they may match.
        tally.restored.unmatched = KeySelection::default();
    }
    if options.credentials {
        let history = options.history.as_ref().unwrap_or(&manifest.history);
        match restore_credentials(client, repository, history).await {
            Ok(began_ms) => tally.restored.credentials_ms = Some(began_ms),
            Err(error) => {
                let reason = error.to_string();
                tally
                    .restored
                    .left_out
                    .insert(CLUSTER_BUCKET.to_owned(), reason);
            }
        }
    }
    for target in targets.values().filter(|target| target.is_closed()) {
        if !keys.damaged.is_empty() && !tally.has_failed(&target.source) {
            let received = tally.received.get(&target.source).copied();
            tally.restored.lost += target.keys.saturating_sub(received.unwrap_or(0));
        }
        if tally.is_bucket_complete(&target.source) {
            match target.open(client).await {
                Ok(()) => continue,
                Err(error) => tally.record_bucket_failure(target, &error),
            }
        }
        // An operator may have opened or dropped the bucket.
        let current = describe(client, &target.name).await.ok();
        if current.is_none_or(|bucket| bucket.is_closed()) {
            tally.restored.closed.push(target.name.clone());
        }
    }
    Ok(tally.restored)
}

/// Checks that an earlier restore of this backup has begun some of the buckets, and is incomplete.
fn check_resumable(buckets: &[BucketRestore<'_>], options: &RestoreOptions) -> Result<(), Error> {
    let phases: Vec<_> = buckets.iter().map(BucketRestore::earlier_phase).collect();
    if phases.iter().all(Option::is_none) {
        // A newer backup may have been created since the interruption.
        buckets
            .iter()
            .try_for_each(BucketRestore::check_not_closed)?;
        return Err(Error::Rejected(
            "nothing to resume: no restore of this backup has begun; omit --continue, or bring \
             back deleted keys with --missing-only"
                .to_owned(),
        ));
    }
    if !options.credentials
        && phases
            .iter()
            .all(|phase| *phase == Some(RestorePhase::Complete))
    {
        return Err(Error::Rejected(
            "nothing to resume: the restore is complete, and its buckets are open; bring back \
             deleted keys with --missing-only"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Returns the buckets that are ready for their keys, by their names in the backup. Records the
/// failures of the others in `restored`.
async fn prepare_targets(
    buckets: &[BucketRestore<'_>],
    options: &RestoreOptions,
    restored: &mut RestoreSummary,
    remarks: &mut Remarks<'_>,
) -> BTreeMap<String, Arc<RestoreTarget>> {
    let mut targets = BTreeMap::new();
    for bucket in buckets {
        let source = &bucket.saved.name;
        let name = &bucket.existing.name;
        let prepared = match bucket.earlier_phase() {
            _ if options.missing_only.is_some() => bucket.live_target(),
            Some(RestorePhase::Complete) if options.continues => {
                remarks.push(format!("bucket '{name}' is already restored"));
                continue;
            }
            Some(_) if options.continues => bucket.resume(remarks).await,
            None if options.continues => bucket.begin_unreached(remarks).await,
            _ => bucket.begin(remarks).await,
        };
        let error = match prepared {
            Ok(target) => {
                targets.insert(source.clone(), Arc::new(target));
                continue;
            }
            Err(error) => error,
        };
        // The bucket may have been closed before the failure.
        let current = describe(bucket.client, name).await;
        let is_closed = current.is_ok_and(|current| current.is_closed());
        if is_closed {
            restored.closed.push(name.clone());
        }
        let mut reason = error.to_string();
        if matches!(error, Error::Cluster { .. }) {
            let time = format_timestamp(bucket.manifest.started_ms);
            let flags = bucket_flags(source, name);
            let resume = if is_closed { " --continue" } else { "" };
            reason = format!("{reason}; retry with --at {time} {flags}{resume}");
        }
        restored.left_out.insert(source.clone(), reason);
    }
    targets
}

/// Maps each bucket to restore to its name in the cluster. Includes the buckets that a partial
/// backup lacks.
fn target_names(
    manifest: &Manifest,
    options: &RestoreOptions,
) -> Result<BTreeMap<String, String>, Error> {
    let backed_up: BTreeSet<&str> = manifest.buckets.iter().map(|b| &*b.name).collect();
    let mut existed = backed_up.clone();
    existed.extend(manifest.missing.iter().map(String::as_str));
    let names: BTreeMap<String, String> = match &options.buckets {
        Some(buckets) => buckets.clone(),
        None => existed
            .iter()
            .filter(|name| **name != CLUSTER_BUCKET)
            .map(|name| ((*name).to_owned(), (*name).to_owned()))
            .collect(),
    };
    if let Some(unknown) = names.keys().find(|name| !existed.contains(&***name)) {
        let known: Vec<&str> = backed_up
            .iter()
            .filter(|name| **name != CLUSTER_BUCKET)
            .copied()
            .collect();
        return Err(Error::NotFound(format!(
            "bucket '{unknown}' not found in the backup (available: {})",
            known.join(", ")
        )));
    }
    Ok(names)
}

/// Merges backed-up client credentials into the cluster. Uses the latest backup that contains
/// credentials, even if an older backup is being restored, so that later revocations apply. Returns
/// that backup's start time, or an error if there are no credentials to restore.
async fn restore_credentials(
    client: &Client,
    repository: &Repository,
    history: &HistoryId,
) -> Result<u64, Error> {
    let catalog = BackupCatalog::load(repository).await?;
    let Some(latest) = catalog.latest_with_bucket(history, CLUSTER_BUCKET) else {
        return Err(Error::NotFound(
            "no credentials found in any backup".to_owned(),
        ));
    };
    let mut keys = latest
        .merge_reader(repository, true)
        .retain_buckets(|bucket| bucket == CLUSTER_BUCKET);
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
            format_timestamp(latest.started_ms),
            latest.history.cluster
        )));
    };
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
                    Err(reason) => {
                        let message = format!("failed to restore credentials: {reason}");
                        return Ok(Err(Error::Rejected(message)));
                    }
                }
            }
            bucket
                .put(ACCESS_KEY, table.encode())
                .content_type("application/json")
                .pw(Quorum::Local)
                .if_unchanged(context)
                .await
                .map(|_| Ok(()))
        };
        match written.await {
            Ok(written) => return written.map(|()| latest.started_ms),
            Err(error) if retries.wait(&error).await => {}
            Err(error) => return Err(Error::cluster("failed to write credentials")(error)),
        }
    }
}
