//! The expiry time of a value while several nodes change it.

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, ExpiryTime, Record, Sibling};

fn end() -> impl Strategy<Value = Option<u64>> {
    proptest::option::weighted(0.8, 1..900_u64)
}

fn record(expiry: Expiry) -> Record {
    let sibling = Sibling {
        range: DotRange::single(Dot {
            actor: Actor(1),
            counter: 1,
        }),
        payload: "v".into(),
        expiry,
    };
    Record::from_parts(vec![sibling], DotSet::new())
}

fn changed(record: &Record, at_ms: Option<u64>) -> Record {
    let mut expiry = record.live()[0].expiry;
    expiry.change(at_ms);
    self::record(expiry)
}

fn merged(a: &Record, b: &Record) -> Record {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}

fn at_ms(record: &Record) -> Option<u64> {
    record.live()[0].expiry.at_ms()
}

proptest! {
    /// Three copies of a value, whose nodes change the expiry time and exchange their copies.
    #[test]
    fn the_order_of_merges_does_not_matter(
        first in end(),
        steps in vec((0..3_usize, 0..3_usize, end(), any::<bool>()), 0..12),
    ) {
        let mut copies = vec![record(Expiry::first(first)); 3];
        for (node, other, end, merges) in steps {
            let before = copies[node].clone();
            if merges {
                let theirs = copies[other].clone();
                let change = copies[node].merge(&theirs);
                prop_assert_eq!(change.altered, before.digest() != copies[node].digest());
            } else {
                copies[node] = changed(&before, end);
                // The change takes effect, and an older copy does not undo it.
                let is_near = |now: u64, end: u64| (end..end + 100).contains(&now);
                let is_set = match (at_ms(&copies[node]), end) {
                    (Some(now), Some(end)) => is_near(now, end),
                    (now, end) => now == end,
                };
                prop_assert!(is_set, "{:?} after {end:?}", copies[node]);
                prop_assert_eq!(merged(&before, &copies[node]), copies[node].clone());
            }
        }
        let [a, b, c] = &copies[..] else { unreachable!("there are three") };
        prop_assert_eq!(&merged(a, a), a);
        prop_assert_eq!(merged(a, b), merged(b, a));
        prop_assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)));
    }
}

/// Two nodes change an expiry time at the same time. It ended at 1000.
#[test]
fn of_concurrent_changes_a_shortening_counts_and_then_the_later_end() {
    let cases = [
        ((Some(2_000), Some(3_000)), Some(3_000)),
        ((Some(2_000), None), None),
        ((Some(500), Some(3_000)), Some(500)),
        ((Some(500), None), Some(500)),
        ((Some(500), Some(600)), Some(600)),
        // This is less than 100 ms earlier, so it is no shortening.
        ((Some(901), Some(3_000)), Some(3_000)),
        ((Some(900), Some(3_000)), Some(900)),
    ];
    for ((a, b), expected) in cases {
        let value = record(Expiry::first(Some(1_000)));
        let both = merged(&changed(&value, a), &changed(&value, b));
        assert_eq!(at_ms(&both), expected, "{a:?} and {b:?}");
    }
}

#[test]
fn a_value_without_an_expiry_can_get_one() {
    let value = record(Expiry::default());
    assert_eq!(at_ms(&merged(&value, &changed(&value, Some(7)))), Some(7));
}

#[test]
fn values_that_began_without_an_expiry_get_different_names() {
    let first = ExpiryTime::first_unused_incarnation_id(|_| false);
    let second = ExpiryTime::first_unused_incarnation_id(|name| name == first);
    assert!(ExpiryTime::default() < first && first < second);
    assert_eq!((first.at_ms(), second.at_ms()), (None, None));
}
