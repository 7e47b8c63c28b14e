//! Stores a record, and updates the in-memory state that is derived from it.

use quorate_causal::{Record, RecordDiff};
use quorate_crdt::is_removal;
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::Batch;

use crate::replica::Replica;
use crate::replica::head::Head;
use crate::replica::records::cache::LargeRecordState;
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
        if !self.records.cache().is_empty() {
            self.records.cache_mut().take(&key_ref.row());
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
        self.records
            .track_counter_size(key_ref, &stored.shape, Some(record));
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
        self.records
            .track_counter_size(key_ref, &stored.shape, may_search.then_some(record));
        large.head = stored.head?;
        large.info = stored.shape;
        large.merged_ms = self.wall_clock.now_ms;
        large.update(record, diff);
        Some(large)
    }

    fn update_record<'a>(
        &mut self,
        key_ref: KeyRef<'a>,
        update: RecordUpdate<'_>,
        batch: &mut Batch,
    ) -> PutResult<'a> {
        let before = update.before;
        let thresholds = self.records.thresholds();
        let stored = records::put(self.storage(), key_ref, update, thresholds, batch);
        self.records.on_stored(key_ref, before, &stored);
        if let Some(leaf) = stored.leaf {
            self.vnodes
                .on_values_changed(leaf, before.digest(), stored.shape.digest());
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
