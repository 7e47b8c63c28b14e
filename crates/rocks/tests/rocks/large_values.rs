//! Large values are stored in blob files, so that reads of other entries do not read them.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_rocks::Rocks;
use quorate_storage::disk::{Database as _, DatabaseOptions, Durability};
use quorate_storage::{
    Batch, DiskSpace, DurabilityLevel, Family, PrefetchTarget, Priority, Storage, StorageError,
};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{ColumnFamilyDescriptor, DB, Options};
use tempfile::tempdir;

use crate::engine::READABLE;

const LARGE: usize = 1 << 20;
const COUNT: u32 = 64;
/// How long to wait for compactions in the background.
const TIMEOUT: Duration = Duration::from_secs(180);
pub(crate) const ENOUGH: DiskSpace = DiskSpace {
    free_bytes: 1 << 40,
    is_nearly_full: false,
};
const NEARLY_FULL: DiskSpace = DiskSpace {
    free_bytes: 4 << 20,
    is_nearly_full: true,
};

pub(crate) fn open(dir: &Path) -> Rocks {
    let options = DatabaseOptions {
        durability: Durability::Os,
        ..DatabaseOptions::default()
    };
    Rocks::open(
        dir,
        READABLE,
        options,
        &crate::engine::no_loss,
        Box::new(|_| ()),
    )
    .expect("it opens")
}

/// Closes the database and opens it again. Afterwards, everything that was only in the log is in
/// files.
fn reopened(rocks: Rocks, dir: &Path) -> Rocks {
    rocks.close().expect("the disk is sound");
    open(dir)
}

/// Bytes that do not compress.
pub(crate) fn noise(seed: u32, len: usize) -> Vec<u8> {
    let mut state = u64::from(seed) + 0x9e37_79b9_7f4a_7c15;
    let mut byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..len).map(|_| byte()).collect()
}

pub(crate) fn commit(rocks: &mut Rocks, batch: Batch) {
    rocks.commit(batch, DurabilityLevel::Written);
    let _ = rocks.submit();
}

fn key(number: u32, bucket: &str) -> Vec<u8> {
    [&number.to_be_bytes()[..], bucket.as_bytes()].concat()
}

/// Stores a large value of the bucket "files" in each of 64 partitions, and after all of them a
/// small value of the bucket "notes".
fn filled(dir: &Path, family: Family) -> Rocks {
    let mut rocks = open(dir);
    for number in 0..COUNT {
        let mut batch = Batch::new();
        batch.put(family, key(number, "files"), noise(number, LARGE));
        commit(&mut rocks, batch);
    }
    let mut batch = Batch::new();
    batch.put(family, key(COUNT, "notes"), "small");
    commit(&mut rocks, batch);
    reopened(rocks, dir)
}

#[test]
#[ignore = "slow"]
fn a_seek_that_ends_before_large_values_does_not_read_them() {
    for family in [Family::Records, Family::Hints] {
        let dir = tempdir().unwrap();
        let rocks = filled(dir.path(), family);
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut context = PerfContext::default();
        context.reset();
        for number in 0..=COUNT {
            // The next entry after each of these ranges is a large value of another bucket.
            let from = key(number, "a");
            let to = key(number, "b");
            assert_eq!(rocks.scan(family, &from, Some(&to), 1).unwrap(), []);
        }
        let from = key(COUNT, "notes");
        let to = key(COUNT, "notet");
        let found = rocks.scan(family, &from, Some(&to), 10).unwrap();
        assert_eq!(found.len(), 1);
        let read = context.metric(PerfMetric::BlockReadByte);
        set_perf_stats(PerfStatsLevel::Disable);
        assert!((1..LARGE as u64).contains(&read), "{read} bytes were read");

        // The large values can still be read.
        let value = rocks.get(family, &key(7, "files")).unwrap();
        assert_eq!(value.unwrap(), noise(7, LARGE));
    }
}

pub(crate) fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("db")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .collect()
}

/// The size of the table files, blob files and logs. A compaction may delete a file meanwhile.
fn data_bytes(dir: &Path) -> u64 {
    let all = ["sst", "blob", "log"]
        .map(|extension| files(dir, extension))
        .concat();
    all.iter()
        .flat_map(std::fs::metadata)
        .map(|file| file.len())
        .sum()
}

pub(crate) fn wait_until(mut done: impl FnMut() -> bool, otherwise: &str) {
    let began = Instant::now();
    while !done() {
        assert!(began.elapsed() < TIMEOUT, "{otherwise}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "slow"]
fn a_flipped_bit_in_a_large_value_is_reported_as_corruption() {
    let dir = tempdir().unwrap();
    filled(dir.path(), Family::Records).close().unwrap();
    let file = files(dir.path(), "blob").remove(0);
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    std::fs::write(&file, bytes).unwrap();

    let rocks = open(dir.path());
    let mut corrupt = Vec::new();
    for number in 0..COUNT {
        match rocks.get(Family::Records, &key(number, "files")) {
            Ok(value) => assert_eq!(value.unwrap(), noise(number, LARGE)),
            Err(StorageError::Corrupt { .. }) => corrupt.push(number),
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(corrupt.len(), 1);
    let error = rocks.scan(Family::Records, b"", None, usize::MAX);
    assert!(
        matches!(error, Err(StorageError::Corrupt { .. })),
        "a scan of a corrupt range must fail"
    );
}

#[test]
#[ignore = "slow"]
fn the_space_of_deleted_large_values_is_freed() {
    let dir = tempdir().unwrap();
    let mut rocks = filled(dir.path(), Family::Records);
    let all = data_bytes(dir.path());
    assert!(all > u64::from(COUNT) * LARGE as u64, "{all}");
    for number in (0..COUNT).filter(|number| number % 8 != 0) {
        let mut batch = Batch::new();
        batch.delete(Family::Records, key(number, "files"));
        commit(&mut rocks, batch);
    }
    // No further writes follow, and the disk is not nearly full. RocksDB alone would keep these
    // deletes in memory.
    let is_freed = || {
        rocks.free_space(ENOUGH);
        data_bytes(dir.path()) <= all / 2
    };
    wait_until(is_freed, "no space was freed");
    for number in (0..COUNT).step_by(8) {
        let value = rocks.get(Family::Records, &key(number, "files")).unwrap();
        assert_eq!(value.unwrap(), noise(number, LARGE));
    }
}

#[test]
#[ignore = "slow"]
fn the_space_of_a_deleted_range_is_freed_also_after_a_restart() {
    for restarts in [false, true] {
        let dir = tempdir().unwrap();
        let mut rocks = filled(dir.path(), Family::Records);
        let all = data_bytes(dir.path());
        let mut batch = Batch::new();
        batch.delete_range(Family::Records, key(1, ""), key(COUNT, ""));
        commit(&mut rocks, batch);
        if restarts {
            rocks = reopened(rocks, dir.path());
        }
        let is_freed = || {
            rocks.free_space(ENOUGH);
            data_bytes(dir.path()) < all / 10
        };
        wait_until(is_freed, "no space was freed");
        assert_eq!(rocks.scan(Family::Records, b"", None, 9).unwrap().len(), 2);
    }
}

#[test]
fn the_space_of_small_values_is_freed_without_further_writes() {
    for by_range in [false, true] {
        let dir = tempdir().unwrap();
        let mut rocks = open(dir.path());
        let mut puts = Batch::new();
        let mut deletes = Batch::new();
        for number in 0..2_000 {
            puts.put(Family::Records, key(number, ""), noise(number, 1_000));
            deletes.delete(Family::Records, key(number, ""));
        }
        if by_range {
            deletes = Batch::new();
            deletes.delete_range(Family::Records, key(0, ""), key(2_000, ""));
        }
        commit(&mut rocks, puts);
        rocks = reopened(rocks, dir.path());
        let all = data_bytes(dir.path());
        commit(&mut rocks, deletes);
        let is_freed = || {
            rocks.free_space(ENOUGH);
            data_bytes(dir.path()) < all / 10
        };
        wait_until(is_freed, "no space was freed");
    }
}

#[test]
#[ignore = "slow"]
fn compactions_do_not_move_large_values_without_garbage() {
    let dir = tempdir().unwrap();
    let mut rocks = filled(dir.path(), Family::Records);
    let before = files(dir.path(), "blob");
    for round in 0..8 {
        for number in 0..COUNT {
            let mut batch = Batch::new();
            batch.put(Family::Records, key(number, &format!("{round}")), "small");
            commit(&mut rocks, batch);
        }
        rocks = reopened(rocks, dir.path());
        rocks.free_space(ENOUGH);
    }
    // Each open writes a file. Four files are compacted.
    wait_until(|| files(dir.path(), "sst").len() < 8, "no compaction");
    assert_eq!(files(dir.path(), "blob"), before);
}

#[test]
#[ignore = "slow"]
fn a_nearly_full_disk_gets_space_back_without_further_writes() {
    let dir = tempdir().unwrap();
    let mut rocks = filled(dir.path(), Family::Records);
    let all = data_bytes(dir.path());
    // The last writes before the disk was nearly full.
    for number in 0..1_000 {
        let mut batch = Batch::new();
        batch.put(Family::Records, key(number, "notes"), "small");
        commit(&mut rocks, batch);
    }
    let before = files(dir.path(), "sst");
    rocks.free_space(NEARLY_FULL);
    wait_until(|| files(dir.path(), "sst") != before, "no flush");
    for number in 0..COUNT {
        let mut batch = Batch::new();
        batch.delete(Family::Records, key(number, "files"));
        commit(&mut rocks, batch);
    }
    // A call does nothing while an earlier flush is in progress. Nodes call it every second.
    let is_free = || {
        rocks.free_space(NEARLY_FULL);
        data_bytes(dir.path()) < all / 10
    };
    wait_until(is_free, "no space was freed");
}

/// Creates a database as it was before blob files were introduced: all large values are in data
/// blocks.
fn filled_without_blobs(dir: &Path) {
    open(dir).close().unwrap();
    let families = Family::ALL.map(|f| ColumnFamilyDescriptor::new(f.name(), Options::default()));
    let db = DB::open_cf_descriptors(&Options::default(), dir.join("db"), families).unwrap();
    let records = db.cf_handle(Family::Records.name()).unwrap();
    for number in 0..COUNT {
        let large = noise(number, LARGE);
        db.put_cf(records, key(number, "files"), large).unwrap();
    }
    db.flush_cf(records).unwrap();
    db.compact_range_cf(records, None::<&[u8]>, None::<&[u8]>);
}

#[test]
#[ignore = "slow"]
fn a_compaction_moves_large_values_out_of_data_blocks() {
    let dir = tempdir().unwrap();
    filled_without_blobs(dir.path());
    let mut rocks = open(dir.path());
    let whole = |rocks: &Rocks| {
        let all = rocks.scan(Family::Records, b"", None, usize::MAX).unwrap();
        let large = all.iter().filter(|(_, value)| value.len() == LARGE);
        assert_eq!(large.count(), COUNT as usize);
        let value = rocks.get(Family::Records, &key(7, "files")).unwrap();
        assert_eq!(value.unwrap(), noise(7, LARGE));
    };
    whole(&rocks);
    assert!(files(dir.path(), "blob").is_empty());

    // RocksDB compacts the old file only after a tenth of its size was written to the range.
    for round in 0..8 {
        for number in 0..COUNT {
            let at = key(number, &format!("notes {round}"));
            let mut batch = Batch::new();
            batch.put(Family::Records, at, noise(number, 15_000));
            commit(&mut rocks, batch);
        }
        // Each open writes a file, and a compaction needs several files.
        rocks = reopened(rocks, dir.path());
    }
    let has_moved = || !files(dir.path(), "blob").is_empty();
    wait_until(has_moved, "no large value has moved");
    whole(&rocks);
}

/// A probe must not take a row for cached that is only in a file, whether or not that is a blob
/// file.
#[test]
fn small_and_large_values_are_cold_until_they_are_prefetched() {
    let dir = tempdir().unwrap();
    let mut rocks = open(dir.path());
    let mut batch = Batch::new();
    for (key, bytes) in [("a-small", 8 << 10), ("b-large", 4 << 20)] {
        batch.put(Family::Records, key, vec![7; bytes]);
    }
    rocks.commit(batch, DurabilityLevel::Written);
    let mut rocks = reopened(rocks, dir.path());
    let (tell, prefetched) = std::sync::mpsc::channel();
    rocks.enable_prefetch(Box::new(move || _ = tell.send(())));
    for key in ["a-small", "b-large"] {
        let prefetch = || {
            rocks.prefetch(
                vec![PrefetchTarget::Row((Family::Records, key.into()))],
                Priority::Request,
            )
        };
        let ticket = prefetch().expect("the row is cold");
        prefetched.recv_timeout(TIMEOUT).unwrap();
        assert!(ticket.is_done() && prefetch().is_none(), "{key}");
    }
}
