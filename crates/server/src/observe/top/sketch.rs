//! The frequent items algorithm of Misra and Gries (1982): finds the most frequent items of a
//! stream in bounded memory.
//!
//! Unlike Space-Saving, it never overcounts, so uniform load shows no false hot key.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;

use quorate_protocol::RequestCounts;

/// Counts the requests for at most `capacity` items.
///
/// Counts are never too high, so uniform load produces no false heavy hitters. After *n* requests,
/// they are too low by at most *n* / (`capacity` + 1). Adding takes amortized constant time.
#[derive(Debug)]
pub(super) struct FrequentItems<T> {
    capacity: usize,
    counters: HashMap<T, Counter>,
    /// How often all counters were decremented. Each time, an item lost at most one request.
    decrements: u64,
}

#[derive(Debug, Default)]
struct Counter {
    /// The algorithm's counter. The item is evicted when it reaches zero.
    weight: u64,
    /// The requests since the item was last inserted.
    requests: RequestCounts,
}

/// The most frequent items of a stream.
#[derive(Debug)]
pub(super) struct Ranking<T> {
    /// The items and their requests, busiest first.
    pub(super) items: Vec<(T, RequestCounts)>,
    /// The maximum number of requests by which `items` undercounts an item, listed or not.
    pub(super) error: u64,
}

impl<T: Hash + Eq> FrequentItems<T> {
    pub(super) fn new(capacity: usize) -> Self {
        FrequentItems {
            capacity,
            counters: HashMap::new(),
            decrements: 0,
        }
    }

    /// Counts one request, which is either a read or a write.
    pub(super) fn add(&mut self, item: T, request: RequestCounts) {
        if self.counters.len() < self.capacity || self.counters.contains_key(&item) {
            let counter = self.counters.entry(item).or_default();
            counter.weight += 1;
            counter.requests += request;
            return;
        }
        self.decrements += 1;
        self.counters.retain(|_, counter| {
            counter.weight -= 1;
            counter.weight > 0
        });
    }

    /// Ranks the visible items, and returns the first `limit`.
    pub(super) fn into_ranking(self, limit: usize, is_visible: impl Fn(&T) -> bool) -> Ranking<T> {
        let mut items: Vec<_> = self
            .counters
            .into_iter()
            .filter(|(item, _)| is_visible(item))
            .map(|(item, counter)| (item, counter.requests))
            .collect();
        items.sort_unstable_by_key(|(_, requests)| Reverse(requests.total()));
        let omitted_max = items.get(limit).map_or(0, |(_, requests)| requests.total());
        items.truncate(limit);
        Ranking {
            items,
            error: self.decrements + omitted_max,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const READ: RequestCounts = RequestCounts {
        reads: 1,
        writes: 0,
    };

    /// Compares the sketch with exact counts, for random streams from uniform to very skewed.
    #[test]
    fn memory_and_error_are_bounded() {
        for seed in 0..32 {
            let mut rng = StdRng::seed_from_u64(seed);
            let capacity = [8, 128][seed as usize % 2];
            let length = [500, 8_000][seed as usize / 2 % 2];
            let distinct = f64::from(rng.random_range(1..5_000));
            let skew = rng.random_range(1..12);
            let mut sketch = FrequentItems::new(capacity);
            let mut exact: HashMap<u32, u64> = HashMap::new();
            for _ in 0..length {
                let item = (rng.random::<f64>().powi(skew) * distinct) as u32;
                sketch.add(item, READ);
                *exact.entry(item).or_default() += 1;
                assert!(sketch.counters.len() <= capacity, "seed {seed}");
            }
            assert!(sketch.decrements <= length / (capacity as u64 + 1));

            let limit = rng.random_range(1..=capacity);
            let ranking = sketch.into_ranking(limit, |_| true);
            assert!(ranking.items.len() <= limit);
            let listed: HashMap<_, _> = ranking.items.into_iter().collect();
            for (item, actual) in exact {
                let counted = listed.get(&item).map_or(0, |requests| requests.total());
                let bounds = counted..=counted + ranking.error;
                assert!(bounds.contains(&actual), "seed {seed}, item {item}");
            }
        }
    }

    #[test]
    fn an_item_that_becomes_hot_late_is_found() {
        let mut sketch = FrequentItems::new(16);
        for item in 1..10_000 {
            sketch.add(item, READ);
            if item > 8_000 {
                sketch.add(0, READ);
            }
        }
        let ranking = sketch.into_ranking(1, |_| true);
        assert_eq!(ranking.items[0].0, 0);
        assert!(ranking.items[0].1.total() > ranking.error);
    }

    #[test]
    fn hidden_items_are_neither_listed_nor_counted_as_omitted() {
        let mut sketch = FrequentItems::new(16);
        for item in ["secret", "secret", "public"] {
            sketch.add(item, READ);
        }
        let ranking = sketch.into_ranking(1, |item| *item != "secret");
        assert_eq!(ranking.items, [("public", READ)]);
        assert_eq!(ranking.error, 0);
    }
}
