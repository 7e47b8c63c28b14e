//! The faults that the simulated disk can inject, one by one.

use std::ops::ControlFlow;

use quorate_storage::memory::{MemoryDisk, MemoryStorage};
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, DurableWatermark, Family, Storage, StorageError,
};

fn put(storage: &mut MemoryStorage, key: &'static str, value: &'static str) -> CommitSeq {
    let mut batch = Batch::new();
    batch.put(Family::Records, key, value);
    storage.commit(batch, DurabilityLevel::Written)
}

fn get(storage: &MemoryStorage, key: &str) -> Option<String> {
    let value = storage.get(Family::Records, key.as_bytes()).unwrap()?;
    Some(String::from_utf8(value.to_vec()).unwrap())
}

fn durable_up_to(written: u64, synced: u64) -> CommitEvent {
    CommitEvent::Durable(DurableWatermark {
        written: CommitSeq(written),
        synced: CommitSeq(synced),
    })
}

#[test]
fn nothing_becomes_durable_by_itself() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    for key in ["a", "b", "c"] {
        put(&mut storage, key, "1");
    }
    assert_eq!(disk.write_up_to(CommitSeq(0)), durable_up_to(0, 0));
    assert_eq!(disk.write_up_to(CommitSeq(2)), durable_up_to(2, 0));
    assert_eq!(disk.sync_up_to(CommitSeq(1)), durable_up_to(2, 1));
    assert_eq!(disk.write_up_to(CommitSeq(1)), durable_up_to(2, 1)); // progress never falls
    assert_eq!(disk.sync_up_to(CommitSeq(99)), durable_up_to(3, 3)); // at most what was committed
}

#[test]
fn a_kill_keeps_written_batches_and_a_power_loss_synced_ones() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    for key in ["synced", "written", "handed over"] {
        put(&mut storage, key, "1");
    }
    disk.sync_up_to(CommitSeq(1));
    disk.write_up_to(CommitSeq(2));
    assert_eq!(disk.kill(), 1);
    let storage = disk.copy().open(); // a copy contains only synced batches
    assert_eq!(
        (get(&storage, "synced").is_some(), get(&storage, "written")),
        (true, None)
    );
    assert_eq!(disk.crash(0), 1); // before any process opened it
    let storage = disk.open();
    assert_eq!(
        (get(&storage, "synced").is_some(), get(&storage, "written")),
        (true, None)
    );
}

#[test]
fn commit_numbers_restart_with_each_open() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    put(&mut storage, "b", "1");
    storage.close().unwrap();
    let mut storage = disk.open();
    assert_eq!(put(&mut storage, "c", "1"), CommitSeq(1));
    assert_eq!(disk.pending().durable_up_to, DurableWatermark::default());
    assert_eq!(disk.sync_up_to(CommitSeq(1)), durable_up_to(1, 1));
    assert!(get(&storage, "a").is_some());
}

#[test]
fn the_driver_learns_which_sync_was_requested() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    storage.commit(Batch::new(), DurabilityLevel::Synced);
    put(&mut storage, "b", "1");
    let pending = disk.pending();
    assert_eq!(
        (pending.sync_requested, pending.last),
        (CommitSeq(2), CommitSeq(3))
    );
}

#[test]
fn no_write_succeeds_after_a_failed_sync() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    disk.sync_up_to(CommitSeq(1));
    disk.fail_next_sync();
    assert_eq!(disk.sync_up_to(CommitSeq(1)), durable_up_to(1, 1)); // nothing to sync
    put(&mut storage, "b", "1");
    let failed = disk.sync_up_to(CommitSeq(2));
    assert!(matches!(&failed, CommitEvent::DiskFailed(reason) if reason.contains("sync failed")));
    put(&mut storage, "c", "1");
    assert_eq!(disk.sync_up_to(CommitSeq(3)), failed); // a retry fails as well
    assert_eq!(disk.write_up_to(CommitSeq(3)), failed);
    assert_eq!(get(&storage, "a").as_deref(), Some("1")); // reads still work
    assert!(matches!(
        storage.close(),
        Err(StorageError::DiskFailed { .. })
    ));

    // The batch whose sync failed was written, so it may or may not survive. The later batch does
    // not.
    disk.crash(0);
    let storage = disk.open();
    assert_eq!(
        (
            get(&storage, "a").is_some(),
            get(&storage, "b"),
            get(&storage, "c")
        ),
        (true, None, None)
    );
}

#[test]
fn a_full_disk_stops_all_writes_but_no_reads() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    disk.sync_up_to(CommitSeq(1));
    disk.set_full(true);
    put(&mut storage, "a", "2");
    assert!(matches!(
        disk.write_up_to(CommitSeq(2)),
        CommitEvent::DiskFailed(_)
    ));
    disk.set_full(false);
    assert!(matches!(
        disk.write_up_to(CommitSeq(2)),
        CommitEvent::DiskFailed(_)
    ));
    disk.kill();
    let mut storage = disk.open(); // a restart with space again is sound
    assert_eq!(get(&storage, "a").as_deref(), Some("1"));
    put(&mut storage, "a", "3");
    assert_eq!(disk.sync_up_to(CommitSeq(1)), durable_up_to(1, 1));
}

#[test]
fn a_corrupt_row_is_an_error_until_it_is_rewritten() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    put(&mut storage, "b", "1");
    assert!(
        !disk.corrupt(Family::Records, b"a"),
        "nothing is on disk yet"
    );
    disk.sync_up_to(CommitSeq(2));
    assert_eq!(disk.keys(Family::Records), ["a", "b"]);
    assert!(disk.corrupt(Family::Records, b"a"));

    let error = storage.get(Family::Records, b"a").unwrap_err();
    assert!(
        matches!(&error, StorageError::Corrupt { key, .. } if key == "a"),
        "{error}"
    );
    assert_eq!(
        storage.scan(Family::Records, b"", None, 10).unwrap_err(),
        error
    );
    assert_eq!(
        storage.scan(Family::Records, b"b", None, 10).unwrap().len(),
        1
    );

    // A rewrite hides the corruption, and repairs it only once it is on disk.
    put(&mut storage, "a", "2");
    assert_eq!(get(&storage, "a").as_deref(), Some("2"));
    disk.crash(0);
    let mut storage = disk.open();
    assert!(storage.get(Family::Records, b"a").is_err());
    put(&mut storage, "a", "2");
    disk.sync_up_to(CommitSeq(1));
    disk.crash(0);
    assert_eq!(get(&disk.open(), "a").as_deref(), Some("2"));
}

#[test]
fn corruption_reappears_if_the_rewrite_is_lost() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    disk.sync_up_to(CommitSeq(1));
    let mut batch = Batch::new();
    batch.delete(Family::Records, "a");
    storage.commit(batch, DurabilityLevel::Written);
    assert!(disk.corrupt(Family::Records, b"a"));
    assert_eq!(get(&storage, "a"), None);
    disk.crash(0);
    assert!(disk.open().get(Family::Records, b"a").is_err());
}

#[test]
fn temporary_read_errors_lose_nothing() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    put(&mut storage, "b", "1");
    let is_transient = |error: StorageError| matches!(error, StorageError::Io { .. });

    disk.fail_reads(1, 2);
    assert_eq!(get(&storage, "a").as_deref(), Some("1"));
    assert!(is_transient(
        storage.get(Family::Records, b"a").unwrap_err()
    ));
    assert!(is_transient(
        storage.get(Family::Records, b"a").unwrap_err()
    ));
    assert_eq!(get(&storage, "a").as_deref(), Some("1"));

    // The scan fails after the first entry.
    disk.fail_reads(1, 1);
    let mut shown = Vec::new();
    let visited = storage.visit(Family::Records, b"", None, &mut |key, _| {
        shown.push(key.to_vec());
        ControlFlow::Continue(())
    });
    assert!(is_transient(visited.unwrap_err()));
    assert_eq!(shown, [b"a"]);
    assert_eq!(
        storage.scan(Family::Records, b"", None, 9).unwrap().len(),
        2
    );

    disk.fail_reads(0, 3);
    assert_eq!(disk.fail_reads(0, 0), 3);
    assert_eq!(get(&storage, "b").as_deref(), Some("1"));
}

#[test]
fn a_copy_of_a_disk_is_independent() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    put(&mut storage, "a", "1");
    disk.sync_up_to(CommitSeq(1));
    let copy = disk.copy();
    put(&mut storage, "a", "2");
    disk.sync_up_to(CommitSeq(2));
    assert_eq!(get(&copy.open(), "a").as_deref(), Some("1"));
    assert_eq!(get(&storage, "a").as_deref(), Some("2"));
}

#[test]
#[should_panic(expected = "this process is dead")]
fn a_killed_process_cannot_write() {
    let disk = MemoryDisk::new();
    let mut storage = disk.open();
    disk.kill();
    put(&mut storage, "a", "1");
}

#[test]
#[should_panic(expected = "the disk is open")]
fn only_one_process_can_open_a_disk() {
    let disk = MemoryDisk::new();
    let _first = disk.open();
    disk.open();
}
