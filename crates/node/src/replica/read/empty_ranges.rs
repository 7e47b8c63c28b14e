//! A negative cache of key ranges without live values, so that scans skip their tombstones.
//!
//! A deleted key keeps its record until tombstone garbage collection, and RocksDB keeps a mark for
//! some time after that. A scan has to pass all of them. So if clients often delete the oldest or
//! the latest keys of a group, each scan that begins there would pass thousands of deleted keys.
//! This module remembers the ranges that a scan has found to be empty, and later scans skip them.
//!
//! *Invariant:* no record in these ranges has a value. A record that gets one is taken out of its
//! range in the same step.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::replica::rows::Bounds;

/// The minimum number of records without values in a row that are worth remembering.
pub(crate) const RECORDS_MIN: usize = 64;

/// The maximum number of ranges. If there are more, all are forgotten, and scans find them again.
const RANGES_MAX: usize = 1024;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct EmptyRangeCache {
    /// The ranges, which do not overlap: the first row of each, and the first row after it.
    ranges: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl EmptyRangeCache {
    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Remembers that no record has a value from the row `from` up to `to`, which is not part of
    /// the range.
    pub(crate) fn insert(&mut self, mut from: Vec<u8>, mut to: Vec<u8>) {
        if from >= to {
            return;
        }
        // Join it with all ranges that overlap it or touch it.
        while let Some((start, end)) = self.last_up_to(&to)
            && *end >= from
        {
            let start = start.clone();
            let end = self.ranges.remove(&start).unwrap_or_default();
            to = to.max(end);
            from = from.min(start);
        }
        self.add(from, to);
    }

    /// The record in this row gets a value.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        let Some((start, end)) = self.last_up_to(key) else {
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

    /// Leaves out the beginning of these rows if it is in a range, or the end for a scan in
    /// reverse.
    pub(crate) fn skip(&self, Bounds { from, to }: Bounds, reverse: bool) -> Bounds {
        let (from, to) = match to {
            Some(to) if reverse => {
                let start = self.start_before(&to).map(<[u8]>::to_vec);
                (from, Some(start.unwrap_or(to)))
            }
            _ if reverse => (from, to),
            _ => {
                let end = self.end_of(&from).map(<[u8]>::to_vec);
                (end.unwrap_or(from), to)
            }
        };
        Bounds { from, to }
    }

    /// Whether a range begins right after this row, in the order of the scan.
    pub(crate) fn continues_after(&self, row: &[u8], reverse: bool) -> bool {
        !self.is_empty()
            && if reverse {
                self.start_before(row).is_some()
            } else {
                self.end_of(&[row, &[0]].concat()).is_some()
            }
    }

    /// The end of the range that contains this row.
    fn end_of(&self, row: &[u8]) -> Option<&[u8]> {
        let (_, end) = self.last_up_to(row)?;
        (**end > *row).then_some(end)
    }

    /// The start of the range that ends at this row or after it.
    fn start_before(&self, row: &[u8]) -> Option<&[u8]> {
        let mut before = self.ranges.range::<[u8], _>((Unbounded, Excluded(row)));
        let (start, end) = before.next_back()?;
        (**end >= *row).then_some(start)
    }

    /// The last range that begins at this row or before it.
    fn last_up_to(&self, key: &[u8]) -> Option<(&Vec<u8>, &Vec<u8>)> {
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

    fn all(ranges: &EmptyRangeCache) -> Vec<(&str, &str)> {
        let text = |bytes| std::str::from_utf8(bytes).unwrap();
        let all = ranges.ranges.iter();
        all.map(|(from, to)| (text(from), text(to))).collect()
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
        assert_eq!(all(&ranges), [("b", "d"), ("f", "h"), ("k", "m")]);
        insert(&mut ranges, "d", "g");
        assert_eq!(all(&ranges), [("b", "h"), ("k", "m")]);
        insert(&mut ranges, "a", "z");
        assert_eq!(all(&ranges), [("a", "z")]);
    }

    #[test]
    fn a_record_with_a_value_splits_its_range() {
        let mut ranges = EmptyRangeCache::default();
        insert(&mut ranges, "b", "f");
        ranges.remove(b"f");
        ranges.remove(b"a");
        assert_eq!(all(&ranges), [("b", "f")]);
        ranges.remove(b"d");
        assert_eq!(all(&ranges), [("b", "d"), ("d\0", "f")]);
        ranges.remove(b"b");
        assert_eq!(all(&ranges), [("b\0", "d"), ("d\0", "f")]);
        assert_eq!(ranges.end_of(b"c"), Some(&b"d"[..]));
        assert_eq!(ranges.end_of(b"d"), None);
        assert_eq!(ranges.start_before(b"d"), Some(&b"b\0"[..]));
        assert_eq!(ranges.start_before(b"d\0"), None);
        assert_eq!(ranges.start_before(b"f"), Some(&b"d\0"[..]));
        assert_eq!(ranges.start_before(b"b\0"), None);
    }

    #[test]
    fn their_number_is_bounded() {
        let mut ranges = EmptyRangeCache::default();
        for at in 0..3 * RANGES_MAX as u32 {
            let from = (2 * at).to_be_bytes().to_vec();
            ranges.insert(from.clone(), [from, vec![1]].concat());
            assert!(ranges.ranges.len() <= RANGES_MAX);
        }
        ranges.insert(vec![0xff], vec![0xff, 0xff, 0xff]);
        for at in 0..2 * RANGES_MAX as u16 {
            ranges.remove(&[&[0xff][..], &at.to_be_bytes()].concat());
            assert!(ranges.ranges.len() <= RANGES_MAX + 1);
        }
    }
}
