//! TTL expiry: when expired values are hidden, and when they are deleted (rule R16).
//!
//! An expiry time is a wall-clock time. All clocks of a cluster are assumed to be within
//! [`TTL_SKEW_MAX`](quorate_protocol::TTL_SKEW_MAX) of each other. A coordinator hides a value from
//! its expiry time on, by its own clock. When every clock has passed the expiry time, no client can
//! extend it any more. But another region may have extended it while it was cut off. So a replica
//! keeps the expired value until all primaries have confirmed that it has expired there too. This
//! is the work of [tombstone garbage collection](crate::gc::tombstone_gc).
//!
//! An index lists the stored records that have expiry times, in the order of the expiry times. So
//! the expired values are found without a look at any other record. The *sweep* passes them on to
//! the garbage collection.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_protocol::{BucketId, Rejection};
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget, StorageError};

use crate::replica::Replica;
use crate::replica::rows::bulk_delete::IndexDeletion;
use crate::replica::rows::expiry_index::{self, position_at};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{skip_corrupt, tombstone_index};
use crate::replica::units::{SEEK_UNITS, cost_of};

/// The minimum time between two slices of the sweep, in microseconds. With 64 records in a slice,
/// the sweep handles about ten thousand records a second. It then takes about a tenth of the
/// thread, but only while there are expired values to delete.
pub(crate) const SLICE_EVERY_US: u64 = 5_000;

/// The data of an expired value is deleted early if it has this size or more, in bytes. Deleting
/// less would not justify another write.
pub(crate) const DATA_BYTES_MIN: usize = 256;

/// The dots of the values that have expired at time `at_ms` and can be garbage-collected. There are
/// none as long as an expired value hides others. The [pruner](crate::gc::prune) deletes these
/// first.
pub(crate) fn expired(record: &Record, at_ms: u64) -> DotSet {
    let mut dots = DotSet::new();
    for range in record.expired(at_ms) {
        dots.insert(range.dot);
    }
    if !dots.is_empty() && quorate_crdt::hides_others(record) {
        DotSet::new()
    } else {
        dots
    }
}

/// The record without the data of values that have expired at time `at_ms`. A replica keeps expired
/// values while another one is unreachable, which can take days. `None` if there is little to gain.
///
/// If another replica knows a later expiry time of such a value, it also has the data. Of two
/// copies, a merge keeps the greater payload, which is the complete one.
fn without_data(record: &Record, at_ms: u64) -> Option<Record> {
    let expired: DotSet = record.expired(at_ms).map(|range| range.dot).collect();
    let mut live = record.live().to_vec();
    let mut is_smaller = false;
    for sibling in &mut live {
        let is_large = sibling.payload.len() >= DATA_BYTES_MIN;
        let rest = if is_large && expired.contains(sibling.range.dot) {
            quorate_crdt::without_data(&sibling.payload)
        } else {
            None
        };
        if let Some(rest) = rest {
            sibling.payload = rest;
            is_smaller = true;
        }
    }
    is_smaller.then(|| Record::from_parts(live, record.tombstones().clone()))
}

/// How far the sweep has gone through the expiry index.
#[derive(Debug, Default)]
pub(crate) struct SweepCursor {
    /// No row before this one is left, except rows whose records could not be read. The sweep
    /// continues here, because it is slow to skip deleted rows from the start each time.
    from: Vec<u8>,
    /// The number of keys whose expired values were deleted since it was last reported.
    pub(super) dropped: u64,
}

impl SweepCursor {
    /// Records that a record with these expiry times was stored. If the clock was set back, they
    /// may lie before the position of the sweep. The sweep then goes back to them.
    pub(crate) fn noticed(&mut self, expiries: &[u64]) {
        if let Some(first) = expiries.iter().min()
            && position_at(*first)[..] < self.from[..]
        {
            self.from = position_at(*first).to_vec();
        }
    }
}

impl<W> Replica<W> {
    /// The number of keys whose expired values were deleted since the last call.
    pub(crate) fn take_expired_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.sweep.dropped)
    }

    /// How many more keys without an expiry time each bucket has since the start of the node.
    pub(crate) fn non_expiring_growth(&self) -> impl Iterator<Item = (&BucketId, &i64)> {
        self.non_expiring.iter()
    }

    /// A bulk delete in the part of the expiry index that the sweep has not deleted yet.
    pub(crate) fn expiry_deletion(&self) -> IndexDeletion {
        IndexDeletion::of_expiries(self.sweep.from.clone())
    }

    /// The rows that the next [`Replica::sweep`] reads, if it runs within `within_ms`.
    pub(crate) fn sweep_prefetch_targets(&self, units: usize, within_ms: u64) -> PrefetchTarget {
        let to = self.wall_clock.expired_up_to_ms.saturating_add(within_ms);
        let bounds = expiry_index::bounds(self.sweep.from.clone(), to);
        expiry_index::targets_with_records(bounds, units)
    }

    /// Passes expired values on to the garbage collection, for about `units` units of work and at
    /// least one row of the index. Returns whether there may be more.
    pub(crate) fn sweep(&mut self, units: usize) -> bool {
        let expired_up_to_ms = self.wall_clock.expired_up_to_ms;
        let to = position_at(expired_up_to_ms.saturating_add(1));
        let is_disk_ready = self
            .check_disk()
            .and_then(|()| self.check_backlog())
            .is_ok();
        if expired_up_to_ms == 0 || !is_disk_ready || self.sweep.from[..] >= to[..] {
            return false;
        }
        let rows_max = (units / SEEK_UNITS).max(1);
        let from = &self.sweep.from;
        let mut rows = Vec::new();
        let visitor = |row: &[u8], keyspace: &[u8]| {
            rows.push((
                Bytes::copy_from_slice(row),
                Bytes::copy_from_slice(keyspace),
            ));
            if rows.len() < rows_max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        let visited = expiry_index::visit(self.storage(), from, &to, visitor);
        let corrupt = match skip_corrupt(visited, from) {
            Ok(corrupt) => corrupt,
            // The first row is corrupt, and storage does not know its key.
            Err(StorageError::Corrupt { .. }) => {
                let to = expired_up_to_ms.saturating_add(1);
                let Some(next) = self.first_readable_expiry(to) else {
                    return false;
                };
                self.sweep.from = position_at(next).to_vec();
                return true;
            }
            // If the index cannot be read now, the next sweep tries again.
            Err(_) => return false,
        };
        let mut batch = Batch::new();
        let mut seen: BTreeSet<Vec<u8>> = BTreeSet::new();
        let mut units = units.max(1);
        let mut more = rows.len() >= rows_max;
        let mut next = match (corrupt, rows.last()) {
            // Skip a corrupt row until the next start.
            (Some((_, next)), _) => {
                more = true;
                next
            }
            (None, Some((row, _))) if more => [row, &[0][..]].concat(),
            _ => to.to_vec(),
        };
        for (row, keyspace) in &rows {
            if units == 0 {
                (next, more) = (row.to_vec(), true);
                break;
            }
            let Some(at) = expiry_index::key_of(row, keyspace) else {
                continue;
            };
            let record_row = at.row();
            if !seen.contains(&record_row) {
                let record = match expiry_index::record_of(self.storage(), row) {
                    Ok(record) => record,
                    // The next sweep tries this row again.
                    Err(Rejection::ReadFailed(_)) => {
                        (next, more) = (row.to_vec(), false);
                        break;
                    }
                    // Keep the row, because it is not known what became of a corrupt record.
                    Err(_) => continue,
                };
                units = units.saturating_sub(SEEK_UNITS + cost_of(&record));
                if let Some(smaller) = without_data(&record, expired_up_to_ms) {
                    let before = RecordIndexInfo::of(&record);
                    self.put_record(at.vnode, at.bucket, at.key, &before, &smaller, &mut batch);
                }
                if !expired(&record, expired_up_to_ms).is_empty() {
                    self.vnodes_with_tombstones.insert(at.vnode);
                    tombstone_index::put_unmarked(at, &mut batch);
                }
                seen.insert(record_row);
            }
            // Delete the row even if its value was removed in another way.
            expiry_index::delete(row.clone(), &mut batch);
        }
        self.sweep.from = next;
        if !batch.is_empty() {
            self.commit_numbered(batch, DurabilityLevel::Written);
        }
        more
    }

    /// Finds the end of the corrupt rows at the position of the sweep, by a binary search. Returns
    /// the first time in milliseconds from which rows can be read, and at most `to`. `None` if the
    /// index cannot be read now.
    fn first_readable_expiry(&self, to: u64) -> Option<u64> {
        let from = expiry_index::time_of(&self.sweep.from);
        let (mut corrupt, mut readable) = (from.unwrap_or(0), to);
        while readable - corrupt > 1 {
            let middle = corrupt.midpoint(readable);
            let (from, to) = (position_at(middle), position_at(to));
            let first = |_: &[u8], _: &[u8]| ControlFlow::Break(());
            match expiry_index::visit(self.storage(), &from, &to, first) {
                Ok(()) => readable = middle,
                Err(StorageError::Corrupt { .. }) => corrupt = middle,
                Err(_) => return None,
            }
        }
        Some(readable)
    }
}
