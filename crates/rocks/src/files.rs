//! The names and expected sizes of RocksDB's files.

use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_storage::Family;
use rocksdb::{ColumnFamily, DB};

use crate::column;
use crate::space::numeric_property;

/// A file in the database directory that is not RocksDB's (see `integrity::last_run`).
pub(crate) const LAST_RUN: &str = "LAST_RUN";
/// The only other such file (see `corrupt_files`).
pub(crate) const CORRUPT_FILES: &str = "CORRUPT_FILES";

/// The combined size of a blob file's header and footer, in bytes.
pub(crate) const BLOB_FILE_OVERHEAD: u64 = 62;

/// A table or blob file that the MANIFEST references.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct DataFile {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

impl DataFile {
    /// Describes the damage if the file is missing or has the wrong size.
    pub(crate) fn damage(&self) -> io::Result<Option<String>> {
        let path = self.path.display();
        match self.path.metadata() {
            Ok(found) if found.len() == self.bytes => Ok(None),
            Ok(found) => Ok(Some(format!(
                "{path} has {} bytes, expected {}",
                found.len(),
                self.bytes
            ))),
            Err(error) if is_missing(&error) => Ok(Some(format!("{path} is missing"))),
            Err(error) => Err(error),
        }
    }
}

/// Lists the live table and blob files. RocksDB itself checks them only at their first read.
pub(crate) fn data_files(db: &DB) -> io::Result<Vec<DataFile>> {
    let mut files = Vec::new();
    for table in db.live_files().map_err(io::Error::other)? {
        files.push(DataFile {
            path: db.path().join(table.name.trim_start_matches('/')),
            bytes: table.size as u64,
        });
    }
    for family in Family::ALL {
        let family = column(db, family);
        if numeric_property(db, family, "rocksdb.num-blob-files") == 0 {
            continue;
        }
        for line in sstables_listing(db, family)?.lines() {
            if let Some(file_number) = number_after(line, "blob_file_number: ")
                && let Some(blob_bytes) = number_after(line, "total_blob_bytes: ")
            {
                files.push(DataFile {
                    path: db.path().join(format!("{file_number:06}.blob")),
                    bytes: blob_bytes + BLOB_FILE_OVERHEAD,
                });
            }
        }
    }
    Ok(files)
}

/// Returns the highest sequence number in any table. Compactions into the last level can lower it.
pub(crate) fn flushed_sequence(db: &DB) -> io::Result<u64> {
    let mut highest = 0;
    for family in Family::ALL {
        for line in sstables_listing(db, column(db, family))?.lines() {
            // A table's line starts with `NUMBER:BYTES[LOWEST .. HIGHEST]`.
            highest = highest.max(number_after(line, " .. ").unwrap_or(0));
        }
    }
    Ok(highest)
}

/// Returns RocksDB's text listing of a column family's files. The C API exposes blob files and
/// sequence numbers in no other form.
fn sstables_listing(db: &DB, family: &ColumnFamily) -> io::Result<String> {
    db.property_value_cf(family, "rocksdb.sstables")
        .map(Option::unwrap_or_default)
        .map_err(io::Error::other)
}

/// Parses the number that follows `label`.
fn number_after(line: &str, label: &str) -> Option<u64> {
    line.split_once(label)?
        .1
        .split([' ', ']'])
        .next()?
        .parse()
        .ok()
}

/// Returns the path of the MANIFEST that the CURRENT file names, or `None` if it names none.
pub(crate) fn current_manifest(dir: &Path) -> io::Result<Option<PathBuf>> {
    let current = fs::read(dir.join("CURRENT"))?;
    let file_number = number_after(String::from_utf8_lossy(&current).trim_end(), "MANIFEST-");
    Ok(file_number.map(|number| dir.join(format!("MANIFEST-{number:06}"))))
}

/// Whether recovery still needs this WAL file, because a family has not flushed its contents.
pub(crate) fn is_wal_needed(db: &DB, wal: &Path) -> bool {
    let meta = column(db, Family::Meta);
    file_number(wal) >= Some(numeric_property(db, meta, "rocksdb.min-log-number-to-keep"))
}

/// Lists the numbered files with this extension, oldest first.
pub(crate) fn list(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let file = entry?.path();
        if has_extension(&file, extension) && file_number(&file).is_some() {
            found.push(file);
        }
    }
    found.sort_by_key(|file| file_number(file));
    Ok(found)
}

pub(crate) fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|found| found == extension)
}

pub(crate) fn file_number(file: &Path) -> Option<u64> {
    file.file_stem()?.to_str()?.parse().ok()
}

pub(crate) fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}
