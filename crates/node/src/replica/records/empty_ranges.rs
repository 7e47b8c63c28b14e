//! A negative cache of key ranges without live values, so that scans skip their tombstones.
//!
//! A deleted key keeps its record until tombstone garbage collection, and RocksDB keeps its own
//! deletion marker for some time after that. If clients often delete the oldest or newest keys of a
//! group, every scan that starts there would step over thousands of deleted keys. This cache
//! remembers the ranges that a scan found empty, so that later scans can skip them.
//!
//! *Invariant:* no record in these ranges has a value. A write that adds a value removes its key
//! from the range in the same step.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::replica::rows::Bounds;

/// The minimum number of consecutive records without values that is worth caching.
pub(crate) const RECORDS_MIN: usize = 64;

/// The maximum number of ranges. On overflow, the cache is cleared, and scans refill it.
const RANGES_MAX: usize = 1024;

/// The key ranges that are known to contain no live values.
#[derive(Debug, Default)]
pub(crate) struct EmptyRangeCache {
    /// Disjoint ranges, as a map from the inclusive start to the exclusive end.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl EmptyRangeCache {
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Records that no row in `from..to` has a value.
    pub(crate) fn insert(&mut self, mut from: Vec<u8>, mut to: Vec<u8>) {
        if from >= to {
            return;
        }
        // Merge with all overlapping or adjacent ranges.
        while let Some((start, end)) = self.last_range_starting_by(&to)
            && *end >= from
        {
            let start = start.clone();
            let end = self.ranges.remove(&start).unwrap_or_default();
            to = to.max(end);
            from = from.min(start);
        }
        self.add(from, to);
    }

    /// Removes a row that has gained a value, splitting the range that contains it.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        let Some((start, end)) = self.last_range_starting_by(key) else {
            return;
        };
        if **end <= *key {
            return;
        }
        let start = start.clone();
        let end = self.ranges.remove(&start).unwrap_or_default();
        self.add(start, key.to_vec());
        self.add([key, &[0]].concat(), end);
    }

    /// Narrows scan bounds by skipping a cached range at their start, or at their end for a reverse
    /// scan.
    pub(crate) fn skip(&self, Bounds { from, to }: Bounds, reverse: bool) -> Bounds {
        let (from, to) = match to {
            Some(to) if reverse => {
                let start = self.start_before(&to).map(<[u8]>::to_vec);
                (from, Some(start.unwrap_or(to)))
            }
            _ if reverse => (from, to),
            _ => {
                let end = self.end_of_range_containing(&from).map(<[u8]>::to_vec);
                (end.unwrap_or(from), to)
            }
        };
        Bounds { from, to }
    }

    /// Whether an empty range immediately follows this row in scan order.
    pub(crate) fn continues_after(&self, row: &[u8], reverse: bool) -> bool {
        !self.is_empty()
            && if reverse {
                self.start_before(row).is_some()
            } else {
                self.end_of_range_containing(&[row, &[0]].concat())
                    .is_some()
            }
    }

    /// The end of the range that contains this row.
    fn end_of_range_containing(&self, row: &[u8]) -> Option<&[u8]> {
        let (_, end) = self.last_range_starting_by(row)?;
        (**end > *row).then_some(end)
    }

    /// The start of the range that begins before this row and ends at or after it.
    fn start_before(&self, row: &[u8]) -> Option<&[u8]> {
        let mut before = self.ranges.range::<[u8], _>((Unbounded, Excluded(row)));
        let (start, end) = before.next_back()?;
        (**end >= *row).then_some(start)
    }

    /// The last range that begins at this row or before it.
    fn last_range_starting_by(&self, key: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
        let mut before = self.ranges.range::<[u8], _>((Unbounded, Included(key)));
        before.next_back()
    }

    fn add(&mut self, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }
        if self.ranges.len() >= RANGES_MAX {
            self.ranges.clear();
        }
        self.ranges.insert(from, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached_ranges(ranges: &EmptyRangeCache) -> Vec<(&str, &str)> {
        let text = |bytes| std::str::from_utf8(bytes).unwrap();
        ranges
            .ranges
            .iter()
            .map(|(from, to)| (text(from), text(to)))
            .collect()
    }

    fn insert(ranges: &mut EmptyRangeCache, from: &str, to: &str) {
        ranges.insert(from.into(), to.into());
    }

    #[test]
    fn ranges_that_touch_are_joined() {
        let mut ranges = EmptyRangeCache::default();
        insert(&mut ranges, "b", "d");
        insert(&mut ranges, "f", "h");
        insert(&mut ranges, "c", "c");
        insert(&mut ranges, "k", "m");
        assert_eq!(cached_ranges(&ranges), [("b", "d"), ("f", "h"), ("k", "m")]);
        insert(&mut ranges, "d", "g");
        assert_eq!(cached_ranges(&ranges), [("b", "h"), ("k", "m")]);
        insert(&mut ranges, "a", "z");
        assert_eq!(cached_ranges(&ranges), [("a", "z")]);
    }

    #[test]
    fn a_record_with_a_value_splits_its_range() {
        let mut ranges = EmptyRangeCache::default();
        insert(&mut ranges, "b", "f");
        ranges.remove(b"f");
        ranges.remove(b"a");
        assert_eq!(cached_ranges(&ranges), [("b", "f")]);
        ranges.remove(b"d");
        assert_eq!(cached_ranges(&ranges), [("b", "d"), ("d\0", "f")]);
        ranges.remove(b"b");
        assert_eq!(cached_ranges(&ranges), [("b\0", "d"), ("d\0", "f")]);
        assert_eq!(ranges.end_of_range_containing(b"c"), Some(&b"d"[..]));
        assert_eq!(ranges.end_of_range_containing(b"d"), None);
        assert_eq!(ranges.start_before(b"d"), Some(&b"b\0"[..]));
        assert_eq!(ranges.start_before(b"d\0"), None);
        assert_eq!(ranges.start_before(b"f"), Some(&b"d\0"[..]));
        assert_eq!(ranges.start_before(b"b\0"), None);
    }

    #[test]
    fn the_number_of_ranges_is_bounded() {
        let mut ranges = EmptyRangeCache::default();
        for index in 0..3 * RANGES_MAX as u32 {
            let from = (2 * index).to_be_bytes().to_vec();
            ranges.insert(from.clone(), [from, vec![1]].concat());
            assert!(ranges.ranges.len() <= RANGES_MAX);
        }
        ranges.insert(vec![0xff], vec![0xff, 0xff, 0xff]);
        for index in 0..2 * RANGES_MAX as u16 {
            ranges.remove(&[&[0xff][..], &index.to_be_bytes()].concat());
            assert!(ranges.ranges.len() <= RANGES_MAX + 1);
        }
    }
}
