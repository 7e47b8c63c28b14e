use quorate_protocol::{Rejection, ReplicaReply};
use quorate_storage::memory::MemoryDisk;
use quorate_storage::{Batch, DurabilityLevel, Family};

use crate::host_stats::LowDiskSpace;
use crate::replica::tests::{BACKLOG_BYTES_MAX, VNODE, key_ref, open, record, sync};

fn batch(bytes: usize) -> Batch {
    let mut batch = Batch::new();
    batch.put(Family::Records, "row", vec![0; bytes]);
    batch
}

#[test]
fn a_full_backlog_rejects_writes_until_it_is_written() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    disk.commit_numbered(batch(BACKLOG_BYTES_MAX), DurabilityLevel::Written);
    assert_eq!(disk.check_backlog(), Err(Rejection::Overloaded));
    sync(&memory, &mut disk);
    assert_eq!(disk.check_backlog(), Ok(()));
}

#[test]
fn a_disk_failure_returns_the_waiters_and_ends_all_acknowledgements() {
    let memory = MemoryDisk::new();
    let mut disk = open(&memory);
    disk.commit_numbered(batch(1), DurabilityLevel::Synced);
    let barrier = disk.last_barrier(DurabilityLevel::Synced);
    assert_eq!(disk.wait_for(barrier, 1), None);
    assert_eq!(disk.on_disk_failure("broken".to_owned()), [1]);

    let rejected = ReplicaReply::Rejected(Rejection::DiskFailed("broken".to_owned()));
    let reply = disk.reply_when_all_written(ReplicaReply::SameRecord, 2);
    assert_eq!(reply, Some((2, rejected)));
    assert_eq!(sync(&memory, &mut disk), []);
}

#[test]
fn only_a_layout_change_lets_an_exchange_use_the_reserve() {
    let mut disk = open(&MemoryDisk::new());
    let needed = 1 << 30;
    let free = needed - 1;
    disk.set_full(Some(LowDiskSpace { free, needed }));
    let record = record(1, &[]);
    let full = Err(Rejection::DiskFull { free, needed });
    assert_eq!(disk.reserve_exchange_space(key_ref("a"), &record), full);

    disk.set_retained_vnodes(Some([VNODE].into()));
    assert_eq!(disk.check_space(), full);
    assert_eq!(disk.reserve_exchange_space(key_ref("a"), &record), Ok(()));
}
