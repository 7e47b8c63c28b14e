//! TTL expiry: when expired values are hidden, and when they are deleted (rule R16).
//!
//! Expiry times are wall-clock times, and all clocks in a cluster are assumed to be within
//! [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX) of each other. A coordinator hides a value once
//! its own clock reaches the expiry time. After every clock has passed that time, no client can
//! extend it, but a partitioned region may already have done so. A replica therefore keeps the
//! expired value until all primaries confirm the expiry, as part of [tombstone garbage
//! collection](crate::gc::tombstone_gc).
//!
//! The expiry index lists records by expiry time, so finding expired values needs no full scan. The
//! *sweep* walks this index and queues them for garbage collection.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_protocol::Rejection;
use quorate_storage::{DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::rows::expiry_index::{self, position_for_expiry};
use crate::replica::rows::records::{self, RecordIndexInfo};
use crate::replica::rows::{skip_corrupt, tombstone_index};
use crate::replica::txn::RecordTxn;
use crate::replica::units::{SEEK_UNITS, decoded_cost};

/// The minimum interval between sweep slices, in microseconds. At 64 records per slice, the sweep
/// handles about 10,000 records per second and uses about 10% of the thread while there are expired
/// values to delete.
pub(crate) const SLICE_EVERY_US: u64 = 5_000;

/// The data of an expired value is deleted early if it has this size or more, in bytes. Deleting
/// less would not justify another write.
pub(crate) const DATA_BYTES_MIN: usize = 256;

/// Returns the dots of the values that have expired by `at_ms` and can be garbage-collected. The
/// result is empty while an expired value hides other values, which the [pruner](crate::gc::prune)
/// must delete first.
pub(crate) fn expired(record: &Record, at_ms: u64) -> DotSet {
    let dots = quorate_crdt::deletable_dots(record, at_ms);
    if !dots.is_empty() && quorate_crdt::hides_others(record) {
        DotSet::new()
    } else {
        dots
    }
}

/// Returns the record with the data of values expired by `at_ms` stripped, or `None` if that saves
/// little. This matters because expired values are retained while a replica is unreachable, which
/// can last days.
///
/// This is safe because a replica that knows a later expiry time also has the data, and a merge
/// keeps the greater payload, which is the complete one.
fn without_data(record: &Record, at_ms: u64) -> Option<Record> {
    let expired: DotSet = record.expired(at_ms).map(|range| range.dot).collect();
    let mut live = record.live().to_vec();
    let mut is_smaller = false;
    for sibling in &mut live {
        let is_large = sibling.payload.len() >= DATA_BYTES_MIN;
        let stripped = if is_large && expired.contains(sibling.range.dot) {
            quorate_crdt::without_data(&sibling.payload)
        } else {
            None
        };
        if let Some(stripped) = stripped {
            sibling.payload = stripped;
            is_smaller = true;
        }
    }
    is_smaller.then(|| Record::from_parts(live, record.tombstones().clone()))
}

impl<W> Replica<W> {
    /// Queues the values that expired by `up_to_ms` for garbage collection. Does about `units`
    /// units of work, and processes at least one index row. Returns whether there may be more.
    pub(crate) fn sweep_expired_values(&mut self, up_to_ms: u64, units: usize) -> bool {
        // The clock may have been set back, or lost its majority, since the caller read it.
        let expired_up_to_ms = up_to_ms.min(self.wall_clock.expired_up_to_ms);
        let to = position_for_expiry(expired_up_to_ms.saturating_add(1));
        let is_disk_ready = self
            .disk
            .check_disk()
            .and_then(|()| self.disk.check_backlog())
            .is_ok();
        if expired_up_to_ms == 0 || !is_disk_ready || *self.records.sweep_position() >= to[..] {
            return false;
        }
        let rows_max = (units / SEEK_UNITS).max(1);
        let from = self.records.sweep_position();
        let mut rows = Vec::new();
        let visited = expiry_index::visit(self.storage(), from, &to, |row, keyspace| {
            rows.push((
                Bytes::copy_from_slice(row),
                Bytes::copy_from_slice(keyspace),
            ));
            if rows.len() < rows_max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        let corrupt = match skip_corrupt(visited, from) {
            Ok(corrupt) => corrupt,
            // The first row is corrupt, and storage does not know its key.
            Err(StorageError::Corrupt { .. }) => {
                let to = expired_up_to_ms.saturating_add(1);
                let Some(next) = self.first_readable_expiry(to) else {
                    return false;
                };
                self.records
                    .set_sweep_position(position_for_expiry(next).to_vec());
                return true;
            }
            // If the index cannot be read now, the next sweep tries again.
            Err(_) => return false,
        };
        let mut txn = RecordTxn::across_vnodes();
        let mut seen: BTreeSet<Vec<u8>> = BTreeSet::new();
        let mut units = units.max(1);
        let mut has_more = rows.len() >= rows_max;
        let mut next = match (corrupt, rows.last()) {
            // Skip a corrupt row until the next start.
            (Some((_, next)), _) => {
                has_more = true;
                next
            }
            (None, Some((row, _))) if has_more => [row, &[0][..]].concat(),
            _ => to.to_vec(),
        };
        for (row, keyspace) in &rows {
            if units == 0 {
                next = row.to_vec();
                has_more = true;
                break;
            }
            let Some(key_ref) = expiry_index::parse_key(row, keyspace) else {
                continue;
            };
            let record_row = key_ref.row();
            if !seen.contains(&record_row) {
                let record = match records::get_by_expiry_row(self.storage(), row) {
                    Ok(record) => record,
                    // The next sweep tries this row again.
                    Err(Rejection::ReadFailed(_)) => {
                        next = row.to_vec();
                        has_more = false;
                        break;
                    }
                    // Keep the index row, because the state of a corrupt record is unknown.
                    Err(_) => continue,
                };
                units = units.saturating_sub(SEEK_UNITS + decoded_cost(&record));
                if let Some(smaller) = without_data(&record, expired_up_to_ms) {
                    let before = RecordIndexInfo::from_record(&record);
                    txn.put(&mut self.txn_context(), key_ref, &before, &smaller);
                }
                if !expired(&record, expired_up_to_ms).is_empty() {
                    self.records.queue_for_gc(key_ref.vnode);
                    tombstone_index::put_unmarked(key_ref, txn.batch());
                }
                seen.insert(record_row);
            }
            // Delete the row even if its value was removed in another way.
            expiry_index::delete(row.clone(), txn.batch());
        }
        self.records.set_sweep_position(next);
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        has_more
    }

    /// Binary-searches for the end of the corrupt rows at the sweep's position. Returns the first
    /// readable expiry time in milliseconds, capped at `to`, or `None` on a transient read error.
    fn first_readable_expiry(&self, to: u64) -> Option<u64> {
        let from = expiry_index::parse_expiry_time(self.records.sweep_position());
        let mut corrupt = from.unwrap_or(0);
        let mut readable = to;
        while readable - corrupt > 1 {
            let middle = corrupt.midpoint(readable);
            let from = position_for_expiry(middle);
            let to = position_for_expiry(to);
            match expiry_index::visit(self.storage(), &from, &to, |_, _| ControlFlow::Break(())) {
                Ok(()) => readable = middle,
                Err(StorageError::Corrupt { .. }) => corrupt = middle,
                Err(_) => return None,
            }
        }
        Some(readable)
    }
}
