//! Finds the backups whose data files are missing or archived, as a lifecycle rule leaves them.

use std::collections::{BTreeSet, HashMap};

use crate::error::Error;
use crate::lineage::HistoryId;
use crate::manifest::{DATA, FileInfo, Manifest};
use crate::repository::Repository;

/// The data files in a repository. Their content has not been [verified](crate::verify()).
#[derive(Debug)]
pub struct Inventory {
    /// The size of each file, by path.
    sizes: HashMap<String, u64>,
}

impl Inventory {
    /// Lists the data files of one history, or of all. Read the manifests first, because a later
    /// backup adds files.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn list(repository: &Repository, history: Option<&HistoryId>) -> Result<Self, Error> {
        let folder = history.map_or(DATA.to_owned(), |history| format!("{DATA}/{history}"));
        let sizes = repository
            .list(&folder)
            .await?
            .into_iter()
            .map(|file| (file.location.to_string(), file.size))
            .collect();
        Ok(Inventory { sizes })
    }

    /// Removes the files that the storage has archived, although it still lists them. It tries only
    /// the oldest file of each backup, which a lifecycle rule archives first.
    ///
    /// # Errors
    /// If the storage fails.
    pub async fn remove_archived(
        &mut self,
        repository: &Repository,
        backups: &[Manifest],
    ) -> Result<(), Error> {
        let oldest: BTreeSet<&String> = backups
            .iter()
            .filter_map(|backup| Some(&backup.files().next()?.path))
            .filter(|path| self.sizes.contains_key(*path))
            .collect();
        for path in oldest {
            match repository.get_range(path, 0..1).await {
                Ok(_) => {}
                Err(Error::Archived { .. } | Error::Damaged { .. }) => _ = self.sizes.remove(path),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether all files of a backup exist, with the expected size.
    #[must_use]
    pub fn has_all_files(&self, backup: &Manifest) -> bool {
        self.first_missing_file(backup).is_none()
    }

    pub(crate) fn first_missing_file<'a>(&self, backup: &'a Manifest) -> Option<&'a FileInfo> {
        backup
            .files()
            .find(|file| self.sizes.get(&file.path) != Some(&file.bytes))
    }
}
