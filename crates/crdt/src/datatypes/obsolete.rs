//! Garbage collection within a CRDT: finds removed elements, and deferred removals and idempotency
//! records that are no longer needed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_causal::{DecodeError, DotSet, Record};

use crate::base::context::CausalContext;
use crate::base::retention::RetentionBudget;
use crate::datatypes::counter::{Counter, RetainedOperations};
use crate::datatypes::item::{DeferredRemoval, ItemPayload};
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
    let counters = view.counters.iter();
    let remembered =
        counters.map(|(place, counter)| (*place, counter.retained_operations(agreed, now_ms)));
    let remembered: BTreeMap<&[u8], RetainedOperations> = remembered.collect();
    let mut obsolete = DotSet::new();
    for (sibling, item) in &view.items {
        let dot = sibling.range.dot;
        let is_obsolete = match &item.content {
            ItemPayload::Total(total) => {
                let (began, sum) = total.sum_at(dot)?;
                view.counters[item.place].is_removed(began, sum.through)
            }
            ItemPayload::Idempotency(entries) => {
                let remembered = &remembered[item.place];
                let mut counted = entries.counted.iter();
                agreed && !counted.any(|entry| remembered.has(dot.actor, entry))
            }
            ItemPayload::Deferred(removal) => {
                agreed
                    && removal.until_ms <= now_ms
                    && !view.counters.values().any(|c| is_reduced(c, removal))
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
/// has seen.
///
/// # Errors
/// If the record is not one of a CRDT.
pub(crate) fn oldest_removals(
    record: &Record,
    view: &View<'_>,
    awaits_items: impl Fn(&CausalContext) -> bool,
) -> Result<DotSet, DecodeError> {
    let mut removals = view.deferred();
    removals.sort_by_key(|(sibling, removal)| Reverse((removal.until_ms, sibling.range.dot)));
    let (mut room, mut oldest) = (RetentionBudget::DEFERRED_REMOVALS, DotSet::new());
    for (sibling, removal) in removals {
        let is_needed = || {
            awaits_items(&removal.context) || view.counters.values().any(|c| is_reduced(c, removal))
        };
        if !room.take(sibling.payload.len()) && !is_needed() {
            oldest.insert_range(sibling.range);
        }
    }
    if !oldest.is_empty() {
        oldest.join(&obsolete(record, false, 0)?);
    }
    Ok(oldest)
}

/// Whether the counter has a total that this removal has removed only in part.
fn is_reduced(counter: &Counter, removal: &DeferredRemoval) -> bool {
    let mut totals = counter.totals.iter();
    totals.any(|(began, total)| {
        let removed = removal.context.sums.get(began);
        removed.is_some() && !counter.is_removed(began, total.through)
    })
}
