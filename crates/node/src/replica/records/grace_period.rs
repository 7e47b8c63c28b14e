//! Estimates the size of the expired values that are still in their grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::BucketId;
use quorate_storage::{PrefetchTarget, Storage};

use crate::replica::records::Records;
use crate::replica::rows::expiry_index::{self, position_for_expiry};
use crate::replica::rows::records;
use crate::replica::units::decoded_cost;

/// The maximum number of expiry index rows that one size measurement scans.
const MEASURED_ROWS_MAX: usize = 512;
/// The maximum number of records that one size measurement samples from those rows.
const MEASURED_RECORDS_MAX: usize = 8;
/// The maximum number of work units that one size measurement spends on those records.
const MEASURED_UNITS_MAX: usize = 256;

const MINUTE_MS: u64 = 60_000;

/// An estimate of the expired values that are still in their grace period.
#[derive(Debug, Default)]
pub(super) struct GracePeriodEstimate {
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

impl Records {
    /// The estimated size of the expired values in their grace period, in bytes.
    pub(crate) fn grace_period_bytes(&self) -> u64 {
        self.in_grace_period.bytes.values().sum()
    }

    /// The rows that [`Records::measure_expired`] reads with the same arguments.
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
    pub(in crate::replica) fn measure_expired(
        &mut self,
        storage: &dyn Storage,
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
        let _ = expiry_index::visit(storage, &estimate.from, &to, |row, _| {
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
            if units >= MEASURED_UNITS_MAX {
                break;
            }
            let record = &records::get_by_expiry_row(storage, row).unwrap_or_default();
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
