//! The cost model for work on records, in abstract *work units*. Long-running work is split into
//! time slices of bounded cost.

use quorate_causal::Record;
use quorate_crdt::Limits;
use quorate_protocol::{LIST_VALUE_BYTES_MAX, Rejection, ReplicaReply};

use crate::replica::head::Head;

/// The cost of a seek, in work units. One work unit is the cost of reading one record.
pub(crate) const SEEK_UNITS: usize = 8;

/// The cost of deleting a row, in work units. Deletes cost more than reads: in measurements,
/// deleting 512 rows at once blocked a node for 2 to 7 ms.
pub(crate) const REMOVAL_UNITS: usize = 8;

/// The number of bytes for which a record costs one more work unit. A time slice of 512 units reads
/// 2 MiB of records, or one larger record.
pub(crate) const UNIT_BYTES: usize = 4096;

/// The number of items or tombstone intervals for which a record costs one more work unit. Items
/// count separately, because a set of short elements takes much more time than a plain value of the
/// same size.
const UNIT_ITEMS: usize = 4;

/// The maximum number of CRDT items that a multi-key request processes without yielding. An item
/// takes about a microsecond, and the limit equals three sets of the maximum size.
pub(crate) const STEP_ITEMS_MAX: usize = 30_000;

/// The cost of reading a record, in work units, from its encoded form or its head row.
pub(crate) fn cost(record: &[u8]) -> usize {
    if let Some(head) = Head::decode(record) {
        return 1 + (record.len() + head.snapshot_bytes) / UNIT_BYTES + head.entries / UNIT_ITEMS;
    }
    // Skip counting the few intervals of a short record, which would double the cost of a scan.
    let intervals = match record.len() {
        ..256 => 0,
        _ => Record::decode_interval_count(record),
    };
    1 + record.len() / UNIT_BYTES + (Record::decode_value_count(record) + intervals) / UNIT_ITEMS
}

/// Like [`cost`], for a decoded record.
pub(crate) fn decoded_cost(record: &Record) -> usize {
    let items = record.live().len() + record.tombstones().interval_count();
    1 + value_bytes(record) / UNIT_BYTES + items / UNIT_ITEMS
}

/// The size of a record for rate limiting, in bytes: its key, its values, and 128 bytes per cost
/// unit for the overhead of its rows, items and tombstone intervals.
pub(crate) fn rate_limit_bytes(key: &[u8], record: &Record) -> u64 {
    (key.len() + value_bytes(record) + 128 * decoded_cost(record)) as u64
}

/// How much of a page an encoded record fills, in bytes. A record of many small items counts for
/// more than its size, so that the largest page has about [`STEP_ITEMS_MAX`] items.
pub(crate) fn page_bytes(record: &[u8]) -> usize {
    let further_items = Record::decode_value_count(record).saturating_sub(1);
    let items_bytes = further_items * (LIST_VALUE_BYTES_MAX / STEP_ITEMS_MAX);
    record.len().max(items_bytes)
}

/// The total stored size of a batch's keys. It is limited, because a node processes all of them in
/// one step.
#[derive(Debug, Default)]
pub(crate) struct BatchSize {
    keys: usize,
    bytes: usize,
    items: usize,
}

impl BatchSize {
    /// Adds the record of the next key.
    ///
    /// # Errors
    /// Rejects a multi-key batch that exceeds `bytes_max` bytes or [`STEP_ITEMS_MAX`] items. A
    /// single key is never rejected, so that clients can always delete it.
    pub(crate) fn add(&mut self, record: &Record, bytes_max: usize) -> Result<(), Rejection> {
        self.keys += 1;
        self.bytes += value_bytes(record);
        // Cap the count, so that the counter totals of old actors cannot make one key exceed the
        // limit of the whole batch.
        self.items += record.live().len().min(Limits::default().items_max);
        let limit = if self.keys == 1 {
            return Ok(());
        } else if self.bytes > bytes_max {
            format!("{} MiB of values", bytes_max >> 20)
        } else if self.items > STEP_ITEMS_MAX {
            format!("{STEP_ITEMS_MAX} elements and fields, including counter totals")
        } else {
            return Ok(());
        };
        Err(Rejection::InvalidArgument(format!(
            "batch too large: stored data exceeds {limit}; split the batch"
        )))
    }
}

/// The size of a record's live values, in bytes.
pub(crate) fn value_bytes(record: &Record) -> usize {
    let values = record.live().iter().map(|sibling| sibling.payload.len());
    values.sum()
}

/// Wraps a rejection in a reply.
pub(crate) fn rejected(rejection: Rejection) -> ReplicaReply {
    ReplicaReply::Rejected(rejection)
}

#[cfg(test)]
mod tests {
    use quorate_causal::{Actor, Dot, DotRange, DotSet, Expiry, Sibling};

    use super::*;

    #[test]
    fn a_batch_holds_three_keys_of_any_age() {
        let totals = (1..=STEP_ITEMS_MAX as u128).map(|actor| Sibling {
            range: DotRange::single(Dot {
                actor: Actor(actor),
                counter: 1,
            }),
            payload: "total".into(),
            expiry: Expiry::default(),
        });
        let aged = Record::from_parts(totals.collect(), DotSet::new());
        let mut size = BatchSize::default();
        for _ in 0..3 {
            assert_eq!(size.add(&aged, usize::MAX), Ok(()));
        }
        assert!(size.add(&aged, usize::MAX).is_err());
    }
}
