//! The in-memory state that is derived from the records: caches, counts, the work that they leave
//! for the sweep and for garbage collection, and notifications.
//!
//! *Invariant:* [`Records::on_stored`] is called for every record that is stored.

pub(crate) mod cache;
pub(crate) mod empty_ranges;
mod grace_period;
mod large_counters;
mod notifications;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_causal::{DotCache, Record};
use quorate_crdt::duplicate_bytes;
use quorate_protocol::{BucketId, VnodeId};
use quorate_storage::{Storage, StorageError};

use crate::config::Limits;
use crate::replica::records::cache::RecordCache;
use crate::replica::records::empty_ranges::EmptyRangeCache;
use crate::replica::records::grace_period::GracePeriodEstimate;
use crate::replica::records::large_counters::LargeCounters;
use crate::replica::records::notifications::ChangeNotifier;
use crate::replica::records::sweep::SweepCursor;
use crate::replica::rows::records::{PutResult, RecordIndexInfo, RowThresholds};
use crate::replica::rows::{KeyRef, tombstone_index};

/// What a replica keeps in memory about its records.
pub(crate) struct Records {
    thresholds: RowThresholds,
    cache: RecordCache,
    dot_cache: DotCache,
    empty_ranges: EmptyRangeCache,
    /// Vnodes that may have tombstones to garbage-collect.
    vnodes_with_tombstones: BTreeSet<VnodeId>,
    /// The net growth in keys without a TTL since startup, per bucket.
    non_expiring: BTreeMap<BucketId, i64>,
    large_counters: LargeCounters,
    /// The position of the expiry sweep.
    sweep: SweepCursor,
    in_grace_period: GracePeriodEstimate,
    notifications: ChangeNotifier,
}

impl Records {
    pub(super) fn new(limits: &Limits) -> Self {
        Records {
            thresholds: RowThresholds {
                header_value_bytes_min: limits.header_value_bytes_min,
                snapshot_items_min: limits.snapshot_items_min,
            },
            cache: RecordCache::new(limits.record_cache_bytes),
            dot_cache: DotCache::new(limits.dot_cache_bytes),
            empty_ranges: EmptyRangeCache::default(),
            vnodes_with_tombstones: BTreeSet::new(),
            non_expiring: BTreeMap::new(),
            large_counters: LargeCounters::new(limits.totals_bytes_max),
            sweep: SweepCursor::default(),
            in_grace_period: GracePeriodEstimate::default(),
            notifications: ChangeNotifier::default(),
        }
    }

    /// Updates the derived state after a record was added to a batch. `before` describes the
    /// previous record.
    pub(super) fn on_stored(
        &mut self,
        key_ref: KeyRef<'_>,
        before: &RecordIndexInfo,
        stored: &PutResult<'_>,
    ) {
        let after = &stored.shape;
        self.rewind_sweep(&stored.new_expiries);
        let growth = i64::from(after.is_non_expiring()) - i64::from(before.is_non_expiring());
        if growth != 0 {
            *self.non_expiring.entry(key_ref.bucket).or_default() += growth;
        }
        if after.digest().is_some() && !self.empty_ranges.is_empty() {
            self.empty_ranges.remove(&stored.row);
        }
        // Notify listeners if the live values have changed or the record has gained its first
        // tombstone. A tombstone affects reads even if this replica never had the deleted value.
        if stored.leaf.is_some() || (after.needs_purge() && !before.needs_purge()) {
            self.notify_changed(key_ref.bucket, key_ref.key);
        }
        if stored.is_indexed {
            self.queue_for_gc(key_ref.vnode);
        }
    }

    /// Updates whether `quorate status` reports a key as a large counter.
    ///
    /// If that depends on the ids of duplicates, this takes a pass over all ids of the `record`.
    /// Without a record, the key then keeps its state.
    pub(crate) fn track_counter_size(
        &mut self,
        key_ref: KeyRef<'_>,
        info: &RecordIndexInfo,
        record: Option<&Record>,
    ) {
        let tracker = &mut self.large_counters;
        let mut bytes = info.totals_bytes();
        if !tracker.is_large(bytes) && tracker.is_large(bytes + info.id_bytes()) {
            let Some(Ok(duplicates)) = record.map(duplicate_bytes) else {
                return;
            };
            bytes += duplicates;
        }
        tracker.update(key_ref.vnode, key_ref.bucket, key_ref.key, bytes);
    }

    /// The keys whose counter totals are near their size limit.
    pub(crate) fn large_counters(&self) -> &LargeCounters {
        &self.large_counters
    }

    /// Returns the net growth in keys without a TTL since startup, per bucket.
    pub(crate) fn non_expiring_growth(&self) -> impl Iterator<Item = (&BucketId, &i64)> {
        self.non_expiring.iter()
    }

    /// Forgets a vnode that this node no longer holds.
    pub(super) fn forget_vnode(&mut self, vnode: VnodeId) {
        self.large_counters.forget_vnode(vnode);
        self.dequeue_from_gc(vnode);
    }

    /// Forgets the bucket generations whose records were purged.
    pub(super) fn forget_buckets(&mut self, dropped: &Range<BucketId>) {
        self.non_expiring.retain(|id, _| !dropped.contains(id));
        self.large_counters.forget_buckets(dropped);
    }

    pub(super) fn thresholds(&self) -> RowThresholds {
        self.thresholds
    }

    pub(super) fn cache(&self) -> &RecordCache {
        &self.cache
    }

    pub(super) fn cache_mut(&mut self) -> &mut RecordCache {
        &mut self.cache
    }

    pub(super) fn dot_cache_mut(&mut self) -> &mut DotCache {
        &mut self.dot_cache
    }

    pub(super) fn empty_ranges(&self) -> &EmptyRangeCache {
        &self.empty_ranges
    }

    pub(super) fn empty_ranges_mut(&mut self) -> &mut EmptyRangeCache {
        &mut self.empty_ranges
    }
}

/// The vnodes that garbage collection must visit.
impl Records {
    /// Finds the vnodes that have tombstones to garbage-collect, with one seek per vnode.
    pub(super) fn load_vnodes_with_tombstones(
        &mut self,
        storage: &dyn Storage,
        local_vnodes: Vec<VnodeId>,
    ) -> Result<(), StorageError> {
        if !tombstone_index::find_vnodes(storage, &mut self.vnodes_with_tombstones)? {
            // Assume that every vnode has tombstones. Garbage collection later removes the vnodes
            // that have none from this set.
            self.vnodes_with_tombstones.extend(local_vnodes);
        }
        Ok(())
    }

    /// The vnodes that may have tombstones to garbage-collect.
    pub(crate) fn vnodes_with_tombstones(&self) -> &BTreeSet<VnodeId> {
        &self.vnodes_with_tombstones
    }

    /// Records that a vnode has gained a row in the tombstone index.
    pub(super) fn queue_for_gc(&mut self, vnode: VnodeId) {
        self.vnodes_with_tombstones.insert(vnode);
    }

    /// Records that a vnode has no rows in the tombstone index.
    pub(super) fn dequeue_from_gc(&mut self, vnode: VnodeId) {
        self.vnodes_with_tombstones.remove(&vnode);
    }
}

#[cfg(test)]
mod tests;
