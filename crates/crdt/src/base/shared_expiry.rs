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
    /// The name of the value, which each of its items repeats.
    name: ExpiryTime,
    stored: Vec<&'a Sibling>,
}

impl<'a> SharedExpiry<'a> {
    pub(crate) fn new(name: ExpiryTime, stored: impl IntoIterator<Item = &'a Sibling>) -> Self {
        let stored = stored.into_iter().collect();
        SharedExpiry { name, stored }
    }

    fn greatest(&self) -> Option<&'a Sibling> {
        let stored = self.stored.iter().copied();
        stored.max_by_key(|sibling| sibling.expiry.time())
    }

    /// The expiry time that counts. `None` if none is stored.
    pub(crate) fn present(&self) -> Option<ExpiryTime> {
        self.greatest().map(|sibling| sibling.expiry.time())
    }

    /// The sibling that stores this expiry time. A replica changes the present sibling. A fallback
    /// adds a new one, because the primaries may delete the present one before they get the hint.
    pub(crate) fn store(
        &self,
        new: ExpiryTime,
        inputs: WriteContext<'_>,
        next_dot: NextDot<'_>,
    ) -> Sibling {
        let greatest = self.greatest();
        let since_ms = greatest.map_or(inputs.now_ms, |sibling| sibling.expiry.since_ms());
        let changed = greatest.filter(|_| !inputs.is_fallback);
        Sibling {
            range: changed.map_or_else(next_dot, |sibling| sibling.range),
            payload: Bytes::new(),
            expiry: Expiry::of_value(self.name, new, since_ms),
        }
    }

    /// Removes the other siblings that the actor of this dot has stored.
    pub(crate) fn remove_earlier(&self, dot: Dot, removed: &mut DotSet) {
        for range in self.stored.iter().map(|sibling| sibling.range) {
            if range.dot.actor == dot.actor && range.dot != dot {
                removed.insert_range(range);
            }
        }
    }
}

/// Evicts the oldest of these expiry times without items if they exceed the record's retention
/// budget. `began` returns a value's creation time.
pub(crate) fn forget_oldest<T: Ord>(
    mut unused: Vec<&Sibling>,
    began: impl Fn(&Sibling) -> T,
    removed: &mut DotSet,
) {
    unused.sort_by_key(|sibling| Reverse(began(sibling)));
    let mut room = RetentionBudget::EXPIRIES;
    for sibling in unused.iter().filter(|_| !room.take(0)) {
        removed.insert_range(sibling.range);
    }
}
