//! Creates full and incremental backups.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_client::Client;
use quorate_client::internal::MergedBuckets;
use quorate_protocol::{BucketAction, BucketDescription, CLUSTER_BUCKET};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::checkpoints;
use crate::error::Error;
use crate::file::RunWriter;
use crate::inventory::Inventory;
use crate::lineage::{Receipt, random_id};
use crate::manifest::{
    BucketManifest, COMPLETE, DATA, FileInfo, KeyPosition, Manifest, UNFINISHED,
};
use crate::merge::{BackupRecord, MergeReader};
use crate::position::Position;
use crate::progress::Progress;
use crate::rate_limit::RateLimit;
use crate::read::{ClusterReader, KeyUpdate, KeyVersion};
use crate::receipts::{self, ReceiptStore};
use crate::repository::{Repository, damaged};
use crate::retries::ATTEMPTS_MAX;
use crate::series::series_id;
use crate::settings::{bucket_properties, machines_per_region};

/// The number of partitions read concurrently, to spread the load over more nodes.
const PARTITIONS_IN_FLIGHT: usize = 4;

/// A running backup saves its manifest at least this often, so that other nodes see its progress
/// and do not start another backup.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// How long an interrupted backup can be resumed. After that, the data it has already uploaded is
/// too stale, and a new backup starts.
const RESUME_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The number of attempts for a bucket's first listing after an earlier bucket has failed. Few
/// attempts suffice, because restarting nodes had time to recover during the earlier bucket's
/// retries. More would be slow in an outage that affects thousands of buckets.
const ATTEMPTS_AFTER_FAILURE: u32 = 3;

/// Options for [`create`].
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// The read rate limit, in value bytes per second. `None` for no limit.
    pub bytes_per_second: Option<u64>,
    /// Whether to upload everything, and share no files with earlier backups.
    pub full: bool,
    /// Attempts per request before the backup skips an unreachable region, or the bucket.
    pub attempts: u32,
}

impl Default for CreateOptions {
    fn default() -> Self {
        CreateOptions {
            bytes_per_second: None,
            full: false,
            attempts: ATTEMPTS_MAX,
        }
    }
}

impl CreateOptions {
    /// The default rate limit for backups of a cluster that is serving clients, in bytes per
    /// second.
    pub const DEFAULT_BYTES_PER_SECOND: u64 = 8 << 20;
}

/// The result of [`create`].
#[derive(Debug)]
pub struct CreateSummary {
    /// The new backup's manifest.
    pub manifest: Manifest,
    /// Whether an interrupted backup was resumed.
    pub is_continued: bool,
    /// Whether the location had no earlier backup of this cluster. Unless this really is the first
    /// backup, the location is wrong: for example, the mount point of an unmounted file system.
    pub is_first: bool,
    /// Whether this backup has started a new history, because the cluster has not made the latest
    /// backup of any other. The cluster was then copied or reverted, or is itself a copy.
    pub is_new_history: bool,
    /// The error of each bucket in [`Manifest::missing`].
    pub failures: BTreeMap<String, Error>,
}

/// Backs up all buckets. The backup contains every write that was acknowledged before it started,
/// provided that a strict quorum read in each region finds the write.
///
/// If the repository has an earlier backup, only the keys changed since then are uploaded. If the
/// previous backup was interrupted, it is resumed. Dropping the future interrupts the backup.
///
/// If a copy of the cluster has made the latest backup, a full backup starts a new
/// [history](crate::HistoryId).
///
/// A bucket that cannot be read is left out, and the backup is then
/// [partial](Manifest::is_partial).
///
/// # Errors
/// If no bucket can be read, if the storage fails or loses an uploaded file, or if a concurrent
/// backup completes first. Also fails, without writing anything, if the cluster was emptied after
/// the previous backup.
pub fn create<'a>(
    client: &'a Client,
    repository: &'a Repository,
    options: CreateOptions,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<CreateSummary, Error>> {
    // A boxed future is compiled here, instead of once in each crate that awaits it.
    Box::pin(run(client, repository, options, progress))
}

async fn run(
    client: &Client,
    repository: &Repository,
    options: CreateOptions,
    progress: &Progress,
) -> Result<CreateSummary, Error> {
    let layout = client.layout();
    let partitions = layout.partitions();
    let position = Position::find(client, repository, options.attempts).await?;
    let previous = position.latest.as_ref().or(position.foreign.as_ref());
    progress.set_keys_expected(previous.map_or(0, Manifest::keys));
    // Take the start time first, so that the list has every bucket that was written before it.
    let now = repository.now_ms();
    let MergedBuckets {
        buckets,
        may_lack_buckets,
    } = all_buckets(client).await?;
    let series = series_id(client, previous, options.attempts).await?;
    let store = ReceiptStore::new(client, options.attempts);
    let unfinished = position.unfinished(&store, repository).await?;
    let attempt = store.begin_attempt().await;
    // Whether the files of another backup may be reused. Versions before 0.4 could store a value
    // with the version of a later one. A backup that was not recorded in the cluster may be a
    // copy's, whose versions stand for other values.
    let is_reusable = |backup: &Manifest, is_recorded: bool| {
        let is_trusted = is_recorded || (attempt.is_none() && backup.lineage.is_some());
        is_trusted && backup.partitions == partitions && !options.full
    };
    let unfinished = unfinished.filter(|unfinished| {
        let age = Duration::from_millis(now.abs_diff(unfinished.saved_ms));
        // Resume only a backup that skipped no buckets. Otherwise, start over, because the skipped
        // buckets may be reachable now.
        let is_whole = unfinished.missing.is_empty() && has_same_buckets(unfinished, &buckets);
        age < RESUME_AGE_MAX
            && is_whole
            && unfinished.series == series
            && is_reusable(unfinished, unfinished.attempt.is_some())
    });
    let unfinished = match unfinished {
        Some(manifest) if has_all_files(repository, &manifest, None).await? => Some(manifest),
        _ => None,
    };
    let is_continued = unfinished.is_some();
    let new_manifest = |runs| {
        let history = position.history.clone();
        let mut manifest = Manifest::new(history, position.number(), partitions, now, runs);
        manifest.series.clone_from(&series);
        manifest.machines = machines_per_region(&layout);
        manifest.address = layout.nodes().first().map(|node| node.quic.clone());
        manifest
    };
    let manifest = unfinished.unwrap_or_else(|| {
        let last = position
            .latest
            .as_ref()
            .filter(|last| is_reusable(last, last.has_own_receipt()));
        new_manifest(last.map_or_else(Vec::new, |last| last.reusable_runs(now).to_vec()))
    });
    let write = async |mut manifest: Manifest| {
        // A resumed backup keeps the warning, because it does not return to earlier buckets.
        manifest.may_lack_buckets |= may_lack_buckets;
        manifest.lacks_region = position.lacks_region;
        manifest.lineage = Some(position.lineage.clone());
        manifest.receipt = position.base_receipt();
        manifest.attempt = attempt;
        let source = ClusterReader {
            client: client.clone(),
            layout: client.layout(),
            rate_limit: Arc::new(RateLimit::new(options.bytes_per_second)),
            lacks_region: Arc::new(AtomicBool::new(false)),
            attempts: options.attempts,
        };
        let (mut manifest, failures) =
            write_backup(source, repository, progress, &buckets, manifest).await?;
        complete(&store, repository, position.lineage.id, &mut manifest).await?;
        Ok((manifest, failures))
    };
    let written = match write(manifest).await {
        // A file of the previous backup cannot be read, so fall back to a full backup.
        Err(Error::Damaged { .. } | Error::Archived { .. }) => {
            write(new_manifest(Vec::new())).await
        }
        written => written,
    };
    written.map(|(manifest, failures)| CreateSummary {
        manifest,
        is_continued,
        is_first: previous.is_none(),
        is_new_history: position.foreign.is_some(),
        failures,
    })
}

/// Returns all buckets in use, sorted by name, including the system bucket with the credentials.
async fn all_buckets(client: &Client) -> Result<MergedBuckets, Error> {
    let mut listed = client
        .merged_buckets()
        .await
        .map_err(Error::cluster("failed to list buckets"))?;
    let system_bucket = client
        .for_commands()
        .bucket(CLUSTER_BUCKET)
        .manage(BucketAction::Show)
        .await
        .map_err(Error::cluster("failed to read the system bucket"))?;
    listed.buckets.push(system_bucket);
    listed.buckets.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listed)
}

/// Whether the buckets of an unfinished backup still exist. If one was dropped and recreated,
/// resuming would mix the keys of both generations.
fn has_same_buckets(unfinished: &Manifest, buckets: &[BucketDescription]) -> bool {
    unfinished.buckets.iter().all(|known| {
        buckets
            .iter()
            .any(|current| current.name == known.name && current.generation == known.generation)
    })
}

/// Reads the cluster and uploads the data files. Returns the backup's manifest, and the error for
/// each skipped bucket.
async fn write_backup(
    source: ClusterReader,
    repository: &Repository,
    progress: &Progress,
    buckets: &[BucketDescription],
    mut manifest: Manifest,
) -> Result<(Manifest, BTreeMap<String, Error>), Error> {
    checkpoints::save(repository, &mut manifest).await?;
    // Name the data folder after the manifest, so that `prune` can tell that it belongs to an
    // unfinished backup and does not delete it.
    let folder = manifest.path(repository, DATA);
    let folder = format!("{folder}-{:08x}", random_id() as u32);
    let (previous, _) = manifest.runs.split_at(manifest.runs.len() - 1);
    let known = BaseBackupCursor {
        keys: MergeReader::new(repository, previous, false),
        next: None,
    };
    let mut run = RunBuilder {
        source,
        known,
        writer: RunWriter::new(repository.clone(), folder.clone()),
        repository: repository.clone(),
        counted: None,
        saved: (manifest.clone(), Instant::now()),
        manifest,
        progress,
    };
    let failures = run.write_all(buckets).await?;
    let mut manifest = run.manifest;
    manifest.lacks_region = run.source.lacks_region.load(Ordering::Relaxed);
    manifest.finished_ms = repository.now_ms().max(manifest.started_ms);
    manifest.reached = None;
    if !has_all_files(repository, &manifest, Some(&folder)).await? {
        return Err(damaged(&manifest.path(repository, UNFINISHED)));
    }
    manifest.runs.retain(|run| !run.files.is_empty());
    Ok((manifest, failures))
}

/// Stores the backup's receipt in the cluster, and then its manifest in the repository. In the
/// opposite order, a crash would make the cluster take its own backup for a copy's.
async fn complete(
    store: &ReceiptStore,
    repository: &Repository,
    lineage: u64,
    manifest: &mut Manifest,
) -> Result<(), Error> {
    let receipt = Receipt {
        history: manifest.history.number,
        number: manifest.number,
        id: random_id(),
    };
    if store.add(lineage, receipt, manifest.receipt).await {
        manifest.receipt = Some(receipt);
    }
    // Abort if a concurrent backup completed first, because `prune` then treats this backup as
    // interrupted and may delete its files.
    let has_conflict = Manifest::latest_per_history(repository, &manifest.history.cluster)
        .await?
        .heads
        .iter()
        .any(|latest| latest.history == manifest.history && latest.number >= manifest.number);
    if has_conflict {
        return Err(Error::Rejected(
            "backup aborted: conflict with a concurrent backup; retry to include the latest \
             writes"
                .to_owned(),
        ));
    }
    manifest.save(repository, COMPLETE).await?;
    let path = manifest.path(repository, COMPLETE);
    match Manifest::load(repository, &path).await {
        Err(Error::Damaged { path }) => return Err(Error::Lost { path }),
        read => _ = read?,
    }
    checkpoints::delete(repository, manifest).await;
    Ok(())
}

/// Whether all files of a backup exist with the expected size. `folder` contains the files that
/// this backup uploaded.
///
/// # Errors
/// [`Error::Lost`] if a newly uploaded file is missing. A missing older file is not an error,
/// because a full backup replaces it.
async fn has_all_files(
    repository: &Repository,
    manifest: &Manifest,
    folder: Option<&str>,
) -> Result<bool, Error> {
    let inventory = Inventory::list(repository, Some(&manifest.history)).await?;
    let missing = inventory.first_missing_file(manifest);
    match missing {
        Some(file) if folder.is_some_and(|folder| file.path.starts_with(folder)) => {
            Err(Error::Lost {
                path: file.path.clone(),
            })
        }
        missing => Ok(missing.is_none()),
    }
}

/// A cursor over the keys of the previous backup, in sort order.
struct BaseBackupCursor {
    keys: MergeReader,
    next: Option<BackupRecord>,
}

impl BaseBackupCursor {
    /// Returns the keys up to the end of `partition`, or of the whole bucket if it is `None`. Skips
    /// the keys up to and including `after`.
    async fn take_partition_keys(
        &mut self,
        bucket: &str,
        partition: Option<u16>,
        after: Option<&KeyPosition>,
    ) -> Result<Vec<KeyVersion>, Error> {
        let mut taken = Vec::new();
        loop {
            if self.next.is_none() {
                self.next = self.keys.next(|_| true).await?;
            }
            if let Some(damaged) = self.keys.damaged.first() {
                return Err(Error::Damaged {
                    path: damaged.path.clone(),
                });
            }
            let Some(BackupRecord { at, version, .. }) = self.next.take_if(|next| {
                let end = (bucket, partition.unwrap_or(u16::MAX));
                (&*next.at.bucket, next.at.partition) <= end
            }) else {
                return Ok(taken);
            };
            if at.bucket == bucket && after.is_none_or(|after| at > *after) {
                taken.push(KeyVersion {
                    partition: at.partition,
                    key: at.key,
                    version,
                });
            }
        }
    }
}

/// Builds the sorted run that a new backup adds.
struct RunBuilder<'a> {
    source: ClusterReader,
    known: BaseBackupCursor,
    writer: RunWriter,
    repository: Repository,
    /// The per-bucket key counts at the end of the file that is being uploaded. `None` for the
    /// last file.
    counted: Option<Vec<BucketManifest>>,
    /// The most recently saved manifest, and when it was saved.
    saved: (Manifest, Instant),
    manifest: Manifest,
    progress: &'a Progress,
}

impl RunBuilder<'_> {
    /// Writes all buckets, and returns the errors of those that cannot be read.
    async fn write_all(
        &mut self,
        buckets: &[BucketDescription],
    ) -> Result<BTreeMap<String, Error>, Error> {
        let reached = self.manifest.reached.clone();
        let mut failures = BTreeMap::new();
        for bucket in buckets {
            let reached = reached.as_ref();
            if reached.is_some_and(|reached| reached.bucket > bucket.name) {
                continue;
            }
            let after = reached.filter(|reached| reached.bucket == bucket.name);
            let lacked_region = self.source.lacks_region.load(Ordering::Relaxed);
            match self.write_bucket(bucket, after).await {
                Ok(()) => {}
                // Skip the unreadable bucket. Any keys already uploaded for it stay in the sorted
                // runs: a restore ignores them, and the next backup uploads only those that have
                // changed.
                Err(error @ (Error::Cluster { .. } | Error::Rejected(_))) => {
                    self.manifest.buckets.pop();
                    self.manifest.missing.push(bucket.name.clone());
                    failures.insert(bucket.name.clone(), error);
                    // Restore the previous value of `lacks_region`, so that this bucket's failure
                    // does not lower the read quorum of later buckets. Use a new `Arc`, because the
                    // failed bucket's tasks may still set the old flag.
                    self.source.lacks_region = Arc::new(AtomicBool::new(lacked_region));
                }
                Err(error) => return Err(error),
            }
        }
        // Fail if no bucket was readable. An empty backup from an isolated node would count as
        // recent, and the other nodes would skip their backups.
        if self.manifest.buckets.is_empty()
            && let Some((_, error)) = failures.pop_first()
        {
            return Err(error);
        }
        self.finish_upload().await?;
        self.writer.begin_upload();
        self.finish_upload().await?;
        Ok(failures)
    }

    async fn write_bucket(
        &mut self,
        bucket: &BucketDescription,
        after: Option<&KeyPosition>,
    ) -> Result<(), Error> {
        if self
            .manifest
            .buckets
            .last()
            .is_none_or(|last| last.name != bucket.name)
        {
            let (properties, defaults) = if bucket.has_own_properties() {
                (Some(bucket_properties(bucket)), Vec::new())
            } else {
                (None, bucket_properties(bucket))
            };
            self.manifest.buckets.push(BucketManifest {
                name: bucket.name.clone(),
                properties,
                generation: bucket.generation,
                keys: 0,
                home: bucket.home.clone(),
                defaults,
            });
        }
        let name = bucket.name.as_str();
        let mut source = self.source.clone();
        if name == CLUSTER_BUCKET {
            source.client = source.client.for_commands();
        }
        let mut first_listing = source.clone();
        if !self.manifest.missing.is_empty() && !source.may_skip_regions() {
            first_listing.attempts = source.attempts.min(ATTEMPTS_AFTER_FAILURE);
        }
        let found = first_listing.list_small_bucket(bucket).await?;
        let mut reading = VecDeque::new();
        if let Some(found) = found
            && after.is_none()
        {
            let before = self.known.take_partition_keys(name, None, None).await?;
            let (sender, pages) = mpsc::channel(1);
            tokio::spawn(source.stream_small_bucket(name.to_owned(), before, found, sender));
            return self.write_pages(name, pages).await;
        }
        let first = after.map_or(0, |after| after.partition);
        let mut partitions = first..self.manifest.partitions;
        loop {
            while reading.len() < PARTITIONS_IN_FLIGHT
                && let Some(partition) = partitions.next()
            {
                let before = self
                    .known
                    .take_partition_keys(name, Some(partition), after)
                    .await?;
                let from = after
                    .filter(|after| after.partition == partition)
                    .map(|after| after.key.clone());
                let (sender, pages) = mpsc::channel(1);
                let source = source.clone();
                let bucket = name.to_owned();
                tokio::spawn(source.stream_partition(bucket, partition, before, from, sender));
                reading.push_back(pages);
            }
            let Some(pages) = reading.pop_front() else {
                return Ok(());
            };
            self.write_pages(name, pages).await?;
        }
    }

    /// Writes the pages that a reader task sends. While waiting, periodically saves the manifest as
    /// a heartbeat.
    async fn write_pages(
        &mut self,
        bucket: &str,
        mut pages: mpsc::Receiver<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        loop {
            let (saved, saved_at) = &self.saved;
            match timeout_at(*saved_at + HEARTBEAT_INTERVAL, pages.recv()).await {
                Ok(Some(items)) => self.write_updates(bucket, items?).await?,
                Ok(None) => return Ok(()),
                Err(_) => self.save_checkpoint(saved.clone()).await?,
            }
        }
    }

    async fn write_updates(&mut self, bucket: &str, items: Vec<KeyUpdate>) -> Result<(), Error> {
        for item in items {
            let change = match item {
                KeyUpdate::Unchanged => None,
                KeyUpdate::Changed(change)
                    if bucket == CLUSTER_BUCKET && change.key.starts_with(receipts::KEY_PREFIX) =>
                {
                    continue;
                }
                KeyUpdate::Changed(change) => Some(change),
            };
            let is_live = change
                .as_ref()
                .is_none_or(|change| change.content.is_some());
            if is_live && let Some(last) = self.manifest.buckets.last_mut() {
                last.keys += 1;
            }
            let content = change.as_ref().and_then(|change| change.content.as_ref());
            self.progress
                .advance(u64::from(is_live), content.map_or(0, |c| c.bytes() as u64));
            let Some(change) = change else {
                continue;
            };
            self.writer.push(bucket, change);
            if self.writer.is_full() {
                self.finish_upload().await?;
                self.counted = Some(self.manifest.buckets.clone());
                self.writer.begin_upload();
            }
        }
        Ok(())
    }

    /// Waits for the upload in flight, with heartbeats, because it can take minutes.
    async fn finish_upload(&mut self) -> Result<(), Error> {
        loop {
            let (saved, saved_at) = &self.saved;
            let upload = self.writer.wait_for_upload();
            match timeout_at(*saved_at + HEARTBEAT_INTERVAL, upload).await {
                Ok(Ok(Some((file, last)))) => return self.record_upload(file, last).await,
                Ok(result) => return result.map(drop),
                Err(_) => self.save_checkpoint(saved.clone()).await?,
            }
        }
    }

    /// Adds an uploaded file to the manifest and saves a checkpoint, so that an interrupted backup
    /// resumes after this file.
    async fn record_upload(&mut self, file: FileInfo, last: KeyPosition) -> Result<(), Error> {
        self.manifest.uploaded += file.bytes;
        let run = self.manifest.runs.last_mut().expect("there is a new run");
        run.files.push(file);
        self.manifest.reached = Some(last);
        let Some(counted) = self.counted.take() else {
            return Ok(());
        };
        let mut unfinished = self.manifest.clone();
        unfinished.buckets = counted;
        self.save_checkpoint(unfinished).await
    }

    async fn save_checkpoint(&mut self, mut unfinished: Manifest) -> Result<(), Error> {
        checkpoints::save(&self.repository, &mut unfinished).await?;
        self.saved = (unfinished, Instant::now());
        Ok(())
    }
}
