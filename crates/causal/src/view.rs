//! Read-only views of version vectors: membership and range queries, and unions without a copy.

use std::cmp::Reverse;
use std::fmt;

use crate::{Actor, Dot, DotSet};

/// A read-only, searchable set of dots. The cost of each method depends on the size of its argument
/// and result, and only logarithmically on the size of the set.
pub trait DotView: fmt::Debug {
    /// Returns the first inclusive interval of `actor`'s counters at or after `from`. It need not
    /// be maximal: the next interval may be adjacent.
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)>;

    /// Whether `dot` is in the set.
    fn contains(&self, dot: Dot) -> bool {
        self.covers_interval(dot.actor, dot.counter, dot.counter)
    }

    /// Whether the counters `first..=last` of `actor` are all in the set.
    fn covers_interval(&self, actor: Actor, mut first: u64, last: u64) -> bool {
        loop {
            match self.next_interval(actor, first) {
                Some((from, to)) if from == first && to >= last => return true,
                Some((from, to)) if from == first => first = to + 1,
                _ => return false,
            }
        }
    }

    /// The intersection of this set and `dots`.
    fn intersect_with(&self, dots: &DotSet) -> DotSet {
        let mut both = DotSet::new();
        for (actor, intervals) in dots.iter() {
            for (mut first, last) in intervals.iter() {
                while let Some((from, to)) = self.next_interval(actor, first)
                    && from <= last
                {
                    both.insert_interval(actor, from, to.min(last));
                    if to >= last {
                        break;
                    }
                    first = to + 1;
                }
            }
        }
        both
    }

    /// Returns the intervals of `dots` that this set does not fully cover. A partly covered
    /// interval is returned whole, because splitting it could produce millions of pieces.
    fn uncovered(&self, dots: &DotSet) -> DotSet {
        let mut rest = DotSet::new();
        for (actor, intervals) in dots.iter() {
            for (first, last) in intervals.iter() {
                if !self.covers_interval(actor, first, last) {
                    rest.insert_interval(actor, first, last);
                }
            }
        }
        rest
    }
}

/// A lazy union of two sets. Queries skip the gaps in one set that a long interval of the other set
/// covers.
#[derive(Clone, Copy, Debug)]
pub struct Union<A, B>(pub A, pub B);

impl<A: DotView, B: DotView> DotView for Union<A, B> {
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)> {
        let both = self
            .0
            .next_interval(actor, from)
            .into_iter()
            .chain(self.1.next_interval(actor, from));
        both.min_by_key(|(first, last)| (*first, Reverse(*last)))
    }

    fn contains(&self, dot: Dot) -> bool {
        self.0.contains(dot) || self.1.contains(dot)
    }
}

impl DotView for DotSet {
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)> {
        self.intervals(actor)?.next_interval(from)
    }
}

/// An optional set, in which `None` represents the empty set.
impl<T: DotView> DotView for Option<T> {
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)> {
        self.as_ref()?.next_interval(actor, from)
    }

    fn contains(&self, dot: Dot) -> bool {
        self.as_ref().is_some_and(|dots| dots.contains(dot))
    }
}

impl<T: DotView + ?Sized> DotView for &T {
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)> {
        (**self).next_interval(actor, from)
    }

    fn contains(&self, dot: Dot) -> bool {
        (**self).contains(dot)
    }
}
