//! The replica's side of hinted handoff: stores, reads and deletes hints, and coordinates plain
//! puts as a fallback.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, MergeRequest, ReadRequest, Rejection, ReplicaReply, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::disk::commits::CommitBarrier;
use crate::replica::hint_store::HintBatch;
use crate::replica::rows::hints::{self, HintPage};
use crate::replica::rows::{KeyRef, decode};
use crate::replica::write::extensions::LocalWriteError;
use crate::replica::write::merge::decode_changes;
use crate::replica::write::{Role, VnodeWrite, WriteResult};

impl<W> Replica<W> {
    /// Loads the number and size of the hints for each target.
    pub(crate) fn load_hints(&mut self) -> Result<(), StorageError> {
        self.hints.load(self.disk.storage())
    }

    /// Stores the changes of a merge as hints for `target`. Pass the result to
    /// `Disk::wait_for` before acknowledging the hints.
    ///
    /// # Errors
    /// A rejection, if there is no room for the hints or the disk has failed. Then nothing is
    /// stored.
    pub(crate) fn store_hint(
        &mut self,
        target: NodeId,
        merge: &MergeRequest,
        limit: u64,
    ) -> Result<CommitBarrier, Rejection> {
        let incoming = decode_changes(merge)?;
        let keys = merge
            .changes
            .iter()
            .map(|change| KeyRef::new(merge.vnode, change.bucket, &change.key));
        let mut batch = HintBatch::new(limit);
        self.merge_into_hints(target, keys.zip(&incoming), &mut batch)?;
        Ok(batch.commit(&mut self.disk, merge.durable))
    }

    /// Applies a plain put that no primary can coordinate. This node is a fallback, but
    /// creates the dots with a vnode of its own (rule R9). It stores the change as a hint for each
    /// of `targets`. Without targets, it stores nothing and returns no [`CommitBarrier`].
    ///
    /// The write sees the key's values in all hints of its vnode, whose target nodes are
    /// `all_targets`. A put without a context replaces those values.
    ///
    /// # Errors
    /// As for [`Replica::store_hint`], if none of the hints can be stored.
    pub(crate) fn write_as_fallback(
        &mut self,
        write: &VnodeWrite,
        targets: &[NodeId],
        all_targets: &[NodeId],
        limit: u64,
    ) -> Result<(Option<CommitBarrier>, Vec<WriteResult>), LocalWriteError> {
        self.disk.check_backlog()?;
        let mut records =
            write.load(|key| self.hinted_record(write.vnode, key.bucket, &key.key, all_targets))?;
        self.vnodes
            .load_for_fallback(self.disk.storage(), write.vnode)?;
        let key_changes = self.compute_changes(write, &mut records, Role::Fallback)?;
        let mut batch = HintBatch::new(limit);
        let mut stored_count = 0;
        let mut rejected = None;
        for target in targets {
            let keys = write
                .keys
                .iter()
                .map(|key| KeyRef::new(write.vnode, key.bucket, &key.key));
            let changes = keys.zip(key_changes.iter().map(|change| &change.record));
            match self.merge_into_hints(*target, changes, &mut batch) {
                Ok(()) => stored_count += 1,
                Err(rejection) => rejected = Some(rejection),
            }
        }
        if stored_count == 0
            && let Some(rejection) = rejected
        {
            return Err(rejection.into());
        }
        let barrier = (stored_count > 0).then(|| batch.commit(&mut self.disk, write.durable));
        let per_key = write.keys.iter().zip(key_changes).zip(records);
        let written = per_key.map(|((key, change), loaded)| {
            let mut record = loaded.into_record();
            record.merge(&change.record);
            WriteResult::new(key, change, record.into())
        });
        Ok((barrier, written.collect()))
    }

    /// Replies to a read of a key's hints for any of `targets`. The reply waits for the disk as in
    /// [`Replica::reply_to_read`].
    pub(crate) fn reply_to_hint_read(
        &mut self,
        read: &ReadRequest,
        targets: &[NodeId],
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let reply = match self.hinted_record(read.vnode, read.bucket, &read.key, targets) {
            Ok(record) if record.is_empty() => ReplicaReply::Record(Bytes::new()),
            Ok(record) => ReplicaReply::Record(record.encode()),
            Err(rejection) => ReplicaReply::Rejected(rejection),
        };
        let key_ref = KeyRef::new(read.vnode, read.bucket, &read.key);
        let rows = targets
            .iter()
            .map(|target| hints::storage_key(*target, key_ref));
        self.disk
            .reply_when_rows_written(read.bucket, rows, reply, waiter)
    }

    /// The hints of a key for any of `targets`, merged into one record.
    pub(crate) fn hinted_record(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        targets: &[NodeId],
    ) -> Result<Record, Rejection> {
        let mut merged = Record::new();
        for target in targets {
            let row = hints::storage_key(*target, KeyRef::new(vnode, bucket, key));
            if let Some(stored) = hints::get(self.storage(), &row)? {
                merged.merge(&decode(&stored)?);
            }
        }
        Ok(merged)
    }

    /// The next hints for `target`, and where to continue. See [`hints::page`].
    pub(crate) fn next_hint_page(
        &self,
        target: NodeId,
        from: Option<&[u8]>,
        count: usize,
        bytes: usize,
    ) -> Result<HintPage, StorageError> {
        hints::page(self.storage(), target, from, count, bytes)
    }

    /// Deletes a hint, and returns whether it did. If `expected` is the record that was handed off,
    /// a hint that has changed since then is kept.
    ///
    /// # Errors
    /// Fails without deleting the hint if the disk has failed or cannot be read.
    pub(crate) fn drop_hint(
        &mut self,
        row: &Bytes,
        expected: Option<&Bytes>,
    ) -> Result<bool, Rejection> {
        self.disk.check_disk()?;
        let Some(stored) = hints::get(self.storage(), row)? else {
            return Ok(false);
        };
        if expected.is_some_and(|expected| *expected != stored) {
            return Ok(false);
        }
        let mut batch = Batch::new();
        self.hints.delete(row, stored.len(), &mut batch);
        self.disk.commit_unchecked(batch, DurabilityLevel::Written);
        Ok(true)
    }

    /// Like `HintStore::merge`, and notifies the listeners of the keys.
    fn merge_into_hints<'a>(
        &mut self,
        target: NodeId,
        changes: impl Iterator<Item = (KeyRef<'a>, &'a Record)>,
        batch: &mut HintBatch,
    ) -> Result<(), Rejection> {
        self.hints
            .merge(&self.disk, target, changes, batch, |key_ref| {
                self.records.notify_changed(key_ref.bucket, key_ref.key);
            })
    }
}
