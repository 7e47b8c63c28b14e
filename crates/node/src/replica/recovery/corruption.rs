//! The quarantine for keys whose record is corrupt or lost on this replica. Until such a key is
//! repaired, this replica neither serves reads of it nor votes on its values (rule R18).
//!
//! A damaged file may contain millions of keys, so the marks are kept only on disk. While any
//! exist, every read also looks up its key's mark.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, ScanRequest, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};

use crate::replica::Replica;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::rows::{KeyRef, OwnedKey, corrupt_marks, records, unreadable};

impl<W> Replica<W> {
    /// Returns an upper bound for the number of keys that are marked as corrupt or lost.
    pub(crate) fn corrupt_key_count(&self) -> u64 {
        self.corrupt_keys
    }

    /// Takes the oldest corruption that is not reported yet.
    pub(crate) fn next_corruption(&mut self) -> Option<Corruption> {
        self.corruption_found.pop_front()
    }

    /// Whether a key's record is corrupt or lost.
    ///
    /// # Errors
    /// Fails if the disk cannot be read.
    pub(crate) fn is_corrupt(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<bool, Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(false);
        }
        let key_ref = KeyRef::new(vnode, bucket, key);
        corrupt_marks::contains(self.storage(), key_ref).map_err(|e| unreadable(&e))
    }

    /// Rejects a scan if the record of a key in its range is corrupt or lost.
    pub(crate) fn check_range(&self, vnode: VnodeId, scan: &ScanRequest) -> Result<(), Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(());
        }
        if corrupt_marks::any_in_scan_range(self.storage(), vnode, scan)
            .map_err(|e| unreadable(&e))?
        {
            return Err(Rejection::Corrupt("repair in progress".to_owned()));
        }
        Ok(())
    }

    /// Returns up to `count` corrupt keys after `last`, wrapping around at the end. The result is
    /// empty if the disk cannot be read.
    pub(crate) fn next_corrupt_keys(
        &mut self,
        last: Option<&OwnedKey>,
        count: usize,
    ) -> Vec<OwnedKey> {
        let last = last.map(|(vnode, bucket, key)| KeyRef::new(*vnode, *bucket, key));
        let Ok(rows) = corrupt_marks::next(self.storage(), last, count) else {
            return Vec::new();
        };
        if rows.len() < count {
            // The scan found all marks, so correct the count, which is too high if marks were
            // deleted with their vnode.
            self.corrupt_keys = rows.len() as u64;
        }
        rows.into_iter().flatten().collect()
    }

    /// Marks a key as corrupt. Returns whether it was newly marked.
    pub(crate) fn mark_corrupt(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        kind: CorruptionKind,
    ) -> bool {
        self.record_cache
            .take(&KeyRef::new(vnode, bucket, key).row());
        if self.disk.disk_failure().is_some() || self.is_corrupt(vnode, bucket, key) == Ok(true) {
            return false;
        }
        self.corrupt_keys += 1;
        self.corruption_found.push_back(Corruption {
            at: (vnode, bucket, key.clone()),
            kind,
        });
        if let Some(dots) = self.vnodes.dots_mut(vnode) {
            dots.on_record_lost();
        }
        let mut batch = Batch::new();
        corrupt_marks::put(KeyRef::new(vnode, bucket, key), &mut batch);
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
        let mut batch = Batch::new();
        self.rewrite_record(vnode, bucket, key, &known, &record, &mut batch)?;
        let live = record.live().iter().map(|s| s.range.dot);
        let restored = live.filter(|dot| known.find(*dot).is_none());
        self.vnode(vnode)?.add_to_clock(restored);
        self.vnodes.put_dots(vnode, &mut batch);
        self.unmark_corrupt(vnode, bucket, key, &mut batch);
        let row = Bytes::from(key_ref.row());
        self.check_removal_watch(&row, theirs);
        self.disk.commit_numbered(batch, DurabilityLevel::Written);
        self.disk.mark_row_unwritten(row);
        Ok(())
    }

    /// Deletes the mark and the index rows of a corrupt key whose bucket was dropped. The bucket
    /// purge misses them if the record is lost. On error, the key remains marked on disk.
    pub(crate) fn forget_corrupt_key(&mut self, owned_key: &OwnedKey) {
        let (vnode, bucket, key) = owned_key;
        let mut batch = Batch::new();
        let empty = Record::new();
        let removed = self.rewrite_record(*vnode, *bucket, key, &empty, &empty, &mut batch);
        if removed.is_ok() {
            self.unmark_corrupt(*vnode, *bucket, key, &mut batch);
            let _ = self.disk.commit(batch);
        }
    }

    /// Deletes a key's corruption mark, because its record was repaired or its bucket was dropped.
    fn unmark_corrupt(&mut self, vnode: VnodeId, bucket: BucketId, key: &Bytes, batch: &mut Batch) {
        if self.is_corrupt(vnode, bucket, key) == Ok(true) {
            self.corrupt_keys -= 1;
        }
        corrupt_marks::delete(KeyRef::new(vnode, bucket, key), batch);
    }
}
