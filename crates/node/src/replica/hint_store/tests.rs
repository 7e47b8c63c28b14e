use quorate_protocol::{Rejection, VnodeId};
use quorate_ring::{NodeId, Partition};
use quorate_storage::Batch;
use quorate_storage::memory::MemoryDisk;

use super::{HintBatch, HintStore};
use crate::replica::rows::hints;
use crate::replica::tests::{TestDisk, VNODE, key_ref, open, record};

const TARGET: NodeId = NodeId(2);

fn store(
    hints: &mut HintStore,
    disk: &mut TestDisk,
    keys: &[&str],
    limit: u64,
) -> Result<(), Rejection> {
    let record = record(1, &[]);
    let changes = keys.iter().map(|key| (key_ref(key), &record));
    let mut batch = HintBatch::new(limit);
    let result = hints.merge(disk, TARGET, changes, &mut batch, |_| {});
    batch.commit(disk, false);
    result
}

#[test]
fn a_write_that_does_not_fit_stores_none_of_its_hints() {
    let mut disk = open(&MemoryDisk::new());
    let mut hints = HintStore::default();
    store(&mut hints, &mut disk, &["a"], u64::MAX).unwrap();
    let hint_bytes = hints.usage()[&TARGET].bytes;

    let result = store(&mut hints, &mut disk, &["b", "c"], 2 * hint_bytes);
    assert!(matches!(result, Err(Rejection::HintsFull { .. })));
    assert_eq!(hints.usage()[&TARGET].bytes, hint_bytes);
    hints.load(disk.storage()).unwrap();
    assert_eq!(hints.usage()[&TARGET].count, 1);
}

#[test]
fn a_duplicate_counts_once_and_the_last_deletion_removes_the_target() {
    let mut disk = open(&MemoryDisk::new());
    let mut hints = HintStore::default();
    store(&mut hints, &mut disk, &["a"], u64::MAX).unwrap();
    store(&mut hints, &mut disk, &["a"], u64::MAX).unwrap();
    assert_eq!(hints.targets(VNODE), [TARGET]);

    let row = hints::storage_key(TARGET, key_ref("a"));
    hints.delete(&row, record(1, &[]).encode().len(), &mut Batch::new());
    assert_eq!(hints.targets(VNODE), []);
}

#[test]
fn a_target_with_hints_from_before_the_start_may_have_them_in_any_vnode() {
    let other = VnodeId {
        partition: Partition(VNODE.partition.0 + 1),
        ..VNODE
    };
    let mut disk = open(&MemoryDisk::new());
    let mut hints = HintStore::default();
    store(&mut hints, &mut disk, &["a"], u64::MAX).unwrap();
    assert_eq!(hints.targets(other), []);

    hints.load(disk.storage()).unwrap();
    store(&mut hints, &mut disk, &["b"], u64::MAX).unwrap();
    assert_eq!(hints.targets(other), [TARGET]);
}
