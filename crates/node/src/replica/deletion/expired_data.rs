//! Finds, measures and deletes the payloads of expired values, which are retained until other
//! replicas confirm the expiry. [`crate::gc::expired_data`] decides when deletion is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_crdt::strip_confirmed_expired_data;
use quorate_protocol::{BucketId, KeyTombstones, Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget};

use crate::replica::Replica;
use crate::replica::deletion::expiry::{DATA_BYTES_MIN, expired};
use crate::replica::rows::expiry_index::{self, position_for_expiry};
use crate::replica::rows::records::{self, RecordIndexInfo};
use crate::replica::rows::{KeyRef, tombstone_index, unreadable};
use crate::replica::units::decoded_cost;

/// The maximum number of keys per batch of expired values.
pub(crate) const BATCH_KEYS_MAX: usize = 64;
/// The maximum number of work units spent on the records of one batch.
const BATCH_UNITS_MAX: usize = 256;

/// The maximum number of expiry index rows that one size measurement scans.
const MEASURED_ROWS_MAX: usize = 512;
/// The maximum number of records that one size measurement samples from those rows.
const MEASURED_RECORDS_MAX: usize = 8;

const MINUTE_MS: u64 = 60_000;

/// A batch of expired values that await garbage collection.
#[derive(Debug, Default)]
pub(crate) struct ExpiredValueBatch {
    /// The values that are large enough for their data to be worth deleting, with sizes in bytes.
    pub(crate) large: Vec<(KeyTombstones, u64)>,
    /// The total size of all values in the batch, in bytes.
    pub(crate) bytes: u64,
    /// The number of keys that were visited.
    pub(crate) visited: u64,
    /// The row at which to continue, if there are more.
    pub(crate) next: Option<Vec<u8>>,
}

/// An estimate of the expired values that are still in their grace period.
#[derive(Debug, Default)]
pub(crate) struct GracePeriodEstimate {
    /// The next row in the expiry index.
    from: Vec<u8>,
    /// The size of the values in bytes, grouped by the minute in which they expired.
    bytes: BTreeMap<u64, u64>,
}

impl GracePeriodEstimate {
    /// Whether the cursor lies in the grace period that ends at `now_ms`, or shortly after it. If
    /// not, the node has just started or its clock has jumped, and the estimate starts over.
    fn is_current(&self, now_ms: u64, kept_ms: u64) -> bool {
        let first = position_for_expiry(now_ms.saturating_sub(kept_ms));
        let last = position_for_expiry(now_ms + MINUTE_MS);
        first[..] <= self.from[..] && self.from[..] <= last[..]
    }
}

/// The size of the live values with these dots, in bytes.
fn payload_bytes(record: &Record, dots: &DotSet) -> u64 {
    let live = record.live().iter().filter(|s| dots.contains(s.range.dot));
    live.map(|sibling| sibling.payload.len() as u64).sum()
}

impl<W> Replica<W> {
    /// Returns the next batch of expired values that the sweep has queued for garbage collection,
    /// starting at row `from` of the tombstone index.
    pub(crate) fn scan_expired_values(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        confirms_expiry: impl Fn(BucketId) -> bool,
    ) -> Result<ExpiredValueBatch, Rejection> {
        let rows = tombstone_index::scan(self.storage(), vnode, from.as_deref(), BATCH_KEYS_MAX)
            .map_err(|e| unreadable(&e))?;
        let mut waiting = ExpiredValueBatch::default();
        let mut units = 0;
        for (row, _) in &rows {
            waiting.visited += 1;
            if let Some(KeyRef { bucket, key, .. }) =
                tombstone_index::parse_key(row).filter(|key_ref| confirms_expiry(key_ref.bucket))
                && let Ok(record) = self.load_record(vnode, bucket, key)
            {
                units += decoded_cost(&record);
                let dots = expired(&record, self.wall_clock.expired_up_to_ms);
                let bytes = payload_bytes(&record, &dots);
                waiting.bytes += bytes;
                if bytes > 0
                    && strip_confirmed_expired_data(&record, &dots, DATA_BYTES_MIN).is_some()
                {
                    let entry = KeyTombstones {
                        bucket,
                        key: row.slice_ref(key),
                        dots: dots.encode(),
                        expired: true,
                    };
                    waiting.large.push((entry, bytes));
                }
            }
            if units >= BATCH_UNITS_MAX || waiting.visited == BATCH_KEYS_MAX as u64 {
                waiting.next = Some([&row[..], &[0]].concat());
                break;
            }
        }
        Ok(waiting)
    }

    /// Deletes the data of a key's expired values, if other replicas have `confirmed` all of them.
    /// Returns their remaining size in bytes, or `None` if nothing changed.
    pub(crate) fn delete_expired_data(
        &mut self,
        vnode: VnodeId,
        KeyTombstones { bucket, key, .. }: &KeyTombstones,
        confirmed: &DotSet,
    ) -> Option<u64> {
        self.disk.check_backlog().ok()?;
        let record = self.load_record(vnode, *bucket, key).ok()?;
        let dots = expired(&record, self.wall_clock.expired_up_to_ms);
        if !confirmed.covers(&dots) || self.is_corrupt(vnode, *bucket, key).ok()? {
            return None;
        }
        let smaller = strip_confirmed_expired_data(&record, &dots, DATA_BYTES_MIN)?;
        let before = RecordIndexInfo::from_record(&record);
        let mut batch = Batch::new();
        self.put_record(vnode, *bucket, key, &before, &smaller, &mut batch);
        self.disk.commit_numbered(batch, DurabilityLevel::Written);
        Some(payload_bytes(&smaller, &dots))
    }

    /// The estimated size of the expired values in their grace period, in bytes.
    pub(crate) fn grace_period_bytes(&self) -> u64 {
        self.in_grace_period.bytes.values().sum()
    }

    /// The rows that [`Replica::measure_expired`] reads with the same arguments.
    pub(crate) fn measure_prefetch_targets(
        &self,
        now_ms: u64,
        kept_ms: u64,
        buckets: BTreeSet<BucketId>,
    ) -> PrefetchTarget {
        let from = if self.in_grace_period.is_current(now_ms, kept_ms) {
            self.in_grace_period.from.clone()
        } else {
            position_for_expiry(now_ms.saturating_sub(kept_ms)).to_vec()
        };
        expiry_index::targets_with_samples(
            expiry_index::bounds(from, now_ms + 1),
            MEASURED_ROWS_MAX,
            MEASURED_RECORDS_MAX,
            move |bucket| buckets.contains(&bucket),
        )
    }

    /// Adds the newly expired values in `buckets` to the estimate, and removes those that expired
    /// more than `kept_ms` before `now_ms`. Sizes are extrapolated from the first few records.
    /// Returns whether more rows remain.
    pub(crate) fn measure_expired(
        &mut self,
        now_ms: u64,
        kept_ms: u64,
        buckets: &BTreeSet<BucketId>,
    ) -> bool {
        let first_ms = now_ms.saturating_sub(kept_ms);
        let minutes = first_ms / MINUTE_MS..=now_ms / MINUTE_MS;
        let estimate = &mut self.in_grace_period;
        estimate.bytes.retain(|minute, _| minutes.contains(minute));
        if !estimate.is_current(now_ms, kept_ms) {
            estimate.bytes.clear();
            estimate.from = position_for_expiry(first_ms).to_vec();
        }
        let to = position_for_expiry(now_ms + 1);
        if estimate.from[..] >= to[..] {
            return false;
        }
        let mut rows = Vec::new();
        let mut scanned = 0;
        let mut next = None;
        // This is only an estimate, so read errors are ignored.
        let _ = expiry_index::visit(self.disk.storage(), &estimate.from, &to, |row, _| {
            if scanned == MEASURED_ROWS_MAX {
                next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            scanned += 1;
            if expiry_index::parse_bucket(row).is_some_and(|bucket| buckets.contains(&bucket)) {
                rows.push(Bytes::copy_from_slice(row));
            }
            ControlFlow::Continue(())
        });
        let has_more = next.is_some();
        estimate.from = next.unwrap_or(to.to_vec());
        let mut sampled = 0;
        let mut bytes = 0;
        let mut units = 0;
        for row in rows.iter().take(MEASURED_RECORDS_MAX) {
            if units >= BATCH_UNITS_MAX {
                break;
            }
            let record = &records::get_by_expiry_row(self.storage(), row).unwrap_or_default();
            let expiry = expiry_index::parse_expiry_time(row);
            let ended = record
                .live_with_deadlines()
                .filter(|(_, end_ms)| *end_ms == expiry);
            bytes += ended.map(|(s, _)| s.payload.len() as u64).sum::<u64>();
            units += decoded_cost(record);
            sampled += 1;
        }
        for expiry in rows
            .iter()
            .filter_map(|row| expiry_index::parse_expiry_time(row))
        {
            let minute = expiry / MINUTE_MS;
            *self.in_grace_period.bytes.entry(minute).or_default() += bytes / sampled.max(1);
        }
        has_more
    }
}
