//! Marks keys whose record is corrupt or lost on this replica, and repairs them (rule R18).

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, ScanRequest, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};

use crate::replica::Replica;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::rows::{KeyRef, OwnedKey, records};
use crate::replica::txn::RecordTxn;

impl<W> Replica<W> {
    /// See [`is_corrupt`](crate::replica::damage::Damage::is_corrupt).
    pub(crate) fn is_corrupt(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<bool, Rejection> {
        self.damage
            .is_corrupt(self.disk.storage(), KeyRef::new(vnode, bucket, key))
    }

    /// See [`check_range`](crate::replica::damage::Damage::check_range).
    pub(crate) fn check_range(&self, vnode: VnodeId, scan: &ScanRequest) -> Result<(), Rejection> {
        self.damage.check_range(self.disk.storage(), vnode, scan)
    }

    /// See [`next_corrupt_keys`](crate::replica::damage::Damage::next_corrupt_keys).
    pub(crate) fn next_corrupt_keys(
        &mut self,
        last: Option<&OwnedKey>,
        count: usize,
    ) -> Vec<OwnedKey> {
        self.damage
            .next_corrupt_keys(self.disk.storage(), last, count)
    }

    /// Marks a key as corrupt. Returns whether it was newly marked.
    pub(crate) fn mark_corrupt(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        kind: CorruptionKind,
    ) -> bool {
        self.records
            .cache_mut()
            .take(&KeyRef::new(vnode, bucket, key).row());
        if self.disk.disk_failure().is_some() || self.is_corrupt(vnode, bucket, key) == Ok(true) {
            return false;
        }
        if let Some(dots) = self.vnodes.dots_mut(vnode) {
            dots.on_record_lost();
        }
        let mut batch = Batch::new();
        let at = (vnode, bucket, key.clone());
        self.damage.mark(Corruption { at, kind }, &mut batch);
        self.disk.commit_numbered(batch, DurabilityLevel::Written);
        true
    }

    /// Repairs a corrupt record by merging the other replicas' data with whatever is readable here.
    ///
    /// The local record must not be overwritten, because it may contain an acknowledged write that
    /// the other replicas lack. A key with a lost record accepts writes before the repair, even
    /// after the other replicas have sent their records. A key with a corrupt record accepts only
    /// overwrites that read just its header.
    ///
    /// A stale local record may contain a value that the others have removed. The next exchange
    /// detects that, and starts a missing-value check (rule R3).
    ///
    /// # Errors
    /// Fails if the disk is full or temporarily unreadable. Nothing changes, and the key remains
    /// marked as corrupt.
    pub(crate) fn repair_record(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        theirs: &Record,
    ) -> Result<(), Rejection> {
        self.disk.reserve_repair_space(bucket, key, theirs)?;
        self.vnode(vnode)?;
        let key_ref = KeyRef::new(vnode, bucket, key);
        let known = match records::get(self.storage(), key_ref) {
            Err(Rejection::Corrupt(_)) => records::salvage(self.storage(), key_ref)?,
            stored => stored?,
        };
        let mut record = known.clone();
        let removed =
            self.vnodes
                .dots_with_residual_tombstones(self.disk.storage(), key_ref, theirs)?;
        record.merge(&Record::from_parts(Vec::new(), removed));
        record.merge(theirs);
        let mut txn = RecordTxn::new(vnode);
        txn.replace_damaged(&mut self.txn_context(), key_ref, &known, &record)?;
        let live = record.live().iter().map(|s| s.range.dot);
        let restored = live.filter(|dot| known.find(*dot).is_none());
        self.vnode(vnode)?.add_to_clock(restored);
        self.damage
            .unmark(self.disk.storage(), key_ref, txn.batch());
        self.damage.check_removal_watch(key_ref, theirs);
        txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        Ok(())
    }

    /// Deletes the mark and the index rows of a corrupt key whose bucket was dropped. The bucket
    /// purge misses them if the record is lost. On error, the key remains marked on disk.
    pub(crate) fn forget_corrupt_key(&mut self, owned_key: &OwnedKey) {
        let (vnode, bucket, key) = owned_key;
        let key_ref = KeyRef::new(*vnode, *bucket, key);
        let mut txn = RecordTxn::new(*vnode);
        let empty = Record::new();
        let removed = txn.replace_damaged(&mut self.txn_context(), key_ref, &empty, &empty);
        if removed.is_ok() {
            self.damage
                .unmark(self.disk.storage(), key_ref, txn.batch());
            txn.commit(&mut self.txn_context(), DurabilityLevel::Written);
        }
    }
}
