//! Manifests: the buckets and data files of a backup.

use std::collections::BTreeMap;

use quorate_protocol::{CLUSTER_BUCKET, timestamp_text};
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::key::Salt;
use crate::legacy::upgrade_property;
use crate::repository::{Repository, damaged};

/// The latest format that this version can read. The [crate documentation](crate#later-versions)
/// says when it rises.
const FORMAT: u32 = 1;

/// The maximum size of a manifest: enough for some 500,000 files of 64 MiB.
const MANIFEST_BYTES_MAX: usize = 96 << 20;

/// The maximum size of a manifest with its padding. Nobody reads larger ones, because Quorate has
/// not written them.
const SEALED_BYTES_MAX: u64 = 128 << 20;

/// The manifests of finished backups, including partial ones.
pub(crate) const COMPLETE: &str = "backups";
pub(crate) const UNFINISHED: &str = "unfinished";
/// The manifests of backups that were deleted less than a day ago.
pub(crate) const DELETED: &str = "deleted";
pub(crate) const DATA: &str = "data";

/// The part of a manifest that never changes, so that every version can read it.
#[derive(Deserialize)]
struct ManifestHeader {
    format: u32,
    version: String,
}

/// A backup: its buckets, and the files that it needs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The format that a reader must know.
    format: u32,
    /// The version of Quorate that began the backup.
    version: String,
    /// The cluster from which it was made.
    pub cluster: String,
    /// The number of the backup: one more than that of the latest backup when this one began. It
    /// gives the order of backups, so a clock that was wrong once does not matter.
    pub number: u64,
    /// The number of partitions of that cluster. Keys are sorted by partition.
    pub(crate) partitions: u16,
    /// When the backup began, in milliseconds since the Unix epoch. Every write that was
    /// acknowledged before this time is in it.
    pub started_ms: u64,
    /// When the backup was complete, in milliseconds since the Unix epoch. 0 until then.
    pub finished_ms: u64,
    /// When the manifest was written, in milliseconds since the Unix epoch.
    pub(crate) saved_ms: u64,
    /// Whether a region could not be reached. The backup may lack the latest writes of that region.
    pub lacks_region: bool,
    /// The number of bytes that this backup has uploaded.
    pub uploaded: u64,
    /// The buckets, by name.
    pub buckets: Vec<BucketManifest>,
    /// The runs, the oldest first.
    pub(crate) runs: Vec<Run>,
    /// The last key in the files of an unfinished backup. `None` if it has no files yet.
    pub(crate) reached: Option<KeyPosition>,
    /// The buckets that could not be read. They are not in [`Manifest::buckets`].
    pub missing: Vec<String>,
    /// The [series id](crate::series), which a cluster must have to add the next backup.
    #[serde(default)]
    pub(crate) series: Option<String>,
    /// The number of machines per region. Empty in the backups of earlier versions.
    #[serde(default)]
    pub(crate) machines: BTreeMap<String, usize>,
}

/// A bucket in a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BucketManifest {
    /// Its name.
    pub name: String,
    /// Its properties, if a client created it. Otherwise only its regions, if they were limited.
    pub properties: Option<Vec<(String, String)>>,
    /// Its generation. Each drop of the bucket begins the next one.
    pub(crate) generation: u32,
    /// The number of its keys.
    pub keys: u64,
    /// Whether the keys were copied from the previous backup. Only earlier versions do that, and
    /// they require this field.
    pub(crate) is_stale: bool,
    /// The home region of its keyspace. `None` in the backups of earlier versions.
    #[serde(default)]
    pub(crate) home: Option<String>,
    /// The defaults that applied if it has no properties. A restore only compares them.
    #[serde(default)]
    pub(crate) defaults: Vec<(String, String)>,
}

/// Keys that were changed between two backups, in the order of their positions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) files: Vec<FileInfo>,
}

impl Run {
    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// A file with keys and values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FileInfo {
    pub(crate) path: String,
    pub(crate) salt: Salt,
    /// Its size.
    pub(crate) bytes: u64,
    /// Where the list of its keys begins. The values are before it.
    pub(crate) keys_at: u64,
    /// The names of the buckets of its keys.
    pub(crate) buckets: Vec<String>,
}

/// The place of a key in the order of a backup.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct KeyPosition {
    pub(crate) bucket: String,
    pub(crate) partition: u16,
    pub(crate) key: String,
}

impl Manifest {
    /// A backup that begins now, on top of these runs.
    pub(crate) fn new(
        cluster: String,
        number: u64,
        partitions: u16,
        started_ms: u64,
        mut runs: Vec<Run>,
    ) -> Self {
        runs.push(Run::default());
        Manifest {
            format: FORMAT,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster,
            number,
            partitions,
            started_ms,
            finished_ms: 0,
            saved_ms: 0,
            lacks_region: false,
            missing: Vec::new(),
            uploaded: 0,
            buckets: Vec::new(),
            runs,
            reached: None,
            series: None,
            machines: BTreeMap::new(),
        }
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

    /// The buckets of clients, without the cluster's own one.
    pub fn clients_buckets(&self) -> impl Iterator<Item = &BucketManifest> {
        let buckets = self.buckets.iter();
        buckets.filter(|bucket| bucket.name != CLUSTER_BUCKET)
    }

    /// The number of keys in [`Manifest::clients_buckets`].
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.clients_buckets().map(|bucket| bucket.keys).sum()
    }

    /// The size of all files that the backup needs, in bytes. Other backups may need them too.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(Run::bytes).sum()
    }

    /// The runs on which the next backup can build. A run is replaced once the later ones together
    /// are larger. So the sizes of the runs grow geometrically towards the first one, and there are
    /// never many.
    pub(crate) fn kept_runs(&self) -> &[Run] {
        let mut later = self.bytes();
        let is_kept = |run: &&Run| {
            later -= run.bytes();
            run.bytes() >= later
        };
        let kept = self.runs.iter().take_while(is_kept).count();
        &self.runs[..kept]
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &FileInfo> {
        self.runs.iter().flat_map(|run| &run.files)
    }

    /// The path of the manifest in this folder. The number comes first, so that the names are in
    /// the order of the backups.
    pub(crate) fn path(&self, repository: &Repository, folder: &str) -> String {
        let time = time_name(self.started_ms);
        let folder = repository.path(folder);
        format!("{folder}/{}/{:010}-{time}", self.cluster, self.number)
    }

    pub(crate) async fn save(
        &mut self,
        repository: &Repository,
        folder: &str,
    ) -> Result<(), Error> {
        self.saved_ms = repository.now_ms();
        let plain = encode(self);
        if plain.len() > MANIFEST_BYTES_MAX {
            return Err(Error::Rejected(
                "backup manifest too large: too many files and buckets; use a new backup location"
                    .to_owned(),
            ));
        }
        let path = self.path(repository, folder);
        repository.put_sealed(&path, &plain).await
    }

    /// Reads a manifest. Only one that was encrypted with the key, for exactly this path, counts.
    ///
    /// # Errors
    /// [`Error::UnsupportedVersion`] if this version does not know its format. [`Error::Damaged`],
    /// and those of the storage.
    pub(crate) async fn load(repository: &Repository, path: &str) -> Result<Manifest, Error> {
        let plain = repository.get_sealed(path, SEALED_BYTES_MAX).await?;
        let origin: ManifestHeader = rmp_serde::from_slice(&plain).map_err(|_| damaged(path))?;
        match rmp_serde::from_slice::<Manifest>(&plain) {
            Ok(mut manifest) if origin.format <= FORMAT => {
                let buckets = manifest.buckets.iter_mut();
                for properties in buckets.filter_map(|bucket| bucket.properties.as_mut()) {
                    let upgrade = |(name, value)| upgrade_property(name, value);
                    *properties = properties.drain(..).map(upgrade).collect();
                }
                Ok(manifest)
            }
            _ => Err(Error::UnsupportedVersion {
                path: path.to_owned(),
                version: origin.version,
            }),
        }
    }

    /// The latest finished backup of a cluster. `None` if there is none. Files that cannot be
    /// decrypted or read do not count, because anyone may have written them.
    ///
    /// # Errors
    /// If the storage fails.
    pub(crate) async fn latest(
        repository: &Repository,
        cluster: &str,
    ) -> Result<Option<Manifest>, Error> {
        Manifest::latest_where(repository, cluster, |_| true).await
    }

    /// As [`Manifest::latest`], among the backups that are wanted.
    pub(crate) async fn latest_where(
        repository: &Repository,
        cluster: &str,
        is_wanted: impl Fn(&Manifest) -> bool,
    ) -> Result<Option<Manifest>, Error> {
        let all = list_manifests(repository, COMPLETE).await?;
        for saved in all.iter().rev().filter(|saved| saved.cluster == cluster) {
            match Manifest::load(repository, &saved.path).await {
                Ok(manifest) if is_wanted(&manifest) => return Ok(Some(manifest)),
                Ok(_) | Err(Error::Damaged { .. }) => {}
                Err(error) if error.is_not_permitted() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// The unfinished backup of a cluster with this number. `None` if there is none that can be
    /// read.
    pub(crate) async fn unfinished(
        repository: &Repository,
        cluster: &str,
        number: u64,
    ) -> Result<Option<Manifest>, Error> {
        let all = list_manifests(repository, UNFINISHED).await?;
        let is_meant = |saved: &&ManifestFile| saved.cluster == cluster && saved.number == number;
        for saved in all.iter().rev().filter(is_meant) {
            if let Ok(manifest) = Manifest::load(repository, &saved.path).await {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }
}

/// All finished backups at one place.
#[derive(Debug, Default)]
pub struct BackupCatalog {
    /// The backups of one cluster after the other, the oldest first.
    pub all: Vec<Manifest>,
    /// The paths of files that look like manifests and are none. Either they are damaged, and their
    /// backups cannot be restored, or others have written them.
    pub damaged: Vec<String>,
}

impl BackupCatalog {
    /// Reads the manifests of all finished backups.
    ///
    /// # Errors
    /// If the storage fails, or if a later version has made one that this version cannot read.
    pub async fn load(repository: &Repository) -> Result<BackupCatalog, Error> {
        let mut backups = BackupCatalog::default();
        for saved in list_manifests(repository, COMPLETE).await? {
            match Manifest::load(repository, &saved.path).await {
                Ok(manifest) => backups.all.push(manifest),
                Err(Error::Damaged { path }) => backups.damaged.push(path),
                Err(error) => return Err(error),
            }
        }
        Ok(backups)
    }

    /// The latest backup of each cluster that began at this time or earlier, by the clock of the
    /// machine that made it. `None` for the latest ones by their numbers.
    #[must_use]
    pub fn latest(&self, at_ms: Option<u64>) -> Vec<&Manifest> {
        let in_time = |backup: &&Manifest| at_ms.is_none_or(|at| backup.started_ms <= at);
        let mut latest: BTreeMap<&str, &Manifest> = BTreeMap::new();
        for backup in self.all.iter().filter(in_time) {
            let before = latest.get(&*backup.cluster);
            let is_later = before.is_none_or(|before| before.started_ms <= backup.started_ms);
            if at_ms.is_none() || is_later {
                latest.insert(&backup.cluster, backup);
            }
        }
        latest.into_values().collect()
    }

    /// The latest backup of a cluster that has this bucket.
    #[must_use]
    pub fn latest_with(&self, cluster: &str, bucket: &str) -> Option<&Manifest> {
        let mut all = self.all.iter();
        all.rfind(|backup| backup.cluster == cluster && backup.has_bucket(bucket))
    }
}

/// A file with the name of a manifest. Its name proves nothing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ManifestFile {
    pub(crate) cluster: String,
    pub(crate) number: u64,
    /// The last part of its path, which also begins the names of the backup's data folders.
    pub(crate) name: String,
    pub(crate) path: String,
}

/// The files with names of manifests in a folder, the oldest backup of each cluster first.
pub(crate) async fn list_manifests(
    repository: &Repository,
    folder: &str,
) -> Result<Vec<ManifestFile>, Error> {
    let objects = repository.list(folder).await?.into_iter();
    let saved = |object: object_store::ObjectMeta| {
        let path = object.location.to_string();
        let mut parts = path.rsplit('/');
        let (name, cluster) = (parts.next()?.to_owned(), parts.next()?.to_owned());
        Some(ManifestFile {
            cluster,
            number: name.split_once('-')?.0.parse().ok()?,
            name,
            path,
        })
    };
    let mut all: Vec<ManifestFile> = objects.filter_map(saved).collect();
    all.sort();
    Ok(all)
}

/// Encodes a part of a backup. Structures are maps with the names of their fields, so that later
/// versions can add fields.
pub(crate) fn encode(part: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(part).expect("it can be encoded")
}

/// A time as a part of the name of a file, such as `2030-01-31T12-00-00.000Z`. Not every file
/// system allows colons.
fn time_name(ms: u64) -> String {
    timestamp_text(ms).replace(':', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_runs(sizes: &[u64]) -> Manifest {
        let run = |bytes: &u64| Run {
            files: vec![FileInfo {
                path: String::new(),
                salt: Salt::default(),
                bytes: *bytes,
                keys_at: 0,
                buckets: Vec::new(),
            }],
        };
        let mut manifest = Manifest::new(String::new(), 1, 256, 1, Vec::new());
        manifest.runs = sizes.iter().map(run).collect();
        manifest
    }

    #[test]
    fn small_runs_are_replaced_by_one() {
        let kept = |sizes: &[u64]| with_runs(sizes).kept_runs().len();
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
        // Many small changes never need many runs, and are uploaded only a few times each.
        let (mut sizes, mut uploaded, mut most) = (vec![100_000], 0, 0);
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
