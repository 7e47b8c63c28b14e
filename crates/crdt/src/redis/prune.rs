//! Garbage collection within a Redis value, once all replicas have the same record.

use std::collections::BTreeMap;

use quorate_causal::{DecodeError, Dot, DotSet, Record};

use super::epoch::began_ms;
use super::item::RedisItemPayload;
use super::item::epoch_to_incarnation_id;
use super::resets::unused_resets;
use super::state::State;
use super::visibility::{EndSource, StoredItem};
use crate::base::expiry::has_expired;
use crate::base::retention::DEFERRED_RETENTION_MS;
use crate::base::shared_expiry::SharedExpiry;
use crate::base::timestamp::DRIFT_MAX_MS;

/// Returns the items that can be pruned.
pub(super) fn prunable_dots(record: &Record, now_ms: u64) -> Result<DotSet, DecodeError> {
    let state = State::decode(record, 0)?;
    let mut removed = DotSet::new();
    let is_old = |ms: u64| ms.saturating_add(DEFERRED_RETENTION_MS) <= now_ms;
    let expired_up_to_ms = now_ms.saturating_sub(DRIFT_MAX_MS);
    let others = state
        .items
        .iter()
        .map(|stored| stored.item)
        .filter(|item| item.content != RedisItemPayload::DeleteMarker);
    // Survivors take their deadline from the items of the new value, even from replaced ones.
    let has_survivors = state
        .current()
        .any(|stored| stored.end_source == EndSource::NewValue);
    let ends_together = state.expires_uniformly() && !has_survivors;
    let highest_of_others = others.map(|item| item.low_water_mark).max().unwrap_or(0);
    for stored in &state.items {
        let low_water_mark = stored.item.low_water_mark;
        let is_needed = match stored.item.content {
            RedisItemPayload::DeleteMarker => {
                !is_old(began_ms(low_water_mark)) && low_water_mark > highest_of_others
            }
            RedisItemPayload::Field(timestamp, _, None) => !is_old(timestamp.ms) || !ends_together,
            _ => stored.is_visible || !ends_together,
        };
        // Prune the expired items that garbage collection would miss.
        let is_missed =
            stored.end_source != EndSource::Epoch && has_expired(stored.end_ms, expired_up_to_ms);
        if is_missed || !is_needed {
            removed.insert_range(stored.sibling.range);
        }
    }
    for sibling in state.unused_expiries() {
        if is_old(sibling.expiry.since_ms()) {
            removed.insert_range(sibling.range);
        }
    }
    for epoch in state.epochs() {
        let name = epoch_to_incarnation_id(epoch);
        let shared = SharedExpiry::new(name, state.epoch_expiries(epoch), 0);
        removed.join(&shared.outdated().collect());
    }
    removed.join(&state.hidden_dots());
    for (sibling, _) in unused_resets(&state, &DotSet::new()) {
        removed.insert_range(sibling.range);
    }
    let needed = baseline_dots(&state, expired_up_to_ms);
    if needed.is_empty() {
        return Ok(removed);
    }
    let ranges = record.live().iter().map(|sibling| sibling.range);
    Ok(ranges
        .filter(|range| removed.contains(range.dot) && !needed.contains(range.dot))
        .collect())
}

/// Whether deleting the expired items of a record would change how other items are read.
pub(super) fn hides_others(state: &State<'_>) -> bool {
    let mut hidden = state.hidden_dots();
    let baselines = baseline_dots(state, 0);
    let ranges = state.items.iter().map(|stored| stored.sibling.range);
    hidden.subtract(
        &ranges
            .filter(|range| baselines.contains(range.dot))
            .collect(),
    );
    let mut items = state.items.iter();
    !hidden.is_empty()
        || items.any(|it| it.end_source == EndSource::NewValue && it.end_ms.is_some())
}

/// Returns the earlier versions that are subtracted from the totals that have not expired at
/// `now_ms`, now or once these versions expire. `state` must ignore expiry.
pub(super) fn baseline_dots(state: &State<'_>, now_ms: u64) -> DotSet {
    let mut latest: BTreeMap<Dot, &StoredItem<'_>> = BTreeMap::new();
    for stored in &state.items {
        if let RedisItemPayload::Total(total) = stored.item.content {
            latest.insert(total.first_dot(stored.sibling.range.dot), stored);
        }
    }
    let mut needed = DotSet::new();
    for stored in &state.items {
        let Some((dot, total)) = stored.total_version() else {
            continue;
        };
        let Some(last) = latest.get(&total.first_dot(dot)) else {
            continue;
        };
        let is_replaced = state
            .cell(total.field)
            .is_some_and(|cell| !cell.is_followed_by(stored.sibling, &total));
        let ends_earlier = stored.expiry_order() < last.expiry_order();
        let is_subtracted = stored.is_hidden || is_replaced || ends_earlier;
        if is_subtracted && last.is_visible && !has_expired(last.end_ms, now_ms) {
            needed.insert(stored.sibling.range.dot);
        }
    }
    needed
}
