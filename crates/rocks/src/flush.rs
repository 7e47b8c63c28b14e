//! Memtable flushes, after which recovery no longer needs the existing WAL files.
//!
//! No flush is requested once a write is known to have failed. RocksDB would start a new WAL file
//! even then. If it had just failed to create another one, the next open would take the broken
//! chain of files for a loss. This can still happen if another thread fails between the check and
//! the flush. RocksDB also flushes by itself when it resumes after a full disk.

use quorate_storage::Family;
use rocksdb::{CompactOptions, DB, Error, FlushOptions};

use crate::column;
use crate::files::{self, is_wal_needed};
use crate::health::check_health;
use crate::live_options::set_option;
use crate::space::numeric_property;

/// Starts a new WAL file, flushes all memtables, and waits for the flush.
pub(crate) fn flush_all(db: &DB) -> Result<(), Error> {
    // Write a dummy delete, because RocksDB starts a new WAL file only if a memtable has an entry.
    db.delete_cf(column(db, Family::Meta), b"")?;
    flush_memtables(db, &FlushOptions::default())
}

/// Flushes all memtables without waiting for compactions, and stops all background work.
pub(crate) fn flush_and_stop(db: &DB) -> Result<(), Error> {
    for family in Family::ALL {
        let family = column(db, family);
        // Disable automatic compactions if they have a backlog. Otherwise, RocksDB could delay the
        // manual flush to avoid a write stall.
        if numeric_property(db, family, "rocksdb.estimate-pending-compaction-bytes") > 0 {
            set_option(db, family, "disable_auto_compactions", "true")?;
        }
    }
    flush_memtables(db, &FlushOptions::default())?;
    // Flush again if a closed WAL file is still needed. This happens if another flush of a column
    // family was in progress.
    let mut closed_wals = files::list(db.path(), "log").unwrap_or_default();
    closed_wals.pop();
    if closed_wals.iter().any(|wal| is_wal_needed(db, wal)) {
        flush_all(db)?;
    }
    db.cancel_all_background_work(true);
    Ok(())
}

/// Flushes the memtables of all column families.
pub(crate) fn flush_memtables(db: &DB, options: &FlushOptions) -> Result<(), Error> {
    check_health(db)?;
    let families = Family::ALL.map(|family| column(db, family));
    db.flush_cfs_opt(&families, options)
}

/// Flushes a column family, and compacts all its tables. RocksDB's C API does not report whether
/// the compaction has succeeded.
pub(crate) fn compact_family(
    db: &DB,
    family: Family,
    options: &CompactOptions,
) -> Result<(), Error> {
    check_health(db)?;
    db.compact_range_cf_opt(column(db, family), None::<&[u8]>, None::<&[u8]>, options);
    Ok(())
}
