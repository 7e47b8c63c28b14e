//! Manual compactions, after range deletes and for column families with too many small tables.
//!
//! A range delete writes one *range tombstone*. Once it is flushed, RocksDB adds the covered bytes
//! to its file's size, and compacts the levels that exceed their limits. That suffices for a large
//! column family. However, each level may retain several hundred megabytes, and blob files are not
//! counted, so a family is compacted manually if these leftovers could be a large part of it.

use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use quorate_storage::{DiskSpace, Family};
use rocksdb::{BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, Error, FlushOptions};

use crate::column;
use crate::file_limit::FileLimit;
use crate::flush::{compact_family, flush_memtables};
use crate::space::{has_space_to_compact, numeric_property};

/// The flush waits for this many calls of `start_due_compactions` after the last range delete, so
/// that all ranges of a bucket share one compaction. A node makes one call per second.
const DEBOUNCE_CALLS: u8 = 3;
/// The calls of `start_due_compactions` between the end of a merge of small tables and the next
/// one. The C API does not report a failed merge, which would otherwise be repeated every second.
const CALLS_BETWEEN_MERGES: u8 = 60;
/// A column family whose tables take up to this size gets a manual compaction. This is four times
/// the deleted data that RocksDB may leave behind: two full levels, or 512 MiB.
const TABLE_BYTES_MAX: u64 = 2 << 30;
/// A column family above `TABLE_BYTES_MAX` is still compacted manually if its blob files are this
/// many times larger than its tables.
const BLOB_RATIO_MIN: u64 = 8;

/// Where a column family may have uncompacted range tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TombstoneLocation {
    Memtable {
        calls_left: u8,
    },
    Files,
    /// A compaction has already been started for all of the family's range tombstones.
    Nowhere,
}

/// Schedules manual compactions. Dropping it may cancel all background work of the database.
#[derive(Debug)]
pub(crate) struct Compactor {
    db: Arc<DB>,
    file_limit: FileLimit,
    places: [TombstoneLocation; Family::ALL.len()],
    calls_until_merge: u8,
    /// The thread's errors are ignored, because the next write reports them.
    thread: Option<JoinHandle<Result<(), Error>>>,
}

impl Compactor {
    pub(crate) fn new(db: Arc<DB>, file_limit: FileLimit) -> Self {
        Compactor {
            db,
            file_limit,
            // The previous process may have exited before it compacted its range tombstones.
            places: [TombstoneLocation::Files; Family::ALL.len()],
            calls_until_merge: 0,
            thread: None,
        }
    }

    /// Records that a range delete was written, and restarts the family's debounce timer.
    pub(crate) fn record_range_delete(&mut self, family: Family) {
        let calls_left = DEBOUNCE_CALLS;
        self.places[family as usize] = TombstoneLocation::Memtable { calls_left };
    }

    /// Starts the flush and the compactions that are due, unless earlier ones are still running.
    pub(crate) fn start_due_compactions(&mut self, disk: DiskSpace) {
        for location in &mut self.places {
            if let TombstoneLocation::Memtable { calls_left } = location {
                *calls_left = calls_left.saturating_sub(1);
            }
        }
        if self.is_running() {
            return;
        }
        self.calls_until_merge = self.calls_until_merge.saturating_sub(1);
        let may_merge = self.calls_until_merge == 0;
        let mut places = self.places;
        let mut needs_flush = false;
        let mut families = Vec::new();
        for (family, location) in Family::ALL.into_iter().zip(&mut places) {
            if *location == (TombstoneLocation::Memtable { calls_left: 0 }) {
                *location = TombstoneLocation::Files;
                needs_flush = true;
            }
            if *location == TombstoneLocation::Files && should_compact(&self.db, family, disk) {
                *location = TombstoneLocation::Nowhere;
                families.push(family);
            } else if may_merge
                && self
                    .file_limit
                    .has_too_many_tables(&self.db, column(&self.db, family))
                && has_space_to_compact(&self.db, family, disk)
            {
                self.calls_until_merge = CALLS_BETWEEN_MERGES;
                families.push(family);
            }
        }
        if !needs_flush && families.is_empty() {
            return;
        }
        let db = Arc::clone(&self.db);
        let file_limit = self.file_limit;
        let spawned = Builder::new()
            .name("compactor".to_owned())
            .spawn(move || flush_and_compact(&db, needs_flush, &families, file_limit));
        // If no thread can be started, a later call tries again.
        if let Ok(thread) = spawned {
            self.places = places;
            self.thread = Some(thread);
        }
    }

    fn is_running(&self) -> bool {
        self.thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
    }
}

impl Drop for Compactor {
    fn drop(&mut self) {
        if self.is_running() {
            self.db.cancel_all_background_work(false);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Whether compacting a family's range tombstones may be worth the cost, and the disk has room.
fn should_compact(db: &DB, family: Family, disk: DiskSpace) -> bool {
    let table_bytes = numeric_property(db, column(db, family), "rocksdb.live-sst-files-size");
    let blob_bytes = numeric_property(db, column(db, family), "rocksdb.live-blob-file-size");
    table_bytes <= TABLE_BYTES_MAX.max(blob_bytes / BLOB_RATIO_MIN)
        && has_space_to_compact(db, family, disk)
}

fn flush_and_compact(
    db: &DB,
    needs_flush: bool,
    families: &[Family],
    file_limit: FileLimit,
) -> Result<(), Error> {
    // Flush all families, because the WAL also contains the deleted values and is retained until
    // all of them are flushed.
    if needs_flush {
        flush_memtables(db, &FlushOptions::default())?;
    }
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    // Rewrite the last level too, because RocksDB may have moved files there without compacting
    // them.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    for &family in families {
        let handle = column(db, family);
        if file_limit.has_too_many_tables(db, handle) || has_range_tombstones(db, handle) {
            compact_family(db, family, &options)?;
        }
    }
    Ok(())
}

fn has_range_tombstones(db: &DB, family: &ColumnFamily) -> bool {
    let totals = db
        .property_value_cf(family, "rocksdb.aggregated-table-properties")
        .ok()
        .flatten()
        .unwrap_or_default();
    let count = totals.split_once("# range deletions=");
    count.is_some_and(|(_, count)| !count.starts_with('0'))
}
