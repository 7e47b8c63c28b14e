//! Observed resets of Redis numbers (Weidner and Almeida, 2022).
//!
//! A tombstone removes one version of a counter total. An actor that has missed the removal
//! continues its total, and the next version includes the removed increments. A write that removes
//! another actor's total therefore stores a *reset*, which reads subtract from later versions.

use std::collections::{BTreeMap, BTreeSet};

use quorate_causal::{Dot, DotRange, DotSet, Expiry, Sibling};

use super::item::{Item, RedisItemPayload, Reset, epoch_to_incarnation_id};
use super::state::State;
use crate::base::write::WriteContext;

/// The epoch of all resets. It never has an expiry time, and precedes every real epoch.
const RESET_EPOCH: u64 = 1;

/// Returns the resets for a write that removes these dots.
pub(super) fn new_resets<'a>(
    state: &State<'a>,
    removed: &DotSet,
    inputs: WriteContext<'_>,
) -> Vec<Reset<'a>> {
    let mut resets: BTreeMap<Dot, Reset<'a>> = BTreeMap::new();
    let mut kept = None;
    for stored in &state.items {
        let Some((dot, total)) = stored.total_version() else {
            continue;
        };
        let began = total.first_dot(dot);
        if !removed.contains(stored.sibling.range.dot)
            || (stored.is_snapshot() && stored.is_current())
            || resets.get(&began).is_some_and(|later| later.dot > dot)
        {
            continue;
        }
        let written_ms = stored.written_ms();
        // An actor that is in contact knows the deadline, and does not continue an expired total.
        let may_continue = Some(dot.actor) != inputs.actor
            && (!stored.is_expired || inputs.sync_state.precedes_outage(written_ms));
        let is_subtracted = !stored.is_current()
            && kept
                .get_or_insert_with(|| kept_totals(state, removed))
                .contains(&began);
        if may_continue || is_subtracted {
            let reset = Reset {
                dot,
                total,
                written_ms,
                removed_ms: inputs.now_ms,
                is_by_command: stored.is_current(),
            };
            resets.insert(began, reset);
        }
    }
    resets.into_values().collect()
}

/// Returns the first dots of the current totals that are not `removed`.
fn kept_totals(state: &State<'_>, removed: &DotSet) -> BTreeSet<Dot> {
    let totals = state
        .current()
        .filter_map(|stored| match stored.item.content {
            RedisItemPayload::Total(total) => Some((stored.sibling.range.dot, total)),
            _ => None,
        });
    totals
        .filter(|(dot, _)| !removed.contains(*dot))
        .map(|(dot, total)| total.first_dot(dot))
        .collect()
}

/// Returns the item that stores a reset.
pub(super) fn reset_item(reset: Reset<'_>, range: DotRange) -> Sibling {
    let item = Item {
        epoch: RESET_EPOCH,
        low_water_mark: 0,
        end_ms: None,
        content: RedisItemPayload::Reset(reset),
    };
    Sibling {
        range,
        payload: item.payload(),
        expiry: Expiry::for_item(epoch_to_incarnation_id(RESET_EPOCH)),
    }
}

/// Returns the resets that subtract from no total, once the `removed` dots are gone.
pub(super) fn unused_resets<'s, 'a>(
    state: &'s State<'a>,
    removed: &DotSet,
) -> Vec<&'s (&'a Sibling, Reset<'a>)> {
    if state.resets.is_empty() {
        return Vec::new();
    }
    let totals = state.items.iter().filter_map(|stored| {
        let dot = stored.sibling.range.dot;
        match stored.item.content {
            RedisItemPayload::Total(total) if !removed.contains(dot) => Some(total.first_dot(dot)),
            _ => None,
        }
    });
    let used: BTreeSet<Dot> = totals.collect();
    let resets = state.resets.iter();
    resets
        .filter(|(_, reset)| !used.contains(&reset.total.first_dot(reset.dot)))
        .collect()
}

impl Reset<'_> {
    /// Whether no replica can continue the removed total any more.
    pub(super) fn is_stable(&self, inputs: WriteContext<'_>) -> bool {
        let sync_state = inputs.sync_state;
        sync_state.is_removal_stable(self.removed_ms, self.written_ms, inputs.now_ms)
    }
}
