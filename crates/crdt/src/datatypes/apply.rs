//! The entry point of the delta mutator, for values with and without a TTL.

use crate::base::context::CausalContext;
use crate::base::field::Kind;
use crate::base::write::{Change, NextDot, OperationBatch, WriteContext, WriteError};
use crate::datatypes::change::change_items;
use crate::datatypes::expiry;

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
        expiry::change_with_ttl(kind, operations, context, inputs, next_dot)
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
