//! Stores a record, and lets the state in memory follow it.

use quorate_causal::{Record, RecordDiff};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::Batch;

use crate::replica::Replica;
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
        let at = KeyRef::new(id, bucket, key);
        if !self.record_cache.is_empty() {
            self.record_cache.take(&at.row());
        }
        let _ = self.update_record(
            at,
            RecordUpdate {
                before,
                record,
                incremental: None,
            },
            batch,
        );
    }

    /// Like [`Replica::put_record`], after a merge has made `diff` to a large record. Returns its
    /// new state, unless it has become small.
    pub(super) fn put_incremental(
        &mut self,
        at: KeyRef<'_>,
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
        let stored = self.update_record(at, update, batch);
        (large.head, large.info) = (stored.head?, stored.shape);
        large.merged_ms = self.wall_clock.now_ms;
        large.update(record, diff);
        Some(large)
    }

    fn update_record<'a>(
        &mut self,
        at: KeyRef<'a>,
        update: RecordUpdate<'_>,
        batch: &mut Batch,
    ) -> PutResult<'a> {
        let (id, bucket, key, before) = (at.vnode, at.bucket, at.key, update.before);
        let stored = records::put(self.storage(), at, update, self.thresholds, batch);
        let after = &stored.shape;
        self.large_counters
            .update(id, bucket, key, after.totals_bytes());
        self.sweep.noticed(&stored.new_expiries);
        let more = i64::from(after.is_non_expiring()) - i64::from(before.is_non_expiring());
        if more != 0 {
            *self.non_expiring.entry(bucket).or_default() += more;
        }
        if after.digest().is_some() && !self.empty_ranges.is_empty() {
            self.empty_ranges.remove(&at.row());
        }
        // A tombstone changes what reads return, even if its value has never been here.
        if stored.leaf.is_some() || (after.needs_purge() && !before.needs_purge()) {
            self.notifications.note(bucket, key);
        }
        if let Some(leaf) = stored.leaf {
            self.follow_leaf(leaf, before.digest(), after.digest());
            self.note_for_scrub(at, before.digest(), after.digest());
            if let Some(dots) = self.dots_mut(id) {
                dots.note_change();
            }
        }
        if stored.is_indexed {
            self.vnodes_with_tombstones.insert(id);
        }
        stored
    }

    /// Like [`Replica::put_record`], for a record whose entries in the Merkle tree and the
    /// tombstone index may be lost or wrong. This writes both again. `known` is the readable part
    /// of the previous record. The sweep deletes the index rows of unreadable values when the
    /// expiry times have passed.
    ///
    /// # Errors
    /// A rejection, if the entry in the tree cannot be read at the moment. Then nothing has
    /// changed.
    pub(in crate::replica) fn rewrite_record(
        &mut self,
        id: VnodeId,
        bucket: BucketId,
        key: &[u8],
        known: &Record,
        record: &Record,
        batch: &mut Batch,
    ) -> Result<(), Rejection> {
        let stored = self.leaf_of(id, bucket, key)?;
        let before = RecordIndexInfo::of_damaged(known, record);
        self.put_record(id, bucket, key, &before, record, batch);
        self.put_leaf(
            id,
            bucket,
            key,
            stored,
            RecordIndexInfo::of(record).digest(),
            batch,
        );
        Ok(())
    }
}
