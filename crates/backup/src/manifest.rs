//! Manifests: the buckets and data files of a backup.

use std::collections::BTreeMap;

use quorate_protocol::{CLUSTER_BUCKET, format_timestamp};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::key::Salt;
use crate::lineage::{HistoryId, Lineage, Receipt};
use crate::repository::{Repository, damaged};
use crate::settings::property;

/// The newest format that this version can read. The [crate documentation](crate#later-versions)
/// explains when to increment it.
const FORMAT: u32 = 1;

/// The maximum size of a manifest: enough for some 500,000 files of 64 MiB.
const MANIFEST_BYTES_MAX: usize = 96 << 20;

/// The maximum size of a padded, encrypted manifest. Larger files cannot have been written by
/// Quorate, and are not read.
const SEALED_BYTES_MAX: u64 = 128 << 20;

/// How long later backups may share the files of a run: seven days, in milliseconds. A lifecycle
/// rule that deletes or archives older files spares the recent backups.
pub(crate) const RUN_AGE_MS_MAX: u64 = 7 * 86_400_000;

/// The folder for the manifests of finished backups, including partial ones.
pub(crate) const COMPLETE: &str = "backups";
pub(crate) const UNFINISHED: &str = "unfinished";
/// The folder for the manifests of backups deleted less than a day ago.
pub(crate) const DELETED: &str = "deleted";
pub(crate) const DATA: &str = "data";

/// The manifest fields whose format never changes, so that every Quorate version can read them.
#[derive(Deserialize)]
struct ManifestHeader {
    format: u32,
    version: String,
}

/// Describes a backup: its buckets, and the files that it needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The format number that a reader must support.
    format: u32,
    /// The version of Quorate that began the backup.
    version: String,
    /// The source cluster, and the history to which it has added this backup.
    #[serde(rename = "cluster")] // The name in stored backups.
    pub history: HistoryId,
    /// The sequence number: one more than that of the history's latest backup when this one
    /// started. Backups are ordered by number, so a temporarily wrong clock cannot reorder them.
    pub number: u64,
    /// The source cluster's partition count. Keys are sorted by partition.
    pub(crate) partitions: u16,
    /// When the backup started, in milliseconds since the Unix epoch. The backup contains every
    /// write acknowledged before this time.
    pub started_ms: u64,
    /// When the backup completed, in milliseconds since the Unix epoch. 0 while it is unfinished.
    pub finished_ms: u64,
    /// When the manifest was written, in milliseconds since the Unix epoch.
    pub(crate) saved_ms: u64,
    /// Whether a region could not be reached. The backup may lack the latest writes of that region.
    pub lacks_region: bool,
    /// Whether a write quorum of nodes could not be reached when the buckets were listed. The
    /// backup may lack buckets that only those nodes know. Version 0.2 does not store this field.
    #[serde(default)]
    pub may_lack_buckets: bool,
    /// The number of bytes that this backup has uploaded.
    pub uploaded: u64,
    /// The buckets, by name.
    pub buckets: Vec<BucketManifest>,
    /// The sorted runs, oldest first.
    pub(crate) runs: Vec<Run>,
    /// The resume point of an unfinished backup: its last uploaded key. `None` before the first
    /// upload.
    pub(crate) reached: Option<KeyPosition>,
    /// The buckets that could not be read. They are not in [`Manifest::buckets`].
    pub missing: Vec<String>,
    /// The [series id](crate::series). A cluster must store this id to create the next backup, so a
    /// cluster that has lost its data cannot continue the series.
    pub(crate) series: Option<String>,
    /// The number of machines per region.
    pub(crate) machines: BTreeMap<String, usize>,
    /// The layout address of the cluster's first node, which helps to tell copies apart. Versions
    /// before 0.4 store neither this field nor the following ones.
    pub(crate) address: Option<String>,
    /// The cluster's lineage when the backup started.
    pub(crate) lineage: Option<Lineage>,
    /// The backup's receipt. If the cluster could not store one, this is the last one that it had.
    pub(crate) receipt: Option<Receipt>,
    /// The id of the last attempt at this backup. `None` if the cluster could not store one.
    pub(crate) attempt: Option<u64>,
}

/// A bucket in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BucketManifest {
    /// The bucket's name.
    pub name: String,
    /// The properties of an explicitly created bucket. For an implicitly created bucket, only the
    /// region list is stored, and only if the bucket was limited to certain regions.
    pub properties: Option<Vec<(String, String)>>,
    /// The bucket's generation, which each drop increments.
    pub(crate) generation: u32,
    /// The number of keys in the bucket.
    pub keys: u64,
    /// The home region of the bucket's keyspace. `None` if the bucket had no replicas.
    pub(crate) home: Option<String>,
    /// The cluster's default properties, for a bucket that had none of its own. A restore does not
    /// apply these defaults, but reports differences from them.
    pub(crate) defaults: Vec<(String, String)>,
}

/// A sorted run: the keys changed between two backups, ordered by [`KeyPosition`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) files: Vec<FileInfo>,
    /// The start of the backup that wrote the run, in milliseconds since the Unix epoch. Versions
    /// before 0.4 do not store it.
    #[serde(default)]
    pub(crate) started_ms: u64,
}

impl Run {
    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// The metadata of a data file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileInfo {
    pub(crate) path: String,
    pub(crate) salt: Salt,
    pub(crate) bytes: u64,
    /// The offset of the key index, which follows the values.
    pub(crate) keys_at: u64,
    /// The buckets that have keys in this file.
    pub(crate) buckets: Vec<String>,
}

/// A key's position in the sort order of a backup.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct KeyPosition {
    pub(crate) bucket: String,
    pub(crate) partition: u16,
    pub(crate) key: String,
}

impl Manifest {
    /// Creates the manifest of a new backup that reuses the sorted `runs` of an earlier backup.
    pub(crate) fn new(
        history: HistoryId,
        number: u64,
        partitions: u16,
        started_ms: u64,
        mut runs: Vec<Run>,
    ) -> Self {
        runs.push(Run {
            files: Vec::new(),
            started_ms,
        });
        Manifest {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            history,
            number,
            partitions,
            started_ms,
            finished_ms: 0,
            saved_ms: 0,
            lacks_region: false,
            may_lack_buckets: false,
            missing: Vec::new(),
            uploaded: 0,
            buckets: Vec::new(),
            runs,
            reached: None,
            series: None,
            machines: BTreeMap::new(),
            address: None,
            lineage: None,
            receipt: None,
            attempt: None,
        }
    }

    /// Whether the cluster has stored a receipt for this very backup. Otherwise, a copy of the
    /// cluster cannot tell which of them has made it.
    pub(crate) fn has_own_receipt(&self) -> bool {
        self.receipt.is_some_and(|receipt| {
            receipt.history == self.history.number && receipt.number == self.number
        })
    }

    /// Whether a cluster with this lineage may make the next backup of this history.
    pub(crate) fn may_be_continued_by(&self, lineage: &Lineage) -> bool {
        match self.receipt {
            None => true,
            Some(receipt) if receipt.history == self.history.number => lineage.covers(receipt),
            // A cluster that could not write has started this history with its last receipt.
            Some(receipt) => {
                let earlier = lineage.receipts.iter();
                earlier.filter(|r| r.history < self.history.number).max() == Some(&receipt)
            }
        }
    }

    /// Whether `earlier` is a backup from before this backup's history split off.
    pub(crate) fn inherits(&self, earlier: &Manifest) -> bool {
        let Some(lineage) = &self.lineage else {
            return false;
        };
        let history = &earlier.history;
        if history.cluster != self.history.cluster || history.number >= self.history.number {
            return false;
        }
        if history.number == 1 && earlier.number <= lineage.inherited {
            return true;
        }
        let is_same_lineage = earlier.lineage.as_ref().is_some_and(|l| l.id == lineage.id);
        is_same_lineage
            && earlier
                .receipt
                .is_some_and(|receipt| receipt.history == history.number && lineage.covers(receipt))
    }

    /// Whether the backup lacks a bucket that could not be read.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Whether the backup has all keys of this bucket.
    #[must_use]
    pub fn has_bucket(&self, name: &str) -> bool {
        self.buckets.iter().any(|bucket| bucket.name == name)
    }

    /// Returns the user buckets, which excludes the system bucket.
    pub fn user_buckets(&self) -> impl Iterator<Item = &BucketManifest> {
        self.buckets
            .iter()
            .filter(|bucket| bucket.name != CLUSTER_BUCKET)
    }

    /// The number of keys in [`Manifest::user_buckets`].
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.user_buckets().map(|bucket| bucket.keys).sum()
    }

    /// Returns the total size of the backup's files in bytes, including files shared with other
    /// backups.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(Run::bytes).sum()
    }

    /// Whether the total size or the total number of keys exceeds 64 bits.
    fn has_overflowing_totals(&self) -> bool {
        let bytes: u128 = self.files().map(|file| u128::from(file.bytes)).sum();
        let keys: u128 = self.buckets.iter().map(|b| u128::from(b.keys)).sum();
        bytes.max(keys) > u128::from(u64::MAX)
    }

    /// Returns the sorted runs that the next backup can reuse. A run is replaced once the later
    /// runs together outgrow it. Run sizes therefore grow geometrically towards the oldest, which
    /// keeps their number small. A run is also replaced once it is too old at `now_ms`.
    pub(crate) fn reusable_runs(&self, now_ms: u64) -> &[Run] {
        let mut later_bytes = self.bytes();
        for (index, run) in self.runs.iter().enumerate() {
            later_bytes -= run.bytes();
            if run.bytes() < later_bytes || now_ms.abs_diff(run.started_ms) > RUN_AGE_MS_MAX {
                return &self.runs[..index];
            }
        }
        &self.runs
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &FileInfo> {
        self.runs.iter().flat_map(|run| &run.files)
    }

    /// Returns the manifest's path in `folder`. The name starts with the number, so that names sort
    /// in backup order.
    pub(crate) fn path(&self, repository: &Repository, folder: &str) -> String {
        let time = file_name_timestamp(self.started_ms);
        let folder = repository.path(folder);
        format!("{folder}/{}/{:010}-{time}", self.history, self.number)
    }

    pub(crate) async fn save(
        &mut self,
        repository: &Repository,
        folder: &str,
    ) -> Result<(), Error> {
        let path = self.path(repository, folder);
        self.save_at(repository, &path).await
    }

    pub(crate) async fn save_at(
        &mut self,
        repository: &Repository,
        path: &str,
    ) -> Result<(), Error> {
        self.saved_ms = repository.now_ms();
        let plain = encode(self);
        if plain.len() > MANIFEST_BYTES_MAX {
            return Err(Error::Rejected(
                "backup manifest too large: too many files and buckets; use a new backup location"
                    .to_owned(),
            ));
        }
        repository.put_sealed(path, &plain).await
    }

    /// Reads a manifest. It must have been encrypted with the repository's key for exactly this
    /// path.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`] if the format is unknown, [`Error::Damaged`] if the file is
    /// missing, invalid or cannot be decrypted, or a storage error.
    pub(crate) async fn load(repository: &Repository, path: &str) -> Result<Manifest, Error> {
        let plain = repository.get_sealed(path, SEALED_BYTES_MAX).await?;
        let header: ManifestHeader = rmp_serde::from_slice(&plain).map_err(|_| damaged(path))?;
        match rmp_serde::from_slice::<Manifest>(&plain) {
            Ok(mut manifest) if header.format <= FORMAT => {
                if manifest.has_overflowing_totals() {
                    return Err(damaged(path));
                }
                manifest.remove_implied_local_conditions();
                Ok(manifest)
            }
            _ => Err(Error::UnsupportedVersion {
                path: path.to_owned(),
                version: header.version,
            }),
        }
    }

    /// Versions before 0.4 listed `local_conditions` for every Redis database. Restoring it would
    /// let each region hand out the same locks, although no user has chosen that. Their manifests
    /// have no `address`.
    fn remove_implied_local_conditions(&mut self) {
        if self.address.is_some() {
            return;
        }
        let lists = self
            .buckets
            .iter_mut()
            .filter_map(|it| it.properties.as_mut());
        for properties in lists {
            if property(properties, "kind") == Some("redis") {
                properties.retain(|(name, _)| name != "local_conditions");
            }
        }
    }

    /// Returns the latest finished backup of each history of a cluster. Skips files that cannot be
    /// read or decrypted, because anyone may have written them.
    ///
    /// # Errors
    /// If the storage fails.
    pub(crate) async fn latest_per_history(
        repository: &Repository,
        cluster: &str,
    ) -> Result<LatestBackups, Error> {
        let mut latest = BTreeMap::new();
        let mut archived = BTreeMap::new();
        for saved in list_manifests(repository, COMPLETE).await?.iter().rev() {
            let history = saved.history.number;
            let is_known = latest.contains_key(&history) || archived.contains_key(&history);
            if saved.history.cluster != cluster || is_known {
                continue;
            }
            match Manifest::load(repository, &saved.path).await {
                Ok(manifest) => _ = latest.insert(history, manifest),
                Err(Error::Archived { .. }) => _ = archived.insert(history, saved.number),
                Err(Error::Damaged { .. }) => {}
                Err(error) if error.is_permission_denied() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(LatestBackups {
            heads: latest.into_values().collect(),
            archived,
        })
    }
}

/// The latest backup of each history of one cluster.
pub(crate) struct LatestBackups {
    /// The readable ones, in ascending order of their histories.
    pub(crate) heads: Vec<Manifest>,
    /// The numbers of the archived ones, by history number.
    pub(crate) archived: BTreeMap<u32, u64>,
}

/// A file that is named like a manifest. Its contents have not been authenticated.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ManifestFile {
    pub(crate) history: HistoryId,
    pub(crate) number: u64,
    /// The file name.
    pub(crate) name: String,
    pub(crate) path: String,
}

impl ManifestFile {
    /// Parses a path that ends in `HISTORY/NUMBER-TIME`.
    fn parse(path: String) -> Option<ManifestFile> {
        let mut parts = path.rsplit('/');
        let name = parts.next()?.to_owned();
        let history = HistoryId::from(parts.next()?.to_owned());
        Some(ManifestFile {
            history,
            number: name.split_once('-')?.0.parse().ok()?,
            name,
            path,
        })
    }
}

/// Lists the files in `folder` that are named like manifests, sorted by history and number.
pub(crate) async fn list_manifests(
    repository: &Repository,
    folder: &str,
) -> Result<Vec<ManifestFile>, Error> {
    let mut all: Vec<ManifestFile> = repository
        .list(folder)
        .await?
        .into_iter()
        .filter_map(|object| ManifestFile::parse(object.location.to_string()))
        .collect();
    all.sort();
    Ok(all)
}

/// Encodes a value as MessagePack with named fields, so that later versions can add fields.
pub(crate) fn encode(part: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(part).expect("it can be encoded")
}

/// Formats a time for a file name, such as `2030-01-31T12-00-00.000Z`. Some file systems do not
/// allow colons.
fn file_name_timestamp(ms: u64) -> String {
    format_timestamp(ms).replace(':', "-")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;
    use crate::key::Key;

    fn manifest_with_runs(sizes: &[u64]) -> Manifest {
        let history = HistoryId::first(String::new());
        let mut manifest = Manifest::new(history, 1, 256, 1, Vec::new());
        manifest.runs = sizes
            .iter()
            .map(|&bytes| Run {
                started_ms: 0,
                files: vec![FileInfo {
                    path: String::new(),
                    salt: Salt::default(),
                    bytes,
                    keys_at: 0,
                    buckets: Vec::new(),
                }],
            })
            .collect();
        manifest
    }

    #[tokio::test]
    async fn overflowing_sizes_are_damage() {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        let mut manifest = manifest_with_runs(&[u64::MAX, 1]);
        manifest.save(&repository, COMPLETE).await.unwrap();
        let path = manifest.path(&repository, COMPLETE);
        manifest.runs.pop();
        assert!(!manifest.has_overflowing_totals());
        let loaded = Manifest::load(&repository, &path).await;
        assert!(matches!(loaded, Err(Error::Damaged { .. })), "{loaded:?}");
    }

    #[tokio::test]
    async fn only_chosen_local_conditions_are_restored() {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        for (address, kind, is_kept) in [
            (None, "redis", false),
            (None, "map", true),
            (Some("db1:7400"), "redis", true),
        ] {
            let properties = [("kind", kind), ("local_conditions", "true")];
            let mut manifest = manifest_with_runs(&[]);
            manifest.address = address.map(str::to_owned);
            manifest.buckets.push(BucketManifest {
                name: "b".to_owned(),
                properties: Some(properties.map(|(a, b)| (a.to_owned(), b.to_owned())).into()),
                generation: 1,
                keys: 0,
                home: None,
                defaults: Vec::new(),
            });
            manifest.save(&repository, COMPLETE).await.unwrap();
            let path = manifest.path(&repository, COMPLETE);
            let loaded = Manifest::load(&repository, &path).await.unwrap();
            let properties = loaded.buckets[0].properties.as_ref().unwrap();
            assert_eq!(property(properties, "local_conditions").is_some(), is_kept);
        }
    }

    #[test]
    fn small_runs_are_replaced_by_one() {
        let kept = |sizes: &[u64]| manifest_with_runs(sizes).reusable_runs(0).len();
        assert_eq!(kept(&[1000]), 1);
        assert_eq!(kept(&[1000, 10]), 2);
        assert_eq!(kept(&[1000, 10, 10]), 3);
        assert_eq!(
            kept(&[1000, 10, 10, 10]),
            1,
            "the next run has all changes since the first"
        );
        assert_eq!(
            kept(&[1000, 600, 500]),
            0,
            "the next backup uploads everything again"
        );
        // A long series of small changes needs few runs, and re-uploads each change only a few
        // times.
        let mut sizes = vec![100_000];
        let mut uploaded = 0;
        let mut most = 0;
        for _ in 0..1000 {
            let kept = kept(&sizes);
            let size = sizes.drain(kept..).sum::<u64>() + 10;
            sizes.push(size);
            uploaded += size;
            most = most.max(sizes.len());
        }
        assert!(most <= 12, "{most} runs");
        assert!(uploaded < 10_000 * 8, "{uploaded} bytes");
    }
}
