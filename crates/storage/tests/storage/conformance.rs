//! Compares the in-memory engine with the reference model.

use std::collections::BTreeMap;
use std::ops::Bound;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_storage::memory::{MemoryDisk, MemoryStorage};
use quorate_storage::{Batch, CommitEvent, CommitSeq, DurabilityLevel, Family, Storage};

use crate::model::{Engine, Model, conforms, empty_ranges, expected, family, key, step};

struct MemoryEngine {
    disk: MemoryDisk,
    storage: Option<MemoryStorage>,
}

impl Engine for MemoryEngine {
    type Storage = MemoryStorage;

    fn storage(&mut self) -> &mut MemoryStorage {
        self.storage.as_mut().unwrap()
    }

    fn events(&mut self) -> Vec<CommitEvent> {
        let pending = self.disk.pending();
        let next = pending.durable_up_to.written.next();
        vec![
            self.disk.write_up_to(next),
            self.disk.sync_up_to(pending.sync_requested),
        ]
    }

    fn settled(&mut self, last: CommitSeq) -> Vec<CommitEvent> {
        vec![self.disk.sync_up_to(last)]
    }

    fn reopen(&mut self) {
        self.storage.take().unwrap().close().unwrap();
        self.storage = Some(self.disk.open());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn memory_conforms(steps in vec(step(), 0..60)) {
        let disk = MemoryDisk::new();
        let storage = Some(disk.open());
        conforms(&mut MemoryEngine { disk, storage }, steps)?;
    }

    /// Commits, writes and syncs random numbers of batches. A kill keeps the written batches. A
    /// power loss keeps a prefix of the batches that contains at least the synced ones. Each batch
    /// survives whole or not at all.
    #[test]
    fn memory_loses_only_a_tail(
        batches in vec(
            vec((family(), key(), proptest::option::of(vec(any::<u8>(), 0..4))), 0..4),
            0..20,
        ),
        written in 0..20_u64,
        synced in 0..20_u64,
        keep in 0..20_usize,
        kill in any::<bool>(),
    ) {
        let disk = MemoryDisk::new();
        let mut storage = disk.open();
        // The state after each number of batches.
        let mut states = vec![Model::new()];
        for ops in batches {
            let mut model = states.last().unwrap().clone();
            let mut batch = Batch::new();
            for (family, key, value) in ops {
                if let Some(value) = value {
                    batch.put(family, key.clone(), value.clone());
                    model.insert((family, key), value);
                } else {
                    batch.delete(family, key.clone());
                    model.remove(&(family, key));
                }
            }
            storage.commit(batch, DurabilityLevel::Written);
            states.push(model);
        }
        disk.write_up_to(CommitSeq(written));
        let CommitEvent::Durable(durable_up_to) = disk.sync_up_to(CommitSeq(synced)) else {
            unreachable!()
        };
        let committed = states.len() - 1;
        let left = if kill {
            prop_assert_eq!(disk.kill(), committed - durable_up_to.written.0 as usize);
            durable_up_to.written.0 as usize
        } else {
            let lost = disk.crash(keep);
            let synced = durable_up_to.synced.0 as usize;
            prop_assert_eq!(committed - lost, committed.min(synced + keep));
            committed - lost
        };
        let storage = disk.open();
        for family in Family::ALL {
            let all = storage.scan(family, b"", None, usize::MAX).unwrap();
            prop_assert_eq!(all, expected(&states[left], family, b"", None, false, usize::MAX));
        }
        // The open has synced everything that it found, so a second power loss destroys nothing.
        disk.crash(0);
        let storage = disk.open();
        for family in Family::ALL {
            let all = storage.scan(family, b"", None, usize::MAX).unwrap();
            prop_assert_eq!(all, expected(&states[left], family, b"", None, false, usize::MAX));
        }
    }
}

#[test]
fn memory_takes_empty_ranges() {
    empty_ranges(&MemoryDisk::new().open()).unwrap();
}

#[test]
fn bounds_are_half_open() {
    // Checks the model itself: a range of the standard library agrees with `expected`.
    let model: Model = [b"a", b"b", b"c"]
        .map(|k| ((Family::Meta, k.to_vec()), vec![]))
        .into();
    let keys: BTreeMap<Vec<u8>, ()> = model.keys().map(|(_, k)| (k.clone(), ())).collect();
    let range = (Bound::Included(&b"a"[..]), Bound::Excluded(&b"c"[..]));
    assert_eq!(keys.range::<[u8], _>(range).count(), 2);
    assert_eq!(
        expected(&model, Family::Meta, b"a", Some(b"c"), false, 9).len(),
        2
    );
}
