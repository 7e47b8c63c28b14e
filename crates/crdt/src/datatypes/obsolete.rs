//! Garbage collection within a CRDT: finds removed elements, and deferred removals and idempotency
//! records that are no longer needed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{DecodeError, Dot, DotSet, Record};

use crate::base::retention::RetentionBudget;
use crate::base::sync::SyncState;
use crate::base::totals::TotalVersion;
use crate::datatypes::item::{DeferredRemoval, ItemPayload};
use crate::datatypes::targets::covers;
use crate::datatypes::view::View;

/// Returns the dots of the items that a deferred removal has made obsolete. The caller replicates
/// them as tombstones.
///
/// If `agreed`, the result also contains the deferred removals themselves, and idempotency records
/// that are no longer needed. Pass `true` only if all primaries of all live layouts durably hold
/// exactly the live dots of this record. Otherwise another primary may still have an item that a
/// deferred removal must remove, or may have counted one of these operations too.
///
/// # Errors
/// If the record is not a valid counter, set or map.
pub fn obsolete(record: &Record, agreed: bool, now_ms: u64) -> Result<DotSet, DecodeError> {
    let view = View::decode(record)?;
    let removals = view.removals();
    let reduced = partly_removed_totals(&view, None);
    let mut retained = BTreeMap::new();
    if agreed {
        for (place, counter) in &view.counters {
            let operations = counter.retained_operations(agreed, SyncState::SYNCED, now_ms)?;
            retained.insert(*place, operations);
        }
    }
    let mut obsolete = DotSet::new();
    for (sibling, item) in &view.items {
        let dot = sibling.range.dot;
        let is_obsolete = match &item.content {
            ItemPayload::Total(total) => {
                let (began, sum) = total.id_and_version(dot)?;
                view.counters[item.place].is_removed(began, sum.through)
            }
            ItemPayload::Snapshot(..) => false,
            ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) if !agreed => false,
            ItemPayload::Idempotency(chunk) => {
                let retained = &retained[item.place];
                let records = chunk.records()?;
                records
                    .iter()
                    .all(|entry| retained.reason(dot.actor, entry).is_none())
            }
            ItemPayload::Deferred(removal) => {
                removal.until_ms <= now_ms && !removes_from_any(removal, &reduced)
            }
            _ => removals.removes(sibling),
        };
        if is_obsolete {
            obsolete.insert_range(sibling.range);
        }
    }
    Ok(obsolete)
}

/// Returns the dots to evict when deferred removals exceed their retention budget: the oldest
/// removals, and the items that they hide.
///
/// Eviction does not change the visible value. A removal is never evicted while it `is_needed` for
/// items that may still arrive, unless `new` includes it, or while it subtracts more from a total
/// than `new` does.
///
/// # Errors
/// If the record is not a valid counter, set or map.
pub(crate) fn removals_over_budget(
    record: &Record,
    view: &View<'_>,
    new: &DeferredRemoval,
    is_needed: impl Fn(&DeferredRemoval) -> bool,
) -> Result<DotSet, DecodeError> {
    let mut removals = view.deferred();
    removals.sort_by_key(|(sibling, removal)| Reverse((removal.until_ms, sibling.range.dot)));
    let reduced = partly_removed_totals(view, Some(new));
    let mut budget = RetentionBudget::DEFERRED_REMOVALS;
    let mut oldest = DotSet::new();
    for (sibling, removal) in removals {
        if !budget.take(sibling.payload.len())
            && (!is_needed(removal) || includes(new, removal))
            && !removes_from_any(removal, &reduced)
        {
            oldest.insert_range(sibling.range);
        }
    }
    if !oldest.is_empty() {
        oldest.join(&obsolete(record, false, 0)?);
    }
    Ok(oldest)
}

/// Whether the removal `new` removes everything that `old` does.
fn includes(new: &DeferredRemoval, old: &DeferredRemoval) -> bool {
    let has_sum = |(began, sum): (Dot, TotalVersion)| {
        let later = new.context.sums.get(began);
        later.is_some_and(|later| later.through >= sum.through)
    };
    new.context.dots.covers(&old.context.dots)
        && old.context.sums.iter().all(has_sum)
        && old.targets.iter().all(|path| covers(&new.targets, path))
}

/// Returns the counter totals that deferred removals have partly removed. Omits a total if the
/// removal `new` subtracts at least as much from it.
fn partly_removed_totals(view: &View<'_>, new: Option<&DeferredRemoval>) -> BTreeSet<Dot> {
    let mut reduced = BTreeSet::new();
    for (place, counter) in &view.counters {
        let new = new.filter(|new| covers(&new.targets, place));
        for (began, removed) in counter.removed.iter() {
            let is_superseded = new
                .and_then(|new| new.context.sums.get(began))
                .is_some_and(|new| new.through >= removed.through);
            let total = counter.totals.get(began);
            if !is_superseded && total.is_some_and(|total| total.through > removed.through) {
                reduced.insert(began);
            }
        }
    }
    reduced
}

fn removes_from_any(removal: &DeferredRemoval, totals: &BTreeSet<Dot>) -> bool {
    removal
        .context
        .sums
        .iter()
        .any(|(began, _)| totals.contains(&began))
}
