//! The version vector of a record, with which `WATCH` detects changes that were later reverted
//! (ABA).
//!
//! Each addition creates a dot, and its removal leaves a tombstone for this dot. So the vector
//! grows, even if clients see the old value again. It shrinks only when tombstones are purged.
//!
//! A changed expiry time keeps its dot, so a version also contains the expiry times. Each is a
//! max-register, which grows even if a client restores the old time.
//!
//! A purge comes five minutes after a removal at the earliest, so a replica rejects a `WATCH` that
//! is older than four minutes. A table of watchers at the replica would be lost with each change of
//! ownership.

use bytes::{Buf as _, Bytes};
use quorate_causal::{DotSet, Record};
use quorate_redis::KeyCommand;

use crate::base::write::WriteError;

/// Returns the version vector: per actor, all counters up to the highest in any item or tombstone.
fn version_vector(record: &Record) -> DotSet {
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

/// Encodes a record's version: the vector's length, the vector, and a record of its expiry entries.
pub(super) fn encode(record: &Record) -> Bytes {
    let vector = version_vector(record).encode();
    let expiries = Record::from_parts(record.expiries().cloned().collect(), DotSet::new());
    let length = (vector.len() as u32).to_be_bytes();
    [&length[..], &vector, &expiries.encode()].concat().into()
}

fn decode(mut version: Bytes) -> Option<(DotSet, Record)> {
    let length = version.try_get_u32().ok()? as usize;
    let vector = DotSet::decode(version.get(..length)?).ok()?;
    Some((vector, Record::decode(&version.slice(length..)).ok()?))
}

fn has_newer_expiry(record: &Record, watched: &Record) -> bool {
    watched.expiries().any(|old| {
        let new = record.find(old.range.dot);
        new.is_some_and(|new| new.expiry.time() > old.expiry.time())
    })
}

/// Checks each [`KeyCommand::if_version`] among these commands.
///
/// # Errors
/// If the record has a newer dot or expiry time, or if a newer tombstone may have been purged.
pub(super) fn check(
    commands: &[&KeyCommand],
    record: &Record,
    tombstones_kept_ms: u64,
) -> Result<(), WriteError> {
    // Accept a version only up to four fifths of the tombstone retention period. The rest is a
    // margin for the time that the write spent in flight, which the age excludes.
    let age_ms_max = tombstones_kept_ms / 5 * 4;
    let mut current = None;
    for (expected, age_ms) in commands
        .iter()
        .filter_map(|command| command.expected_version())
    {
        let (vector, expiries) = decode(expected.clone()).unwrap_or_default();
        if age_ms > age_ms_max
            || !vector.covers(current.get_or_insert_with(|| version_vector(record)))
            || has_newer_expiry(record, &expiries)
        {
            return Err(WriteError::VersionChanged);
        }
    }
    Ok(())
}
