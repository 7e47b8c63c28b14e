//! Garbage collection within a CRDT: finds removed elements, and deferred removals and idempotency
//! records that are no longer needed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{DecodeError, Dot, DotSet, Record};

use crate::base::context::CausalContext;
use crate::base::retention::RetentionBudget;
use crate::datatypes::item::{DeferredRemoval, ItemPayload};
use crate::datatypes::targets::covers;
use crate::datatypes::view::View;

/// The dots of the items that are no longer needed, because a deferred removal has removed them.
/// The caller sends them to the other replicas as a removal.
///
/// With `agreed`, the result also contains the deferred removals themselves, and the idempotency
/// records of operations that need not be remembered any more. Set it only if all primaries of all
/// live layouts durably hold exactly the live dots of this record. Otherwise another primary may
/// still have an item that a deferred removal has to remove, or may have counted one of these
/// operations too.
///
/// # Errors
/// If the record is not one of a CRDT.
pub fn obsolete(record: &Record, agreed: bool, now_ms: u64) -> Result<DotSet, DecodeError> {
    let view = View::of(record)?;
    let removals = view.removals();
    let reduced = reduced_totals(&view, None);
    let mut retained = BTreeMap::new();
    if agreed {
        for (place, counter) in &view.counters {
            retained.insert(*place, counter.retained_operations(agreed, now_ms)?);
        }
    }
    let mut obsolete = DotSet::new();
    for (sibling, item) in &view.items {
        let dot = sibling.range.dot;
        let is_obsolete = match &item.content {
            ItemPayload::Total(total) => {
                let (began, sum) = total.sum_at(dot)?;
                view.counters[item.place].is_removed(began, sum.through)
            }
            ItemPayload::Idempotency(_) | ItemPayload::Deferred(_) if !agreed => false,
            ItemPayload::Idempotency(chunk) => {
                let retained = &retained[item.place];
                let records = chunk.records()?;
                !records.iter().any(|it| retained.has(dot.actor, it))
            }
            ItemPayload::Deferred(removal) => {
                removal.until_ms <= now_ms && !names_any(removal, &reduced)
            }
            _ => removals.take(sibling),
        };
        if is_obsolete {
            obsolete.insert_range(sibling.range);
        }
    }
    Ok(obsolete)
}

/// The oldest deferred removals for which the record has no room, and the items that they hide.
/// Clients see the same value without them. But if an actor has added to a removed total meanwhile,
/// all of this total counts when it arrives. A removal stays if it `awaits_items` that its client
/// has seen, or if it reduces a total further than the `new` removal does.
///
/// # Errors
/// If the record is not one of a CRDT.
pub(crate) fn oldest_removals(
    record: &Record,
    view: &View<'_>,
    new: &DeferredRemoval,
    awaits_items: impl Fn(&CausalContext) -> bool,
) -> Result<DotSet, DecodeError> {
    let mut removals = view.deferred();
    removals.sort_by_key(|(sibling, removal)| Reverse((removal.until_ms, sibling.range.dot)));
    let reduced = reduced_totals(view, Some(new));
    let mut room = RetentionBudget::DEFERRED_REMOVALS;
    let mut oldest = DotSet::new();
    for (sibling, removal) in removals {
        if !room.take(sibling.payload.len())
            && !awaits_items(&removal.context)
            && !names_any(removal, &reduced)
        {
            oldest.insert_range(sibling.range);
        }
    }
    if !oldest.is_empty() {
        oldest.join(&obsolete(record, false, 0)?);
    }
    Ok(oldest)
}

/// The totals that deferred removals have removed only in part, except those of which a `new`
/// removal takes at least as much.
fn reduced_totals(view: &View<'_>, new: Option<&DeferredRemoval>) -> BTreeSet<Dot> {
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

fn names_any(removal: &DeferredRemoval, totals: &BTreeSet<Dot>) -> bool {
    let mut sums = removal.context.sums.iter();
    sums.any(|(began, _)| totals.contains(&began))
}
