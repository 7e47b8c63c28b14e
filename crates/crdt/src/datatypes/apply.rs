//! The entry point of the delta mutator, for values with and without a TTL.

use quorate_causal::Record;

use crate::base::context::CausalContext;
use crate::base::expiry::ExpiryUpdate;
use crate::base::field::Kind;
use crate::base::write::{Change, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::change::change_items;
use crate::datatypes::expiry;
use crate::datatypes::late::detach_late_items;
use crate::datatypes::snapshots::{may_need_snapshots, snapshot_totals};

/// Computes the delta of operations on a counter, set or map.
pub(super) fn apply(
    kind: Kind,
    operations: &OperationBatch,
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let mut live = inputs.own.live().iter().chain(inputs.read.live());
    let has_expiry = operations.expiry.is_some() || live.any(|s| s.expiry.ever_had_ttl());
    let change = if has_expiry {
        write_with_ttl(operations.expiry, inputs, next_dot, |inputs, next_dot| {
            expiry::change_with_ttl(kind, operations, context, inputs, next_dot)
        })
    } else {
        change_items(kind, operations, inputs, context, inputs.limits, next_dot)
    }?;
    if !inputs.must_carry_read {
        return Ok(change.into());
    }
    // If the key has tombstones, replicate the whole merged record. The client's response depends
    // on those removals, so the replicas that acknowledge this write must store them too.
    let has_removals = !inputs.read.tombstones().is_empty() || !inputs.own.tombstones().is_empty();
    Ok(if has_removals {
        inputs.merge_with_known(&change).into()
    } else {
        change.into()
    })
}

/// Computes the delta of a write that only updates the expiry time.
pub(super) fn apply_expiry(
    kind: Kind,
    new: ExpiryUpdate,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let change = write_with_ttl(Some(new), inputs, next_dot, |inputs, next_dot| {
        expiry::expire(kind, new, inputs, next_dot)
    });
    change.map(Change::from)
}

/// Runs `write`, which may set `expiry`, on a value with a TTL. The delta includes the snapshots
/// that a new deadline needs.
fn write_with_ttl(
    expiry: Option<ExpiryUpdate>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
    write: impl FnOnce(WriteContext<'_>, NextDot<'_>) -> Result<Record, WriteError>,
) -> Result<Record, WriteError> {
    let before = inputs.merged();
    let detached = detach_late_items(&before, inputs.now_ms, next_dot);
    let mut change = write_detached(&detached, inputs, next_dot, write)?;
    if may_need_snapshots(&before, expiry, inputs) {
        change.merge(&snapshot_totals(&before, &change, inputs, next_dot));
    }
    Ok(change)
}

/// Runs `write` on records whose [late items](super::late) are `detached` by this delta. Returns
/// the delta of both steps.
fn write_detached(
    detached: &Record,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
    write: impl FnOnce(WriteContext<'_>, NextDot<'_>) -> Result<Record, WriteError>,
) -> Result<Record, WriteError> {
    if detached.is_empty() {
        return write(inputs, next_dot);
    }
    let mut own = inputs.own.clone();
    own.merge(detached);
    let mut read = inputs.read.clone();
    read.merge(detached);
    let inputs = WriteContext {
        own: &own,
        read: &read,
        ..inputs
    };
    let mut change = write(inputs, next_dot)?;
    change.merge(detached);
    Ok(change)
}
