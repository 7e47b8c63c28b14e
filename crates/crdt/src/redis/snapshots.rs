//! The [snapshots](crate::base::baselines) of other actors' totals, which a write stores with a
//! deadline that they may not learn of in time.

use quorate_causal::{DotSet, Sibling};
use quorate_redis::ValueBuffer;

use super::item::{Item, RedisItemPayload};
use super::state::State;
use crate::base::retention::RetentionBudget;
use crate::base::write::{NextDot, WriteContext};

/// Whether the commands have set a deadline at short notice.
pub(super) fn needs_snapshots(
    state: &State<'_>,
    buffer: &ValueBuffer,
    inputs: WriteContext<'_>,
) -> bool {
    buffer.changes().has_new_end && inputs.is_short_notice(state.end_ms(), buffer.expires_ms())
}

/// Returns snapshots of the totals that are not `removed`, and removes the earlier snapshots.
pub(super) fn replace_snapshots(
    state: &State<'_>,
    removed: &mut DotSet,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Vec<Sibling> {
    let mut budget = RetentionBudget::SNAPSHOTS;
    let mut snapshots = Vec::new();
    for stored in state.current() {
        let dot = stored.sibling.range.dot;
        if stored.is_snapshot() {
            removed.insert_range(stored.sibling.range);
        } else if let RedisItemPayload::Total(total) = stored.item.content
            && stored.is_visible
            && Some(dot.actor) != inputs.actor
            && !removed.contains(dot)
            && budget.take(stored.sibling.payload.len())
        {
            let item = Item {
                low_water_mark: 0,
                content: RedisItemPayload::Snapshot(dot, total),
                ..stored.item
            };
            snapshots.push(Sibling {
                range: next_dot(),
                payload: item.payload(),
                expiry: stored.sibling.expiry,
            });
        }
    }
    snapshots
}
