//! Which reads the row cache serves. `conformance` checks their results.

use quorate_rocks::Rocks;
use quorate_storage::{Batch, CommitEvent, DurabilityLevel, Family, Storage, StorageError};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use tempfile::tempdir;

use crate::large_values::open;

/// Commits a put, and removes it from the overlay.
fn write(rocks: &mut Rocks, key: &'static str, value: &'static str) {
    let mut batch = Batch::new();
    batch.put(Family::Records, key, value);
    rocks.commit(batch, DurabilityLevel::Written);
    let Some(CommitEvent::Durable(watermark)) = rocks.submit() else {
        panic!("the write must be immediate");
    };
    rocks.advance(watermark);
}

/// Counts the RocksDB lookups of a read. The memtable must not be empty.
fn lookups<T>(read: impl FnOnce() -> Result<T, StorageError>) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    read().unwrap();
    context.metric(PerfMetric::GetFromMemtableCount)
}

#[test]
fn only_get_cached_skips_the_lookup_of_a_hot_row() {
    let dir = tempdir().unwrap();
    let mut rocks = open(dir.path());
    write(&mut rocks, "old", "1");
    rocks.close().unwrap();
    let mut rocks = open(dir.path());
    write(&mut rocks, "written", "1");

    for (key, later_lookups) in [("written", 0), ("old", 0), ("absent", 1)] {
        let get_cached = || rocks.get_cached(Family::Records, key.as_bytes());
        let get = || rocks.get(Family::Records, key.as_bytes());
        assert_eq!(lookups(get), 1, "{key}");
        assert_eq!(lookups(get_cached), 1, "{key}");
        assert_eq!(lookups(get_cached), later_lookups, "{key}");
        assert_eq!(lookups(get), 1, "{key}");
    }

    write(&mut rocks, "old", "2");
    let get_cached = || rocks.get_cached(Family::Records, b"old");
    assert_eq!(lookups(get_cached), 0);
    assert_eq!(get_cached().unwrap().unwrap(), "2");
}
