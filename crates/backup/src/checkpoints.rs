//! Checkpoints: the manifests of a running or interrupted backup.
//!
//! Each checkpoint is a new file, because a write-protected bucket rejects overwrites. The first
//! has the backup's name, and later ones add a sequence number, as in `BACKUP_1`. The first stays
//! until the backup is complete, because versions before 0.4 prune its data files without it.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::lineage::HistoryId;
use crate::manifest::{Manifest, UNFINISHED, list_manifests};
use crate::repository::{Repository, damaged};

/// The checkpoint files of one backup. Their contents have not been authenticated.
#[derive(Debug)]
pub(crate) struct Checkpoints {
    pub(crate) history: HistoryId,
    pub(crate) number: u64,
    /// The backup's name, which is also the prefix of its data folder names.
    pub(crate) name: String,
    /// The paths, by sequence number.
    pub(crate) paths: BTreeMap<u32, String>,
}

impl Checkpoints {
    /// Lists the backups that have checkpoints, sorted by history and number.
    pub(crate) async fn list(repository: &Repository) -> Result<Vec<Checkpoints>, Error> {
        let mut backups = BTreeMap::new();
        for file in list_manifests(repository, UNFINISHED).await? {
            let (name, sequence) = split_name(&file.name);
            let checkpoints = backups
                .entry((file.history.clone(), file.number, name.to_owned()))
                .or_insert_with(|| Checkpoints {
                    history: file.history,
                    number: file.number,
                    name: name.to_owned(),
                    paths: BTreeMap::new(),
                });
            checkpoints.paths.insert(sequence, file.path);
        }
        Ok(backups.into_values().collect())
    }

    /// Reads the latest checkpoint that is intact. A running backup may have deleted the latest
    /// listed one.
    ///
    /// # Errors
    /// As [`Manifest::load`].
    pub(crate) async fn load_latest(&self, repository: &Repository) -> Result<Manifest, Error> {
        for path in self.paths.values().rev() {
            match Manifest::load(repository, path).await {
                Err(Error::Damaged { .. }) => {}
                loaded => return loaded,
            }
        }
        Err(damaged(&self.name))
    }
}

/// Adds a checkpoint, and deletes the previous one if the storage allows it.
pub(crate) async fn save(repository: &Repository, manifest: &mut Manifest) -> Result<(), Error> {
    let first = manifest.path(repository, UNFINISHED);
    let Some((sequence, previous)) = existing_paths(repository, &first).await?.pop_last() else {
        return manifest.save_at(repository, &first).await;
    };
    let path = format!("{first}_{}", u64::from(sequence) + 1);
    manifest.save_at(repository, &path).await?;
    if previous != first {
        repository.delete_leftovers([&previous]).await;
    }
    Ok(())
}

/// Deletes the checkpoints of a complete backup if the storage allows it. Otherwise, a later prune
/// does.
pub(crate) async fn delete(repository: &Repository, manifest: &Manifest) {
    let first = manifest.path(repository, UNFINISHED);
    if let Ok(paths) = existing_paths(repository, &first).await {
        repository.delete_leftovers(paths.values()).await;
    }
}

/// Returns the paths of the backup whose first checkpoint is at `first`, by sequence number.
async fn existing_paths(
    repository: &Repository,
    first: &str,
) -> Result<BTreeMap<u32, String>, Error> {
    let mut paths = BTreeMap::new();
    for file in list_manifests(repository, UNFINISHED).await? {
        let (base, sequence) = split_name(&file.path);
        if base == first {
            paths.insert(sequence, file.path);
        }
    }
    Ok(paths)
}

/// Splits the sequence number off a checkpoint's name or path. That of the first checkpoint is 0.
fn split_name(name: &str) -> (&str, u32) {
    name.rsplit_once('_')
        .and_then(|(base, sequence)| Some((base, sequence.parse().ok()?)))
        .unwrap_or((name, 0))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;

    use super::*;
    use crate::key::Key;

    #[tokio::test]
    async fn the_first_and_the_latest_checkpoint_are_kept() {
        let repository = Repository::new(Arc::new(InMemory::new()), Key::generate());
        let history = HistoryId::first("c".to_owned());
        let mut manifest = Manifest::new(history, 1, 256, 1, Vec::new());
        for uploaded in 0..=10 {
            manifest.uploaded = uploaded;
            save(&repository, &mut manifest).await.unwrap();
        }
        let listed = Checkpoints::list(&repository).await.unwrap().remove(0);
        assert_eq!(listed.paths.keys().collect::<Vec<_>>(), [&0, &10]);
        assert_eq!(listed.load_latest(&repository).await.unwrap().uploaded, 10);

        // A reader whose listing is stale still finds the backup.
        save(&repository, &mut manifest).await.unwrap();
        assert_eq!(listed.load_latest(&repository).await.unwrap().uploaded, 0);

        delete(&repository, &manifest).await;
        assert!(Checkpoints::list(&repository).await.unwrap().is_empty());
    }
}
