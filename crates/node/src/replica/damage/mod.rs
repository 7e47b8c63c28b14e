//! The known or suspected damage to this replica's data: corrupt keys, and missing values.

mod checks;
mod marks;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_causal::Dot;
use quorate_storage::{Storage, StorageError};

use crate::replica::rows::corrupt_marks::Corruption;
use crate::replica::rows::{OwnedKey, corrupt_marks};

/// The keys that await a repair or a missing-value check.
pub(crate) struct Damage {
    /// An upper bound for the number of keys that are marked as corrupt or lost (rule R18). The
    /// marks themselves are only on disk.
    corrupt_keys: u64,
    /// The corrupt records and Merkle leaves that have been found but not yet reported.
    corruption_found: VecDeque<Corruption>,
    /// The keys with a running missing-value check, by storage key, with the dots of the missing
    /// values. An entry is removed when a removal for its key arrives (rule R3).
    removal_watches: BTreeMap<Bytes, Vec<Dot>>,
    /// The dots of values that this replica rejected as already seen. A missing-value check decides
    /// whether they were deleted or lost (rule R3), and ignores vnodes that this node no longer
    /// holds.
    awaiting_check: BTreeMap<OwnedKey, BTreeSet<Dot>>,
    /// The dots of values that recent missing-value checks found to be deleted. A record that was
    /// deferred for such a check is resent later. This set lets it merge without a second wait,
    /// even if the tombstones were purged in between. The check itself still runs again.
    found_deleted: BTreeSet<Dot>,
}

impl Damage {
    /// Counts the corruption marks on the disk.
    pub(super) fn new(storage: &dyn Storage) -> Result<Self, StorageError> {
        Ok(Damage {
            corrupt_keys: corrupt_marks::count(storage)?,
            corruption_found: VecDeque::new(),
            removal_watches: BTreeMap::new(),
            awaiting_check: BTreeMap::new(),
            found_deleted: BTreeSet::new(),
        })
    }
}

#[cfg(test)]
mod tests;
