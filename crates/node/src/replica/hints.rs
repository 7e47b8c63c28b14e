//! The hint store for hinted handoff: writes that this node keeps for unreachable primary replicas.
//!
//! Each hint is a row, keyed by target node, vnode, bucket and key, whose value is the record to
//! hand off. Hints for the same key are merged like any two records. A per-target row with the
//! number and size of the hints is updated in the same batch, so a restart need not scan them all.
//!
//! *Invariant:* an acknowledged hint is deleted only when its target has it on disk, or when its
//! bucket generation is discarded. Another replica takes the target's place if the target is no
//! longer a replica of the key, or if it is unreachable and this node's region has left the
//! keyspace.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, MergeRequest, ReadRequest, Rejection, ReplicaReply, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, DurabilityLevel, StorageError};

use crate::replica::Replica;
use crate::replica::disk::commits::{CommitBarrier, durability_level};
use crate::replica::rows::hints::{self, Hint, HintKey, HintPage, HintUsage};
use crate::replica::rows::{KeyRef, decode};
use crate::replica::vnodes::dots::generator::Role;
use crate::replica::write::extensions::LocalWriteError;
use crate::replica::write::merge::decode_changes;
use crate::replica::write::{VnodeWrite, WriteResult};
use crate::small_map::SmallMap;

/// The total hint size limit, as a multiple of the per-target limit.
const FULL_TARGETS_MAX: u64 = 4;

impl<W> Replica<W> {
    /// Loads the number and size of the hints for each target.
    pub(crate) fn load_hints(&mut self) -> Result<(), StorageError> {
        self.hints = hints::load_usage(self.storage())?;
        Ok(())
    }

    /// The nodes for which hints are stored, including nodes that are no longer replicas of
    /// anything.
    pub(crate) fn hint_targets(&self) -> Vec<NodeId> {
        self.hints.keys().copied().collect()
    }

    /// The number and size of the hints for each target.
    pub(crate) fn hint_usage(&self) -> &SmallMap<NodeId, HintUsage> {
        &self.hints
    }

    /// Whether the hints exceed 75% of the per-target or the total limit. `limit` is the per-target
    /// limit in bytes. A large hint can be rejected well below 100%.
    pub(crate) fn are_hints_nearly_full(&self, limit: u64) -> bool {
        let threshold = limit / 4 * 3;
        let total: u64 = self.hints.values().map(|usage| usage.bytes).sum();
        total > threshold.saturating_mul(FULL_TARGETS_MAX)
            || self.hints.values().any(|usage| usage.bytes > threshold)
    }

    /// Stores the changes of a merge as hints for `target`. Pass the result to
    /// [`Disk::wait_for`] before acknowledging the hints.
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
        let keys = merge.changes.iter().map(|c| (c.bucket, &c.key));
        let mut batch = Batch::new();
        let mut rows = Vec::new();
        let changes = keys.zip(&incoming);
        self.merge_into_hints(target, merge.vnode, changes, limit, &mut batch, &mut rows)?;
        Ok(self.commit_hints(batch, rows, merge.durable))
    }

    /// Applies a client's write that no primary can coordinate. This node is a fallback, but
    /// creates the dots with a vnode of its own (rule R9). It stores the change as a hint for each
    /// of `targets`. Without targets, it stores nothing and returns no [`CommitBarrier`].
    ///
    /// The write sees the key's values in all hints on this node, whose target nodes are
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
        let mut batch = Batch::new();
        let mut rows = Vec::new();
        let mut stored_count = 0;
        let mut rejected = None;
        for target in targets {
            let keys = write.keys.iter().map(|key| (key.bucket, &key.key));
            let changes = keys.zip(key_changes.iter().map(|change| &change.record));
            match self.merge_into_hints(*target, write.vnode, changes, limit, &mut batch, &mut rows)
            {
                Ok(()) => stored_count += 1,
                Err(rejection) => rejected = Some(rejection),
            }
        }
        if stored_count == 0
            && let Some(rejection) = rejected
        {
            return Err(rejection.into());
        }
        if stored_count == 0
            && let Some(dots) = self.vnodes.dots_mut(write.vnode)
        {
            // All primaries have become reachable again, so only they store the write, and the
            // local hints do not contain it.
            dots.mark_hinted_totals_stale();
        }
        let barrier = (stored_count > 0).then(|| self.commit_hints(batch, rows, write.durable));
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
        self.put_hint_deletion(row, stored.len(), &mut batch);
        self.disk.commit_unchecked(batch, DurabilityLevel::Written);
        Ok(true)
    }

    /// Adds the deletion of a hint to `batch`, and updates the target's usage.
    pub(super) fn put_hint_deletion(
        &mut self,
        row: &Bytes,
        record_bytes: usize,
        batch: &mut Batch,
    ) {
        hints::delete(row.clone(), batch);
        let Some(HintKey { target, vnode, .. }) = HintKey::parse(row) else {
            return;
        };
        if let Some(dots) = self.vnodes.dots_mut(vnode) {
            dots.mark_hinted_totals_stale();
        }
        let usage = self.hints.entry(target).or_default();
        let size = (row.len() + record_bytes) as u64;
        usage.count = usage.count.checked_sub(1).expect("every hint is counted");
        usage.bytes = usage
            .bytes
            .checked_sub(size)
            .expect("every hint is counted");
        hints::put_usage(target, *usage, batch);
        if usage.count == 0 {
            self.hints.remove(&target);
        }
    }

    /// Merges changes into the hints for a target. Adds the rows that have changed to `rows`.
    ///
    /// # Errors
    /// On failure, none of the changes is added to `batch`.
    fn merge_into_hints<'a>(
        &mut self,
        target: NodeId,
        vnode: VnodeId,
        changes: impl Iterator<Item = ((BucketId, &'a Bytes), &'a Record)>,
        limit: u64,
        batch: &mut Batch,
        rows: &mut Vec<Bytes>,
    ) -> Result<(), Rejection> {
        let usage_before = self.hints.get(&target).copied();
        let mut merged = Batch::new();
        let mut changed = Vec::new();
        for ((bucket, key), incoming) in changes {
            let row = hints::storage_key(target, KeyRef::new(vnode, bucket, key));
            match self.merge_into_hint(target, row, incoming, limit, &mut merged) {
                Ok(None) => {}
                Ok(Some(row)) => {
                    changed.push(row);
                    self.records.notify_changed(bucket, key);
                }
                Err(rejection) => {
                    match usage_before {
                        Some(usage) => self.hints.insert(target, usage),
                        None => self.hints.remove(&target),
                    };
                    return Err(rejection);
                }
            }
        }
        batch.append(merged);
        rows.extend(changed);
        Ok(())
    }

    /// Merges a record into a hint, or creates the hint. If the hint has changed, returns its row.
    fn merge_into_hint(
        &mut self,
        target: NodeId,
        row: Bytes,
        incoming: &Record,
        limit: u64,
        batch: &mut Batch,
    ) -> Result<Option<Bytes>, Rejection> {
        self.disk.check_disk()?;
        let stored = hints::get(self.storage(), &row)?;
        let mut record = decode(&stored.clone().unwrap_or_default())?;
        if record.merge(incoming).is_none() {
            return Ok(None);
        }
        self.disk.check_space()?;
        let encoded = record.encode();
        let before = stored.map_or(0, |stored| row.len() + stored.len()) as u64;
        let after = (row.len() + encoded.len()) as u64;
        let usage = self.hints.get(&target).copied().unwrap_or_default();
        let bytes = usage.bytes - before + after;
        let total_bytes: u64 = self.hints.values().map(|usage| usage.bytes).sum();
        let other_targets_bytes = total_bytes - usage.bytes;
        let total_limit = limit.saturating_mul(FULL_TARGETS_MAX);
        let limit = limit.min(total_limit.saturating_sub(other_targets_bytes));
        if bytes > limit && after > before {
            return Err(Rejection::HintsFull {
                held: usage.bytes,
                limit,
            });
        }
        let count = usage.count + u64::from(before == 0);
        let usage = HintUsage { count, bytes };
        self.hints.insert(target, usage);
        let hint = Hint {
            row: row.clone(),
            record: encoded,
        };
        hints::put(target, hint, usage, batch);
        Ok(Some(row))
    }

    fn commit_hints(&mut self, batch: Batch, rows: Vec<Bytes>, durable: bool) -> CommitBarrier {
        let level = durability_level(durable);
        // Even if nothing changed, sync if that is required, because a hint that was already here
        // may not be on disk yet.
        if !batch.is_empty() || (durable && !self.disk.is_all_synced()) {
            self.disk.commit_numbered(batch, level);
            for row in rows {
                self.disk.mark_row_unwritten(row);
            }
        }
        self.disk.last_barrier(level)
    }
}
