//! One expiry time for a whole collection, like the TTL of a Redis key. The record stores it as an
//! entry without a payload ([`Sibling::is_expiry`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, Expiry, ExpiryTime, Sibling};

use crate::base::expiry::has_expired;
use crate::base::retention::RetentionBudget;
use crate::base::sync::SyncState;
use crate::base::write::{NextDot, WriteContext};

/// The stored expiry time of one value. Concurrent updates create siblings, and the greatest expiry
/// time wins.
pub(crate) struct SharedExpiry<'a> {
    /// The value's incarnation id, which distinguishes it from earlier and later values of the key.
    /// Each of the value's items stores this id too.
    name: ExpiryTime,
    stored: Vec<&'a Sibling>,
    /// The latest write time of the items that the writer knows.
    written_ms: u64,
}

impl<'a> SharedExpiry<'a> {
    pub(crate) fn new(
        name: ExpiryTime,
        stored: impl IntoIterator<Item = &'a Sibling>,
        written_ms: u64,
    ) -> Self {
        SharedExpiry {
            name,
            stored: stored.into_iter().collect(),
            written_ms,
        }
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
        let range = self.winning_sibling().map_or_else(next_dot, |s| s.range);
        self.build_sibling_at(range, new, inputs)
    }

    /// Returns a sibling that stores the expiry time `new` under the dot of `range`.
    pub(crate) fn build_sibling_at(
        &self,
        range: DotRange,
        new: ExpiryTime,
        inputs: WriteContext<'_>,
    ) -> Sibling {
        let winner = self.winning_sibling().map(|sibling| sibling.expiry);
        let since_ms = winner.map_or(inputs.now_ms, |expiry| expiry.since_ms());
        let mut covered_ms = winner.map_or(0, |expiry| expiry.written_ms());
        // A new deadline covers all known items, even those of a node whose clock is ahead.
        if self.current() != Some(new) && has_expired(new.at_ms(), self.written_ms) {
            covered_ms = covered_ms.max(self.written_ms + 1);
        }
        Sibling {
            range,
            payload: Bytes::new(),
            expiry: Expiry::for_whole_value(self.name, new, since_ms).written_at(covered_ms),
        }
    }

    /// Returns the stored expiry times that add nothing to the winning one.
    pub(crate) fn outdated(&self) -> impl Iterator<Item = DotRange> {
        let winner = self.winning_sibling();
        let outdated = self.stored.iter().filter(move |sibling| {
            winner.is_some_and(|winner| {
                sibling.range != winner.range
                    && sibling.expiry.written_ms() <= winner.expiry.written_ms()
            })
        });
        outdated.map(|sibling| sibling.range)
    }

    /// Returns the expiry times that `dot` supersedes, oldest first. The same actor has
    /// stored them for this value under other dots.
    pub(crate) fn superseded_by(&self, dot: Dot) -> impl Iterator<Item = DotRange> {
        let ranges = self.stored.iter().map(|sibling| sibling.range);
        ranges.filter(move |range| range.dot.actor == dot.actor && range.dot != dot)
    }
}

/// Returns the latest write time of these items, or 0 if they store none.
pub(crate) fn latest_written_ms<'a>(siblings: impl IntoIterator<Item = &'a Sibling>) -> u64 {
    let items = siblings.into_iter().filter(|sibling| !sibling.is_expiry());
    items.map(|s| s.expiry.written_ms()).max().unwrap_or(0)
}

/// Returns the incarnation ids of the values whose `leftovers`, expired items and expiry times, a
/// write must keep. A replica that is out of contact may know these values, and may have extended
/// them or added to them. The oldest have priority, because the outage may have begun earlier than
/// this node can tell.
pub(crate) fn values_known_to_lost_replica<'a>(
    leftovers: impl Iterator<Item = &'a Sibling>,
    created_ms: impl Fn(&Sibling) -> u64,
    sync_state: SyncState,
) -> BTreeSet<ExpiryTime> {
    if sync_state.lost_contact_ms.is_none() {
        return BTreeSet::new();
    }
    let mut values: BTreeMap<ExpiryTime, (u64, usize)> = BTreeMap::new();
    for sibling in leftovers {
        let (earliest_ms, bytes) = values.entry(sibling.value_name()).or_insert((u64::MAX, 0));
        *earliest_ms = created_ms(sibling).min(*earliest_ms);
        *bytes += sibling.payload.len();
    }
    let mut values: Vec<_> = values.into_iter().collect();
    values.sort_by_key(|(_, (earliest_ms, _))| *earliest_ms);
    let mut budget = RetentionBudget::EXPIRED_VALUES;
    values
        .into_iter()
        .filter(|(_, (ms, bytes))| sync_state.precedes_outage(*ms) && budget.take(*bytes))
        .map(|(name, _)| name)
        .collect()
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
