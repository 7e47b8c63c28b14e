//! Flushes and manual compactions after range deletes.
//!
//! A range delete writes one *range tombstone*. Once it is flushed, RocksDB adds the covered bytes
//! to the size of its file, and compacts the levels that exceed their limits. That is enough for a
//! large family. But each level may keep some hundred megabytes, and blob files do not count. So a
//! family gets a manual compaction if these could be a large part of it.

use std::sync::Arc;
use std::thread::{Builder, JoinHandle};

use quorate_storage::{DiskSpace, Family};
use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, FlushOptions};

use crate::column;
use crate::space::{has_space_to_compact, number};

/// The flush waits for this many calls after the last range delete, so that all ranges of a bucket
/// share one compaction. Nodes make one call a second.
const DEBOUNCE_CALLS: u8 = 3;
/// RocksDB may leave two full levels of deleted data, or 512 MiB. A family of up to four times this
/// size gets a manual compaction.
const TABLE_BYTES_MAX: u64 = 2 << 30;
/// A larger family gets one if its blob files are this many times larger than its tables.
const BLOB_RATIO_MIN: u64 = 8;

/// Where the range tombstones of a family may be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TombstoneLocation {
    Memtable {
        calls_left: u8,
    },
    Files,
    /// Their compaction has begun.
    Nowhere,
}

/// The range tombstones of a database. Dropping this may cancel all background work of the
/// database.
#[derive(Debug)]
pub(crate) struct RangeTombstones {
    db: Arc<DB>,
    places: [TombstoneLocation; Family::ALL.len()],
    thread: Option<JoinHandle<()>>,
}

impl RangeTombstones {
    pub(crate) fn new(db: Arc<DB>) -> Self {
        RangeTombstones {
            db,
            // The last process may have ended before its compaction.
            places: [TombstoneLocation::Files; Family::ALL.len()],
            thread: None,
        }
    }

    /// Notes that a range delete was written.
    pub(crate) fn note(&mut self, family: Family) {
        let calls_left = DEBOUNCE_CALLS;
        self.places[family as usize] = TombstoneLocation::Memtable { calls_left };
    }

    /// Starts the flush and the compactions that are due, unless earlier ones are still running.
    pub(crate) fn compact(&mut self, disk: DiskSpace) {
        for place in &mut self.places {
            if let TombstoneLocation::Memtable { calls_left } = place {
                *calls_left = calls_left.saturating_sub(1);
            }
        }
        if self.is_running() {
            return;
        }
        let (mut places, mut flushes, mut families) = (self.places, false, Vec::new());
        for (family, place) in Family::ALL.into_iter().zip(&mut places) {
            if *place == (TombstoneLocation::Memtable { calls_left: 0 }) {
                (*place, flushes) = (TombstoneLocation::Files, true);
            }
            if *place == TombstoneLocation::Files && is_affordable(&self.db, family, disk) {
                *place = TombstoneLocation::Nowhere;
                families.push(family);
            }
        }
        if !flushes && families.is_empty() {
            return;
        }
        let db = Arc::clone(&self.db);
        let run = move || flush_and_compact(&db, flushes, &families);
        // If no thread can be started, the next call tries again.
        if let Ok(thread) = Builder::new().name("compactor".to_owned()).spawn(run) {
            (self.places, self.thread) = (places, Some(thread));
        }
    }

    fn is_running(&self) -> bool {
        self.thread.as_ref().is_some_and(|one| !one.is_finished())
    }
}

impl Drop for RangeTombstones {
    fn drop(&mut self) {
        if self.is_running() {
            self.db.cancel_all_background_work(false);
        }
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Whether a manual compaction of a family may be worth its cost, and the disk has room for it.
fn is_affordable(db: &DB, family: Family, disk: DiskSpace) -> bool {
    let table_bytes = number(db, column(db, family), "rocksdb.live-sst-files-size");
    let blob_bytes = number(db, column(db, family), "rocksdb.live-blob-file-size");
    table_bytes <= TABLE_BYTES_MAX.max(blob_bytes / BLOB_RATIO_MIN)
        && has_space_to_compact(db, family, disk)
}

fn flush_and_compact(db: &DB, flushes: bool, families: &[Family]) {
    // The log contains deleted values too, and stays until all families are flushed. After a failed
    // flush, the next write fails too, and reports it.
    let all = Family::ALL.map(|family| column(db, family));
    if flushes && db.flush_cfs_opt(&all, &FlushOptions::default()).is_err() {
        return;
    }
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    // RocksDB may have moved a file with range tombstones to the last level without rewriting it.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    for family in families.iter().map(|family| column(db, *family)) {
        let totals = db.property_value_cf(family, "rocksdb.aggregated-table-properties");
        let totals = totals.ok().flatten().unwrap_or_default();
        let count = totals.split_once("# range deletions=");
        if count.is_some_and(|(_, count)| !count.starts_with('0')) {
            db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
        }
    }
}
