//! Paged sets and unions, compared with plain sets.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_causal::{Actor, Dot, DotSet, DotView, PageId, PagedDotSet, Union};

type Interval = (u128, u64, u64);

/// Mostly single counters, so that pages are split, and some long intervals, so that they are
/// joined.
fn intervals(count_max: usize) -> impl Strategy<Value = Vec<Interval>> {
    let length = prop_oneof![40 => 0..2_u64, 1 => 0..300_u64];
    let one = (0..2_u128, 1..1_500_u64, length).prop_map(|(a, first, n)| (a, first, first + n));
    prop::collection::vec(one, 0..count_max)
}

fn set_of(intervals: &[Interval]) -> DotSet {
    let mut set = DotSet::new();
    for (actor, first, last) in intervals {
        set.insert_interval(Actor(*actor), *first, *last);
    }
    set
}

fn store(paged: &mut PagedDotSet, rows: &mut BTreeMap<PageId, Vec<u8>>) {
    for id in paged.take_changed() {
        match paged.page(id) {
            Some(page) => rows.insert(id, page.to_vec()),
            None => rows.remove(&id),
        };
    }
}

fn load(rows: &BTreeMap<PageId, Vec<u8>>) -> PagedDotSet {
    let mut paged = PagedDotSet::default();
    for (id, page) in rows {
        paged.load_page(*id, page).expect("a sound page");
    }
    paged
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn removals_are_persisted(added in intervals(300), removed in intervals(20)) {
        let mut paged = PagedDotSet::default();
        let mut rows = BTreeMap::new();
        paged.join(&set_of(&added));
        for (actor, first, last) in &removed {
            store(&mut paged, &mut rows);
            paged.remove_interval(Actor(*actor), *first, *last);
        }
        store(&mut paged, &mut rows);
        let mut expected = set_of(&added);
        expected.subtract(&set_of(&removed));
        prop_assert_eq!(&paged.to_set(), &expected);
        prop_assert_eq!(load(&rows).to_set(), expected);
    }

    /// The first rows do not fit their ids, so the set moves their dots into other pages.
    #[test]
    fn the_changed_pages_are_enough_to_store_the_set(old in intervals(300), new in intervals(500)) {
        let mut model = set_of(&old);
        let mut rows: BTreeMap<PageId, Vec<u8>> = model
            .iter()
            .map(|(actor, all)| ((actor, u64::MAX), all.encode().to_vec()))
            .collect();
        let mut paged = load(&rows);
        for (i, (actor, first, last)) in new.into_iter().enumerate() {
            let is_new = paged.insert_interval(Actor(actor), first, last);
            prop_assert_eq!(is_new, model.insert_interval(Actor(actor), first, last));
            store(&mut paged, &mut rows);
            prop_assert!(rows.values().all(|row| row.len() <= 80));
            if i % 100 == 0 {
                paged = load(&rows);
                prop_assert!(paged.take_changed().is_empty());
            }
        }
        prop_assert_eq!(load(&rows).to_set(), model);
        for actor in [0, 1] {
            paged.insert_interval(Actor(actor), 1, u64::MAX);
        }
        store(&mut paged, &mut rows);
        prop_assert_eq!(rows.len(), 2, "without holes, an actor has one page");
    }

    #[test]
    fn a_union_behaves_like_a_plain_set(
        a in intervals(400),
        b in intervals(100),
        asked in intervals(50),
    ) {
        let mut paged = PagedDotSet::default();
        let plain = set_of(&b);
        paged.join(&set_of(&a));
        let union = Union(&paged, &plain);
        let model = set_of(&[a, b].concat());
        for (actor, first, last) in asked.iter().copied() {
            let covers = model.covers_interval(Actor(actor), first, last);
            prop_assert_eq!(union.covers_interval(Actor(actor), first, last), covers);
            let dot = Dot { actor: Actor(actor), counter: last };
            prop_assert_eq!(union.contains(dot), model.contains(dot));
        }
        let asked = set_of(&asked);
        prop_assert_eq!(union.intersect_with(&asked), model.intersection(&asked));
        let uncovered = union.uncovered(&asked);
        for (actor, intervals) in asked.iter() {
            for (first, last) in intervals.iter() {
                let is_covered = model.covers_interval(actor, first, last);
                prop_assert_eq!(uncovered.covers_interval(actor, first, last), !is_covered);
            }
        }
        prop_assert!(asked.covers(&uncovered));
    }
}
