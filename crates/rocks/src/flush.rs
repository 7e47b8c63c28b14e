//! Memtable flushes, after which recovery no longer needs the existing WAL files.

use quorate_storage::Family;
use rocksdb::{DB, Error, FlushOptions};

use crate::column;
use crate::files::{self, is_wal_needed};
use crate::space::numeric_property;

/// Starts a new WAL file, flushes all memtables, and waits for the flush.
pub(crate) fn flush_all(db: &DB) -> Result<(), Error> {
    // Write a dummy delete, because RocksDB starts a new WAL file only if a memtable has an entry.
    db.delete_cf(column(db, Family::Meta), b"")?;
    flush_memtables(db)
}

/// Flushes all memtables without waiting for compactions, and stops all background work.
pub(crate) fn flush_and_stop(db: &DB) -> Result<(), Error> {
    for family in Family::ALL {
        let family = column(db, family);
        // Disable automatic compactions if they have a backlog. Otherwise, RocksDB could delay the
        // manual flush to avoid a write stall.
        if numeric_property(db, family, "rocksdb.estimate-pending-compaction-bytes") > 0 {
            db.set_options_cf(family, &[("disable_auto_compactions", "true")])?;
        }
    }
    flush_memtables(db)?;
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

fn flush_memtables(db: &DB) -> Result<(), Error> {
    let families = Family::ALL.map(|family| column(db, family));
    db.flush_cfs_opt(&families, &FlushOptions::default())
}
