//! Late items: additions that a replica made after a value had expired, because it did not know the
//! expiry time. They start a new value.
//!
//! A late version of a counter total still includes the expired increments. Its
//! [baselines](crate::base::baselines) expire with the old value. Reads subtract the latest of
//! them, and the next write replaces them with a deferred removal.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_causal::{Dot, DotRange, DotSet, ExpiryTime, Record, Sibling};

use crate::base::context::CausalContext;
use crate::base::expiry::has_expired;
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::totals::{ActorTotal, TotalVersions};
use crate::base::write::NextDot;
use crate::datatypes::item::{self, DeferredRemoval, ItemPath};

/// An earlier version of a counter total, or the snapshot of a version.
pub(super) struct Baseline<'a> {
    pub(super) sibling: &'a Sibling,
    /// The dot under which the actor stored this version.
    dot: Dot,
    total: ActorTotal,
    /// The deadline of this version, in milliseconds since the Unix epoch.
    end_ms: Option<u64>,
    /// The deadline of the latest version.
    latest_end_ms: Option<u64>,
}

impl Baseline<'_> {
    /// Whether the baseline is subtracted at `now_ms`.
    pub(super) fn applies(&self, now_ms: u64) -> bool {
        has_expired(self.end_ms, now_ms) && !has_expired(self.latest_end_ms, now_ms)
    }

    /// Whether the baseline is subtracted at any time from `now_ms` on.
    pub(super) fn is_needed(&self, now_ms: u64) -> bool {
        self.end_ms
            .is_some_and(|end_ms| self.applies(end_ms.max(now_ms)))
    }
}

/// Returns all versions of counter totals that are not the latest, and all snapshots.
pub(super) fn baselines(record: &Record) -> Vec<Baseline<'_>> {
    let totals: Vec<_> = record
        .live_with_deadlines()
        .filter_map(|(sibling, end_ms)| Some((sibling, item::total(&sibling.payload)?, end_ms)))
        .collect();
    let mut latest: BTreeMap<Dot, Option<u64>> = BTreeMap::new();
    let mut baselines = Vec::new();
    for (sibling, total, end_ms) in totals.into_iter().rev() {
        let began = total.first_dot(sibling.range.dot);
        if let Some(&latest_end_ms) = latest.get(&began) {
            baselines.push(Baseline {
                sibling,
                dot: sibling.range.dot,
                total,
                end_ms,
                latest_end_ms,
            });
        } else {
            latest.insert(began, end_ms);
        }
    }
    for (sibling, end_ms) in record.live_with_deadlines() {
        if let Some((dot, total)) = item::snapshot(&sibling.payload) {
            baselines.push(Baseline {
                sibling,
                dot,
                total,
                end_ms,
                latest_end_ms: *latest.get(&total.first_dot(dot)).unwrap_or(&end_ms),
            });
        }
    }
    baselines
}

/// Returns the removal that subtracts the baselines at `now_ms`, and the dots of these baselines.
/// `None` if no baseline applies.
pub(super) fn subtraction(
    record: &Record,
    now_ms: u64,
) -> Option<(DeferredRemoval, Vec<DotRange>)> {
    let mut applied = baselines(record);
    applied.retain(|baseline| baseline.applies(now_ms));
    let sums: TotalVersions = applied
        .iter()
        .filter_map(|Baseline { dot, total, .. }| total.id_and_version(*dot).ok())
        .collect();
    if sums.is_empty() {
        return None;
    }
    let removal = DeferredRemoval {
        until_ms: now_ms + DEFERRED_RETENTION_MS,
        targets: vec![Bytes::copy_from_slice(ItemPath::root().bytes())],
        context: CausalContext {
            sums,
            ..CausalContext::default()
        },
    };
    let ranges = applied.iter().map(|baseline| baseline.sibling.range);
    Some((removal, ranges.collect()))
}

/// Returns the delta that separates late items from the expired value, so that a write can treat
/// them as an ordinary one. It does not change the visible value. Empty if there is no late item.
pub(super) fn detach_late_items(record: &Record, now_ms: u64, next_dot: NextDot<'_>) -> Record {
    let expired: DotSet = record.expired(now_ms).map(|range| range.dot).collect();
    if expired.is_empty() {
        return Record::new();
    }
    let is_expired = |sibling: &&Sibling| expired.contains(sibling.range.dot);
    let in_use: BTreeSet<ExpiryTime> = record
        .live()
        .iter()
        .filter(|sibling| !is_expired(sibling) && sibling.expiry.ever_had_ttl())
        .map(Sibling::value_name)
        .collect();
    // A new expiry time for the late items would otherwise extend the expired ones too.
    let mut removed: DotSet = record
        .live()
        .iter()
        .filter(|sibling| is_expired(sibling) && in_use.contains(&sibling.value_name()))
        .map(|sibling| sibling.range)
        .collect();
    let mut live = Vec::new();
    if let Some((removal, baselines)) = subtraction(record, now_ms) {
        live.push(removal.into_sibling(next_dot()));
        removed.join(&baselines.into_iter().collect());
    }
    Record::from_parts(live, removed)
}
