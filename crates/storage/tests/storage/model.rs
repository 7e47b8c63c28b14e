//! The reference model for storage engines: random operations, compared with a map. The tests of
//! `quorate-rocks` include this file too.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use quorate_storage::{
    Batch, CommitEvent, CommitSeq, DurabilityLevel, DurableWatermark, Family, RowRange, Storage,
    StorageError, Visitor,
};

/// An engine, with the component that delivers its events.
pub(crate) trait Engine {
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
pub(crate) enum Step {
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

pub(crate) fn family() -> impl Strategy<Value = Family> {
    // Most steps use one family, so that its ranges contain entries.
    prop_oneof![2 => Just(Family::Records), 1 => proptest::sample::select(Family::ALL.to_vec())]
}

/// Few short keys, so that steps often use the same key, many keys are prefixes of others, and some
/// are empty.
pub(crate) fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(
        prop_oneof![Just(0_u8), Just(1), Just(0x7f), Just(0xff)],
        0..3,
    )
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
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

pub(crate) type Model = BTreeMap<(Family, Vec<u8>), Vec<u8>>;

pub(crate) fn expected(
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
    seen: &mut DurableWatermark,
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

pub(crate) fn conforms(engine: &mut impl Engine, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut model = Model::new();
    let mut last = CommitSeq(0);
    let mut seen = DurableWatermark::default();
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
                prop_assert_eq!(&engine.storage().get_cached(family, &key).unwrap(), &got);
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
                let range = RowRange {
                    from: &from,
                    to: to.as_deref(),
                    reverse,
                    is_hot: reverse,
                };
                let expected = expected(&model, family, &from, to.as_deref(), reverse, end);
                let storage = engine.storage();
                let got = collect(end, |visitor| storage.visit_range(family, range, visitor));
                prop_assert_eq!(&got, &expected);
                if let Some(mut reader) = storage.sparse_reader(family) {
                    // The second visit reuses the reader.
                    for _ in 0..2 {
                        let got = collect(end, |visitor| reader.visit_range(range, visitor));
                        prop_assert_eq!(&got, &expected);
                    }
                }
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
                seen = DurableWatermark::default();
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

/// Collects the entries of a visit, and stops it after `limit` of them.
fn collect(
    limit: usize,
    visit: impl FnOnce(&mut Visitor<'_>) -> Result<(), StorageError>,
) -> Vec<(Bytes, Bytes)> {
    let mut entries = Vec::new();
    let visited = visit(&mut |key, value| {
        entries.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        if entries.len() < limit {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    visited.unwrap();
    entries
}

/// An empty or reversed range is valid, and contains nothing.
pub(crate) fn empty_ranges(storage: &impl Storage) -> Result<(), StorageError> {
    for (from, to) in [(&b"b"[..], &b"a"[..]), (b"b", b"b"), (b"", b"")] {
        assert_eq!(storage.scan(Family::Records, from, Some(to), 10)?, []);
    }
    Ok(())
}
