//! Changes RocksDB options while the database is open, without risking its files (decision 66).
//!
//! After a failed MANIFEST write, RocksDB protects the new files from deletion, because the record
//! that names them may have reached the disk. A bug lifts this protection whenever an option is
//! set. So no other module may call `set_options_cf`.

use rocksdb::{ColumnFamily, DB, Error, ErrorKind};

use crate::health::check_health;

/// Sets an option of a column family. This also works on a full disk.
///
/// # Errors
/// If RocksDB has stopped after a failed write, or rejects the option. File deletions may then stay
/// disabled, so the caller must stop using the database.
pub(crate) fn set_option(
    db: &DB,
    family: &ColumnFamily,
    name: &str,
    value: &str,
) -> Result<(), Error> {
    // Leave deletions enabled if the database has already failed, so that RocksDB can delete the
    // tables and complete blob files of a compaction that has filled the disk.
    check_health(db)?;
    db.disable_file_deletions()?;
    // RocksDB applies the option before it writes the OPTIONS file, which nothing reads.
    match db.set_options_cf(family, &[(name, value)]) {
        Err(error) if error.kind() == ErrorKind::IOError => {
            tracing::warn!(%error, option = name, "failed to save a RocksDB option");
        }
        result => result?,
    }
    check_health(db)?;
    db.enable_file_deletions()
}
