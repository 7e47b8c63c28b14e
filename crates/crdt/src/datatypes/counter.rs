//! A PN-counter with observed resets and idempotent increments.
//!
//! The value is the sum of the [shards](crate::base::totals) (*totals*) of all writing replicas
//! (actors). A removal subtracts, from each total, the sum that the client had read. Increments
//! that the client had not read are kept.
//!
//! If a client retries an operation at another node, two actors may both count it. Each of them
//! keeps an idempotency record of the operation, so that the value includes it only once.

use std::collections::BTreeMap;

use quorate_causal::{Actor, DecodeError, Dot, Sibling};

use crate::base::op_id::RETRY_MS;
use crate::base::sync::SyncState;
use crate::base::totals::{ActorTotal, TotalVersion, TotalVersions};
use crate::datatypes::chunk::{IdChunk, IdempotencyRecord, repeated_ids};

#[derive(Default, Debug)]
pub(crate) struct Counter<'a> {
    /// The latest known sum of each actor's running total.
    pub(crate) totals: TotalVersions,
    /// The part of each total that was removed.
    pub(crate) removed: TotalVersions,
    /// The items that store the totals, in the order of the record.
    pub(crate) total_items: Vec<(&'a Sibling, ActorTotal)>,
    /// The id chunks of all totals, in the order of the record.
    pub(crate) chunks: Vec<(&'a Sibling, IdChunk<'a>)>,
}

/// The amount and status of each duplicate of one operation, keyed by the dot under which it was
/// counted.
type Copies = BTreeMap<Dot, (i64, InclusionStatus)>;

/// Whether the visible value includes an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InclusionStatus {
    Included,
    /// The operation was counted, and then removed by a client that had observed it.
    Removed,
    /// The total that includes the operation has not arrived yet.
    Pending,
}

impl<'a> Counter<'a> {
    /// Returns the counter's value. `None` if all increments were removed.
    pub(crate) fn value(&self) -> Result<Option<i128>, DecodeError> {
        let Some(sum) = self.sum_of_totals() else {
            return Ok(None);
        };
        Ok(Some(sum.saturating_sub(self.duplicate_excess()?)))
    }

    /// Like [`Counter::value`], without the correction for duplicated operations.
    pub(crate) fn sum_of_totals(&self) -> Option<i128> {
        let mut value = None;
        for (began, total) in self.totals.iter() {
            let removed = self.removed_part(began);
            if total.through > removed.through {
                // Saturate, in case a faulty replica wrote an extreme total.
                let remainder = total.sum.saturating_sub(removed.sum);
                let value = value.get_or_insert(0i128);
                *value = value.saturating_add(remainder);
            }
        }
        value
    }

    /// Returns the id chunks of the total with this first dot, oldest first.
    pub(crate) fn id_chunks_for_total(
        &self,
        total: Dot,
    ) -> impl DoubleEndedIterator<Item = (&'a Sibling, IdChunk<'a>)> {
        self.chunks
            .iter()
            .copied()
            .filter(move |(item, chunk)| chunk.total(item.range.dot) == total)
    }

    /// Whether the total with the first dot `began` has been removed up to the dot counter
    /// `through`.
    pub(crate) fn is_removed(&self, began: Dot, through: u64) -> bool {
        through <= self.removed_part(began).through
    }

    fn removed_part(&self, began: Dot) -> TotalVersion {
        let zero = TotalVersion { through: 0, sum: 0 };
        self.removed.get(began).unwrap_or(zero)
    }

    /// Returns the amount by which duplicated operations inflate the sum of the totals.
    fn duplicate_excess(&self) -> Result<i128, DecodeError> {
        let mut excess = 0;
        for copies in self.duplicates()? {
            // Count the operation at most once, using the included duplicate with the smallest dot.
            // If a client has removed any duplicate, do not count the operation at all.
            let is_removed = copies
                .values()
                .any(|(_, status)| *status == InclusionStatus::Removed);
            excess += copies
                .values()
                .filter(|(_, status)| *status == InclusionStatus::Included)
                .skip(usize::from(!is_removed))
                .map(|(amount, _)| i128::from(*amount))
                .sum::<i128>();
        }
        Ok(excess)
    }

    /// The operations that were counted more than once.
    fn duplicates(&self) -> Result<Vec<Copies>, DecodeError> {
        // Look for duplicates only if there are several totals. An actor checks its own operation
        // ids, so it never counts an operation twice.
        let mut totals = self
            .chunks
            .iter()
            .map(|(item, chunk)| chunk.total(item.range.dot));
        let first = totals.next();
        if totals.all(|total| Some(total) == first) {
            return Ok(Vec::new());
        }

        let chunks: Vec<IdChunk<'_>> = self.chunks.iter().map(|(_, chunk)| *chunk).collect();
        let mut operations: BTreeMap<u64, Copies> = BTreeMap::new();
        for (index, ids) in repeated_ids(&chunks) {
            let (item, chunk) = self.chunks[index];
            let total = chunk.total(item.range.dot);
            for record in chunk.records()? {
                if ids.contains(&record.id) {
                    let dot = Dot {
                        counter: record.at,
                        ..total
                    };
                    // Deduplicate by dot, because two versions of the same id chunk may contain the
                    // same entry.
                    let copies = operations.entry(record.id).or_default();
                    copies.insert(dot, (record.amount, self.status(dot, total)));
                }
            }
        }
        operations.retain(|_, copies| copies.len() > 1);
        Ok(operations.into_values().collect())
    }

    fn status(&self, dot: Dot, began: Dot) -> InclusionStatus {
        match self.totals.get(began) {
            _ if self.is_removed(began, dot.counter) => InclusionStatus::Removed,
            Some(total) if total.through >= dot.counter => InclusionStatus::Included,
            Some(_) => InclusionStatus::Pending,
            // Treat the operation as removed. A total is absent only after all replicas have
            // received its complete removal.
            None => InclusionStatus::Removed,
        }
    }

    /// Returns the operations whose ids must be retained at `now_ms`. The id of a duplicated
    /// operation is retained while any replica may still count one of the duplicates. If `agreed`,
    /// all replicas hold the same record, so only the duplicates in that record matter.
    pub(crate) fn retained_operations(
        &self,
        agreed: bool,
        sync_state: SyncState,
        now_ms: u64,
    ) -> Result<RetainedOperations, DecodeError> {
        let mut duplicates = BTreeMap::new();
        for copies in self.duplicates()? {
            let is_visible = copies
                .values()
                .any(|(_, status)| *status == InclusionStatus::Included);
            let reason = match (is_visible, agreed) {
                (true, _) => RetentionReason::Duplicate,
                (false, false) => RetentionReason::RemovedDuplicate,
                (false, true) => continue,
            };
            duplicates.extend(copies.into_keys().map(|dot| (dot, reason)));
        }
        Ok(RetainedOperations {
            now_ms,
            sync_state,
            duplicates,
        })
    }
}

/// Why a counter retains an operation id. This decides which [budget](super::limits) pays for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RetentionReason {
    /// The operation may still be retried, or another copy of it may still arrive.
    Recent,
    /// The UUIDv7 has expired, but a replica that is out of contact may have counted it too. Such
    /// an id may be evicted, newest first: most retries at another node happen as an outage begins.
    Unsynced,
    /// The operation was counted more than once, and the value includes one of its copies.
    Duplicate,
    /// All copies of a duplicated operation were removed, but other replicas may not know that.
    RemovedDuplicate,
}

/// The operations whose ids a counter must retain. See [`Counter::retained_operations`].
pub(crate) struct RetainedOperations {
    now_ms: u64,
    sync_state: SyncState,
    duplicates: BTreeMap<Dot, RetentionReason>,
}

impl RetainedOperations {
    /// Returns why the id must be retained, or `None` if it may be dropped.
    pub(crate) fn reason(
        &self,
        actor: Actor,
        entry: &IdempotencyRecord,
    ) -> Option<RetentionReason> {
        let counter = entry.at;
        if let Some(reason) = self.duplicates.get(&Dot { actor, counter }) {
            return Some(*reason);
        }
        if entry.until_ms > self.now_ms {
            return Some(RetentionReason::Recent);
        }
        let last_retry_ms = entry.counted_ms() + RETRY_MS;
        let sync_state = self.sync_state;
        if sync_state.lost_contact_ms.is_none() || sync_state.is_replicated(last_retry_ms) {
            None
        } else if entry.is_long_lived() {
            Some(RetentionReason::Recent)
        } else {
            Some(RetentionReason::Unsynced)
        }
    }

    pub(crate) fn has_duplicates(&self) -> bool {
        !self.duplicates.is_empty()
    }
}
