//! Incremental merges: the diffs of a record reproduce its siblings, tombstones and digest.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, NO_DATA, Record, Sibling};

fn dot() -> impl Strategy<Value = Dot> {
    ((0..3u128).prop_map(Actor), 1..40u64).prop_map(|(actor, counter)| Dot { actor, counter })
}

fn intervals() -> impl Strategy<Value = DotSet> {
    vec((dot(), 0..3u64), 0..8).prop_map(|intervals| {
        let mut dots = DotSet::new();
        for (first, more) in intervals {
            dots.insert_interval(first.actor, first.counter, first.counter + more);
        }
        dots
    })
}

/// Copies of a sibling may differ in their expiry times, and may lack their data. The sizes cover
/// both point updates and merges in a single pass.
fn delta() -> impl Strategy<Value = Record> {
    let payload = prop::sample::select(vec![NO_DATA, b"data"]);
    let expiry_ms = prop::option::of(1..4u64);
    let sibling = (dot(), payload, expiry_ms).prop_map(|(dot, payload, end_ms)| Sibling {
        range: DotRange::single(dot),
        payload: payload.into(),
        expiry: Expiry::first(end_ms),
    });
    (vec(sibling, 0..14), intervals()).prop_map(|(live, removed)| Record::from_parts(live, removed))
}

/// The siblings of `record` of which `other` has no identical copy.
fn only_in(record: &Record, other: &Record) -> Vec<Sibling> {
    record
        .live()
        .iter()
        .filter(|s| !other.live().contains(s))
        .cloned()
        .collect()
}

fn dots_of(record: &Record) -> impl Iterator<Item = Dot> {
    record.live().iter().map(|s| s.range.dot)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 150,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_snapshot_and_its_joined_diffs_give_the_record(
        steps in vec((delta(), prop::bool::weighted(0.2)), 1..12),
        mut own in intervals(),
        mut seen in intervals(),
    ) {
        let mut record = Record::new();
        let mut snapshot = Record::new();
        let mut joined = Record::new();
        for (incoming, takes_snapshot) in steps {
            seen.join(&own);
            let before = record.clone();
            let mut expected = record.clone();
            let (outcome, mut diff) = record.admit_with_diff(&incoming, &own, &seen);
            prop_assert_eq!(outcome, expected.admit(&incoming, &own, &seen));
            prop_assert_eq!(&record, &expected);
            own.join(&dots_of(&record).collect());

            diff.old.sort_by_key(|s| s.range.dot);
            prop_assert_eq!(&diff.old, &only_in(&before, &record));
            prop_assert_eq!(diff.delta.live(), only_in(&record, &before));
            prop_assert_eq!(before.digest().updated(&diff.old, diff.delta.live()), record.digest());

            joined.merge(&diff.delta);
            let mut restored = snapshot.clone();
            restored.merge(&joined);
            prop_assert_eq!(&restored, &record);
            let (_, repeated) = restored.admit_with_diff(&incoming, &own, &seen);
            prop_assert!(repeated.old.is_empty() && repeated.delta.is_empty());
            if takes_snapshot {
                (snapshot, joined) = (restored, Record::new());
            }
        }
    }

    #[test]
    fn merges_of_any_size_keep_the_live_dots_in_order(deltas in vec(delta(), 1..10)) {
        let mut record = Record::new();
        let mut live = BTreeSet::new();
        let mut removed = DotSet::new();
        for delta in deltas {
            let before = live.clone();
            removed.join(delta.tombstones());
            live.extend(dots_of(&delta));
            live.retain(|dot| !removed.contains(*dot));
            let outcome = record.merge(&delta);
            prop_assert!(dots_of(&record).eq(live.iter().copied()));
            prop_assert!(outcome.added.iter().eq(live.difference(&before)));
            prop_assert!(outcome.removed.iter().eq(before.difference(&live)));
        }
    }
}
