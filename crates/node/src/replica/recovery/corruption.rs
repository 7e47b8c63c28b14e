//! The quarantine for keys whose record is corrupt or lost on this replica. Until such a key is
//! repaired, this replica replies to no reads of it, and does not vote on its values (rule R18).
//!
//! A damaged file may contain millions of keys. So the marks are only on disk. While a replica has
//! any, each read of a key also looks for its mark.

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, ScanRequest, VnodeId};
use quorate_storage::{Batch, DurabilityLevel};

use crate::replica::Replica;
use crate::replica::rows::corrupt_marks::{Corruption, CorruptionKind};
use crate::replica::rows::{KeyRef, OwnedKey, corrupt_marks, records, unreadable};

impl<W> Replica<W> {
    /// How many keys are marked as corrupt or lost. The number may be too high, but never too low.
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
    /// A rejection, if the disk cannot be read.
    pub(crate) fn is_corrupt(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<bool, Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(false);
        }
        let at = KeyRef::new(vnode, bucket, key);
        corrupt_marks::contains(self.storage(), at).map_err(|e| unreadable(&e))
    }

    /// Rejects a scan if the record of a key in its range is corrupt or lost.
    pub(crate) fn check_range(&self, vnode: VnodeId, scan: &ScanRequest) -> Result<(), Rejection> {
        if self.corrupt_keys == 0 {
            return Ok(());
        }
        if corrupt_marks::any_in(self.storage(), vnode, scan).map_err(|e| unreadable(&e))? {
            return Err(Rejection::Corrupt("repair in progress".to_owned()));
        }
        Ok(())
    }

    /// At most `count` corrupt keys, beginning after `last`. The scan wraps around at the end.
    /// None if the disk cannot be read.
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
            // These are all. The count was too high if marks were deleted with their vnode.
            self.corrupt_keys = rows.len() as u64;
        }
        rows.into_iter().flatten().collect()
    }

    /// Records that a key is corrupt. Returns whether that is new.
    pub(crate) fn mark_corrupt(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        kind: CorruptionKind,
    ) -> bool {
        self.record_cache
            .take(&KeyRef::new(vnode, bucket, key).row());
        if self.disk_failure().is_some() || self.is_corrupt(vnode, bucket, key) == Ok(true) {
            return false;
        }
        self.corrupt_keys += 1;
        self.corruption_found.push_back(Corruption {
            at: (vnode, bucket, key.clone()),
            kind,
        });
        if let Some(dots) = self.dots_mut(vnode) {
            dots.record_lost();
        }
        let mut batch = Batch::new();
        corrupt_marks::put(KeyRef::new(vnode, bucket, key), &mut batch);
        self.commit_numbered(batch, DurabilityLevel::Written);
        true
    }

    /// Repairs a corrupt record: merges what the other replicas have with what can be read here.
    ///
    /// This must not overwrite the local record, because it may contain an acknowledged write that
    /// the other replicas lack. If the record was lost, its key accepts writes even before the
    /// repair. Such a write may arrive after the other replicas have sent their records. If the
    /// record exists but is corrupt, its key accepts only the overwrites that read just its header.
    ///
    /// If the local record is an old one, it may show a value that the others have removed. The
    /// next exchange finds that, and starts a missing-value check (rule R3).
    ///
    /// # Errors
    /// A rejection, if the disk is full or cannot be read just now. The key then stays recorded as
    /// corrupt, and nothing is changed.
    pub(crate) fn repair_record(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        theirs: &Record,
    ) -> Result<(), Rejection> {
        self.reserve_repair_space(bucket, key, theirs)?;
        self.vnode(vnode)?;
        let at = KeyRef::new(vnode, bucket, key);
        let known = match records::get(self.storage(), at) {
            Err(Rejection::Corrupt(_)) => records::salvage(self.storage(), at)?,
            stored => stored?,
        };
        let mut record = known.clone();
        let removed = self.already_removed(at, theirs)?;
        record.merge(&Record::from_parts(Vec::new(), removed));
        record.merge(theirs);
        let mut batch = Batch::new();
        self.rewrite_record(vnode, bucket, key, &known, &record, &mut batch)?;
        let live = record.live().iter().map(|s| s.range.dot);
        let returned = live.filter(|dot| known.find(*dot).is_none());
        self.vnode(vnode)?.add_to_clock(returned);
        self.put_dots(vnode, &mut batch);
        self.unmark_corrupt(vnode, bucket, key, &mut batch);
        let row = Bytes::from(at.row());
        self.note_removals(&row, theirs);
        self.commit_numbered(batch, DurabilityLevel::Written);
        self.note_unwritten(row);
        Ok(())
    }

    /// Deletes the mark and the index rows of a corrupt key whose bucket was dropped. The bucket
    /// purge misses them if the record is lost. After an error, the key stays marked on disk.
    pub(crate) fn forget_corrupt_key(&mut self, at: &OwnedKey) {
        let (vnode, bucket, key) = at;
        let (mut batch, gone) = (Batch::new(), Record::new());
        let removed = self.rewrite_record(*vnode, *bucket, key, &gone, &gone, &mut batch);
        if removed.is_ok() {
            self.unmark_corrupt(*vnode, *bucket, key, &mut batch);
            let _ = self.commit(batch);
        }
    }

    /// Deletes the note that a key is corrupt, because its record is repaired or its bucket was
    /// dropped.
    fn unmark_corrupt(&mut self, vnode: VnodeId, bucket: BucketId, key: &Bytes, batch: &mut Batch) {
        if self.is_corrupt(vnode, bucket, key) == Ok(true) {
            self.corrupt_keys -= 1;
        }
        corrupt_marks::delete(KeyRef::new(vnode, bucket, key), batch);
    }
}
