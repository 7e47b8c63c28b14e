//! The entry point of the delta mutator, for values with and without a TTL.

use quorate_causal::Record;

use crate::base::context::CausalContext;
use crate::base::field::Kind;
use crate::base::write::{Change, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::change::change_items;
use crate::datatypes::expiry;

/// The change that operations on a counter, set or map make.
pub(super) fn apply(
    kind: Kind,
    operations: &OperationBatch,
    context: Option<&CausalContext>,
    inputs: WriteContext<'_>,
    next_dot: NextDot<'_>,
) -> Result<Change, WriteError> {
    let mut live = inputs.own.live().iter().chain(inputs.read.live());
    let has_expiry = operations.expiry.is_some() || live.any(|s| s.expiry.has_any());
    let change = if has_expiry {
        expiry::change_with_ttl(kind, operations, context, inputs, next_dot)
    } else {
        change_items(kind, operations, inputs, context, inputs.limits, next_dot)
    }?;
    if !inputs.must_carry_read {
        return Ok(change.into());
    }
    // The response to the client is based on the removals that the read found. So the replicas that
    // acknowledge this write must know these removals.
    let has_removals = |record: &Record| !record.tombstones().is_empty();
    Ok(if has_removals(inputs.read) || has_removals(inputs.own) {
        inputs.with_all(&change).into()
    } else {
        change.into()
    })
}
