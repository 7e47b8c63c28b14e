//! One expiry time for a whole collection, like the TTL of a Redis key. The record stores it as an
//! entry without a payload ([`Sibling::is_expiry`]).

use std::cmp::Reverse;

use bytes::Bytes;
use quorate_causal::{Dot, DotSet, Expiry, ExpiryTime, Sibling};

use crate::base::retention::RetentionBudget;
use crate::base::write::{NextDot, WriteContext};

/// The stored expiry time of one value. Concurrent updates create siblings, and the greatest expiry
/// time wins.
pub(crate) struct SharedExpiry<'a> {
    /// The value's incarnation id, which distinguishes it from earlier and later values of the key.
    /// Each of the value's items stores this id too.
    name: ExpiryTime,
    stored: Vec<&'a Sibling>,
}

impl<'a> SharedExpiry<'a> {
    pub(crate) fn new(name: ExpiryTime, stored: impl IntoIterator<Item = &'a Sibling>) -> Self {
        let stored = stored.into_iter().collect();
        SharedExpiry { name, stored }
    }

    fn winning_sibling(&self) -> Option<&'a Sibling> {
        self.stored
            .iter()
            .copied()
            .max_by_key(|sibling| sibling.expiry.time())
    }

    /// Returns the effective expiry time. `None` if none is stored.
    pub(crate) fn current(&self) -> Option<ExpiryTime> {
        self.winning_sibling().map(|sibling| sibling.expiry.time())
    }

    /// Returns a sibling that stores the expiry time `new`. It updates any existing one.
    pub(crate) fn build_sibling(
        &self,
        new: ExpiryTime,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Sibling {
        let winner = self.winning_sibling();
        let since_ms = winner.map_or(inputs.now_ms, |sibling| sibling.expiry.since_ms());
        Sibling {
            range: winner.map_or_else(next_dot, |sibling| sibling.range),
            payload: Bytes::new(),
            expiry: Expiry::for_whole_value(self.name, new, since_ms),
        }
    }

    /// Marks the expiry times that `dot` supersedes as `removed`: those that the same actor stored
    /// for this value under other dots.
    pub(crate) fn remove_superseded(&self, dot: Dot, removed: &mut DotSet) {
        for range in self.stored.iter().map(|sibling| sibling.range) {
            if range.dot.actor == dot.actor && range.dot != dot {
                removed.insert_range(range);
            }
        }
    }
}

/// Evicts the oldest `unused` expiry times until the rest fit the record's retention budget. An
/// expiry time is unused if its value has no items left. `created_at` returns a value's creation
/// time.
pub(crate) fn evict_oldest_expiries<T: Ord>(
    mut unused: Vec<&Sibling>,
    created_at: impl Fn(&Sibling) -> T,
    removed: &mut DotSet,
) {
    unused.sort_by_key(|sibling| Reverse(created_at(sibling)));
    let mut budget = RetentionBudget::EXPIRIES;
    for sibling in unused {
        if !budget.take(0) {
            removed.insert_range(sibling.range);
        }
    }
}
