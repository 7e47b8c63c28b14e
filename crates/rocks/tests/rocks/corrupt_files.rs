//! The engine lists a file with a corrupt block for as long as that file is part of the database.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_rocks::Rocks;
use quorate_storage::{Batch, Family, Storage, StorageError};
use tempfile::{TempDir, tempdir};

use crate::large_values::{ENOUGH, commit, files, noise, open, wait_until};

const KEYS: u8 = 16;
const INLINE_BYTES: usize = 1_000;
const BLOB_BYTES: usize = 128 << 10;

/// Deletes the first keys with a range delete, after which `free_space` starts a compaction.
fn delete_and_compact(rocks: &mut Rocks, keys: u8) {
    let mut batch = Batch::new();
    batch.delete_range(Family::Records, vec![0], vec![keys]);
    commit(rocks, batch);
}

/// Creates a database, and flips a bit in its only file with this extension.
fn damaged_database(value_bytes: usize, extension: &str) -> (TempDir, PathBuf) {
    let dir = tempdir().unwrap();
    let mut rocks = open(dir.path());
    let mut batch = Batch::new();
    for key in 0..KEYS {
        batch.put(Family::Records, vec![key], noise(key.into(), value_bytes));
    }
    commit(&mut rocks, batch);
    rocks.close().unwrap();
    let [file] = files(dir.path(), extension).try_into().unwrap();
    let mut bytes = fs::read(&file).unwrap();
    let offset = bytes.len() / 2 + 100;
    bytes[offset] ^= 0x10;
    fs::write(&file, bytes).unwrap();
    (dir, file)
}

fn name(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}

fn get_until_corrupt(rocks: &Rocks) {
    let error = (0..KEYS).find_map(|key| rocks.get(Family::Records, &[key]).err());
    assert!(matches!(error, Some(StorageError::Corrupt { .. })));
}

fn scan_until_corrupt(rocks: &Rocks) {
    let result = rocks.scan(Family::Records, b"", None, usize::MAX);
    assert!(matches!(result, Err(StorageError::Corrupt { .. })));
}

fn await_listed(rocks: &Rocks, file: &Path) {
    wait_until(|| rocks.corrupt_files() == [name(file)], "not listed");
}

#[test]
fn a_file_is_listed_after_a_get_or_scan_and_after_a_restart() {
    for (value_bytes, extension) in [(INLINE_BYTES, "sst"), (BLOB_BYTES, "blob")] {
        for read in [get_until_corrupt, scan_until_corrupt] {
            let (dir, file) = damaged_database(value_bytes, extension);
            let rocks = open(dir.path());
            assert!(rocks.corrupt_files().is_empty());
            read(&rocks);
            rocks.close().unwrap();
            assert_eq!(open(dir.path()).corrupt_files(), [name(&file)]);
        }
    }
}

#[test]
fn a_failed_compaction_lists_its_file() {
    let (dir, file) = damaged_database(INLINE_BYTES, "sst");
    let mut rocks = open(dir.path());
    delete_and_compact(&mut rocks, 1);
    let is_listed = || {
        rocks.free_space(ENOUGH);
        rocks.corrupt_files() == [name(&file)]
    };
    wait_until(is_listed, "not listed");
    drop(rocks);
    assert_eq!(open(dir.path()).corrupt_files(), [name(&file)]);
}

#[test]
fn a_file_that_has_left_the_database_is_no_longer_listed() {
    let (dir, file) = damaged_database(BLOB_BYTES, "blob");
    let mut rocks = open(dir.path());
    get_until_corrupt(&rocks);
    await_listed(&rocks, &file);
    // The blob file then holds only garbage, so a compaction deletes it without reading it.
    delete_and_compact(&mut rocks, KEYS);
    let is_unlisted = || {
        rocks.free_space(ENOUGH);
        rocks.corrupt_files().is_empty()
    };
    wait_until(is_unlisted, "still listed");
    wait_until(|| !file.exists(), "the file still exists");
}

#[test]
fn a_stale_or_damaged_list_is_ignored() {
    let (dir, file) = damaged_database(INLINE_BYTES, "sst");
    let bytes = file.metadata().unwrap().len();
    let reused_number = format!("{} {}\n", name(&file), bytes + 1);
    let missing_file = format!("999999.sst {bytes}\n");
    for list in [reused_number.as_bytes(), missing_file.as_bytes(), b"\xff\0"] {
        fs::write(dir.path().join("db/CORRUPT_FILES"), list).unwrap();
        assert!(open(dir.path()).corrupt_files().is_empty());
    }
}

#[test]
fn a_failed_save_is_retried_and_does_not_affect_commits() {
    let (dir, file) = damaged_database(INLINE_BYTES, "sst");
    let obstacle = dir.path().join("db/CORRUPT_FILES.new");
    fs::create_dir(&obstacle).unwrap();
    let mut rocks = open(dir.path());
    get_until_corrupt(&rocks);
    await_listed(&rocks, &file);
    let mut batch = Batch::new();
    batch.put(Family::Meta, "key", "value");
    commit(&mut rocks, batch);

    fs::remove_dir(&obstacle).unwrap();
    let list = dir.path().join("db/CORRUPT_FILES");
    wait_until(|| list.exists(), "not saved");
    rocks.close().unwrap();
}
