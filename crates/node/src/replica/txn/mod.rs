//! The one way to store a record. Every write, merge, repair and tombstone purge uses a
//! [`RecordTxn`].
//!
//! [`RecordTxn::put`] does this for each record:
//!
//! 1. [`record_rows::put`] adds its rows to the batch: the record, its Merkle leaf, and its rows in
//!    the tombstone index and the expiry index.
//! 2. [`Records`] evicts the record from its caches, updates its counts, queues work for the expiry
//!    sweep and garbage collection, and notifies listeners.
//! 3. [`Vnodes`] updates the Merkle tree in memory, and a running scrub.
//!
//! The caller adds the record's new dots to the vnode's dot clock. [`RecordTxn::commit`] then does
//! this once:
//!
//! 4. It adds the changed pages of that clock, so that a dot is stored with its record.
//! 5. It numbers the commit for rollback detection (rule R2), and passes it to the storage engine.
//! 6. It marks the records as unwritten, so that reads of them wait for the disk.
//! 7. It returns the barrier for which an acknowledgement must wait.
//!
//! Hints are not stored here (see `hint_store`). Dropped buckets and vnodes that have moved away
//! are deleted in bulk, because no request reads them (see `deletion`).
//!
//! *Invariant:* there is no rollback. Steps 2 and 3 take effect at once, so a transaction that has
//! stored a record must be committed, even if a later record fails.

use std::mem;

use bytes::Bytes;
use quorate_causal::{Record, RecordDiff};
use quorate_crdt::is_removal;
use quorate_protocol::{Rejection, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};
use smallvec::SmallVec;

use crate::replica::disk::Disk;
use crate::replica::disk::commits::CommitBarrier;
use crate::replica::head::Head;
use crate::replica::records::Records;
use crate::replica::records::cache::LargeRecordState;
use crate::replica::rows::KeyRef;
use crate::replica::rows::leaves::Leaf;
use crate::replica::rows::records::{
    self as record_rows, PutResult, RecordIndexInfo, RecordUpdate,
};
use crate::replica::rows::snapshots::DeltaUpdate;
use crate::replica::vnodes::Vnodes;

/// The parts of the replica that a transaction changes. Each call borrows them anew, because the
/// replica loads further records in between.
pub(super) struct TxnContext<'a, W> {
    pub(super) disk: &'a mut Disk<W>,
    pub(super) vnodes: &'a mut Vnodes,
    pub(super) records: &'a mut Records,
    /// The wall-clock time, in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// The permission to call [`record_rows::put`]. Only this module can create it.
pub(crate) struct TxnToken(());

/// Records that are committed in one atomic batch.
#[derive(Default)]
#[must_use]
pub(super) struct RecordTxn {
    batch: Batch,
    /// The vnode whose dot clock the transaction may change.
    vnode: Option<VnodeId>,
    /// The rows of the records in `batch`.
    rows: SmallVec<[Bytes; 1]>,
}

impl RecordTxn {
    /// Begins a transaction on the records and the dot clock of one vnode.
    pub(super) fn new(vnode: VnodeId) -> Self {
        RecordTxn {
            vnode: Some(vnode),
            batch: Batch::new(),
            rows: SmallVec::new(),
        }
    }

    /// Begins a transaction on records of any vnodes. It must not change a dot clock.
    pub(super) fn across_vnodes() -> Self {
        RecordTxn::default()
    }

    /// The batch, for other rows that must be committed with the records.
    pub(super) fn batch(&mut self) -> &mut Batch {
        &mut self.batch
    }

    /// Stores a record, or deletes it if it is empty. `before` describes the previous record.
    pub(super) fn put<W>(
        &mut self,
        cx: &mut TxnContext<'_, W>,
        key_ref: KeyRef<'_>,
        before: &RecordIndexInfo,
        record: &Record,
    ) {
        self.put_at_leaf(cx, Leaf::for_key(key_ref), before, record);
    }

    /// Like [`RecordTxn::put`], if the key's position is already hashed.
    pub(super) fn put_at_leaf<W>(
        &mut self,
        cx: &mut TxnContext<'_, W>,
        leaf: Leaf<'_>,
        before: &RecordIndexInfo,
        record: &Record,
    ) {
        let update = RecordUpdate {
            before,
            record,
            incremental: None,
        };
        let stored = self.store(cx, leaf, update);
        cx.records.cache_mut().take(&stored.row);
        cx.records
            .track_counter_size(leaf.at, &stored.shape, Some(record));
    }

    /// Like [`RecordTxn::put`], after a merge has applied `diff` to a large record. Returns its new
    /// state, or `None` if it is no longer large.
    pub(super) fn put_incremental<W>(
        &mut self,
        cx: &mut TxnContext<'_, W>,
        leaf: Leaf<'_>,
        mut large: Box<LargeRecordState>,
        record: &mut Record,
        diff: &RecordDiff,
    ) -> Option<Box<LargeRecordState>> {
        let delta = large.take_merged_delta(diff);
        let update = RecordUpdate {
            before: &large.info,
            record,
            incremental: Some(DeltaUpdate {
                previous_head: &large.head,
                diff,
                delta: &delta,
            }),
        };
        let stored = self.store(cx, leaf, update);
        // Search for duplicates only if the merge has visited all items anyway, because it loaded
        // the record or wrote a snapshot. Also search after a removal, which frees their budget.
        let has_delta = stored
            .head
            .as_deref()
            .and_then(Head::decode)
            .is_some_and(|head| head.debt_bytes > 0);
        let has_removal = diff.delta.live().iter().any(|s| is_removal(&s.payload));
        let may_search = large.merged_ms == 0 || !has_delta || has_removal;
        cx.records
            .track_counter_size(leaf.at, &stored.shape, may_search.then_some(record));
        large.head = stored.head?;
        large.delta = has_delta.then_some(delta);
        large.info = stored.shape;
        large.merged_ms = cx.now_ms;
        large.update(record, diff);
        Some(large)
    }

    /// Like [`RecordTxn::put`], but also rewrites the Merkle leaf and the tombstone index row,
    /// which may be lost or wrong. `known` is the readable part of the previous record. The expiry
    /// index rows of unreadable values are left for the sweep to delete when they expire.
    ///
    /// # Errors
    /// Fails without changing anything if the leaf is temporarily unreadable.
    pub(super) fn replace_damaged<W>(
        &mut self,
        cx: &mut TxnContext<'_, W>,
        key_ref: KeyRef<'_>,
        known: &Record,
        record: &Record,
    ) -> Result<(), Rejection> {
        let stored = cx.vnodes.leaf_digest(cx.disk.storage(), key_ref)?;
        let before = RecordIndexInfo::for_damaged_record(known, record);
        self.put(cx, key_ref, &before, record);
        let digest = RecordIndexInfo::from_record(record).digest();
        cx.vnodes.put_leaf(key_ref, stored, digest, &mut self.batch);
        Ok(())
    }

    fn store<'a, W>(
        &mut self,
        cx: &mut TxnContext<'_, W>,
        leaf: Leaf<'a>,
        update: RecordUpdate<'_>,
    ) -> PutResult<'a> {
        debug_assert!(self.vnode.is_none_or(|vnode| vnode == leaf.at.vnode));
        let before = update.before;
        let thresholds = cx.records.thresholds();
        let stored = record_rows::put(
            TxnToken(()),
            cx.disk.storage(),
            leaf,
            update,
            thresholds,
            &mut self.batch,
        );
        cx.records.on_stored(leaf.at, before, &stored);
        if let Some(leaf) = stored.leaf {
            cx.vnodes
                .on_values_changed(leaf, before.digest(), stored.shape.digest());
        }
        self.rows.push(stored.row.clone());
        stored
    }

    /// Commits the batch, unless it is empty. Returns the barrier for acknowledging it.
    ///
    /// Even if nothing has changed, the barrier waits for the last commit, because a record that
    /// was already here may not be on disk yet.
    pub(super) fn commit<W>(
        mut self,
        cx: &mut TxnContext<'_, W>,
        level: DurabilityLevel,
    ) -> CommitBarrier {
        if let Some(vnode) = self.vnode {
            cx.vnodes.put_dots(vnode, &mut self.batch);
        }
        if !self.batch.is_empty() {
            cx.disk.commit_numbered(mem::take(&mut self.batch), level);
            for row in self.rows.drain(..) {
                cx.disk.mark_row_unwritten(&row);
            }
        } else if level == DurabilityLevel::Synced {
            cx.disk.request_sync();
        }
        cx.disk.last_barrier(level)
    }
}

impl Drop for RecordTxn {
    fn drop(&mut self) {
        debug_assert!(
            self.rows.is_empty() || std::thread::panicking(),
            "a transaction with records is committed"
        );
    }
}

#[cfg(test)]
mod tests;
