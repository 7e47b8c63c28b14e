//! The number of files follows the amount of data, and not the number of flushes.

use std::path::Path;

use quorate_rocks::Rocks;
use quorate_storage::{Batch, DiskSpace, Family, Storage};
use tempfile::tempdir;

use crate::large_values::{ENOUGH, commit, files, noise, open, wait_until};

/// The most tables that a small column family keeps.
const TABLES_MAX: usize = 16;

/// Flushes one row per family at a time. The keys ascend and are never deleted, like the rows of
/// the expiry index with a long TTL, so no two files overlap. Returns the reopened database.
fn flush_rows(dir: &Path, families: &[Family], flushes: u32, value_bytes: usize) -> Rocks {
    for flush in 0..flushes {
        let mut rocks = open(dir);
        let mut batch = Batch::new();
        for family in families {
            batch.put(
                *family,
                flush.to_be_bytes().to_vec(),
                noise(flush, value_bytes),
            );
        }
        commit(&mut rocks, batch);
        rocks.close().unwrap();
    }
    open(dir)
}

fn wait_for_merge(rocks: &Rocks, dir: &Path, extension: &str, files_max: usize) {
    let is_merged = || {
        rocks.free_space(ENOUGH);
        files(dir, extension).len() <= files_max
    };
    wait_until(is_merged, &format!("too many {extension} files"));
}

fn assert_rows(rocks: &Rocks, families: &[Family], count: usize) {
    for family in families {
        let rows = rocks.scan(*family, b"", None, usize::MAX).unwrap();
        assert_eq!(rows.len(), count, "{family:?}");
    }
}

#[test]
fn expiry_index_with_long_ttls_keeps_few_tables() {
    let dir = tempdir().unwrap();
    let rocks = flush_rows(dir.path(), &[Family::Expiries], 20, 0);
    wait_for_merge(&rocks, dir.path(), "sst", TABLES_MAX);
    assert_rows(&rocks, &[Family::Expiries], 20);
}

#[test]
#[ignore = "slow"]
fn every_family_merges_its_small_tables() {
    let dir = tempdir().unwrap();
    let rocks = flush_rows(dir.path(), &Family::ALL, 30, 100);
    // One family that kept its 30 tables would exceed this.
    wait_for_merge(&rocks, dir.path(), "sst", 29);
    assert_rows(&rocks, &Family::ALL, 30);
}

#[test]
#[ignore = "slow"]
fn small_blob_files_without_garbage_are_merged() {
    let families = [Family::Records, Family::Hints, Family::Snapshots];
    let dir = tempdir().unwrap();
    let rocks = flush_rows(dir.path(), &families, 60, 20_000);
    wait_for_merge(&rocks, dir.path(), "blob", 59);
    assert_rows(&rocks, &families, 60);
}

/// A merge itself takes free space, until it deletes the old files.
#[test]
#[ignore = "slow"]
fn blob_merge_continues_with_less_space_than_it_needs_to_start() {
    const TABLES: u8 = 12;
    const BLOB_FILES_PER_TABLE: u8 = 8;
    const VALUE_BYTES: usize = 20_000;
    let dir = tempdir().unwrap();
    for table in 0..TABLES {
        for row in 0..BLOB_FILES_PER_TABLE {
            let mut rocks = open(dir.path());
            wait_until(|| rocks.stats().level0_files < 4, "no compaction");
            let mut batch = Batch::new();
            // This key makes the flushes overlap, so that RocksDB compacts them into one table.
            batch.put(Family::Records, vec![table], "small");
            batch.put(Family::Records, vec![table, row], noise(0, VALUE_BYTES));
            commit(&mut rocks, batch);
            rocks.close().unwrap();
        }
    }
    let rocks = open(dir.path());
    wait_until(|| rocks.stats().level0_files < 4, "no compaction");
    let old_blobs = files(dir.path(), "blob");
    rocks.free_space(ENOUGH);
    wait_until(|| files(dir.path(), "blob") != old_blobs, "no merge");

    let disk = DiskSpace {
        free_bytes: (old_blobs.len() * VALUE_BYTES * 3 / 2) as u64,
        is_nearly_full: false,
    };
    let is_merged = || {
        rocks.free_space(disk);
        files(dir.path(), "blob").len() <= TABLES_MAX + usize::from(TABLES)
    };
    wait_until(is_merged, "the merge has stopped");
}
