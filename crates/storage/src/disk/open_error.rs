//! The reasons why a data directory is rejected.

use std::io;
use std::path::PathBuf;

/// Why a data directory was not opened. Each variant says whether anything in the directory was
/// changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the directory, or this process has already opened it. Nothing was
    /// changed.
    #[error(
        "data directory {} is in use by {}; stop that process or use a different directory",
        dir.display(),
        pid.map_or("another process".to_owned(), |pid| format!("process {pid}"))
    )]
    InUse {
        /// The directory.
        dir: PathBuf,
        /// The process that uses it, if known.
        pid: Option<u32>,
    },
    /// The directory's feature level is newer than this version supports. Nothing was changed.
    #[error(
        "data directory {} has feature level {found}, but this version supports up to {newest}; \
         install version {since} or later",
        dir.display()
    )]
    FeatureLevel {
        /// The directory.
        dir: PathBuf,
        /// The directory's feature level.
        found: u32,
        /// The highest feature level that this version supports.
        newest: u32,
        /// The first version that supports the directory's feature level.
        since: String,
    },
    /// The directory's format differs from this build's. Nothing was changed.
    #[error(
        "incompatible data directory {} ({found}, expected format {format}); migrate to a new \
         cluster with `quorate backup create` or `quorate export` (old binary), then `quorate \
         backup restore` or `quorate import`",
        dir.display()
    )]
    Format {
        /// The directory.
        dir: PathBuf,
        /// The contents of the directory's FORMAT file.
        found: String,
        /// The format of this build.
        format: u32,
    },
    /// The directory contains other files, and no FORMAT file. Nothing was changed.
    #[error(
        "{} is not a Quorate data directory: found {found:?} but no FORMAT file; use a new or \
         empty directory",
        dir.display()
    )]
    ForeignFiles {
        /// The directory.
        dir: PathBuf,
        /// The name of an unexpected entry in the directory.
        found: String,
    },
    /// A file of the directory is missing or corrupt. No data was changed.
    #[error(
        "data directory {} is corrupt: {what}; move it aside, start the node to rebuild it from \
         other replicas, and wait for `quorate status --check`. Keep the damaged directory until \
         then. If no replica is intact, restore a backup into a new cluster",
        dir.display()
    )]
    Corrupt {
        /// The directory.
        dir: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// The operating system reported an error. A directory that did not exist or was empty may now
    /// be partly created, and can be opened again.
    #[error("failed to {doing} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// RocksDB could not open the database. It may have started to recover it.
    #[error("failed to open database in {}: {reason}", path.display())]
    Database {
        /// The directory of the database.
        path: PathBuf,
        /// The error message from RocksDB.
        reason: String,
    },
}
