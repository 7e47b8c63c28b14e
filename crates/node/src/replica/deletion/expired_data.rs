//! Expired values whose data stays until other replicas confirm their expiry: finds them, measures
//! them, and deletes their data. [`crate::gc::expired_data`] decides when that is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DotSet, Record};
use quorate_crdt::without_confirmed_data;
use quorate_protocol::{BucketId, KeyTombstones, Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel, PrefetchTarget};

use crate::replica::Replica;
use crate::replica::deletion::expiry::{DATA_BYTES_MIN, expired};
use crate::replica::rows::expiry_index::{self, position_at};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, tombstone_index, unreadable};
use crate::replica::units::cost_of;

/// The maximum number of keys in one round, and the most units of work for their records.
pub(crate) const BATCH_KEYS_MAX: usize = 64;
const BATCH_UNITS_MAX: usize = 256;

/// The maximum number of rows that one step of the measurement passes, and how many of their
/// records it reads.
const MEASURED_ROWS_MAX: usize = 512;
const MEASURED_RECORDS_MAX: usize = 8;

const MINUTE_MS: u64 = 60_000;

/// Some of the expired values that wait for the garbage collection.
#[derive(Debug, Default)]
pub(crate) struct ExpiredValueBatch {
    /// Those whose data is worth deleting, each with its size in bytes.
    pub(crate) large: Vec<(KeyTombstones, u64)>,
    /// The size of all of them, in bytes.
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
    /// The size of the values in bytes, by the minute of their expiry times.
    bytes: BTreeMap<u64, u64>,
}

/// The size of the live values with these dots, in bytes.
fn size(record: &Record, dots: &DotSet) -> u64 {
    let live = record.live().iter().filter(|s| dots.contains(s.range.dot));
    live.map(|sibling| sibling.payload.len() as u64).sum()
}

impl<W> Replica<W> {
    /// Returns the next expired values that the sweep has passed on to the garbage
    /// collection, beginning at row `from` of the tombstone index.
    pub(crate) fn waiting_values(
        &mut self,
        vnode: VnodeId,
        from: Option<Vec<u8>>,
        confirms_expiry: impl Fn(BucketId) -> bool,
    ) -> Result<ExpiredValueBatch, Rejection> {
        let rows = tombstone_index::scan(self.storage(), vnode, from.as_deref(), BATCH_KEYS_MAX);
        let rows = rows.map_err(|e| unreadable(&e))?;
        let (mut waiting, mut units) = (ExpiredValueBatch::default(), 0);
        for (row, _) in &rows {
            waiting.visited += 1;
            if let Some(KeyRef { bucket, key, .. }) =
                tombstone_index::key_of(row).filter(|at| confirms_expiry(at.bucket))
                && let Ok(record) = self.load_record(vnode, bucket, key)
            {
                units += cost_of(&record);
                let dots = expired(&record, self.wall_clock.expired_up_to_ms);
                let bytes = size(&record, &dots);
                waiting.bytes += bytes;
                if bytes > 0 && without_confirmed_data(&record, &dots, DATA_BYTES_MIN).is_some() {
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
    /// Returns the size of what is left of them, in bytes. `None` if nothing has changed.
    pub(crate) fn delete_data(
        &mut self,
        vnode: VnodeId,
        KeyTombstones { bucket, key, .. }: &KeyTombstones,
        confirmed: &DotSet,
    ) -> Option<u64> {
        self.check_backlog().ok()?;
        let record = self.load_record(vnode, *bucket, key).ok()?;
        let dots = expired(&record, self.wall_clock.expired_up_to_ms);
        if !confirmed.covers(&dots) || self.is_corrupt(vnode, *bucket, key).ok()? {
            return None;
        }
        let smaller = without_confirmed_data(&record, &dots, DATA_BYTES_MIN)?;
        let (before, mut batch) = (RecordIndexInfo::of(&record), Batch::new());
        self.put_record(vnode, *bucket, key, &before, &smaller, &mut batch);
        self.commit_numbered(batch, DurabilityLevel::Written);
        Some(size(&smaller, &dots))
    }

    /// The estimated size of the expired values in their grace period, in bytes.
    pub(crate) fn grace_period_bytes(&self) -> u64 {
        self.in_grace_period.bytes.values().sum()
    }

    /// The rows that the next [`Replica::measure_expired`] reads, if it runs within `within_ms`.
    pub(crate) fn measure_prefetch_targets(
        &self,
        kept_ms: u64,
        within_ms: u64,
        buckets: BTreeSet<BucketId>,
    ) -> PrefetchTarget {
        let now_ms = self.wall_clock.now_ms;
        let first = position_at(now_ms.saturating_sub(kept_ms));
        let from = self.in_grace_period.from.clone().max(first.to_vec());
        expiry_index::targets_with_samples(
            expiry_index::bounds(from, now_ms + within_ms),
            MEASURED_ROWS_MAX,
            MEASURED_RECORDS_MAX,
            move |bucket| buckets.contains(&bucket),
        )
    }

    /// Measures some of the values that have just expired, and forgets the values that
    /// expired more than `kept_ms` ago. If there are many, it reads only the first ones. It looks
    /// only at these `buckets`. Returns whether there are more.
    pub(crate) fn measure_expired(&mut self, kept_ms: u64, buckets: &BTreeSet<BucketId>) -> bool {
        let now_ms = self.wall_clock.now_ms;
        let first_ms = now_ms.saturating_sub(kept_ms);
        let minutes = first_ms / MINUTE_MS..=now_ms / MINUTE_MS;
        let lately = &mut self.in_grace_period;
        lately.bytes.retain(|minute, _| minutes.contains(minute));
        let (first, to) = (position_at(first_ms), position_at(now_ms + 1));
        let last = position_at(now_ms + MINUTE_MS);
        if lately.from[..] < first[..] || lately.from[..] > last[..] {
            // The node has just started, or its clock has jumped.
            lately.bytes.clear();
            lately.from = first.to_vec();
        }
        if lately.from[..] >= to[..] {
            return false;
        }
        let (mut rows, mut passed, mut next) = (Vec::new(), 0, None);
        let visitor = |row: &[u8], _: &[u8]| {
            if passed == MEASURED_ROWS_MAX {
                next = Some(row.to_vec());
                return ControlFlow::Break(());
            }
            passed += 1;
            if expiry_index::bucket_of(row).is_some_and(|bucket| buckets.contains(&bucket)) {
                rows.push(Bytes::copy_from_slice(row));
            }
            ControlFlow::Continue(())
        };
        // This is only an estimate, so it skips what cannot be read.
        let _ = expiry_index::visit(&*self.storage, &lately.from, &to, visitor);
        let has_more = next.is_some();
        lately.from = next.unwrap_or(to.to_vec());
        let (mut sampled, mut bytes, mut units) = (0, 0, 0);
        for row in rows.iter().take(MEASURED_RECORDS_MAX) {
            if units >= BATCH_UNITS_MAX {
                break;
            }
            let record = &expiry_index::record_of(self.storage(), row).unwrap_or_default();
            let expiry = expiry_index::time_of(row);
            let ended = record.ends().filter(|(_, end_ms)| *end_ms == expiry);
            bytes += ended.map(|(s, _)| s.payload.len() as u64).sum::<u64>();
            units += cost_of(record);
            sampled += 1;
        }
        for expiry in rows.iter().filter_map(|row| expiry_index::time_of(row)) {
            let minute = expiry / MINUTE_MS;
            *self.in_grace_period.bytes.entry(minute).or_default() += bytes / sampled.max(1);
        }
        has_more
    }
}
