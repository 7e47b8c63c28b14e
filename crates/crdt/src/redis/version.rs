//! The version vector of a record, by which `WATCH` detects a value that came and went (ABA).
//!
//! Each addition creates a dot, and its removal leaves a tombstone for this dot. So the vector
//! grows, even if clients see the old value again. It shrinks only when tombstones are purged.

use quorate_causal::{DotSet, Record};
use quorate_redis::KeyCommand;

use crate::base::write::WriteError;

/// For each actor, all counters up to the highest one among the items and the tombstones.
pub(super) fn of(record: &Record) -> DotSet {
    let mut version = DotSet::new();
    for item in record.live() {
        version.insert_interval(item.range.dot.actor, 1, item.range.dot.counter);
    }
    for (actor, counters) in record.tombstones().iter() {
        if let Some(last) = counters.max() {
            version.insert_interval(actor, 1, last);
        }
    }
    version
}

/// Checks each [`KeyCommand::if_version`] among these commands.
///
/// # Errors
/// If the record has a newer dot, or if the tombstone of a newer dot may have been purged.
pub(super) fn check(
    commands: &[&KeyCommand],
    record: &Record,
    tombstones_kept_ms: u64,
) -> Result<(), WriteError> {
    // The age lacks the time for which the write was under way. A fifth is left for that.
    let age_ms_max = tombstones_kept_ms / 5 * 4;
    let mut present = None;
    for (expected, age_ms) in commands.iter().filter_map(|one| one.expected_version()) {
        let expected = DotSet::decode(expected).unwrap_or_default();
        if age_ms > age_ms_max || !expected.covers(present.get_or_insert_with(|| of(record))) {
            return Err(WriteError::VersionChanged);
        }
    }
    Ok(())
}
