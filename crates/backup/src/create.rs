//! Makes a backup.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::Client;
use quorate_protocol::{BucketAction, BucketDescription, CLUSTER_BUCKET};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::error::Error;
use crate::file::RunWriter;
use crate::manifest::{
    BucketManifest, COMPLETE, DATA, FileInfo, KeyPosition, Manifest, UNFINISHED,
};
use crate::merge::{BackupRecord, MergeReader};
use crate::progress::Progress;
use crate::rate_limit::RateLimit;
use crate::read::{ClusterReader, KeyUpdate, KeyVersion};
use crate::repository::{Repository, damaged};
use crate::retries::ATTEMPTS_MAX;
use crate::series::series_id;
use crate::settings::{machines_per_region, properties_of};

/// The number of partitions that are read at the same time, so that more nodes take part.
const PARTITIONS_IN_FLIGHT: usize = 4;

/// A backup shows at least this often that it is under way, so that no other node begins one.
const SHOWS_PROGRESS_EVERY: Duration = Duration::from_secs(60);

/// An interrupted backup is continued for this long. After that, a new one begins, because the
/// first part of the old one would be out of date.
const CONTINUES_FOR: Duration = Duration::from_secs(24 * 3600);

/// How often the first listing of a bucket is tried after another bucket has failed. That bucket
/// has already waited for restarting nodes, and an outage may affect thousands of buckets.
const ATTEMPTS_AFTER_FAILURE: u32 = 3;

/// The settings of a backup.
#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// How many bytes of values to read in a second. `None` for no limit.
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
    /// The default limit for backups beside clients, in bytes per second.
    pub const DEFAULT_BYTES_PER_SECOND: u64 = 8 << 20;
}

/// A backup that was just made.
#[derive(Debug)]
pub struct CreateSummary {
    /// The backup.
    pub manifest: Manifest,
    /// Whether an interrupted backup was continued.
    pub is_continued: bool,
    /// Whether there was no earlier backup of this cluster. Then either this is the first one, or
    /// the place is not the usual one, such as the mount point of a file system that is missing.
    pub is_first: bool,
    /// The error of each bucket in [`Manifest::missing`].
    pub failures: BTreeMap<String, Error>,
}

/// Makes a backup of all buckets. It contains every write that was acknowledged before it began, if
/// a strict read with a quorum in each region finds the write.
///
/// If the destination has an earlier backup, only keys that were changed since are uploaded. If the
/// last backup was interrupted, this one continues it. Dropping the future interrupts it.
///
/// A bucket that cannot be read is left out, and the backup is then
/// [partial](Manifest::is_partial).
///
/// # Errors
/// If no bucket can be read, if the storage fails or does not keep what it has accepted, or if
/// another backup that was made at the same time was complete first. Also if the cluster was
/// emptied after the previous backup, in which case nothing is written.
pub async fn create(
    client: &Client,
    repository: &Repository,
    options: CreateOptions,
    progress: &Progress,
) -> Result<CreateSummary, Error> {
    let layout = client.layout();
    let (cluster, partitions) = (layout.cluster().to_string(), layout.partitions());
    let last = Manifest::latest(repository, &cluster).await?;
    progress.expect(last.as_ref().map_or(0, Manifest::keys));
    let buckets = all_buckets(client).await?;
    let series = series_id(client, last.as_ref(), options.attempts).await?;
    let now = repository.now_ms();
    let is_first = last.is_none();
    let number = last.as_ref().map_or(0, |last| last.number) + 1;
    let unfinished = Manifest::unfinished(repository, &cluster, number).await?;
    let unfinished = unfinished.filter(|unfinished| {
        let age = Duration::from_millis(now.abs_diff(unfinished.saved_ms));
        // The missing buckets may be reachable now, so begin again.
        let is_whole = unfinished.missing.is_empty() && has_same_buckets(unfinished, &buckets);
        let is_same_source = unfinished.series == series && unfinished.partitions == partitions;
        age < CONTINUES_FOR && !options.full && is_whole && is_same_source
    });
    let unfinished = match unfinished {
        Some(manifest) if is_stored(repository, &manifest, None).await? => Some(manifest),
        _ => None,
    };
    let is_continued = unfinished.is_some();
    let begin = |runs| {
        let mut manifest = Manifest::new(cluster.clone(), number, partitions, now, runs);
        manifest.series.clone_from(&series);
        manifest.machines = machines_per_region(&layout);
        manifest
    };
    let manifest = unfinished.unwrap_or_else(|| {
        let last = last.filter(|last| last.partitions == partitions && !options.full);
        begin(last.map_or_else(Vec::new, |last| last.kept_runs().to_vec()))
    });
    let write = async |manifest| {
        let source = ClusterReader {
            client: client.clone(),
            layout: client.layout(),
            rate_limit: Arc::new(RateLimit::new(options.bytes_per_second)),
            lacks_region: Arc::new(AtomicBool::new(false)),
            attempts: options.attempts,
        };
        write_backup(source, repository, progress, &buckets, manifest).await
    };
    let written = match write(manifest).await {
        // A file of the previous backup is damaged. So this backup uploads everything.
        Err(Error::Damaged { .. }) => write(begin(Vec::new())).await,
        written => written,
    };
    written.map(|(manifest, failures)| CreateSummary {
        manifest,
        is_continued,
        is_first,
        failures,
    })
}

/// All buckets in use, by name, and the cluster's own one, which has the credentials.
async fn all_buckets(client: &Client) -> Result<Vec<BucketDescription>, Error> {
    let buckets = client.buckets().await;
    let buckets = buckets.map_err(Error::cluster("failed to list buckets"))?;
    let buckets = buckets.into_iter().map(BucketDescription::from);
    let mut buckets: Vec<BucketDescription> = buckets.collect();
    let own = client.for_commands().bucket(CLUSTER_BUCKET);
    let own = own.manage(BucketAction::Show).await;
    buckets.push(own.map_err(Error::cluster("failed to read the system bucket"))?);
    buckets.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(buckets)
}

/// Whether the buckets of an unfinished backup still exist. If one was dropped and created again,
/// the backup would have keys of both.
fn has_same_buckets(unfinished: &Manifest, buckets: &[BucketDescription]) -> bool {
    unfinished.buckets.iter().all(|known| {
        let mut buckets = buckets.iter();
        buckets.any(|now| now.name == known.name && now.generation == known.generation)
    })
}

/// Reads the cluster, and finishes this backup. Also returns the errors of the missing buckets.
async fn write_backup(
    source: ClusterReader,
    repository: &Repository,
    progress: &Progress,
    buckets: &[BucketDescription],
    mut manifest: Manifest,
) -> Result<(Manifest, BTreeMap<String, Error>), Error> {
    manifest.save(repository, UNFINISHED).await?;
    // `prune` leaves the folders of an unfinished backup alone, and finds them by its name.
    let folder = manifest.path(repository, DATA);
    let folder = format!("{folder}-{:08x}", rand::random::<u32>());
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
        counted: VecDeque::new(),
        saved: (manifest.clone(), Instant::now()),
        manifest,
        progress,
    };
    let failures = run.write_all(buckets).await?;
    let mut manifest = run.manifest;
    manifest.lacks_region = run.source.lacks_region.load(Ordering::Relaxed);
    manifest.finished_ms = repository.now_ms().max(manifest.started_ms);
    manifest.reached = None;
    if !is_stored(repository, &manifest, Some(&folder)).await? {
        return Err(damaged(&manifest.path(repository, UNFINISHED)));
    }
    // `prune` takes the files of this backup for those of an interrupted one.
    let latest = Manifest::latest(repository, &manifest.cluster).await?;
    if latest.is_some_and(|latest| latest.number >= manifest.number) {
        return Err(Error::Rejected(
            "backup aborted: conflict with a concurrent backup; retry to include the latest \
             writes"
                .to_owned(),
        ));
    }
    manifest.runs.retain(|run| !run.files.is_empty());
    manifest.save(repository, COMPLETE).await?;
    let path = manifest.path(repository, COMPLETE);
    match Manifest::load(repository, &path).await {
        Err(Error::Damaged { path }) => return Err(Error::Lost { path }),
        read => _ = read?,
    }
    let unfinished = manifest.path(repository, UNFINISHED);
    repository.delete(&unfinished).await?;
    Ok((manifest, failures))
}

/// Whether the storage still has all files of a backup. `folder` has the new ones.
///
/// # Errors
/// [`Error::Lost`] if a new file is missing. If others are missing, a full backup helps.
async fn is_stored(
    repository: &Repository,
    manifest: &Manifest,
    folder: Option<&str>,
) -> Result<bool, Error> {
    let folder_of_cluster = format!("{DATA}/{}", manifest.cluster);
    let stored = repository.list(&folder_of_cluster).await?.into_iter();
    let stored: HashMap<String, u64> = stored
        .map(|file| (file.location.to_string(), file.size))
        .collect();
    let is_missing = |file: &&FileInfo| stored.get(&file.path) != Some(&file.bytes);
    let is_new = |file: &FileInfo| folder.is_some_and(|folder| file.path.starts_with(folder));
    match manifest.files().find(is_missing) {
        Some(file) if is_new(file) => Err(Error::Lost {
            path: file.path.clone(),
        }),
        missing => Ok(missing.is_none()),
    }
}

/// The keys of the previous backup, in order.
struct BaseBackupCursor {
    keys: MergeReader,
    next: Option<BackupRecord>,
}

impl BaseBackupCursor {
    /// Takes the keys up to the end of a partition, or of the whole bucket. Keys up to `after` are
    /// left out.
    async fn take(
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

/// The run that a backup adds.
struct RunBuilder<'a> {
    source: ClusterReader,
    known: BaseBackupCursor,
    writer: RunWriter,
    repository: Repository,
    /// The counts of keys at the end of each file that is not uploaded yet.
    counted: VecDeque<Vec<BucketManifest>>,
    /// The manifest as it was last saved, and when.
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
                // The runs keep the keys that they have of this bucket, each with its version. A
                // restore ignores them, and the next backup compares them with the cluster.
                Err(error @ (Error::Cluster { .. } | Error::Rejected(_))) => {
                    self.manifest.buckets.pop();
                    self.manifest.missing.push(bucket.name.clone());
                    failures.insert(bucket.name.clone(), error);
                    // A failed bucket must not lower the read quorum of the others. Its remaining
                    // tasks keep the old flag.
                    self.source.lacks_region = Arc::new(AtomicBool::new(lacked_region));
                }
                Err(error) => return Err(error),
            }
        }
        // An empty backup from an isolated node would keep the other nodes from making one.
        if self.manifest.buckets.is_empty()
            && let Some((_, error)) = failures.pop_first()
        {
            return Err(error);
        }
        for (file, last) in self.writer.finish().await? {
            self.uploaded(file, last).await?;
        }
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
                (Some(properties_of(bucket)), Vec::new())
            } else {
                (None, properties_of(bucket))
            };
            self.manifest.buckets.push(BucketManifest {
                name: bucket.name.clone(),
                properties,
                generation: bucket.generation,
                keys: 0,
                is_stale: false,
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
        if !self.manifest.missing.is_empty() && !source.may_give_up_region() {
            first_listing.attempts = source.attempts.min(ATTEMPTS_AFTER_FAILURE);
        }
        let found = first_listing.small_bucket(bucket).await?;
        let mut reading = VecDeque::new();
        if let Some(found) = found.filter(|_| after.is_none()) {
            let before = self.known.take(name, None, None).await?;
            let (sender, pages) = mpsc::channel(1);
            tokio::spawn(source.small(name.to_owned(), before, found, sender));
            return self.write_pages(name, pages).await;
        }
        let first = after.map_or(0, |after| after.partition);
        let mut partitions = first..self.manifest.partitions;
        loop {
            while reading.len() < PARTITIONS_IN_FLIGHT
                && let Some(partition) = partitions.next()
            {
                let before = self.known.take(name, Some(partition), after).await?;
                let from = after.filter(|after| after.partition == partition);
                let from = from.map(|after| after.key.clone());
                let (sender, pages) = mpsc::channel(1);
                let source = source.clone();
                let bucket = name.to_owned();
                tokio::spawn(source.partition(bucket, partition, before, from, sender));
                reading.push_back(pages);
            }
            let Some(pages) = reading.pop_front() else {
                return Ok(());
            };
            self.write_pages(name, pages).await?;
        }
    }

    /// Writes what a task reads, and shows in between that the backup is under way.
    async fn write_pages(
        &mut self,
        bucket: &str,
        mut pages: mpsc::Receiver<Result<Vec<KeyUpdate>, Error>>,
    ) -> Result<(), Error> {
        loop {
            let (saved, saved_at) = &self.saved;
            match timeout_at(*saved_at + SHOWS_PROGRESS_EVERY, pages.recv()).await {
                Ok(Some(items)) => self.write(bucket, items?).await?,
                Ok(None) => return Ok(()),
                Err(_) => self.save(saved.clone()).await?,
            }
        }
    }

    async fn write(&mut self, bucket: &str, items: Vec<KeyUpdate>) -> Result<(), Error> {
        for item in items {
            let change = match item {
                KeyUpdate::Unchanged => None,
                KeyUpdate::Changed(change) => Some(change),
            };
            let is_live = change
                .as_ref()
                .is_none_or(|change| change.content.is_some());
            if let Some(last) = self.manifest.buckets.last_mut().filter(|_| is_live) {
                last.keys += 1;
            }
            let content = change.as_ref().and_then(|change| change.content.as_ref());
            self.progress
                .advance(u64::from(is_live), content.map_or(0, |c| c.bytes() as u64));
            let Some(change) = change else {
                continue;
            };
            let files = self.writer.files_ended();
            let uploaded = self.writer.push(bucket, change).await?;
            if self.writer.files_ended() > files {
                self.counted.push_back(self.manifest.buckets.clone());
            }
            if let Some((file, last)) = uploaded {
                self.uploaded(file, last).await?;
            }
        }
        Ok(())
    }

    /// A file was uploaded. From now on, an interrupted backup continues after it.
    async fn uploaded(&mut self, file: FileInfo, last: KeyPosition) -> Result<(), Error> {
        self.manifest.uploaded += file.bytes;
        let run = self.manifest.runs.last_mut().expect("there is a new run");
        run.files.push(file);
        self.manifest.reached = Some(last);
        let Some(counted) = self.counted.pop_front() else {
            return Ok(());
        };
        let mut unfinished = self.manifest.clone();
        unfinished.buckets = counted;
        self.save(unfinished).await
    }

    async fn save(&mut self, mut unfinished: Manifest) -> Result<(), Error> {
        unfinished.save(&self.repository, UNFINISHED).await?;
        self.saved = (unfinished, Instant::now());
        Ok(())
    }
}
