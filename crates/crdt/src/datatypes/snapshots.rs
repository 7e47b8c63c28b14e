//! The [snapshots](crate::base::baselines) of other actors' totals, which a write stores with a
//! deadline that they may not learn of in time.

use std::collections::BTreeSet;

use quorate_causal::{Record, Sibling};

use crate::base::expiry::{ExpiryUpdate, has_expired};
use crate::base::retention::RetentionBudget;
use crate::base::write::{NextDot, WriteContext};
use crate::datatypes::item::{self, ItemPath, ItemPayload};
use crate::datatypes::visible::items;

/// Whether `expiry` ends any item of the record at short notice.
pub(super) fn may_need_snapshots(
    record: &Record,
    expiry: Option<ExpiryUpdate>,
    inputs: WriteContext<'_>,
) -> bool {
    expiry.is_some_and(|new| {
        record.live_with_deadlines().any(|(sibling, end_ms)| {
            inputs.is_short_notice(end_ms, new.at_ms)
                && !new.is_noop_for(end_ms)
                && item::is_client_visible(&sibling.payload)
        })
    })
}

/// Returns the delta that replaces the snapshots of `before`, for a `change` that sets a deadline
/// at short notice.
pub(super) fn snapshot_totals(
    before: &Record,
    change: &Record,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Record {
    let mut after = before.clone();
    after.merge(change);
    let mut budget = RetentionBudget::SNAPSHOTS;
    let mut live = Vec::new();
    let mut copied = BTreeSet::new();
    for (sibling, end_ms) in items(&after).into_iter().rev() {
        let dot = sibling.range.dot;
        if let Some(total) = item::total(&sibling.payload)
            && Some(dot.actor) != inputs.actor
            && before.find(dot).is_some()
            && !has_expired(end_ms, inputs.now_ms)
            && copied.insert(total.first_dot(dot))
            && budget.take(0)
        {
            live.push(Sibling {
                range: next_dot(),
                payload: ItemPath::root().payload(&ItemPayload::Snapshot(dot, total)),
                expiry: sibling.expiry,
            });
        }
    }
    let replaced = after
        .live_with_deadlines()
        .filter(|(_, end_ms)| !has_expired(*end_ms, inputs.now_ms))
        .filter(|(sibling, _)| item::snapshot(&sibling.payload).is_some())
        .map(|(sibling, _)| sibling.range);
    Record::from_parts(live, replaced.collect())
}
