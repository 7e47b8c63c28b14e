use bytes::Bytes;
use quorate_storage::Batch;
use quorate_storage::memory::MemoryDisk;

use super::Damage;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::tests::{VNODE, dot, key_ref, open, record};

#[test]
fn a_mark_survives_a_restart_until_it_is_deleted() {
    let mut disk = open(&MemoryDisk::new());
    let key = key_ref("a");
    let corruption = Corruption {
        at: (VNODE, key.bucket, Bytes::from_static(b"a")),
        kind: CorruptionKind::LostRecord,
    };
    let mut batch = Batch::new();
    Damage::new(disk.storage())
        .unwrap()
        .mark(corruption, &mut batch);
    disk.commit(batch).unwrap();

    let mut damage = Damage::new(disk.storage()).unwrap();
    assert_eq!(damage.is_corrupt(disk.storage(), key), Ok(true));
    assert_eq!(damage.is_corrupt(disk.storage(), key_ref("b")), Ok(false));
    let mut batch = Batch::new();
    damage.unmark(disk.storage(), key_ref("b"), &mut batch);
    assert_eq!(damage.corrupt_key_count(), 1);
    damage.unmark(disk.storage(), key, &mut batch);
    disk.commit(batch).unwrap();
    assert_eq!(damage.corrupt_key_count(), 0);
    assert_eq!(Damage::new(disk.storage()).unwrap().corrupt_key_count(), 0);
}

#[test]
fn a_watch_notices_only_records_that_may_remove_its_values() {
    let disk = open(&MemoryDisk::new());
    let mut damage = Damage::new(disk.storage()).unwrap();
    let key = key_ref("a");
    for (incoming, is_removal) in [
        (record(3, &[]), false),
        (record(2, &[1]), false),
        (record(3, &[1]), true),
    ] {
        damage.watch_removals(key, &[dot(2)]);
        damage.check_removal_watch(key, &incoming);
        assert_eq!(
            damage.unwatch_removals(VNODE, key.bucket, key.key),
            is_removal
        );
    }
}
