//! Compares [`IntervalSet`] and [`DotSet`] with plain sets.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_causal::{Actor, Dot, DotRange, DotSet, IntervalSet};

/// The tests use `UNIVERSE` counters above one of `BASES`: at the bottom of the range, or at the
/// very top, where one more would overflow.
const UNIVERSE: u64 = 48;
const BASES: [u64; 2] = [0, u64::MAX - UNIVERSE];

fn pair() -> impl Strategy<Value = (u64, u64)> {
    let at_most = prop_oneof![4 => 0..3u64, 1 => 0..UNIVERSE];
    (1..=UNIVERSE, at_most).prop_map(|(first, more)| (first, UNIVERSE.min(first + more)))
}

fn pairs() -> impl Strategy<Value = Vec<(u64, u64)>> {
    prop::collection::vec(pair(), 0..24)
}

fn both(base: u64, pairs: &[(u64, u64)]) -> (IntervalSet, BTreeSet<u64>) {
    let mut intervals = IntervalSet::default();
    let mut plain = BTreeSet::new();
    for &(first, last) in pairs {
        let first = base + first;
        let last = base + last;
        let before = plain.len();
        plain.extend(first..=last);
        assert_eq!(intervals.insert(first, last), plain.len() > before);
        check(base, &intervals, &plain);
    }
    (intervals, plain)
}

fn check(base: u64, intervals: &IntervalSet, plain: &BTreeSet<u64>) {
    for counter in base.max(1)..=base + UNIVERSE {
        assert_eq!(
            intervals.contains(counter),
            plain.contains(&counter),
            "{counter} in {intervals:?}"
        );
    }
    assert_eq!(
        intervals
            .iter()
            .flat_map(|(f, l)| f..=l)
            .collect::<Vec<_>>(),
        plain.iter().copied().collect::<Vec<_>>()
    );
    assert_eq!(intervals.max(), plain.last().copied());
    assert_eq!(intervals.is_empty(), plain.is_empty());
    // The canonical form: in ascending order, and no two intervals touch.
    let listed: Vec<_> = intervals.iter().collect();
    assert_eq!(listed.len(), intervals.len());
    assert!(listed.iter().all(|(first, last)| first <= last));
    assert!(
        listed.windows(2).all(|pair| pair[1].0 - pair[0].1 >= 2),
        "{intervals:?}"
    );
}

fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig {
        cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(cases(500))]

    #[test]
    fn interval_sets_match_plain_sets(base in prop::sample::select(&BASES[..]), a in pairs()) {
        both(base, &a);
    }

    #[test]
    fn the_order_of_insertion_does_not_matter(
        base in prop::sample::select(&BASES[..]),
        (a, shuffled) in pairs().prop_flat_map(|a| (Just(a.clone()), Just(a).prop_shuffle())),
    ) {
        let (a, _) = both(base, &a);
        let (b, _) = both(base, &shuffled);
        prop_assert_eq!(&a, &b);
        prop_assert_eq!(a.encode(), b.encode());
        prop_assert_eq!(a.encoded_len(), a.encode().len());
        prop_assert_eq!(IntervalSet::decode(&a.encode()).unwrap(), a);
    }

    #[test]
    fn join_is_union_and_covers_is_superset(
        base in prop::sample::select(&BASES[..]),
        a in pairs(),
        b in pairs(),
    ) {
        let (mut intervals, plain) = both(base, &a);
        let (other, more) = both(base, &b);
        prop_assert_eq!(intervals.covers(&other), plain.is_superset(&more));
        let union = &plain | &more;
        prop_assert_eq!(intervals.join(&other), union.len() > plain.len());
        check(base, &intervals, &union);
        prop_assert!(intervals.covers(&other));
        prop_assert!(!intervals.join(&other), "nothing is new the second time");
    }

    #[test]
    fn a_dot_set_matches_a_plain_set_of_dots(
        a in prop::collection::vec((0..3u128, pair()), 0..16),
        b in prop::collection::vec((0..3u128, pair()), 0..16),
    ) {
        let of = |pairs: &[(u128, (u64, u64))]| {
            let mut set = DotSet::new();
            let mut plain = BTreeSet::new();
            for &(actor, (first, last)) in pairs {
                let actor = Actor(actor);
                let dots = (first..=last).map(|counter| Dot { actor, counter });
                let before = plain.len();
                plain.extend(dots);
                let dot = Dot { actor, counter: last };
                let range = DotRange { dot, after: first - 1 };
                assert_eq!(set.insert_range(range), plain.len() > before);
            }
            (set, plain)
        };
        let ((mut set, plain), (other, more)) = (of(&a), of(&b));
        prop_assert_eq!(&set, &plain.iter().copied().collect::<DotSet>());
        prop_assert_eq!(set.covers(&other), plain.is_superset(&more));
        let union = &plain | &more;
        prop_assert_eq!(set.join(&other), union.len() > plain.len());
        prop_assert_eq!(&set, &union.iter().copied().collect::<DotSet>());
        for actor in (0..3).map(Actor) {
            for counter in 1..=UNIVERSE {
                let dot = Dot { actor, counter };
                prop_assert_eq!(set.contains(dot), union.contains(&dot));
            }
        }
        let actors: BTreeSet<Actor> = union.iter().map(|d| d.actor).collect();
        prop_assert_eq!(set.actors(), actors.len());
        let listed: Vec<Actor> = set.iter().map(|(actor, _)| actor).collect();
        prop_assert_eq!(listed, actors.into_iter().collect::<Vec<_>>());
        prop_assert_eq!(set.is_empty(), union.is_empty());
    }
}

#[test]
fn an_actor_with_an_empty_interval_set_is_removed() {
    let mut set: DotSet = [Dot {
        actor: Actor(1),
        counter: 3,
    }]
    .into_iter()
    .collect();
    let mut intervals = IntervalSet::default();
    intervals.insert(7, 9);
    set.set_intervals(Actor(1), intervals.clone());
    assert_eq!(set.intervals(Actor(1)), Some(&intervals));
    set.set_intervals(Actor(1), IntervalSet::default());
    assert!(set.is_empty());
    assert_eq!(set.intervals(Actor(1)), None);
    assert_eq!(set, DotSet::new());
}

#[test]
fn debug_output_lists_the_intervals() {
    let mut intervals = IntervalSet::default();
    assert_eq!(format!("{intervals:?}"), "");
    for (first, last) in [(9, 9), (1, 3), (12, 20)] {
        intervals.insert(first, last);
    }
    assert_eq!(format!("{intervals:?}"), "1-3,9,12-20");
}

#[test]
#[should_panic(expected = "invalid counter interval: 5..=4")]
fn an_empty_interval_is_rejected() {
    IntervalSet::default().insert(5, 4);
}

#[test]
#[should_panic(expected = "invalid counter interval: 0..=4")]
fn a_counter_of_zero_is_rejected() {
    // Zero has no encoding, because counters start at 1.
    IntervalSet::default().insert(0, 4);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig {
        failure_persistence: None,
        ..proptest::prelude::ProptestConfig::default()
    })]

    #[test]
    fn subtract_equals_removing_each_interval(
        added in proptest::collection::vec((1..200u64, 0..20u64), 0..20),
        removed in proptest::collection::vec((1..200u64, 0..4u64), 0..30),
        is_at_the_end: bool,
    ) {
        let offset = if is_at_the_end { u64::MAX - 223 } else { 0 };
        let set = |all: &[(u64, u64)]| {
            let mut set = quorate_causal::IntervalSet::default();
            all.iter()
                .for_each(|(first, more)| _ = set.insert(offset + first, offset + first + more));
            set
        };
        let mut at_once = set(&added);
        let mut each = set(&added);
        let removed = set(&removed);
        let shrank = removed
            .iter()
            .fold(false, |any, (first, last)| any | each.remove(first, last));
        proptest::prop_assert_eq!(at_once.subtract(&removed), shrank);
        proptest::prop_assert_eq!(at_once, each);
    }

    #[test]
    fn remove_and_intersection_match_a_plain_set(
        added in proptest::collection::vec((1..60u64, 0..6u64), 0..12),
        removed in proptest::collection::vec((1..60u64, 0..6u64), 0..6),
    ) {
        let mut intervals = quorate_causal::IntervalSet::default();
        let mut plain = std::collections::BTreeSet::new();
        for (first, more) in &added {
            intervals.insert(*first, first + more);
            plain.extend(*first..=first + more);
        }
        for (first, more) in &removed {
            let before = plain.len();
            plain.retain(|c| !(*first..=first + more).contains(c));
            proptest::prop_assert_eq!(intervals.remove(*first, first + more), plain.len() < before);
        }
        let mut again = quorate_causal::IntervalSet::default();
        for counter in &plain {
            again.insert(*counter, *counter);
        }
        proptest::prop_assert_eq!(&intervals, &again);
        let mut taken = quorate_causal::IntervalSet::default();
        for (first, more) in &removed {
            taken.insert(*first, first + more);
        }
        proptest::prop_assert!(intervals.intersection(&taken).is_empty());
        let mut all = intervals.clone();
        all.join(&taken);
        proptest::prop_assert_eq!(all.intersection(&intervals), intervals.clone());
        for (first, more) in &added {
            let all = (*first..=first + more).all(|c| plain.contains(&c));
            proptest::prop_assert_eq!(intervals.covers_interval(*first, first + more), all);
        }
    }
}
