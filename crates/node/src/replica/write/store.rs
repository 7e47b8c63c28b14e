//! Stores a record, and updates the in-memory state that is derived from it.

use quorate_causal::{Record, RecordDiff};
use quorate_crdt::{duplicate_bytes, is_removal};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::Batch;

use crate::replica::Replica;
use crate::replica::head::Head;
use crate::replica::record_cache::LargeRecordState;
use crate::replica::rows::KeyRef;
use crate::replica::rows::records::{self, PutResult, RecordIndexInfo, RecordUpdate};

impl<W> Replica<W> {
    /// Adds a record and its other rows to a batch, see [`records::put`]. `before` describes the
    /// previous record.
    pub(in crate::replica) fn put_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        before: &RecordIndexInfo,
        record: &Record,
        batch: &mut Batch,
    ) {
        let key_ref = KeyRef::new(id, bucket, key);
        if !self.record_cache.is_empty() {
            self.record_cache.take(&key_ref.row());
        }
        let stored = self.update_record(
            key_ref,
            RecordUpdate {
                before,
                record,
                incremental: None,
            },
            batch,
        );
        self.track_counter_size(key_ref, &stored.shape, Some(record));
    }

    /// Like [`Replica::put_record`], after a merge has applied `diff` to a large record. Returns
    /// its new state, or `None` if it is no longer large.
    pub(super) fn put_incremental(
        &mut self,
        key_ref: KeyRef<'_>,
        mut large: Box<LargeRecordState>,
        record: &mut Record,
        diff: &RecordDiff,
        batch: &mut Batch,
    ) -> Option<Box<LargeRecordState>> {
        let update = RecordUpdate {
            before: &large.info,
            record,
            incremental: Some((&large.head, diff)),
        };
        let stored = self.update_record(key_ref, update, batch);
        // Search for duplicates only if the merge has visited all items anyway, because it loaded
        // the record or wrote a snapshot. Also search after a removal, which frees their budget.
        let has_delta = stored
            .head
            .as_deref()
            .and_then(Head::decode)
            .is_some_and(|head| head.debt_bytes > 0);
        let has_removal = diff.delta.live().iter().any(|s| is_removal(&s.payload));
        let may_search = large.merged_ms == 0 || !has_delta || has_removal;
        self.track_counter_size(key_ref, &stored.shape, may_search.then_some(record));
        large.head = stored.head?;
        large.info = stored.shape;
        large.merged_ms = self.wall_clock.now_ms;
        large.update(record, diff);
        Some(large)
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

    fn update_record<'a>(
        &mut self,
        key_ref: KeyRef<'a>,
        update: RecordUpdate<'_>,
        batch: &mut Batch,
    ) -> PutResult<'a> {
        let id = key_ref.vnode;
        let bucket = key_ref.bucket;
        let key = key_ref.key;
        let before = update.before;
        let stored = records::put(self.storage(), key_ref, update, self.thresholds, batch);
        let after = &stored.shape;
        self.sweep.rewind_for_expiries(&stored.new_expiries);
        let growth = i64::from(after.is_non_expiring()) - i64::from(before.is_non_expiring());
        if growth != 0 {
            *self.non_expiring.entry(bucket).or_default() += growth;
        }
        if after.digest().is_some() && !self.empty_ranges.is_empty() {
            self.empty_ranges.remove(&key_ref.row());
        }
        // Notify listeners if the live values have changed or the record has gained its first
        // tombstone. A tombstone affects reads even if this replica never had the deleted value.
        if stored.leaf.is_some() || (after.needs_purge() && !before.needs_purge()) {
            self.notifications.notify_changed(bucket, key);
        }
        if let Some(leaf) = stored.leaf {
            self.vnodes
                .apply_leaf_change(leaf, before.digest(), after.digest());
            self.vnodes
                .update_scrub_hashes(key_ref, before.digest(), after.digest());
            if let Some(dots) = self.vnodes.dots_mut(id) {
                dots.increment_change_count();
            }
        }
        if stored.is_indexed {
            self.vnodes_with_tombstones.insert(id);
        }
        stored
    }

    /// Like [`Replica::put_record`], but also rewrites the Merkle leaf and the tombstone index row,
    /// which may be lost or wrong. `known` is the readable part of the previous record. The expiry
    /// index rows of unreadable values are left for the sweep to delete when they expire.
    ///
    /// # Errors
    /// Fails without changing anything if the leaf is temporarily unreadable.
    pub(in crate::replica) fn rewrite_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        known: &Record,
        record: &Record,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        let key_ref = KeyRef::new(id, bucket, key);
        let stored = self.vnodes.leaf_digest(self.disk.storage(), key_ref)?;
        let before = RecordIndexInfo::for_damaged_record(known, record);
        self.put_record(id, bucket, key, &before, record, batch);
        self.vnodes.put_leaf(
            key_ref,
            stored,
            RecordIndexInfo::from_record(record).digest(),
            batch,
        );
        Ok(())
    }
}
