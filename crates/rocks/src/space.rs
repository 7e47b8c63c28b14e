//! Space reclamation: compaction and blob garbage collection for deleted and overwritten values.
//!
//! RocksDB frees the space of a value in two steps. A compaction drops the reference to it, and the
//! value becomes garbage in its blob file. A blob file is deleted when it has only garbage.
//! Garbage collection of blob files moves the other values of the oldest files to a new file.
//!
//! With a fixed cutoff, each compaction would move the values of the oldest files, also without any
//! garbage. With half of the files and 1.5 GB of values, RocksDB moved four bytes for each byte
//! that was written. So the cutoff is 0 until there is enough garbage, or a purge needs it.

use quorate_storage::{DiskSpace, Family};
use rocksdb::{ColumnFamily, DB, Error, FlushOptions};

use crate::column;
use crate::options::{BLOB_FAMILIES, COMPACTION_BYTES_MAX};

/// Garbage collection begins when this part of the bytes in blob files is garbage, and ends at half
/// of it. With less, it would move more bytes than it frees.
const GARBAGE_PERCENT: u64 = 50;
/// The same while the disk is nearly full.
const GARBAGE_PERCENT_NEARLY_FULL: u64 = 10;

/// The number of calls, of which nodes make one a second, from one flush of the memtables to the
/// next. While the disk is nearly full, each call flushes them. A memtable that is full is flushed
/// at once anyway.
const CALLS_BETWEEN_FLUSHES: u32 = 60;
/// A memtable with this many deletes is worth a flush. They free at most 16 MiB of small values.
const DELETES_MIN: u64 = 1_000;
/// RocksDB compacts the files of level 0 when there are this many.
const LEVEL_0_FILES: u64 = 4;

/// The space reclamation that was started.
#[derive(Debug, Default)]
pub(crate) struct SpaceReclaimer {
    calls_since_flush: u32,
    /// Whether RocksDB compacts each file of level 0 at once.
    is_compacting_early: bool,
    /// For each family: the cutoff of the garbage collection of its blob files. 0 turns it off.
    cutoffs: [f64; BLOB_FAMILIES.len()],
}

impl SpaceReclaimer {
    /// Starts what is useful now. RocksDB does the work in the background. While `is_purging`, it
    /// rewrites all blob files, the oldest first.
    pub(crate) fn free(&mut self, db: &DB, disk: DiskSpace, is_purging: bool) {
        let flushed = self.flush(db, disk);
        let flushed = flushed.and_then(|()| self.compact_early(db, disk.is_nearly_full));
        let families = BLOB_FAMILIES.iter().zip(&mut self.cutoffs);
        let mut collected = families.map(|(family, cutoff)| {
            collect_garbage(db, column(db, *family), disk, is_purging, cutoff)
        });
        // After a failed flush, the next write fails too, and reports it.
        if let Err(error) = flushed.and_then(|()| collected.try_for_each(|done| done)) {
            tracing::warn!(%error, "failed to reclaim disk space from deleted values");
        }
    }

    /// Flushes the memtables, if they have many deletes, or may have deleted or replaced large
    /// values. RocksDB compacts only what is in files. The deletes of a terabyte of large values
    /// fit into one memtable, so without this flush, their space might never be freed. All families
    /// are flushed, because the log contains the values too, and stays while a family needs it.
    fn flush(&mut self, db: &DB, disk: DiskSpace) -> Result<(), Error> {
        self.calls_since_flush = self.calls_since_flush.saturating_add(1);
        if !disk.is_nearly_full && self.calls_since_flush < CALLS_BETWEEN_FLUSHES {
            return Ok(());
        }
        let frees_space = |family: &Family| {
            let family = column(db, *family);
            let has_entries = number(db, family, "rocksdb.num-entries-active-mem-table") > 0;
            let has_blobs = || number(db, family, "rocksdb.live-blob-file-size") > 0;
            has_entries && (disk.is_nearly_full || has_blobs())
        };
        let has_deletes = |family: &Family| {
            number(
                db,
                column(db, *family),
                "rocksdb.num-deletes-active-mem-table",
            ) >= DELETES_MIN
        };
        let is_useful =
            BLOB_FAMILIES.iter().any(frees_space) || Family::ALL.iter().any(has_deletes);
        // With a second full memtable, or many files in level 0, RocksDB might wait until it has
        // less to do. That would stop all writes, because this runs on the thread that commits
        // them.
        let is_busy = |family: &Family| {
            let family = column(db, *family);
            number(db, family, "rocksdb.num-immutable-mem-table") > 0
                || number(db, family, "rocksdb.num-files-at-level0") >= LEVEL_0_FILES
        };
        if !is_useful || Family::ALL.iter().any(is_busy) {
            return Ok(());
        }
        self.calls_since_flush = 0;
        let mut options = FlushOptions::default();
        options.set_wait(false);
        db.flush_cfs_opt(&Family::ALL.map(|family| column(db, family)), &options)
    }

    /// Makes RocksDB compact each file of level 0 at once, or ends that. A node whose disk is
    /// nearly full rejects values. So no more files may follow the one with the last deletes.
    fn compact_early(&mut self, db: &DB, is_wanted: bool) -> Result<(), Error> {
        if is_wanted == self.is_compacting_early {
            return Ok(());
        }
        let files = if is_wanted { 1 } else { LEVEL_0_FILES }.to_string();
        let options = [("level0_file_num_compaction_trigger", files.as_str())];
        for family in BLOB_FAMILIES {
            db.set_options_cf(column(db, family), &options)?;
        }
        self.is_compacting_early = is_wanted;
        Ok(())
    }
}

/// A property of RocksDB that is a number, or 0 if it is unknown.
pub(crate) fn number(db: &DB, family: &ColumnFamily, property: &str) -> u64 {
    let text = db.property_value_cf(family, property).ok().flatten();
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether the disk has room for a manual compaction of a family.
pub(crate) fn has_space_to_compact(db: &DB, family: Family, disk: DiskSpace) -> bool {
    let table_bytes = number(db, column(db, family), "rocksdb.live-sst-files-size");
    table_bytes.min(COMPACTION_BYTES_MAX) <= disk.free_bytes / 2
}

/// The garbage at which collection begins, for blob files of this size. On a tight disk, it is half
/// of the free space. Otherwise the disk would be nearly full again before the garbage is freed.
fn garbage_max(bytes: u64, disk: DiskSpace) -> u64 {
    let least = bytes / 100 * GARBAGE_PERCENT_NEARLY_FULL;
    if disk.is_nearly_full {
        least
    } else {
        (disk.free_bytes / 2).clamp(least, bytes / 100 * GARBAGE_PERCENT)
    }
}

/// Turns garbage collection on or off. A compaction may move all values in the files up to the
/// cutoff before it deletes a file. So these files may have half as many bytes as the disk has
/// free.
fn collect_garbage(
    db: &DB,
    family: &ColumnFamily,
    disk: DiskSpace,
    is_purging: bool,
    cutoff: &mut f64,
) -> Result<(), Error> {
    let bytes = number(db, family, "rocksdb.live-blob-file-size");
    let garbage = number(db, family, "rocksdb.live-blob-file-garbage-size");
    let files = number(db, family, "rocksdb.num-blob-files").max(1);
    let is_collecting = *cutoff > 0.0;
    let has_garbage = garbage > garbage_max(bytes, disk) / if is_collecting { 2 } else { 1 };
    let collects = has_garbage || is_purging;
    // There may be fewer files by now, so that the cutoff covers none of them.
    let has_stalled = is_collecting && *cutoff * (files as f64) < 1.0;
    if collects == is_collecting && !has_stalled {
        return Ok(());
    }
    let next = if collects {
        let share = (disk.free_bytes / 2) as f64 / bytes as f64;
        // RocksDB rounds the number of files down, and one file is the least.
        share.max(1.5 / files as f64).min(1.0)
    } else {
        0.0
    };
    let text = next.to_string();
    db.set_options_cf(family, &[("blob_garbage_collection_age_cutoff", &text)])?;
    *cutoff = next;
    Ok(())
}

#[cfg(test)]
mod tests {
    use rocksdb::WaitForCompactOptions;

    use super::*;
    use crate::{RocksOptions, options};

    /// Writes one file of level 0, and returns their number once no compaction is left to do.
    fn level_0_files_after_flush(db: &DB) -> u64 {
        let records = column(db, Family::Records);
        db.put_cf(records, "key", "value").unwrap();
        db.flush_cf(records).unwrap();
        level_0_files(db)
    }

    fn level_0_files(db: &DB) -> u64 {
        db.wait_for_compact(&WaitForCompactOptions::default())
            .unwrap();
        number(
            db,
            column(db, Family::Records),
            "rocksdb.num-files-at-level0",
        )
    }

    #[test]
    fn level_0_is_compacted_at_once_only_while_the_disk_is_nearly_full() {
        let dir = tempfile::tempdir().unwrap();
        let usual = RocksOptions::default();
        let database = options::database(&usual, true, options::WalRecovery::Strict);
        let families = options::families(&usual);
        let db = DB::open_cf_descriptors(&database, dir.path(), families).unwrap();
        let disk = |is_nearly_full| DiskSpace {
            free_bytes: 1 << 20,
            is_nearly_full,
        };
        let mut space = SpaceReclaimer::default();
        assert_eq!(level_0_files_after_flush(&db), 1);

        space.free(&db, disk(true), false);
        assert_eq!(level_0_files(&db), 0, "the file that was there before");
        assert_eq!(level_0_files_after_flush(&db), 0, "a later file");

        space.free(&db, disk(false), false);
        assert_eq!(level_0_files_after_flush(&db), 1);
    }
}
