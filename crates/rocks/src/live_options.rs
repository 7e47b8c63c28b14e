//! Changes RocksDB options while the database is open, without risking its files.
//!
//! After a failed MANIFEST write, RocksDB protects the new files from deletion, because the record
//! that names them may have reached the disk. A bug lifts this protection whenever an option is
//! set. So no other module may call `set_options_cf`.
//!
//! File deletions are disabled during the call, and the check for failed writes is repeated
//! afterwards, because the call waits for MANIFEST writes in flight, which can fail. If one has,
//! obsolete files stay until the database is reopened. The second check misses a failure from which
//! RocksDB has already resumed, but RocksDB sleeps for a second before it resumes.
//!
//! Never setting options is no alternative, because the bindings have no other way to start the
//! garbage collection of blob files. A patch would need a fork of `librocksdb-sys`.
//!
//! # The RocksDB bug
//!
//! The bug exists in RocksDB 11.8.1, and has not been reported yet. `DB::SetOptions` clears the
//! file quarantine after a failed MANIFEST write. RocksDB then deletes files that the MANIFEST
//! references, and the database no longer opens.
//!
//! **Cause.** After a failed write, `VersionSet::ProcessManifestWrites` in `db/version_set.cc:6104`
//! stores the error in `io_status_`, and quarantines the edit's new files. The next successful
//! write, which goes to a new MANIFEST, resets both:
//!
//! ```text
//! } else if (!io_status_.ok()) {
//!   io_status_ = io_s;
//!   if (error_handler_) {
//!     error_handler_->ClearFilesToQuarantine();
//!   }
//! }
//! ```
//!
//! `DBImpl::SetOptions` passes a dummy edit (`MarkNoManifestWriteDummy`) through the same function,
//! even if the database has stopped. That edit sets `skip_manifest_write`, so `io_s` stays OK and
//! this branch runs, although `CURRENT` still names the old MANIFEST. The quarantined files are in
//! no `Version`, so the next full scan in `FindObsoleteFiles` deletes them. Such a scan follows
//! every failed background job, and runs at close.
//!
//! **Steps to reproduce.**
//!
//! 1. Put a key, and flush. Fail the sync of the MANIFEST record that adds the new table, with
//!    `EIO`.
//! 2. Call `SetOptions` with any mutable option. It returns OK.
//! 3. Close the database, and open it again.
//!
//! The open fails with `Corruption`, and "No such file or directory" for the new table. Without
//! step 2, it succeeds. With several column families, a flush writes two records, and `ENOSPC`
//! between them has the same effect.
//!
//! **Suggested fix.** Take that branch only if `!skip_manifest_write`. `SetOptions` then needs a
//! change too, because it asserts that its own status is an error whenever `io_status()` is one.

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
