//! Keys whose record is corrupt or lost on this replica. Until such a key is repaired, this replica
//! replies to no reads of it, and does not vote on its values (rule R18).

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Refusal, Scan, VnodeId};
use quorate_ring::{Partition, ReplicaSetId};
use quorate_storage::{Batch, DurabilityLevel, Family, Storage, StorageError};

use crate::keys;
use crate::keys::KeyAt;
use crate::replica::Replica;
use crate::replica::scan::KeyRange;

/// Loads the keys that are recorded as corrupt.
pub(crate) fn load(storage: &dyn Storage) -> Result<BTreeSet<KeyAt>, StorageError> {
    let end = keys::end_of(keys::CORRUPT);
    let rows = storage.scan(Family::Meta, keys::CORRUPT, end.as_deref(), usize::MAX)?;
    let mut corrupt_keys = BTreeSet::new();
    for (row, _) in rows {
        let Some(at) = parse_key_at(&row[keys::CORRUPT.len()..]) else {
            return Err(StorageError::Corrupt {
                family: Family::Meta,
                key: row,
                reason: "not a row about a corrupt key".to_owned(),
            });
        };
        corrupt_keys.insert(at);
    }
    Ok(corrupt_keys)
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
    /// Whether a key's record is corrupt or lost.
    pub(crate) fn is_corrupt(&self, vnode: VnodeId, bucket: BucketId, key: &[u8]) -> bool {
        // Usually no record is corrupt, and then the key need not be copied for the lookup.
        !self.corrupt_keys.is_empty()
            && self
                .corrupt_keys
                .contains(&(vnode, bucket, Bytes::copy_from_slice(key)))
    }

    /// Refuses a scan if the record of a key in its range is corrupt or lost.
    pub(crate) fn check_range(&self, vnode: VnodeId, scan: &Scan) -> Result<(), Refusal> {
        let range = KeyRange::of(scan);
        let mut keys = self.corrupt_keys.iter();
        match keys.any(|(v, b, key)| (*v, *b) == (vnode, scan.bucket) && range.contains(key)) {
            true => Err(Refusal::Corrupt("a key is being repaired".to_owned())),
            false => Ok(()),
        }
    }

    /// Records that a key is corrupt. Returns whether that is new.
    pub(crate) fn mark_corrupt(&mut self, vnode: VnodeId, bucket: BucketId, key: &Bytes) -> bool {
        if self.disk_failure().is_some() || !self.corrupt_keys.insert((vnode, bucket, key.clone()))
        {
            return false;
        }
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
        self.check_room()?;
        self.vnode(vnode)?;
        let at = Bytes::from(keys::record(vnode, bucket, key));
        let known = match self.stored_record(&at) {
            Err(Refusal::Corrupt(_)) => Record::new(),
            stored => stored?.unwrap_or_default(),
        };
        let mut record = known.clone();
        if let Some(removed) = self.already_removed(vnode, bucket, key, theirs) {
            record.merge(&Record::from_parts(Vec::new(), removed));
        }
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
        if self.corrupt_keys.remove(&(vnode, bucket, key.clone())) {
            batch.delete(Family::Meta, keys::corrupt(vnode, bucket, key));
        }
    }
}
