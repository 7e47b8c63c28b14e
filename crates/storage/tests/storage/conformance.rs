//! Checks the guarantees of every engine: random operations, compared with a map.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use quorate_storage::memory::{MemoryDisk, MemoryStorage};
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, DurableUpTo, Family, RowRange, Storage,
    StorageError,
};

/// An engine, with the component that delivers its events.
trait Engine {
    type Storage: Storage;

    fn storage(&mut self) -> &mut Self::Storage;

    /// Lets the disk make some progress, and returns the events that arrived meanwhile, oldest
    /// first.
    fn events(&mut self) -> Vec<CommitEvent>;

    /// Waits until everything is written, and returns the events that arrived.
    fn settled(&mut self, last: CommitSeq) -> Vec<CommitEvent>;

    /// Closes the engine cleanly and opens it again.
    fn reopen(&mut self);
}

#[derive(Clone, Debug)]
enum Step {
    Commit(Vec<(Family, Vec<u8>, Option<Vec<u8>>)>, DurabilityLevel),
    /// One batch with a put, a range delete and another put. The keys are in this order.
    DeleteRange(Family, [Vec<u8>; 4]),
    Get(Family, Vec<u8>),
    Scan(Family, Vec<u8>, Option<Vec<u8>>, usize),
    /// Visits a range, in reverse or not, and breaks off after this many entries.
    Visit(Family, Vec<u8>, Option<Vec<u8>>, bool, usize),
    Advance,
    Settle,
    Reopen,
}

fn family() -> impl Strategy<Value = Family> {
    // Most steps use one family, so that its ranges contain entries.
    prop_oneof![2 => Just(Family::Records), 1 => proptest::sample::select(Family::ALL.to_vec())]
}

/// Few short keys, so that steps often use the same key, many keys are prefixes of others, and some
/// are empty.
fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(
        prop_oneof![Just(0_u8), Just(1), Just(0x7f), Just(0xff)],
        0..3,
    )
}

fn step() -> impl Strategy<Value = Step> {
    let value = prop_oneof![
        2 => vec(any::<u8>(), 0..40).prop_map(Some),
        1 => Just(None),
    ];
    let level = prop_oneof![
        Just(DurabilityLevel::Written),
        Just(DurabilityLevel::Synced)
    ];
    let to = || proptest::option::weighted(0.7, key());
    let limit = prop_oneof![0..4_usize, Just(usize::MAX)];
    prop_oneof![
        8 => (vec((family(), key(), value), 0..5), level)
            .prop_map(|(ops, level)| Step::Commit(ops, level)),
        6 => (family(), key()).prop_map(|(family, key)| Step::Get(family, key)),
        6 => (family(), key(), to(), limit)
            .prop_map(|(family, from, to, limit)| Step::Scan(family, from, to, limit)),
        6 => (family(), key(), to(), any::<bool>(), 1..4_usize)
            .prop_map(|(family, from, to, back, end)| {
                let reverse = back && family != Family::Vnodes;
                Step::Visit(family, from, to, reverse, end)
            }),
        2 => (family(), [key(), key(), key(), key()])
            .prop_map(|(family, keys)| Step::DeleteRange(family, keys)),
        3 => Just(Step::Advance),
        1 => Just(Step::Settle),
        1 => Just(Step::Reopen),
    ]
}

type Model = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

fn expected(
    model: &Model,
    family: Family,
    from: &[u8],
    to: Option<&[u8]>,
    reverse: bool,
    limit: usize,
) -> Vec<(Bytes, Bytes)> {
    let of_family = model.iter().filter(|((f, _), _)| *f == family);
    let in_range = of_family
        .filter(|((_, key), _)| key.as_slice() >= from && to.is_none_or(|to| key.as_slice() < to));
    let copy = |((_, key), value): (&(Family, Vec<u8>), &Vec<u8>)| {
        (key.clone().into(), value.clone().into())
    };
    if reverse {
        in_range.rev().take(limit).map(copy).collect()
    } else {
        in_range.take(limit).map(copy).collect()
    }
}

/// Passes events on, as a driver does. Checks that progress never falls, and covers only committed
/// batches.
fn deliver(
    storage: &mut impl Storage,
    events: Vec<CommitEvent>,
    seen: &mut DurableUpTo,
    last: CommitSeq,
) {
    for event in events {
        let CommitEvent::Durable(durable_up_to) = event else {
            panic!("a sound disk reported {event:?}");
        };
        assert!(durable_up_to.written >= seen.written && durable_up_to.synced >= seen.synced);
        assert!(durable_up_to.synced <= durable_up_to.written && durable_up_to.written <= last);
        storage.advance(durable_up_to);
        *seen = durable_up_to;
    }
}

fn conforms(engine: &mut impl Engine, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut model = Model::new();
    let mut last = CommitSeq(0);
    let mut seen = DurableUpTo::default();
    for step in steps {
        match step {
            Step::Commit(ops, level) => {
                let mut batch = Batch::new();
                for (family, key, value) in ops {
                    match value {
                        Some(value) => {
                            batch.put(family, key.clone(), value.clone());
                            model.insert((family, key), value);
                        }
                        None => {
                            batch.delete(family, key.clone());
                            model.remove(&(family, key));
                        }
                    }
                }
                let seq = engine.storage().commit(batch, level);
                prop_assert_eq!(seq, last.next());
                last = seq;
            }
            Step::DeleteRange(Family::Vnodes, _) => {}
            Step::DeleteRange(family, [before, from, to, after]) => {
                let mut batch = Batch::new();
                batch.put(family, before.clone(), "before");
                batch.delete_range(family, from.clone(), to.clone());
                batch.put(family, after.clone(), "after");
                model.insert((family, before), "before".into());
                model.retain(|(of, key), _| *of != family || *key < from || *key >= to);
                model.insert((family, after), "after".into());
                last = engine.storage().commit(batch, DurabilityLevel::Written);
            }
            Step::Get(family, key) => {
                let got = engine.storage().get(family, &key).unwrap();
                let there = model.get(&(family, key));
                prop_assert_eq!(got.as_deref(), there.map(Vec::as_slice));
            }
            Step::Scan(family, from, to, limit) => {
                let got = engine
                    .storage()
                    .scan(family, &from, to.as_deref(), limit)
                    .unwrap();
                let expected = expected(&model, family, &from, to.as_deref(), false, limit);
                prop_assert_eq!(got, expected);
            }
            Step::Visit(family, from, to, reverse, end) => {
                let mut got = Vec::new();
                let range = RowRange {
                    from: &from,
                    to: to.as_deref(),
                    reverse,
                    is_hot: reverse,
                };
                let visited = engine
                    .storage()
                    .visit_range(family, range, &mut |key, value| {
                        let (key, value) = (key.to_vec(), value.to_vec());
                        got.push((Bytes::from(key), Bytes::from(value)));
                        if got.len() < end {
                            ControlFlow::Continue(())
                        } else {
                            ControlFlow::Break(())
                        }
                    });
                visited.unwrap();
                let expected = expected(&model, family, &from, to.as_deref(), reverse, end);
                prop_assert_eq!(got, expected);
            }
            Step::Advance => {
                let events = engine.events();
                deliver(engine.storage(), events, &mut seen, last);
            }
            Step::Settle => {
                let events = engine.settled(last);
                deliver(engine.storage(), events, &mut seen, last);
                prop_assert_eq!(seen.written, last);
            }
            Step::Reopen => {
                engine.reopen();
                last = CommitSeq(0);
                seen = DurableUpTo::default();
            }
        }
    }
    for family in Family::ALL {
        let all = engine
            .storage()
            .scan(family, b"", None, usize::MAX)
            .unwrap();
        prop_assert_eq!(all, expected(&model, family, b"", None, false, usize::MAX));
    }
    Ok(())
}

struct Memory {
    disk: MemoryDisk,
    storage: Option<MemoryStorage>,
}

impl Engine for Memory {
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
        conforms(&mut Memory { disk, storage }, steps)?;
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

/// An empty or reversed range is valid, and contains nothing.
fn empty_ranges(storage: &impl Storage) -> Result<(), StorageError> {
    for (from, to) in [(&b"b"[..], &b"a"[..]), (b"b", b"b"), (b"", b"")] {
        assert_eq!(storage.scan(Family::Records, from, Some(to), 10)?, []);
    }
    Ok(())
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

#[cfg(feature = "rocksdb")]
mod rocks {
    use std::sync::mpsc::{Receiver, channel};
    use std::time::Duration;

    use quorate_storage::rocks::{Durability, Rocks, RocksOptions};
    use tempfile::TempDir;

    use super::*;

    struct OnDisk {
        dir: TempDir,
        durability: Durability,
        open: Option<(Rocks, Receiver<CommitEvent>)>,
        written: CommitSeq,
    }

    impl OnDisk {
        fn new(durability: Durability) -> Self {
            let mut engine = OnDisk {
                dir: tempfile::tempdir().unwrap(),
                durability,
                open: None,
                written: CommitSeq(0),
            };
            engine.reopen();
            engine
        }

        fn note(&mut self, events: &[CommitEvent]) {
            if let Some(CommitEvent::Durable(durable_up_to)) = events.last() {
                self.written = durable_up_to.written;
            }
        }
    }

    impl Engine for OnDisk {
        type Storage = Rocks;

        fn storage(&mut self) -> &mut Rocks {
            &mut self.open.as_mut().unwrap().0
        }

        fn events(&mut self) -> Vec<CommitEvent> {
            let (rocks, reports) = self.open.as_mut().unwrap();
            let mut events: Vec<CommitEvent> = reports.try_iter().collect();
            events.extend(rocks.submit());
            self.note(&events);
            events
        }

        fn settled(&mut self, last: CommitSeq) -> Vec<CommitEvent> {
            let mut events = self.events();
            while self.written < last {
                let event = self
                    .open
                    .as_ref()
                    .unwrap()
                    .1
                    .recv_timeout(Duration::from_secs(30));
                events.push(event.expect("the committer reports within its time"));
                self.note(&events);
            }
            events
        }

        fn reopen(&mut self) {
            if let Some((rocks, _)) = self.open.take() {
                rocks.close().unwrap();
            }
            let (tell, events) = channel();
            let on_event = Box::new(move |event| drop(tell.send(event)));
            let options = RocksOptions {
                durability: self.durability,
                ..RocksOptions::default()
            };
            let rocks =
                Rocks::open(self.dir.path(), crate::rocks::READABLE, options, on_event).unwrap();
            self.open = Some((rocks, events));
            self.written = CommitSeq(0);
        }
    }

    proptest! {
        // An open takes some tens of milliseconds, so there are fewer cases.
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn rocks_conforms(steps in vec(step(), 0..60), fsync in any::<bool>()) {
            let durability = if fsync { Durability::Fsync } else { Durability::Os };
            conforms(&mut OnDisk::new(durability), steps)?;
        }
    }

    #[test]
    fn scans_skip_a_deleted_range_before_and_after_it_is_written() {
        let family = Family::Records;
        let puts = (0..9).map(|key| (family, vec![key], Some(vec![key])));
        let mut steps = vec![
            Step::Commit(puts.collect(), DurabilityLevel::Written),
            Step::Settle,
        ];
        steps.push(Step::DeleteRange(family, [3, 2, 5, 4].map(|key| vec![key])));
        steps.push(Step::DeleteRange(family, [0, 4, 7, 5].map(|key| vec![key])));
        for next in [Step::Settle, Step::Reopen, Step::Advance] {
            for (from, to) in (0..9).flat_map(|from| (from..10).map(move |to| (from, to))) {
                let visit = |reverse| Step::Visit(family, vec![from], Some(vec![to]), reverse, 9);
                steps.extend([visit(false), visit(true), Step::Get(family, vec![to])]);
            }
            steps.push(next);
        }
        conforms(&mut OnDisk::new(Durability::Os), steps).unwrap();
    }

    #[test]
    fn rocks_takes_empty_ranges() {
        empty_ranges(OnDisk::new(Durability::Os).storage()).unwrap();
    }
}
