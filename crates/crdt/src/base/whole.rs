//! Code that multi-value and last-writer-wins registers share. A put replaces their values as a
//! whole, and each value has its own expiry time.

use quorate_causal::Record;

use crate::base::expiry::ExpiryUpdate;
use crate::base::rules::ValueSemantics;
use crate::base::write::{Action, Change, WriteContext, WriteError};

/// Implements [`ValueSemantics::supports`].
pub(crate) fn supports(action: &Action) -> bool {
    !matches!(action, Action::Change(_))
}

/// Computes the delta of a write that only updates the expiry time. The delta is empty if there is
/// no value, for example because it was deleted after the read.
pub(crate) fn expire(
    rules: &dyn ValueSemantics,
    expiry: ExpiryUpdate,
    inputs: WriteContext<'_>,
) -> Result<Change, WriteError> {
    let mut merged = inputs.read.clone();
    merged.merge(inputs.own);
    let visible = rules.visible_dots(&merged, inputs.now_ms)?;
    if visible.is_empty() {
        return Ok(Change::default());
    }
    let mut live: Vec<_> = visible
        .iter()
        .filter_map(|dot| merged.find(*dot))
        .cloned()
        .collect();
    for value in &mut live {
        if !expiry.is_noop_for(value.expiry.at_ms()) {
            value.expiry.change(expiry.at_ms);
        }
    }
    // Send the values and their tombstones along with the new expiry time. A replica may lack the
    // values, and then also needs the tombstones to remove older ones.
    Ok(Record::from_parts(live, merged.tombstones().clone()).into())
}
