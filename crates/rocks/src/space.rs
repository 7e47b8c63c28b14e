//! Space reclamation: compaction and blob garbage collection for deleted and overwritten values.
//!
//! RocksDB frees the space of a value in two steps. A compaction drops the reference to it, and the
//! value becomes garbage in its blob file. A blob file is deleted when it has only garbage.
//! Garbage collection of blob files moves the other values of the oldest files to a new file.
//!
//! With a fixed age cutoff, every compaction would relocate the values in the oldest files, even
//! without any garbage. With a cutoff of 0.5 and 1.5 GB of values, RocksDB relocated four bytes per
//! byte written. The cutoff is therefore 0 until there is enough garbage, there are too many
//! small blob files, or a purge needs it.

use quorate_storage::{DiskSpace, Family};
use rocksdb::{ColumnFamily, DB, Error, FlushOptions};

use crate::column;
use crate::file_limit::FileLimit;
use crate::flush::flush_memtables;
use crate::live_options::set_option;
use crate::options::{BLOB_FAMILIES, COMPACTION_BYTES_MAX};

/// Blob garbage collection starts at this percentage of garbage, and stops at half of it. Below
/// that, it would relocate more bytes than it frees.
const GARBAGE_PERCENT: u64 = 50;
/// Replaces [`GARBAGE_PERCENT`] while the disk is nearly full.
const GARBAGE_PERCENT_NEARLY_FULL: u64 = 10;

/// The interval between memtable flushes, in calls of `reclaim_space` (one per second). While the
/// disk is nearly full, every call may flush. RocksDB flushes a full memtable regardless.
const CALLS_BETWEEN_FLUSHES: u32 = 60;
/// The number of deletes that justifies flushing a memtable. This many deletes of small values free
/// at most 16 MiB.
const DELETES_MIN: u64 = 1_000;
/// RocksDB compacts the files of level 0 when there are this many.
const LEVEL_0_FILES: u64 = 4;

/// Tracks and tunes RocksDB's background space reclamation.
#[derive(Debug)]
pub(crate) struct SpaceReclaimer {
    file_limit: FileLimit,
    calls_since_flush: u32,
    /// Whether RocksDB compacts every level-0 file immediately.
    is_compacting_early: bool,
    /// The age cutoff for blob garbage collection, per column family. 0 disables it.
    cutoffs: [f64; BLOB_FAMILIES.len()],
}

impl SpaceReclaimer {
    pub(crate) fn new(file_limit: FileLimit) -> Self {
        Self {
            file_limit,
            calls_since_flush: 0,
            is_compacting_early: false,
            cutoffs: [0.0; BLOB_FAMILIES.len()],
        }
    }

    /// Starts any worthwhile flush, compaction or garbage collection in the background. While
    /// `is_purging`, all blob files are rewritten, oldest first.
    ///
    /// # Errors
    /// See [`set_option`].
    pub(crate) fn reclaim_space(
        &mut self,
        db: &DB,
        disk: DiskSpace,
        is_purging: bool,
    ) -> Result<(), Error> {
        self.set_early_compaction(db, disk.is_nearly_full)?;
        for (family, cutoff) in BLOB_FAMILIES.iter().zip(&mut self.cutoffs) {
            let family = column(db, *family);
            collect_garbage(db, family, disk, self.file_limit, is_purging, cutoff)?;
        }
        // Flush last, because a flush that failed during `set_option` would leave file deletions
        // disabled. Only log the error: the next write reports the failure.
        if let Err(error) = self.flush(db, disk) {
            tracing::warn!(%error, "failed to reclaim disk space from deleted values");
        }
        Ok(())
    }

    /// Flushes the memtables if they have many deletes, or may have deleted or overwritten large
    /// values. RocksDB compacts only flushed data, and the deletes for a terabyte of large values
    /// fit into one memtable, so their space might otherwise never be freed. All column families
    /// are flushed, because the WAL contains the values too, and is retained while any family needs
    /// it.
    fn flush(&mut self, db: &DB, disk: DiskSpace) -> Result<(), Error> {
        self.calls_since_flush = self.calls_since_flush.saturating_add(1);
        if !disk.is_nearly_full && self.calls_since_flush < CALLS_BETWEEN_FLUSHES {
            return Ok(());
        }
        let frees_space = |family: &Family| {
            let family = column(db, *family);
            let has_entries =
                numeric_property(db, family, "rocksdb.num-entries-active-mem-table") > 0;
            has_entries
                && (disk.is_nearly_full
                    || numeric_property(db, family, "rocksdb.live-blob-file-size") > 0)
        };
        let has_deletes = |family: &Family| {
            numeric_property(
                db,
                column(db, *family),
                "rocksdb.num-deletes-active-mem-table",
            ) >= DELETES_MIN
        };
        let is_useful =
            BLOB_FAMILIES.iter().any(frees_space) || Family::ALL.iter().any(has_deletes);
        // Skip the flush if there is a second full memtable or many level-0 files. The call might
        // then block the committer thread, and stall all writes until RocksDB catches up.
        let is_busy = |family: &Family| {
            let family = column(db, *family);
            numeric_property(db, family, "rocksdb.num-immutable-mem-table") > 0
                || numeric_property(db, family, "rocksdb.num-files-at-level0") >= LEVEL_0_FILES
        };
        if !is_useful || Family::ALL.iter().any(is_busy) {
            return Ok(());
        }
        self.calls_since_flush = 0;
        let mut options = FlushOptions::default();
        options.set_wait(false);
        flush_memtables(db, &options)
    }

    /// Enables or disables immediate compaction of every level-0 file. A node with a nearly full
    /// disk rejects new values, so the file with the last deletes might never reach the usual
    /// trigger.
    fn set_early_compaction(&mut self, db: &DB, is_wanted: bool) -> Result<(), Error> {
        if is_wanted == self.is_compacting_early {
            return Ok(());
        }
        let files = if is_wanted { 1 } else { LEVEL_0_FILES }.to_string();
        for family in BLOB_FAMILIES {
            let family = column(db, family);
            set_option(db, family, "level0_file_num_compaction_trigger", &files)?;
        }
        self.is_compacting_early = is_wanted;
        Ok(())
    }
}

/// Reads a numeric RocksDB property. Returns 0 if it is unavailable.
pub(crate) fn numeric_property(db: &DB, family: &ColumnFamily, property: &str) -> u64 {
    let text = db.property_value_cf(family, property).ok().flatten();
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether the disk has room for a manual compaction of a family.
pub(crate) fn has_space_to_compact(db: &DB, family: Family, disk: DiskSpace) -> bool {
    let table_bytes = numeric_property(db, column(db, family), "rocksdb.live-sst-files-size");
    table_bytes.min(COMPACTION_BYTES_MAX) <= disk.free_bytes / 2
}

/// Returns the garbage size that triggers collection, for blob files of `bytes` in total. When
/// space is tight, it is half of the free space, so that the garbage is freed before the disk fills
/// up.
fn garbage_threshold(bytes: u64, disk: DiskSpace) -> u64 {
    let minimum = bytes / 100 * GARBAGE_PERCENT_NEARLY_FULL;
    if disk.is_nearly_full {
        minimum
    } else {
        (disk.free_bytes / 2).clamp(minimum, bytes / 100 * GARBAGE_PERCENT)
    }
}

/// Turns blob garbage collection on or off. A compaction may relocate all values below the cutoff
/// before it deletes any file, so the cutoff covers at most half as many bytes as are free.
fn collect_garbage(
    db: &DB,
    family: &ColumnFamily,
    disk: DiskSpace,
    file_limit: FileLimit,
    is_purging: bool,
    cutoff: &mut f64,
) -> Result<(), Error> {
    let bytes = numeric_property(db, family, "rocksdb.live-blob-file-size");
    let garbage = numeric_property(db, family, "rocksdb.live-blob-file-garbage-size");
    let files = numeric_property(db, family, "rocksdb.num-blob-files").max(1);
    let is_collecting = *cutoff > 0.0;
    // A collection stops at half of the threshold that has started it.
    let divisor = if is_collecting { 2 } else { 1 };
    let has_garbage = garbage > garbage_threshold(bytes, disk) / divisor;
    let has_too_many_files = files > file_limit.blob_files_max(db, family) / divisor;
    // A collection is certain to reduce the number of files only if its cutoff covers all of them.
    let covers_all_files = *cutoff >= 1.0;
    let has_space_to_merge = if covers_all_files {
        // A merge takes up to one copy of the live values. It started with room for two, so only
        // other writes can stop it here.
        bytes.saturating_sub(garbage) <= disk.free_bytes
    } else {
        bytes <= disk.free_bytes / 2
    };
    let needs_merge = has_too_many_files && has_space_to_merge;
    let collects = has_garbage || needs_merge || is_purging;
    let covers_no_file = *cutoff * (files as f64) < 1.0;
    let has_stalled = is_collecting && (covers_no_file || (needs_merge && !covers_all_files));
    if collects == is_collecting && !has_stalled {
        return Ok(());
    }
    let next = if collects {
        let share = (disk.free_bytes / 2) as f64 / bytes as f64;
        // RocksDB rounds the file count down, and the cutoff must cover at least one file.
        share.max(1.5 / files as f64).min(1.0)
    } else {
        0.0
    };
    let text = next.to_string();
    set_option(db, family, "blob_garbage_collection_age_cutoff", &text)?;
    *cutoff = next;
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_storage::disk::DatabaseOptions;

    use rocksdb::WaitForCompactOptions;

    use super::*;
    use crate::options;

    /// Flushes one level-0 file, and returns the level-0 file count after compactions finish.
    fn level_0_files_after_flush(db: &DB) -> u64 {
        let records = column(db, Family::Records);
        db.put_cf(records, "key", "value").unwrap();
        db.flush_cf(records).unwrap();
        level_0_files(db)
    }

    fn level_0_files(db: &DB) -> u64 {
        db.wait_for_compact(&WaitForCompactOptions::default())
            .unwrap();
        numeric_property(
            db,
            column(db, Family::Records),
            "rocksdb.num-files-at-level0",
        )
    }

    #[test]
    fn level_0_is_compacted_at_once_only_while_the_disk_is_nearly_full() {
        let dir = tempfile::tempdir().unwrap();
        let usual = DatabaseOptions::default();
        let database = options::database_options(&usual, true, options::WalRecovery::Strict);
        let families = options::family_descriptors(&usual);
        let db = DB::open_cf_descriptors(&database, dir.path(), families).unwrap();
        let disk = |is_nearly_full| DiskSpace {
            free_bytes: 1 << 20,
            is_nearly_full,
        };
        let mut space = SpaceReclaimer::new(FileLimit::new(&usual));
        assert_eq!(level_0_files_after_flush(&db), 1);

        space.reclaim_space(&db, disk(true), false).unwrap();
        assert_eq!(level_0_files(&db), 0, "the file that was there before");
        assert_eq!(level_0_files_after_flush(&db), 0, "a later file");

        space.reclaim_space(&db, disk(false), false).unwrap();
        assert_eq!(level_0_files_after_flush(&db), 1);
    }
}
