//! The quarantine for keys whose record is corrupt or lost on this replica. Until such a key is
//! repaired, this replica replies to no reads of it, and does not vote on its values (rule R18).
//!
//! A damaged file may contain millions of keys. So the marks are only on disk. While a replica has
//! any, each read of a key also looks for its mark.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Refusal, Scan, VnodeId};
use quorate_ring::{Partition, ReplicaSetId};
use quorate_storage::{Batch, DurabilityLevel, Family, Storage, StorageError};

use crate::keys;
use crate::keys::KeyAt;
use crate::replica::{Replica, unreadable};

/// Counts the keys that are marked as corrupt.
pub(crate) fn count(storage: &dyn Storage) -> Result<u64, StorageError> {
    let (end, mut count) = (keys::end_of(keys::CORRUPT), 0);
    storage.visit(Family::Meta, keys::CORRUPT, end.as_deref(), &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// Parses a row that names a vnode, a bucket and a key.
pub(crate) fn parse_key_at(row: &[u8]) -> Option<KeyAt> {
    let (partition, rest) = row.split_first_chunk()?;
    let (set, _) = rest.split_first_chunk()?;
    let vnode = VnodeId {
        partition: Partition(u16::from_be_bytes(*partition)),
        set: ReplicaSetId(u64::from_be_bytes(*set)),
    };
    let (bucket, key) = keys::of_tombstones(row)?;
    Some((vnode, bucket, Bytes::copy_from_slice(key)))
}

/// Returns the key from which a scan continues after corrupt data. The scan began at `from`, and
/// storage reported the corruption at the key `corrupt`. `None` if the scan cannot get past it.
///
/// Storage may know only the last readable entry before the corruption, and reports that one. If
/// the next scan begins right after that entry and fails at once, storage reports the key where it
/// began. So `from` must not be the key of an entry. Otherwise, the two cases could not be
/// distinguished.
pub(crate) fn after_corrupt(from: &[u8], corrupt: &[u8]) -> Option<Vec<u8>> {
    (corrupt > from).then(|| [corrupt, &[0]].concat())
}

/// Evaluates the result of a scan that began at `from`. If the scan stopped at an entry that cannot
/// be read, returns the entry's key, and where to continue after it.
///
/// # Errors
///
/// The error of the scan, if it cannot get past the entry.
pub(crate) fn skip_corrupt(
    visited: Result<(), StorageError>,
    from: &[u8],
) -> Result<Option<(Bytes, Vec<u8>)>, StorageError> {
    if let Err(StorageError::Corrupt { key, .. }) = &visited
        && let Some(next) = after_corrupt(from, key)
    {
        return Ok(Some((key.clone(), next)));
    }
    visited.map(|()| None)
}

impl<W> Replica<W> {
    /// How many keys are marked as corrupt or lost. The number may be too high, but never too low.
    pub(crate) fn corrupt_key_count(&self) -> u64 {
        self.corrupt_keys
    }

    /// How many corrupt records and leaves were found since the last call.
    pub(crate) fn take_corruption_found(&mut self) -> usize {
        std::mem::take(&mut self.corruption_found)
    }

    /// How many corrupt leaves were written again since the last call.
    pub(crate) fn take_leaves_repaired(&mut self) -> usize {
        std::mem::take(&mut self.leaves_repaired)
    }

    /// Whether a key's record is corrupt or lost.
    ///
    /// # Errors
    /// A refusal, if the disk cannot be read.
    pub(crate) fn is_corrupt(
        &self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &[u8],
    ) -> Result<bool, Refusal> {
        if self.corrupt_keys == 0 {
            return Ok(false);
        }
        let row = keys::corrupt(vnode, bucket, key);
        let mark = self.storage.get(Family::Meta, &row);
        Ok(mark.map_err(|e| unreadable(&e))?.is_some())
    }

    /// Refuses a scan if the record of a key in its range is corrupt or lost.
    pub(crate) fn check_range(&self, vnode: VnodeId, scan: &Scan) -> Result<(), Refusal> {
        if self.corrupt_keys == 0 {
            return Ok(());
        }
        let row = |key: &[u8]| keys::corrupt(vnode, scan.bucket, key);
        let to = scan.to.as_deref().map(row);
        let to = to.or_else(|| keys::end_of(&row(&[])));
        let from = row(&scan.from);
        let marks = self.storage.scan(Family::Meta, &from, to.as_deref(), 1);
        match marks.map_err(|e| unreadable(&e))?.is_empty() {
            true => Ok(()),
            false => Err(Refusal::Corrupt("a key is being repaired".to_owned())),
        }
    }

    /// At most `count` corrupt keys, beginning after `last`. The first ones follow the last ones.
    /// None if the disk cannot be read.
    pub(crate) fn next_corrupt_keys(&mut self, last: Option<&KeyAt>, count: usize) -> Vec<KeyAt> {
        let after = |(vnode, bucket, key): &KeyAt| [keys::corrupt(*vnode, *bucket, key), vec![0]];
        let from = last.map_or(keys::CORRUPT.to_vec(), |last| after(last).concat());
        let end = keys::end_of(keys::CORRUPT);
        let mut rows = Vec::new();
        for (from, to) in [(&from[..], end.as_deref()), (keys::CORRUPT, Some(&from))] {
            let left = count - rows.len();
            match self.storage.scan(Family::Meta, from, to, left) {
                Ok(found) => rows.extend(found),
                Err(_) => return Vec::new(),
            }
        }
        if rows.len() < count {
            // These are all. The count was too high if marks were deleted with their vnode.
            self.corrupt_keys = rows.len() as u64;
        }
        let rows = rows.iter().map(|(row, _)| &row[keys::CORRUPT.len()..]);
        rows.filter_map(parse_key_at).collect()
    }

    /// Records that a key is corrupt. Returns whether that is new.
    pub(crate) fn mark_corrupt(&mut self, vnode: VnodeId, bucket: BucketId, key: &Bytes) -> bool {
        if self.disk_failure().is_some() || self.is_corrupt(vnode, bucket, key) == Ok(true) {
            return false;
        }
        self.corrupt_keys += 1;
        self.corruption_found += 1;
        if let Some(dots) = self.dots_mut(vnode) {
            dots.record_lost();
        }
        let mut batch = Batch::new();
        let row = keys::corrupt(vnode, bucket, key);
        batch.put(Family::Meta, row, Bytes::new());
        self.commit_numbered(batch, DurabilityLevel::Written);
        true
    }

    /// Repairs a corrupt record: merges what the other replicas have with what can be read here.
    ///
    /// This must not overwrite the local record, because it may contain an acknowledged write that
    /// the other replicas lack. If the record was lost, its key accepts writes even before the
    /// repair. Such a write may arrive after the other replicas have sent their records. If the
    /// record exists but is corrupt, its key refuses writes.
    ///
    /// If the local record is an old one, it may show a value that the others have removed. The
    /// next exchange finds that, and starts a missing-value check (rule R3).
    ///
    /// # Errors
    /// A refusal, if the disk is full or cannot be read just now. The key then stays recorded as
    /// corrupt, and nothing is changed.
    pub(crate) fn repair_record(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        theirs: &Record,
    ) -> Result<(), Refusal> {
        self.take_room_to_repair(bucket, key, theirs)?;
        self.vnode(vnode)?;
        let at = Bytes::from(keys::record(vnode, bucket, key));
        let mut known = match self.stored_record(&at) {
            Err(Refusal::Corrupt(_)) => Record::new(),
            stored => stored?.unwrap_or_default(),
        };
        crate::replica::rows::lazy_purge::strip(self.storage(), (vnode, bucket, key), &mut known)?;
        let mut record = known.clone();
        let removed = self.already_removed((vnode, bucket, key), theirs)?;
        record.merge(&Record::from_parts(Vec::new(), removed));
        record.merge(theirs);
        let mut batch = Batch::new();
        self.rewrite_record(vnode, bucket, key, &known, &record, &mut batch)?;
        let live = record.live().iter().map(|s| s.range.dot);
        let returned = live.filter(|dot| known.find(*dot).is_none());
        self.vnode(vnode)?.add_to_clock(returned);
        self.put_dots(vnode, &mut batch);
        self.unmark_corrupt(vnode, bucket, key, &mut batch);
        if !theirs.tombstones().is_empty() {
            self.removal_arrived(&at);
        }
        self.commit_numbered(batch, DurabilityLevel::Written);
        self.note_unwritten(at);
        Ok(())
    }

    /// Deletes the note that a key is corrupt, because its record is repaired or its bucket was
    /// dropped.
    pub(crate) fn unmark_corrupt(
        &mut self,
        vnode: VnodeId,
        bucket: BucketId,
        key: &Bytes,
        batch: &mut Batch,
    ) {
        if self.is_corrupt(vnode, bucket, key) == Ok(true) {
            self.corrupt_keys -= 1;
        }
        batch.delete(Family::Meta, keys::corrupt(vnode, bucket, key));
    }
}
