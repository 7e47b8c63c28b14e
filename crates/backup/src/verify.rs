//! Checks that backups can be restored.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::file::FileReader;
use crate::manifest::{FileInfo, Manifest};
use crate::progress::Progress;
use crate::repository::Repository;

/// A damaged, missing or archived file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptFile {
    /// The file's path in the repository.
    pub file: String,
    /// The buckets that have keys in the file.
    pub buckets: Vec<String>,
}

impl CorruptFile {
    pub(crate) fn new(file: &FileInfo) -> CorruptFile {
        CorruptFile {
            file: file.path.clone(),
            buckets: file.buckets.clone(),
        }
    }
}

/// The result of [`verify`].
#[derive(Clone, Debug, Default)]
pub struct VerifyReport {
    /// The number of files that were read.
    pub files: u64,
    /// The total size of those files, in bytes.
    pub bytes: u64,
    /// The files that are damaged or missing.
    pub damage: Vec<CorruptFile>,
}

impl VerifyReport {
    /// The damaged and missing files of one backup.
    pub fn damaged_files<'a>(
        &'a self,
        backup: &'a Manifest,
    ) -> impl Iterator<Item = &'a CorruptFile> {
        self.damage
            .iter()
            .filter(move |damage| backup.files().any(|file| file.path == damage.file))
    }
}

/// Reads all files of these backups, and checks each block. Files that several backups share are
/// read once.
///
/// # Errors
/// If the storage fails. Damaged files are listed in the report instead.
pub async fn verify(
    repository: &Repository,
    backups: &[Manifest],
    progress: &Progress,
) -> Result<VerifyReport, Error> {
    let files: BTreeMap<&str, &FileInfo> = backups
        .iter()
        .flat_map(Manifest::files)
        .map(|file| (&*file.path, file))
        .collect();
    let mut verified = VerifyReport::default();
    progress.set_keys_expected(files.len() as u64);
    for file in files.into_values() {
        match verify_file(repository, file).await {
            Ok(()) => {}
            Err(Error::Damaged { .. } | Error::Archived { .. }) => {
                verified.damage.push(CorruptFile::new(file))
            }
            Err(error) => return Err(error),
        }
        verified.files += 1;
        verified.bytes += file.bytes;
        progress.advance(1, file.bytes);
    }
    Ok(verified)
}

async fn verify_file(repository: &Repository, file: &FileInfo) -> Result<(), Error> {
    let mut reader = FileReader::open(repository, file).await?;
    for number in 0..reader.blocks.len() {
        let expected = reader.blocks[number]
            .entries
            .iter()
            .filter(|entry| !entry.is_deleted)
            .count();
        if reader.contents(number).await?.len() != expected {
            return Err(crate::repository::damaged(&file.path));
        }
    }
    Ok(())
}
