//! Checks that backups can be restored.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::file::FileReader;
use crate::manifest::{FileInfo, Manifest};
use crate::progress::Progress;
use crate::repository::Repository;

/// A damaged or missing file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptFile {
    /// Its path at the destination.
    pub file: String,
    /// The buckets whose keys it has.
    pub buckets: Vec<String>,
}

impl CorruptFile {
    pub(crate) fn of(file: &FileInfo) -> CorruptFile {
        CorruptFile {
            file: file.path.clone(),
            buckets: file.buckets.clone(),
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct VerifyReport {
    /// The number of files that were read.
    pub files: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// The files that are damaged or missing.
    pub damage: Vec<CorruptFile>,
}

impl VerifyReport {
    /// The damaged and missing files of one backup.
    pub fn damage_of<'a>(&'a self, backup: &'a Manifest) -> impl Iterator<Item = &'a CorruptFile> {
        let files =
            move |damage: &&CorruptFile| backup.files().any(|file| file.path == damage.file);
        self.damage.iter().filter(files)
    }
}

/// Reads all files of these backups, and checks each block. Files that several backups share are
/// read once.
///
/// # Errors
/// If the storage fails. Damaged files are no error.
pub async fn verify(
    repository: &Repository,
    backups: &[Manifest],
    progress: &Progress,
) -> Result<VerifyReport, Error> {
    let files = backups.iter().flat_map(Manifest::files);
    let files: BTreeMap<&str, &FileInfo> = files.map(|file| (&*file.path, file)).collect();
    let mut verified = VerifyReport::default();
    progress.expect(files.len() as u64);
    for file in files.into_values() {
        match read(repository, file).await {
            Ok(()) => {}
            Err(Error::Damaged { .. }) => verified.damage.push(CorruptFile::of(file)),
            Err(error) => return Err(error),
        }
        verified.files += 1;
        verified.bytes += file.bytes;
        progress.advance(1, file.bytes);
    }
    Ok(verified)
}

async fn read(repository: &Repository, file: &FileInfo) -> Result<(), Error> {
    let mut reader = FileReader::open(repository, file).await?;
    for number in 0..reader.blocks.len() {
        let entries = reader.blocks[number].entries.iter();
        let expected = entries.filter(|entry| !entry.is_deleted).count();
        if reader.contents(number).await?.len() != expected {
            return Err(crate::repository::damaged(&file.path));
        }
    }
    Ok(())
}
