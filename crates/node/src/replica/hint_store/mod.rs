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

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, Storage, StorageError};

use crate::replica::disk::Disk;
use crate::replica::disk::commits::{CommitBarrier, durability_level};
use crate::replica::rows::hints::{self, Hint, HintKey, HintUsage};
use crate::replica::rows::{KeyRef, decode};
use crate::small_map::SmallMap;

/// The total hint size limit, as a multiple of the per-target limit.
const FULL_TARGETS_MAX: u64 = 4;

/// The accounting of the stored hints.
#[derive(Debug, Default)]
pub(crate) struct HintStore {
    /// The number and size of the hints for each target that has any.
    usage: SmallMap<NodeId, HintUsage>,
    /// A superset of the vnodes in which each target has hints. It is not stored, so a target that
    /// had hints at startup has no entry, and matches every vnode until all its hints are deleted.
    vnodes: SmallMap<NodeId, BTreeSet<VnodeId>>,
}

/// Merged hints that are not committed yet.
pub(super) struct HintBatch {
    batch: Batch,
    /// The rows of the hints that have changed.
    rows: Vec<Bytes>,
    /// The size limit of the hints per target, in bytes.
    limit: u64,
}

impl HintBatch {
    /// `limit` is the size limit of the hints per target, in bytes.
    pub(super) fn new(limit: u64) -> Self {
        HintBatch {
            batch: Batch::new(),
            rows: Vec::new(),
            limit,
        }
    }

    /// Commits the hints. Returns the barrier for acknowledging them.
    pub(super) fn commit<W>(self, disk: &mut Disk<W>, durable: bool) -> CommitBarrier {
        let level = durability_level(durable);
        // Even if nothing changed, sync if that is required, because a hint that was already here
        // may not be on disk yet.
        if !self.batch.is_empty() || (durable && !disk.is_all_synced()) {
            disk.commit_numbered(self.batch, level);
            for row in self.rows {
                disk.mark_row_unwritten(&row);
            }
        }
        disk.last_barrier(level)
    }
}

impl HintStore {
    /// Reads the number and size of the hints for each target.
    pub(super) fn load(&mut self, storage: &dyn Storage) -> Result<(), StorageError> {
        *self = HintStore {
            usage: hints::load_usage(storage)?,
            vnodes: SmallMap::new(),
        };
        Ok(())
    }

    /// The nodes for which hints may be stored in `vnode`, including nodes that are no longer its
    /// replicas.
    pub(crate) fn targets(&self, vnode: VnodeId) -> Vec<NodeId> {
        let may_have_hints = |target: &NodeId| {
            let vnodes = self.vnodes.get(target);
            vnodes.is_none_or(|vnodes| vnodes.contains(&vnode))
        };
        self.usage.keys().copied().filter(may_have_hints).collect()
    }

    /// The number and size of the hints for each target.
    pub(crate) fn usage(&self) -> &SmallMap<NodeId, HintUsage> {
        &self.usage
    }

    /// Whether the hints exceed 75% of the per-target or the total limit. `limit` is the per-target
    /// limit in bytes. A large hint can be rejected well below 100%.
    pub(crate) fn is_nearly_full(&self, limit: u64) -> bool {
        let threshold = limit / 4 * 3;
        let total: u64 = self.usage.values().map(|usage| usage.bytes).sum();
        total > threshold.saturating_mul(FULL_TARGETS_MAX)
            || self.usage.values().any(|usage| usage.bytes > threshold)
    }

    /// Merges changes into the hints for a target. Calls `on_change` for each key whose hint has
    /// changed.
    ///
    /// # Errors
    /// Fails if there is no room or the disk has failed. None of the changes is then added to
    /// `batch`.
    pub(super) fn merge<'a, W>(
        &mut self,
        disk: &Disk<W>,
        target: NodeId,
        changes: impl Iterator<Item = (KeyRef<'a>, &'a Record)>,
        batch: &mut HintBatch,
        mut on_change: impl FnMut(KeyRef<'a>),
    ) -> Result<(), Rejection> {
        let usage_before = self.usage.get(&target).copied();
        let mut merged = HintBatch::new(batch.limit);
        for (key_ref, incoming) in changes {
            match self.merge_one(disk, target, key_ref, incoming, &mut merged) {
                Ok(false) => {}
                Ok(true) => on_change(key_ref),
                Err(rejection) => {
                    match usage_before {
                        Some(usage) => self.usage.insert(target, usage),
                        None => self.usage.remove(&target),
                    };
                    return Err(rejection);
                }
            }
        }
        batch.batch.append(merged.batch);
        batch.rows.extend(merged.rows);
        Ok(())
    }

    /// Merges a record into a hint, or creates the hint. Returns whether the hint has changed.
    fn merge_one<W>(
        &mut self,
        disk: &Disk<W>,
        target: NodeId,
        key_ref: KeyRef<'_>,
        incoming: &Record,
        batch: &mut HintBatch,
    ) -> Result<bool, Rejection> {
        disk.check_disk()?;
        let row = hints::storage_key(target, key_ref);
        let stored = hints::get(disk.storage(), &row)?;
        let mut record = decode(&stored.clone().unwrap_or_default())?;
        if record.merge(incoming).is_none() {
            return Ok(false);
        }
        disk.check_space()?;
        let encoded = record.encode();
        let before = stored.map_or(0, |stored| row.len() + stored.len()) as u64;
        let after = (row.len() + encoded.len()) as u64;
        let usage = self.usage.get(&target).copied().unwrap_or_default();
        let bytes = usage.bytes - before + after;
        let total_bytes: u64 = self.usage.values().map(|usage| usage.bytes).sum();
        let other_targets_bytes = total_bytes - usage.bytes;
        let total_limit = batch.limit.saturating_mul(FULL_TARGETS_MAX);
        let limit = batch
            .limit
            .min(total_limit.saturating_sub(other_targets_bytes));
        if bytes > limit && after > before {
            return Err(Rejection::HintsFull {
                held: usage.bytes,
                limit,
            });
        }
        // Only a target's first hint creates its entry, because earlier hints may be in any vnode.
        if usage.count == 0 {
            self.vnodes.insert(target, BTreeSet::new());
        }
        if let Some(vnodes) = self.vnodes.get_mut(&target) {
            vnodes.insert(key_ref.vnode);
        }
        let count = usage.count + u64::from(before == 0);
        let usage = HintUsage { count, bytes };
        self.usage.insert(target, usage);
        let hint = Hint {
            row: row.clone(),
            record: encoded,
        };
        hints::put(target, hint, usage, &mut batch.batch);
        batch.rows.push(row);
        Ok(true)
    }

    /// Adds the deletion of a hint to `batch`, and updates its target's usage.
    pub(super) fn delete(&mut self, row: &Bytes, record_bytes: usize, batch: &mut Batch) {
        hints::delete(row.clone(), batch);
        let Some(HintKey { target, .. }) = HintKey::parse(row) else {
            return;
        };
        let usage = self.usage.entry(target).or_default();
        let size = (row.len() + record_bytes) as u64;
        usage.count = usage.count.checked_sub(1).expect("every hint is counted");
        usage.bytes = usage
            .bytes
            .checked_sub(size)
            .expect("every hint is counted");
        hints::put_usage(target, *usage, batch);
        if usage.count == 0 {
            self.usage.remove(&target);
            self.vnodes.remove(&target);
        }
    }
}

#[cfg(test)]
mod tests;
