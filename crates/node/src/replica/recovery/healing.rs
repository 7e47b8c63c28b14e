//! The replica's side of anti-entropy and repair. It returns and merges records, and votes on
//! whether missing values were deleted.
//!
//! *Invariant (R3):* a value that was seen but is now absent can reappear only through
//! [`Replica::restore_lost_values`], or through [`Replica::repair_record`] if its key was marked as
//! corrupt.

use bytes::Bytes;
use quorate_causal::{Actor, Dot, DotSet, DotView as _, Record, Sibling, Union};
use quorate_protocol::{
    BucketId, DotStatus, DotStatusRequest, DotStatuses, KeyRecord, ReadRequest, Rejection,
    ReplicaReply, VnodeId,
};
use quorate_storage::{Batch, DurabilityLevel};

use crate::permissions::Permission;
use crate::replica::Replica;
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, encoded, unreadable};
use crate::replica::session::live_dots;
use crate::replica::txn::RecordTxn;
use crate::replica::write::merge::MergeSource;

impl<W> Replica<W> {
    /// Like `Vnodes::check`, but also rejects a key whose record is corrupt.
    pub(crate) fn check_key(
        &mut self,
        permission: Permission,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<(), Rejection> {
        self.vnodes.check(permission, vnode)?;
        if self.is_corrupt(vnode, bucket, key)? {
            Err(Rejection::Corrupt("repair in progress".to_owned()))
        } else {
            Ok(())
        }
    }

    /// Whether the absence of a value from this vnode can be taken as evidence of its deletion.
    /// Loads the vnode's clock first, because it may be corrupt.
    pub(crate) fn is_intact(&mut self, vnode: VnodeId) -> Result<bool, Rejection> {
        self.vnode(vnode)?;
        Ok(self.vnodes.may(Permission::ConfirmDeletes, vnode))
    }

    /// Merges another replica's record. Returns the record after the merge, and whether it changed.
    /// Also corrects the key's Merkle leaf.
    pub(crate) fn reconcile(
        &mut self,
        vnode: VnodeId,
        theirs: &KeyRecord,
        source: MergeSource,
    ) -> Result<(Record, bool), Rejection> {
        let record = self.load_record(vnode, theirs.bucket, &theirs.key)?;
        let incoming = if theirs.record.is_empty() {
            Record::new()
        } else {
            Record::decode(&theirs.record).map_err(|e| {
                Rejection::Malformed(format!("cannot decode a received record: {e}"))
            })?
        };
        let before = record.clone();
        let record =
            self.merge_and_commit(vnode, theirs.bucket, &theirs.key, record, &incoming, source)?;
        self.correct_leaf(vnode, theirs.bucket, &theirs.key, &record)?;
        let changed = record != before;
        Ok((record, changed))
    }

    /// Corrects the key's Merkle leaf if it does not match the record. Returns whether it was
    /// wrong.
    pub(crate) fn correct_leaf(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        record: &Record,
    ) -> Result<bool, Rejection> {
        let key_ref = KeyRef::new(vnode, bucket, key);
        let stored = self.vnodes.leaf_digest(self.disk.storage(), key_ref)?;
        let expected = RecordIndexInfo::from_record(record).digest();
        if stored == expected {
            return Ok(false);
        }
        let mut batch = Batch::new();
        self.vnodes.put_leaf(key_ref, stored, expected, &mut batch);
        self.disk.commit_numbered(batch, DurabilityLevel::Written);
        Ok(true)
    }

    /// Returns this replica's status for each requested dot, as its vote in a missing-value check
    /// (rule R3).
    pub(crate) fn dot_statuses(
        &mut self,
        request: &DotStatusRequest,
    ) -> Result<DotStatuses, Rejection> {
        self.vnodes
            .check(Permission::VoteOnMissingValues, request.vnode)?;
        let intact = self.is_intact(request.vnode)?;
        let is_corrupt = self.is_corrupt(request.vnode, request.bucket, &request.key)?;
        if is_corrupt {
            return Ok(DotStatuses {
                statuses: vec![DotStatus::Corrupt; request.dots.len()],
                record: Bytes::new(),
            });
        }
        let record = self.load_record(request.vnode, request.bucket, &request.key)?;
        let residual = self
            .key_residual_tombstones(request.vnode, request.bucket, &request.key)
            .map_err(|e| unreadable(&e))?;
        let vnode_dots = self.vnode(request.vnode)?;
        let clock = vnode_dots.clock();
        let seen = vnode_dots.seen();
        let mut statuses = Vec::with_capacity(request.dots.len());
        for &(actor, counter) in &request.dots {
            let dot = Dot {
                actor: Actor(actor),
                counter,
            };
            let status = if record.find(dot).is_some() {
                if intact {
                    DotStatus::Live
                } else {
                    DotStatus::LiveUnsure
                }
            } else if record.tombstones().contains(dot) || residual.contains(dot) {
                DotStatus::Removed
            } else if intact && clock.contains(dot) {
                DotStatus::Missing
            } else if intact && seen.contains(dot) {
                DotStatus::BootstrappedWithout
            } else if intact {
                DotStatus::Unseen
            } else {
                DotStatus::Unknown
            };
            statuses.push(status);
        }
        Ok(DotStatuses {
            statuses,
            record: encoded(&record),
        })
    }

    /// Returns the subset of `dots` that this vnode has seen, or has confirmed as removed.
    fn filter_seen_or_removed(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        dots: &DotSet,
    ) -> Result<DotSet, Rejection> {
        let residual = self.key_residual_tombstones(vnode, bucket, key);
        let mut known = dots.intersection(&residual.map_err(|e| unreadable(&e))?);
        known.join(
            &self
                .vnodes
                .load_unchecked(self.disk.storage(), vnode)?
                .seen()
                .intersect_with(dots),
        );
        Ok(known)
    }

    /// Builds the reply to a read request that carries `known_dots`. If the record in `bytes` has
    /// neither a value nor a tombstone for some of these dots, the reply is
    /// [`ReplicaReply::Incomplete`], which lists the missing dots that this replica has seen or has
    /// confirmed as removed.
    pub(crate) fn reply_with_removed(&mut self, read: &ReadRequest, bytes: Bytes) -> ReplicaReply {
        let Ok(mut missing) = DotSet::decode(&read.known_dots) else {
            let reason = "cannot decode the dot set in a read request".to_owned();
            return ReplicaReply::Rejected(Rejection::Malformed(reason));
        };
        let record = if bytes.is_empty() {
            Record::new()
        } else {
            Record::decode(&bytes).expect("the record was just decoded")
        };
        missing.subtract(record.tombstones());
        missing.subtract(&live_dots(&record));
        if missing.is_empty() {
            return if read.digest_only {
                ReplicaReply::Digest(record.digest().0)
            } else {
                ReplicaReply::Record(bytes)
            };
        }
        match self.filter_seen_or_removed(read.vnode, read.bucket, &read.key, &missing) {
            Ok(removed) => ReplicaReply::Incomplete {
                record: bytes,
                removed: removed.encode(),
            },
            Err(rejection) => ReplicaReply::Rejected(rejection),
        }
    }

    /// Whether merging these tombstones would change read results, by removing a live value or by
    /// rejecting one that has yet to arrive.
    ///
    /// Such tombstones must not be merged without the values that replaced the removed ones. For
    /// example, a put that reached only one replica may have removed a value that only a second
    /// replica has. If a third replica merged only the tombstone, a read could hide the old value
    /// and have no new one to return.
    pub(crate) fn would_change_read_results(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
        record: &Record,
        removed: &DotSet,
    ) -> Result<bool, Rejection> {
        if record.live().iter().any(|s| removed.contains(s.range.dot)) {
            return Ok(true);
        }
        let unknown = Union(self.vnode(vnode)?.seen(), record.tombstones()).uncovered(removed);
        if unknown.is_empty() {
            return Ok(false);
        }
        let residual = self.key_residual_tombstones(vnode, bucket, key);
        let key_tombstones = Union(record.tombstones(), residual.map_err(|e| unreadable(&e))?);
        Ok(!Union(self.vnode(vnode)?.seen(), key_tombstones)
            .uncovered(&unknown)
            .is_empty())
    }

    /// Adds dots to the clock after a missing-value check found their values to be deleted. A
    /// delayed duplicate that arrives after the tombstone is purged then need not wait for another
    /// check. Merging the tombstone is not enough, because that adds only the last counter of each
    /// interval.
    pub(crate) fn add_removed_to_clock(&mut self, vnode: VnodeId, removed: &[Dot]) {
        self.damage.remember_deleted(removed);
        if let Some(dots) = self.vnodes.dots_mut(vnode) {
            dots.add_to_clock(removed.iter().copied());
        }
        RecordTxn::new(vnode).commit(&mut self.txn_context(), DurabilityLevel::Written);
    }

    /// Restores values that this replica has lost. `alive` contains the dots that a missing-value
    /// check has found to be alive. `theirs` is the merged record of the replicas that have these
    /// values. Returns whether anything was restored.
    ///
    /// The rest of `theirs` is merged too. Its tombstones are needed because the values that they
    /// remove may still be live here or elsewhere. Its other values are needed because they may be
    /// the replacements of those removed values. If one of these other values needs its own
    /// missing-value check, nothing is restored until that check has run.
    pub(crate) fn restore_lost_values(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        theirs: &Record,
        alive: &DotSet,
    ) -> Result<bool, Rejection> {
        self.disk.reserve_repair_space(bucket, key, theirs)?;
        let mut record = self.load_record(vnode, bucket, key)?;
        let before = RecordIndexInfo::from_record(&record);
        let residual = self
            .key_residual_tombstones(vnode, bucket, key)
            .map_err(|e| unreadable(&e))?;
        let seen = Union(self.vnode(vnode)?.seen(), residual);
        let is_missing = |dot: Dot| {
            seen.contains(dot) && !record.tombstones().contains(dot) && record.find(dot).is_none()
        };
        let (values, others): (Vec<&Sibling>, Vec<&Sibling>) = theirs
            .live()
            .iter()
            .partition(|s| alive.contains(s.range.dot));
        // Restore nothing if another value needs its own check and may have replaced a removed
        // value. The next exchange queues all these values for a single check. Queuing them here
        // could cause a busy loop if that check needs an unreachable replica.
        let has_tombstones = !theirs.tombstones().is_empty();
        // Also restore nothing if a chunk of operation ids is missing, because a counter total must
        // not be stored without its ids.
        let mut missing = others.iter().filter(|s| is_missing(s.range.dot));
        if missing.any(|s| has_tombstones || quorate_crdt::operation_ids(&s.payload) > 0) {
            return Ok(false);
        }
        let others: Vec<Sibling> = others
            .into_iter()
            .filter(|s| !is_missing(s.range.dot))
            .cloned()
            .collect();
        let mut dots: Vec<Dot> = others.iter().map(|s| s.range.dot).collect();
        // Merge all tombstones. This replica may have lost them too, and a replica that did not
        // reply may still return the removed values.
        record.merge(&Record::from_parts(others, theirs.tombstones().clone()));
        let restored: Vec<Dot> = values
            .into_iter()
            .filter(|s| record.restore(s))
            .map(|s| s.range.dot)
            .collect();
        if restored.is_empty() {
            return Ok(false);
        }
        dots.extend(restored);
        dots.retain(|dot| record.find(*dot).is_some());
        let key_ref = KeyRef::new(vnode, bucket, key);
        let mut txn = RecordTxn::new(vnode);
        txn.put(&mut self.txn_context(), key_ref, &before, &record);
        self.vnode(vnode)?.add_to_clock(dots.into_iter());
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        Ok(true)
    }

    /// See [`adopt`](crate::replica::vnodes::Vnodes::adopt).
    pub(crate) fn adopt(&mut self, vnode: VnodeId, theirs: &DotSet) -> Result<(), Rejection> {
        self.vnodes.adopt(&mut self.disk, vnode, theirs)
    }

    /// See [`mark_incomplete`](crate::replica::vnodes::Vnodes::mark_incomplete).
    pub(crate) fn mark_incomplete(&mut self, vnodes: &[VnodeId]) {
        self.vnodes.mark_incomplete(&mut self.disk, vnodes)
    }

    /// See [`mark_complete`](crate::replica::vnodes::Vnodes::mark_complete).
    pub(crate) fn mark_complete(&mut self, vnode: VnodeId) -> Result<(), Rejection> {
        self.vnodes.mark_complete(&mut self.disk, vnode)
    }
}
