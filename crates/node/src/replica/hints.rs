//! The hint store for hinted handoff: writes that this node keeps for unreachable primary replicas.
//!
//! Each hint is a row. The key of the row names the target node, the vnode, the bucket and the key.
//! Its value is the record to hand over. Two hints for one key are merged like any two records. The
//! number of hints and their size are stored for each target, in a row that is rewritten in the
//! same batch. So a restart need not scan all hints.
//!
//! *Invariant:* an acknowledged hint is deleted only when its target has it on disk, or when its
//! incarnation (generation) of the bucket is discarded. If the target is no longer a replica of the
//! key, another replica takes its place.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Merge, Read, Refusal, ReplicaReply, VnodeId};
use quorate_ring::{NodeId, Partition, ReplicaSetId};
use quorate_storage::{Batch, DurabilityLevel, Family, StorageError, Wanted};

use crate::keys;
use crate::replica::dots::VnodeDots;
use crate::replica::dots::generator::Role;
use crate::replica::durability::{Due, level_of};
use crate::replica::recovery::corruption;
use crate::replica::rows::prefetch;
use crate::replica::vnode::LoadedDots;
use crate::replica::write::extensions::Unwritten;
use crate::replica::write::merge::decode_changes;
use crate::replica::{Replica, VnodeWrite, Written, decode, unreadable};
use crate::small_map::SmallMap;

/// The hints for all targets together may take this many times the limit for one target.
const FULL_TARGETS_MAX: u64 = 4;

/// The number and size of the hints for one target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    /// The number of hints, one for each key.
    pub(crate) count: u64,
    /// Their size in bytes, keys and records together.
    pub(crate) bytes: u64,
}

/// One hint as it is stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Hint {
    /// The key of its row.
    pub(crate) row: Bytes,
    /// The record to be handed over, encoded.
    pub(crate) record: Bytes,
}

/// The parts of the key of a hint's row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HintKey {
    pub(crate) target: NodeId,
    pub(crate) vnode: VnodeId,
    pub(crate) bucket: BucketId,
    pub(crate) key: Bytes,
}

impl HintKey {
    /// Parses the key of a row. Returns `None` if it is not the key of a hint.
    pub(crate) fn parse(row: &[u8]) -> Option<Self> {
        let (target, rest) = row.split_first_chunk::<8>()?;
        let (partition, rest) = rest.split_first_chunk::<2>()?;
        let (set, rest) = rest.split_first_chunk::<8>()?;
        let (bucket, key) = rest.split_first_chunk::<16>()?;
        Some(HintKey {
            target: NodeId(u64::from_be_bytes(*target)),
            vnode: VnodeId {
                partition: Partition(u16::from_be_bytes(*partition)),
                set: ReplicaSetId(u64::from_be_bytes(*set)),
            },
            bucket: BucketId(*bucket),
            key: Bytes::copy_from_slice(key),
        })
    }
}

/// What [`Replica::hints_for`] reads.
pub(crate) fn wanted_hints(
    target: NodeId,
    from: Option<&[u8]>,
    count: usize,
    bytes: usize,
) -> Wanted {
    let prefix = keys::hints_of(target);
    let bounds = (from.unwrap_or(&prefix).to_vec(), keys::end_of(&prefix));
    let mut size = 0;
    prefetch::range(Family::Hints, bounds, count, move |row, record, _| {
        size += row.len() + record.len();
        if size < bytes { 1 } else { count }
    })
}

impl<W> Replica<W> {
    /// Loads the number and size of the hints for each target.
    pub(crate) fn load_hints(&mut self) -> Result<(), StorageError> {
        let (mut held, mut corrupt) = (SmallMap::new(), None);
        crate::cluster::buckets::rows(&*self.storage, keys::HINTS_HELD, |target, row| {
            let number: Result<[u8; 16], _> = row.try_into();
            match (<[u8; 8]>::try_from(target), number.map(u128::from_be_bytes)) {
                (Ok(target), Ok(number)) => {
                    let held_for = Held {
                        count: (number >> 64) as u64,
                        bytes: number as u64,
                    };
                    held.insert(NodeId(u64::from_be_bytes(target)), held_for);
                }
                _ => corrupt = Some([keys::HINTS_HELD, target].concat()),
            }
        })?;
        self.hints = held;
        match corrupt {
            None => Ok(()),
            Some(key) => Err(StorageError::Corrupt {
                family: Family::Meta,
                key: key.into(),
                reason: "not a count of hints".to_owned(),
            }),
        }
    }

    /// The nodes for which hints are stored, including nodes that are no longer replicas of
    /// anything.
    pub(crate) fn hint_targets(&self) -> Vec<NodeId> {
        self.hints.keys().copied().collect()
    }

    /// The number and size of the hints for each target.
    pub(crate) fn held(&self) -> &SmallMap<NodeId, Held> {
        &self.hints
    }

    /// Stores the changes of a merge as hints for `target`. Pass the result to
    /// [`Replica::wait_for`] before acknowledging the hints.
    ///
    /// # Errors
    /// A refusal, if there is no room for the hints or the disk has failed. Then nothing is stored.
    pub(crate) fn store_hint(
        &mut self,
        target: NodeId,
        merge: &Merge,
        limit: u64,
    ) -> Result<Due, Refusal> {
        let incoming = decode_changes(merge)?;
        let keys = merge.changes.iter().map(|c| (c.bucket, &c.key));
        let (mut batch, mut rows) = (Batch::new(), Vec::new());
        let at = (target, merge.vnode);
        self.merge_into_hints(at, keys.zip(&incoming), limit, &mut batch, &mut rows)?;
        Ok(self.commit_hints(batch, rows, merge.durable))
    }

    /// Applies a client's write that no primary can coordinate. This node is a fallback, but
    /// creates the dots with a vnode of its own (rule R9). It stores the change as a hint for each
    /// of `targets`. Without targets, it stores nothing and returns no [`Due`].
    ///
    /// `all` are the targets of all hints on this node. The write sees the values of the key in
    /// these hints. A put without a context replaces them.
    ///
    /// # Errors
    /// As for [`Replica::store_hint`], if none of the hints can be stored.
    pub(crate) fn write_as_fallback(
        &mut self,
        write: &VnodeWrite,
        targets: &[NodeId],
        all: &[NodeId],
        limit: u64,
    ) -> Result<(Option<Due>, Vec<Written>), Unwritten> {
        self.check_backlog()?;
        let records =
            write.load(|key| self.hinted_record(write.vnode, key.bucket, &key.key, all))?;
        if self.dots(write.vnode).is_none() {
            let dots = VnodeDots::load(&*self.storage, write.vnode).map_err(|e| unreadable(&e))?;
            self.vnode_state(write.vnode).dots = LoadedDots::Loaded(Box::new(dots));
        }
        let made = self.changes(write, &records, Role::Fallback)?;
        let (mut batch, mut rows) = (Batch::new(), Vec::new());
        let (mut kept, mut refused) = (0, None);
        for target in targets {
            let at = (*target, write.vnode);
            let keys = write.keys.iter().map(|key| (key.bucket, &key.key));
            let changes = keys.zip(made.iter().map(|change| &change.record));
            match self.merge_into_hints(at, changes, limit, &mut batch, &mut rows) {
                Ok(()) => kept += 1,
                Err(refusal) => refused = Some(refusal),
            }
        }
        if let Some(refusal) = refused.filter(|_| kept == 0) {
            return Err(refusal.into());
        }
        if kept == 0
            && let Some(dots) = self.dots_mut(write.vnode)
        {
            // All primaries have come back in the meantime. So the write is stored only there, and
            // the hints here do not contain it.
            dots.hints_outdated();
        }
        let due = (kept > 0).then(|| self.commit_hints(batch, rows, write.durable));
        let made = write.keys.iter().zip(made).zip(records);
        let written = made.map(|((key, change), mut record)| {
            record.merge(&change.record);
            Written::new(key, change, record)
        });
        Ok((due, written.collect()))
    }

    /// Replies to a read of a key's hints for any of `targets`. The reply waits for the disk as in
    /// [`Replica::reply_to_read`].
    pub(crate) fn reply_to_hint_read(
        &mut self,
        read: &Read,
        targets: &[NodeId],
        waiter: W,
    ) -> Option<(W, ReplicaReply)> {
        let reply = match self.hinted_record(read.vnode, read.bucket, &read.key, targets) {
            Ok(record) if record.is_empty() => ReplicaReply::Record(Bytes::new()),
            Ok(record) => ReplicaReply::Record(record.encode()),
            Err(refusal) => ReplicaReply::Refused(refusal),
        };
        let row = |target: &NodeId| keys::hint(*target, read.vnode, read.bucket, &read.key);
        let unwritten = targets
            .iter()
            .filter_map(|target| self.commits.unwritten(&row(target)));
        let seq = unwritten
            .max()
            .max(self.commits.generation_due(read.bucket));
        self.commits.reply_when_written(seq, reply, waiter)
    }

    /// The hints of a key for any of `targets`, merged into one record.
    pub(crate) fn hinted_record(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        targets: &[NodeId],
    ) -> Result<Record, Refusal> {
        let mut all = Record::new();
        for target in targets {
            let row = keys::hint(*target, vnode, bucket, key);
            let stored = self.storage.get(Family::Hints, &row);
            if let Some(stored) = stored.map_err(|e| unreadable(&e))? {
                all.merge(&decode(&stored)?);
            }
        }
        Ok(all)
    }

    /// The next hints for `target`, beginning at the row `from`. Returns at most `count` hints, and
    /// stops after the hint that exceeds `bytes` bytes. Also returns where to continue, if there
    /// are more.
    ///
    /// A corrupt hint is skipped and kept, because its data may become readable again. If a whole
    /// block of the disk is corrupt, this also skips the later hints of the same partition.
    pub(crate) fn hints_for(
        &self,
        target: NodeId,
        from: Option<&[u8]>,
        count: usize,
        bytes: usize,
    ) -> Result<(Vec<Hint>, Option<Vec<u8>>), StorageError> {
        let prefix = keys::hints_of(target);
        let to = keys::end_of(&prefix);
        let (mut found, mut size) = (Vec::new(), 0);
        let from = from.unwrap_or(&prefix);
        let mut next = None;
        let mut visitor = |row: &[u8], record: &[u8]| {
            size += row.len() + record.len();
            found.push(Hint {
                row: Bytes::copy_from_slice(row),
                record: Bytes::copy_from_slice(record),
            });
            if found.len() < count && size < bytes {
                return ControlFlow::Continue(());
            }
            next = Some([row, &[0]].concat());
            ControlFlow::Break(())
        };
        let visited = self
            .storage
            .visit(Family::Hints, from, to.as_deref(), &mut visitor);
        match corruption::skip_corrupt(visited, from) {
            Ok(None) => {}
            Ok(Some((_, after))) => next = Some(after),
            Err(error) if error.is_transient() => return Err(error),
            Err(_) => next = keys::next_partition_of_hints(from),
        }
        Ok((found, next))
    }

    /// Deletes a hint. `only` is the record that was handed over: if the hint has changed since, it
    /// stays. Returns whether the hint was deleted.
    ///
    /// # Errors
    /// A refusal, if the disk has failed or cannot be read. The hint stays.
    pub(crate) fn drop_hint(&mut self, row: &Bytes, only: Option<&Bytes>) -> Result<bool, Refusal> {
        self.check_disk()?;
        let stored = self.storage.get(Family::Hints, row);
        let Some(stored) = stored.map_err(|e| unreadable(&e))? else {
            return Ok(false);
        };
        if only.is_some_and(|only| *only != stored) {
            return Ok(false);
        }
        let mut batch = Batch::new();
        self.put_hint_deletion(row, stored.len(), &mut batch);
        self.commit_unchecked(batch, DurabilityLevel::Written);
        Ok(true)
    }

    /// Adds the deletion of a hint to `batch`. `record` is the size of the hint's record in bytes.
    pub(crate) fn put_hint_deletion(&mut self, row: &Bytes, record: usize, batch: &mut Batch) {
        batch.delete(Family::Hints, row.clone());
        let Some(HintKey { target, vnode, .. }) = HintKey::parse(row) else {
            return;
        };
        if let Some(dots) = self.dots_mut(vnode) {
            dots.hints_outdated();
        }
        let held = self.hints.entry(target).or_default();
        let size = (row.len() + record) as u64;
        held.count = held.count.checked_sub(1).expect("every hint is counted");
        held.bytes = held.bytes.checked_sub(size).expect("every hint is counted");
        self.put_held(target, batch);
    }

    /// Merges changes into the hints for a target. Adds the rows that have changed to `rows`.
    ///
    /// # Errors
    /// A refusal. Then none of the changes is in `batch`.
    fn merge_into_hints<'a>(
        &mut self,
        (target, vnode): (NodeId, VnodeId),
        changes: impl Iterator<Item = ((BucketId, &'a Bytes), &'a Record)>,
        limit: u64,
        batch: &mut Batch,
        rows: &mut Vec<Bytes>,
    ) -> Result<(), Refusal> {
        let held = self.hints.get(&target).copied();
        let (mut merged, mut changed) = (Batch::new(), Vec::new());
        for ((bucket, key), incoming) in changes {
            let row = Bytes::from(keys::hint(target, vnode, bucket, key));
            match self.merge_into_hint(target, row, incoming, limit, &mut merged) {
                Ok(None) => {}
                Ok(Some(row)) => {
                    changed.push(row);
                    self.notifications.note(bucket, key);
                }
                Err(refusal) => {
                    match held {
                        Some(held) => self.hints.insert(target, held),
                        None => self.hints.remove(&target),
                    };
                    return Err(refusal);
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
    ) -> Result<Option<Bytes>, Refusal> {
        self.check_disk()?;
        let stored = self.storage.get(Family::Hints, &row);
        let stored = stored.map_err(|e| unreadable(&e))?;
        let mut record = decode(&stored.clone().unwrap_or_default())?;
        if record.merge(incoming).is_none() {
            return Ok(None);
        }
        self.check_room()?;
        let encoded = record.encode();
        let before = stored.map_or(0, |stored| row.len() + stored.len()) as u64;
        let after = (row.len() + encoded.len()) as u64;
        let held = self.hints.get(&target).copied().unwrap_or_default();
        let bytes = held.bytes - before + after;
        let of_others = self.hints.values().map(|held| held.bytes).sum::<u64>() - held.bytes;
        let limit = limit.min(
            limit
                .saturating_mul(FULL_TARGETS_MAX)
                .saturating_sub(of_others),
        );
        if bytes > limit && after > before {
            return Err(Refusal::HintsFull {
                held: held.bytes,
                limit,
            });
        }
        let count = held.count + u64::from(before == 0);
        self.hints.insert(target, Held { count, bytes });
        batch.put(Family::Hints, row.clone(), encoded);
        self.put_held(target, batch);
        Ok(Some(row))
    }

    fn put_held(&mut self, target: NodeId, batch: &mut Batch) {
        let at = keys::hints_held(target);
        match self.hints.get(&target) {
            Some(held) if held.count > 0 => {
                let number = (u128::from(held.count) << 64) | u128::from(held.bytes);
                batch.put(Family::Meta, at, number.to_be_bytes().to_vec());
            }
            _ => {
                self.hints.remove(&target);
                batch.delete(Family::Meta, at);
            }
        }
    }

    fn commit_hints(&mut self, batch: Batch, rows: Vec<Bytes>, durable: bool) -> Due {
        let level = level_of(durable);
        // Even if nothing changed, sync if that is required, because a hint that was already here
        // may not be on disk yet.
        if !batch.is_empty() || (durable && !self.is_all_synced()) {
            self.commit_numbered(batch, level);
            for row in rows {
                self.note_unwritten(row);
            }
        }
        self.last_due(level)
    }
}
