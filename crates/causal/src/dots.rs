//! Version vectors with gaps: sets of write ids (dots), stored as counter intervals per actor.

use std::fmt;

use smallvec::SmallVec;

use crate::actor_map::ActorMap;
use crate::{Actor, Dot, DotRange};

/// The threshold below which a join or subtraction processes intervals one by one. Larger inputs
/// are processed in a single pass, to avoid quadratic time.
const FEW_INTERVALS: usize = 8;

/// The number of intervals that a set stores without an allocation. An overwritten key collects
/// about this many before its dots get [ranges](DotRange) that coalesce.
const INLINE_INTERVALS: usize = 4;

/// A set of counters, stored as disjoint intervals in ascending order. No two intervals touch.
///
/// The highest counter alone is not enough, because a dot that was lost in a crash leaves a
/// permanent gap (rule R6).
#[derive(Clone, PartialEq, Eq, Default, Hash)]
pub struct IntervalSet {
    /// Inclusive `(first, last)` pairs. Invariant: `1 <= first <= last`, and each `first` exceeds
    /// the previous `last` by at least two.
    intervals: SmallVec<[(u64, u64); INLINE_INTERVALS]>,
}

impl IntervalSet {
    /// Appends intervals that are in ascending order, and touch neither each other nor the set.
    pub(crate) fn append_sorted(&mut self, intervals: impl Iterator<Item = (u64, u64)>) {
        let known = self.len();
        self.intervals.extend(intervals);
        debug_assert!(self.intervals[known.saturating_sub(1)..].is_sorted_by(|a, b| a.1 + 1 < b.0));
    }

    /// Whether `counter` is in the set.
    #[must_use]
    pub fn contains(&self, counter: u64) -> bool {
        let after = self
            .intervals
            .partition_point(|&(first, _)| first <= counter);
        after > 0 && self.intervals[after - 1].1 >= counter
    }

    /// Adds every counter of `first..=last`. Returns whether any of them was new.
    ///
    /// # Panics
    /// If `first` is greater than `last`, or zero. Counters start at 1, and zero has no encoding.
    pub fn insert(&mut self, first: u64, last: u64) -> bool {
        assert!(
            0 < first && first <= last,
            "invalid counter interval: {first}..={last}"
        );
        // Fast path for by far the most common case: the next counter of an actor.
        if let Some(tail) = self.intervals.last_mut()
            && first >= tail.0
            && first <= tail.1.saturating_add(1)
        {
            let grew = last > tail.1;
            tail.1 = tail.1.max(last);
            return grew;
        }
        if self.max().is_none_or(|max| max < first) {
            self.intervals.push((first, last));
            return true;
        }
        // Merge every interval that overlaps or touches first..=last into one.
        let from = self
            .intervals
            .partition_point(|&(_, end)| end.saturating_add(1) < first);
        let to = self
            .intervals
            .partition_point(|&(start, _)| start <= last.saturating_add(1));
        if from == to {
            self.intervals.insert(from, (first, last));
            return true;
        }
        let merged = (
            first.min(self.intervals[from].0),
            last.max(self.intervals[to - 1].1),
        );
        if to == from + 1 && self.intervals[from] == merged {
            return false;
        }
        self.intervals[from] = merged;
        self.intervals.drain(from + 1..to);
        true
    }

    /// Adds everything in `other`. Returns whether any of it was new.
    pub fn join(&mut self, other: &IntervalSet) -> bool {
        if other.len() < FEW_INTERVALS {
            let mut grew = false;
            for (first, last) in other.iter() {
                grew |= self.insert(first, last);
            }
            return grew;
        }
        // The stable sort merges two ascending runs in linear time.
        let mut all = [&self.intervals[..], &other.intervals[..]].concat();
        all.sort();
        let before = std::mem::take(self);
        for (first, last) in all {
            self.insert(first, last);
        }
        *self != before
    }

    /// Whether this set contains every counter of `other`.
    #[must_use]
    pub fn covers(&self, other: &IntervalSet) -> bool {
        other
            .intervals
            .iter()
            .all(|&(first, last)| self.covers_interval(first, last))
    }

    /// Whether every counter of `first..=last` is in the set.
    #[must_use]
    pub fn covers_interval(&self, first: u64, last: u64) -> bool {
        let after = self.intervals.partition_point(|&(start, _)| start <= first);
        after > 0 && self.intervals[after - 1].1 >= last
    }

    /// Removes every counter of `first..=last`. Returns whether any of them was in the set.
    ///
    /// # Panics
    /// If `first` is zero or greater than `last`.
    pub fn remove(&mut self, first: u64, last: u64) -> bool {
        assert!(
            0 < first && first <= last,
            "invalid counter interval: {first}..={last}"
        );
        let from = self.intervals.partition_point(|&(_, end)| end < first);
        let to = self.intervals.partition_point(|&(start, _)| start <= last);
        if from >= to {
            return false;
        }
        let before = (self.intervals[from].0 < first).then(|| (self.intervals[from].0, first - 1));
        let after = (self.intervals[to - 1].1 > last).then(|| (last + 1, self.intervals[to - 1].1));
        self.intervals.drain(from..to);
        for remainder in [after, before].into_iter().flatten() {
            self.intervals.insert(from, remainder);
        }
        true
    }

    /// Removes every counter of `other`. Returns whether any of them was in the set.
    pub fn subtract(&mut self, other: &IntervalSet) -> bool {
        if other.len() < FEW_INTERVALS {
            let mut shrank = false;
            for (first, last) in other.iter() {
                shrank |= self.remove(first, last);
            }
            return shrank;
        }
        // Subtract in a single pass over both sets. Removing the intervals one by one would shift
        // the rest of the vector each time.
        let mut remaining = IntervalSet::default();
        let mut removed = other.iter().peekable();
        for (mut first, last) in self.iter() {
            let mut has_remainder = true;
            while let Some((from, to)) = removed.peek().copied().filter(|(from, _)| *from <= last) {
                if first < from {
                    remaining.insert(first, from - 1);
                }
                if to >= last {
                    has_remainder = false;
                    break; // It may extend into the next interval.
                }
                first = first.max(to + 1);
                removed.next();
            }
            if has_remainder {
                remaining.insert(first, last);
            }
        }
        let shrank = remaining != *self;
        *self = remaining;
        shrank
    }

    /// The intersection of both sets.
    #[must_use]
    pub fn intersection(&self, other: &IntervalSet) -> IntervalSet {
        let mut left = self.iter().peekable();
        let mut right = other.iter().peekable();
        let mut both = IntervalSet::default();
        while let (Some((a, b)), Some((c, d))) = (left.peek().copied(), right.peek().copied()) {
            if a.max(c) <= b.min(d) {
                both.insert(a.max(c), b.min(d));
            }
            if b <= d {
                left.next();
            } else {
                right.next();
            }
        }
        both
    }

    /// Returns the first interval with a counter of at least `from`, clipped to start at `from`.
    pub(crate) fn next_interval(&self, from: u64) -> Option<(u64, u64)> {
        let index = self.intervals.partition_point(|&(_, last)| last < from);
        let (first, last) = self.intervals.get(index)?;
        Some((from.max(*first), *last))
    }

    /// Splits the intervals in two. Returns the lower half, the first counter of the upper half,
    /// and the upper half. The set must not be empty.
    pub(crate) fn split_in_half(&self) -> (IntervalSet, u64, IntervalSet) {
        let (lower, upper) = self.intervals.split_at(self.len() / 2);
        let middle = upper[0].0;
        let lower = IntervalSet {
            intervals: SmallVec::from_slice(lower),
        };
        let upper = IntervalSet {
            intervals: SmallVec::from_slice(upper),
        };
        (lower, middle, upper)
    }

    /// The greatest counter, or `None` if the set is empty.
    #[must_use]
    pub fn max(&self) -> Option<u64> {
        self.intervals.last().map(|&(_, last)| last)
    }

    /// The intervals as inclusive `(first, last)` pairs, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.intervals.iter().copied()
    }

    /// The number of intervals (not of counters).
    #[must_use]
    pub fn len(&self) -> usize {
        self.intervals.len()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }
}

impl fmt::Debug for IntervalSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last)) in self.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            if first == last {
                write!(f, "{comma}{first}")?;
            } else {
                write!(f, "{comma}{first}-{last}")?;
            }
        }
        Ok(())
    }
}

/// A set of dots, stored as counter intervals per actor. Records use it for their tombstones. For a
/// vnode's dot clock, see [`PagedDotSet`](crate::PagedDotSet).
#[derive(Clone, PartialEq, Eq, Default, Hash)]
pub struct DotSet {
    /// Invariant: every actor in the map has at least one interval.
    actors: ActorMap,
}

impl DotSet {
    /// The empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether `dot` is in the set.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.actors
            .get(dot.actor)
            .is_some_and(|intervals| intervals.contains(dot.counter))
    }

    /// Adds one dot. Returns whether it was new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        self.insert_interval(dot.actor, dot.counter, dot.counter)
    }

    /// Adds a dot together with its whole range. Use this for tombstones only: a dot clock must not
    /// claim the range's other counters, which belong to other keys.
    pub fn insert_range(&mut self, range: DotRange) -> bool {
        self.insert_interval(range.dot.actor, range.first(), range.dot.counter)
    }

    /// Adds the counters `first..=last` of `actor`. Returns whether any of them was new.
    ///
    /// # Panics
    /// If `first` is zero or greater than `last`.
    pub fn insert_interval(&mut self, actor: Actor, first: u64, last: u64) -> bool {
        self.actors.get_or_insert(actor).insert(first, last)
    }

    /// Adds everything in `other`. Returns whether any of it was new.
    pub fn join(&mut self, other: &DotSet) -> bool {
        let mut grew = false;
        for (actor, intervals) in other.iter() {
            grew |= self.actors.get_or_insert(actor).join(intervals);
        }
        grew
    }

    /// Whether this set contains every dot of `other`.
    #[must_use]
    pub fn covers(&self, other: &DotSet) -> bool {
        other.actors.iter().all(|(actor, intervals)| {
            self.actors
                .get(actor)
                .is_some_and(|own| own.covers(intervals))
        })
    }

    /// Whether the counters `first..=last` of `actor` are all in the set.
    #[must_use]
    pub fn covers_interval(&self, actor: Actor, first: u64, last: u64) -> bool {
        self.actors
            .get(actor)
            .is_some_and(|intervals| intervals.covers_interval(first, last))
    }

    /// The intersection of both sets.
    #[must_use]
    pub fn intersection(&self, other: &DotSet) -> DotSet {
        let mut both = DotSet::new();
        for (actor, intervals) in self.iter() {
            if let Some(other_intervals) = other.actors.get(actor) {
                both.set_intervals(actor, intervals.intersection(other_intervals));
            }
        }
        both
    }

    /// Removes every dot of `other`. Returns whether any of them was in the set.
    pub fn subtract(&mut self, other: &DotSet) -> bool {
        let mut shrank = false;
        for (actor, removed) in other.iter() {
            let Some(own) = self.actors.get_mut(actor) else {
                continue;
            };
            shrank |= own.subtract(removed);
            if own.is_empty() {
                self.actors.remove(actor);
            }
        }
        shrank
    }

    /// The intervals of one actor, or `None` if it has no dot in the set.
    #[must_use]
    pub fn intervals(&self, actor: Actor) -> Option<&IntervalSet> {
        self.actors.get(actor)
    }

    /// Replaces the intervals of one actor, for example when they are read back from disk.
    pub fn set_intervals(&mut self, actor: Actor, intervals: IntervalSet) {
        if intervals.is_empty() {
            self.actors.remove(actor);
        } else {
            *self.actors.get_or_insert(actor) = intervals;
        }
    }

    /// Iterates over the actors and their intervals, in ascending actor order.
    pub fn iter(&self) -> impl Iterator<Item = (Actor, &IntervalSet)> + '_ {
        self.actors.iter()
    }

    /// The number of intervals of all actors.
    #[must_use]
    pub fn interval_count(&self) -> usize {
        self.iter().map(|(_, intervals)| intervals.len()).sum()
    }

    /// The number of actors that have a dot in the set.
    #[must_use]
    pub fn actors(&self) -> usize {
        self.actors.len()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.actors() == 0
    }
}

impl fmt::Debug for DotSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl FromIterator<Dot> for DotSet {
    fn from_iter<T: IntoIterator<Item = Dot>>(dots: T) -> Self {
        dots.into_iter().map(DotRange::single).collect()
    }
}

/// Takes O(n log n) time for any input order, whereas inserting unsorted ranges one by one is
/// quadratic.
impl FromIterator<DotRange> for DotSet {
    fn from_iter<T: IntoIterator<Item = DotRange>>(ranges: T) -> Self {
        let mut ranges: Vec<DotRange> = ranges.into_iter().collect();
        ranges.sort_unstable_by_key(|range| range.dot);
        let mut set = DotSet::new();
        for range in ranges {
            set.insert_range(range);
        }
        set
    }
}
