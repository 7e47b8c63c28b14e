//! Keeps the number of files proportional to the amount of data.
//!
//! RocksDB merges only tables whose key ranges overlap. With ascending keys, such as expiry times,
//! every flush therefore leaves a table, however small. Every flush of a large value also leaves a
//! blob file. Above the limit, `compactor` merges a family's tables, and `space` its blob files.

use quorate_storage::disk::DatabaseOptions;
use rocksdb::{ColumnFamily, DB};

use crate::space::numeric_property;

/// The number of files that a column family may have regardless of its size.
const SMALL_FILES_MAX: u64 = 16;
/// Further files must average this fraction of the size that compactions write. A merge rewrites
/// the whole family, so a higher fraction costs more per flush. Near 1, merges would never end.
const FILE_SIZE_DIVISOR: u64 = 16;
/// RocksDB's default number of levels.
const LEVELS: u32 = 7;

/// The number of files that a column family may have for its size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FileLimit {
    bytes_per_file: u64,
}

impl FileLimit {
    pub(crate) fn new(options: &DatabaseOptions) -> Self {
        Self {
            bytes_per_file: (options.file_bytes as u64 / FILE_SIZE_DIVISOR).max(1),
        }
    }

    pub(crate) fn has_too_many_tables(self, db: &DB, family: &ColumnFamily) -> bool {
        let bytes = numeric_property(db, family, "rocksdb.live-sst-files-size");
        table_count(db, family) > self.files_max(bytes)
    }

    /// Returns the most blob files that a family should have. A garbage collection writes one per
    /// table, so it can always get below half of this number.
    pub(crate) fn blob_files_max(self, db: &DB, family: &ColumnFamily) -> u64 {
        let bytes = numeric_property(db, family, "rocksdb.live-blob-file-size");
        2 * (self.files_max(bytes) + table_count(db, family))
    }

    fn files_max(self, bytes: u64) -> u64 {
        SMALL_FILES_MAX + bytes / self.bytes_per_file
    }
}

fn table_count(db: &DB, family: &ColumnFamily) -> u64 {
    (0..LEVELS)
        .map(|level| numeric_property(db, family, &format!("rocksdb.num-files-at-level{level}")))
        .sum()
}
