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

/// The change that a new expiry time makes, and nothing else. Empty if there is no value, for
/// example because it was deleted since the read.
pub(crate) fn expire(
    rules: &dyn ValueSemantics,
    expiry: ExpiryUpdate,
    inputs: WriteContext<'_>,
) -> Result<Change, WriteError> {
    let mut all = inputs.read.clone();
    all.merge(inputs.own);
    let shown = rules.shown_dots(&all, inputs.now_ms)?;
    if shown.is_empty() {
        return Ok(Change::default());
    }
    let live = shown.iter().filter_map(|dot| all.find(*dot));
    let mut live: Vec<_> = live.cloned().collect();
    for value in &mut live {
        if !expiry.keeps(value.expiry.at_ms()) {
            value.expiry.change(expiry.at_ms);
        }
    }
    // The change contains the values too, because a replica may lack them. Then it also needs the
    // tombstones of the values that they have replaced.
    Ok(Record::from_parts(live, all.tombstones().clone()).into())
}
