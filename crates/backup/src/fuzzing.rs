//! A backup with one replaceable part, for the fuzz target `backups` in `tests/fuzz`.
//!
//! The key, the salts and the times are fixed, so that a failing input fails again.

use std::hint::black_box;
use std::sync::Arc;

use object_store::memory::InMemory;

use crate::file::{Block, Entry, KEYS_BLOCK};
use crate::key::{SALT_BYTES, Salt};
use crate::manifest::{COMPLETE, DATA, FileInfo, Run, encode};
use crate::parts::split_crdt;
use crate::{
    BackupCatalog, BackupPayload, BucketManifest, Error, HistoryId, Key, Manifest, Progress,
    PruneOptions, Repository, prune, verify,
};

const BUCKET: &str = "carts";
const CLUSTER: &str = "cluster";
const SALT: Salt = [1; SALT_BYTES];

/// The part of a [`SampleBackup`] that a fuzzer replaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// The manifest, as stored.
    ManifestFile,
    /// The newer data file, as stored.
    DataFile,
    /// The plaintext of the manifest.
    Manifest,
    /// The plaintext of the key index in the newer data file.
    KeyIndex,
    /// The plaintext of the values in the newer data file.
    Values,
}

/// An incremental backup with two runs of one file each. The newer run deletes the first key, and
/// replaces all others.
pub struct SampleBackup {
    payloads: Vec<BackupPayload>,
    older: DataFile,
    newer: DataFile,
}

/// A data file with one block of values.
#[derive(Clone)]
struct DataFile {
    path: String,
    block: Block,
    sealed_values: Vec<u8>,
    sealed_index: Vec<u8>,
}

impl DataFile {
    fn new(path: String, entries: Vec<Entry>, values: &[u8]) -> DataFile {
        let cipher = Key::FUZZING.cipher(&path, &SALT);
        let sealed_values = cipher.seal(0, values);
        let block = Block {
            bucket: BUCKET.to_owned(),
            at: 0,
            bytes: sealed_values.len() as u64,
            entries,
        };
        DataFile {
            path,
            sealed_index: cipher.seal(KEYS_BLOCK, &encode(&[&block])),
            sealed_values,
            block,
        }
    }

    fn content(&self) -> Vec<u8> {
        [&self.sealed_values[..], &self.sealed_index].concat()
    }

    fn run(&self) -> Run {
        let info = FileInfo {
            path: self.path.clone(),
            salt: SALT,
            bytes: (self.sealed_values.len() + self.sealed_index.len()) as u64,
            keys_at: self.sealed_values.len() as u64,
            buckets: vec![BUCKET.to_owned()],
        };
        Run {
            files: vec![info],
            started_ms: 0,
        }
    }
}

impl SampleBackup {
    /// Creates a backup with one key per payload, of which there must be at least two.
    #[must_use]
    pub fn new(mut payloads: Vec<BackupPayload>) -> SampleBackup {
        let folder = format!("{}/{CLUSTER}", empty_repository().path(DATA));
        let mut entries: Vec<Entry> = (0..payloads.len())
            .map(|number| Entry {
                partition: number as u16,
                key: format!("key-{number}"),
                version: 1 << 40,
                is_deleted: false,
            })
            .collect();
        let older = DataFile::new(format!("{folder}/1"), entries.clone(), &encode(&payloads));
        entries[0].is_deleted = true;
        payloads.remove(0);
        let newer = DataFile::new(format!("{folder}/2"), entries, &encode(&payloads));
        SampleBackup {
            payloads,
            older,
            newer,
        }
    }

    /// Returns the valid bytes of a part.
    #[must_use]
    pub fn original(&self, part: Part) -> Vec<u8> {
        let manifest = self.manifest(&self.newer);
        match part {
            Part::ManifestFile => {
                let path = manifest.path(&empty_repository(), COMPLETE);
                let cipher = Key::FUZZING.cipher(&path, &SALT);
                [&SALT[..], &cipher.seal(0, &encode(&manifest))].concat()
            }
            Part::DataFile => self.newer.content(),
            Part::Manifest => encode(&manifest),
            Part::KeyIndex => encode(&[&self.newer.block]),
            Part::Values => encode(&self.payloads),
        }
    }

    /// Replaces a part, and reads the backup. Returns whether it still has the original values.
    ///
    /// # Panics
    /// If a change to a stored file goes unnoticed, or if a verified backup cannot be read.
    pub async fn check(&self, part: Part, bytes: &[u8]) -> bool {
        let repository = self
            .store(part, bytes)
            .await
            .expect("the store is in memory");
        let Ok(Some(payloads)) = read_backup(&repository, part).await else {
            return false;
        };
        let is_original = payloads == self.payloads;
        if matches!(part, Part::ManifestFile | Part::DataFile) {
            assert!(is_original, "undetected damage");
        }
        is_original
    }

    fn manifest(&self, newer: &DataFile) -> Manifest {
        let history = HistoryId::first(CLUSTER.to_owned());
        let mut manifest = Manifest::new(history, 2, 256, 1 << 40, Vec::new());
        manifest.runs = vec![self.older.run(), newer.run()];
        for name in [BUCKET, "empty"] {
            manifest.buckets.push(BucketManifest {
                name: name.to_owned(),
                properties: Some(vec![("n".to_owned(), "3".to_owned())]),
                generation: 1,
                keys: 1 << 40,
                home: Some("eu".to_owned()),
                defaults: Vec::new(),
            });
        }
        manifest
    }

    async fn store(&self, part: Part, bytes: &[u8]) -> Result<Repository, Error> {
        let mut newer = self.newer.clone();
        if part == Part::Values {
            newer = DataFile::new(newer.path, newer.block.entries, bytes);
        } else if part == Part::KeyIndex {
            let cipher = Key::FUZZING.cipher(&newer.path, &SALT);
            newer.sealed_index = cipher.seal(KEYS_BLOCK, bytes);
        }
        let content = match part {
            Part::DataFile => bytes.to_vec(),
            _ => newer.content(),
        };
        let repository = empty_repository();
        let older = &self.older;
        repository.put(&older.path, older.content()).await?;
        repository.put(&newer.path, content).await?;

        let manifest = self.manifest(&newer);
        let path = manifest.path(&repository, COMPLETE);
        match part {
            Part::ManifestFile => repository.put(&path, bytes.to_vec()).await?,
            Part::Manifest => repository.put_sealed(&path, bytes).await?,
            _ => repository.put_sealed(&path, &encode(&manifest)).await?,
        }
        Ok(repository)
    }
}

fn empty_repository() -> Repository {
    Repository::new(Arc::new(InMemory::new()), Key::FUZZING)
}

/// Lists, verifies, reads and prunes the backup. Returns its values, or `None` if it is damaged.
async fn read_backup(
    repository: &Repository,
    replaced: Part,
) -> Result<Option<Vec<BackupPayload>>, Error> {
    let catalog = BackupCatalog::load(repository).await?;
    let Some(manifest) = catalog.all.last() else {
        return Ok(None);
    };
    let report = verify(repository, &catalog.all, &Progress::default()).await?;

    let mut reader = manifest.merge_reader(repository, true);
    let mut payloads = Vec::new();
    while let Some(record) = reader.next(|_| true).await? {
        if let Some(BackupPayload::Crdt(crdt)) = &record.content {
            black_box(split_crdt(&crdt.value));
        }
        payloads.extend(record.content);
    }

    if replaced == Part::Manifest {
        black_box((manifest.keys(), manifest.reusable_runs(0)));
        let policy = "1d".parse().expect("a valid policy");
        prune(repository, &policy, PruneOptions::default()).await?;
    } else if report.damage.is_empty() {
        // This holds only for a valid manifest, because `verify` reads each path once.
        assert!(reader.damaged.is_empty(), "verified, but unreadable");
    }
    Ok(report.damage.is_empty().then_some(payloads))
}
