//! Deletes the records and hints of dropped buckets, in time slices. It continues after a restart.
//!
//! Clients can no longer see this data. So it only takes up space, and nothing is urgent. The row
//! that requests the purge stays until everything is deleted.
//!
//! A small bucket is deleted key by key. The records of a large one are deleted by ranges. Its
//! leaves and its rows in the expiry index are not contiguous, so scans find them afterwards.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use quorate_causal::Digest;
use quorate_causal::Record;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{KeyspaceId, Partition};
use quorate_storage::{Batch, PrefetchTarget, Storage, StorageError};

use crate::config::Limits;
use crate::replica::Replica;
use crate::replica::rows::bulk_delete::{DeletedRecord, IndexDeletion, RecordDeletion};
use crate::replica::rows::hints::{self, HintKey};
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::records::RecordIndexInfo;
use crate::replica::rows::{KeyRef, expiry_index, meta, skip_corrupt, tombstone_index};
use crate::replica::units::{SEEK_UNITS, cost};

/// A scan passes about this many leaves in the time that the point deletes of one key take.
const LEAVES_PER_KEY: usize = 64;

/// Deletes all generations of one bucket before a certain one.
#[derive(Debug)]
pub(crate) struct BucketPurgeJob {
    dropped: Range<BucketId>,
    /// Whether an earlier process has begun the purge. It may have deleted ranges in any partition.
    is_resumed: bool,
    /// The partitions with records left, the next one last.
    partitions: Vec<Partition>,
    /// The records that are left in that partition.
    records: RecordDeletion,
    /// Whether a range was deleted in that partition.
    has_deleted_range: bool,
    /// The scans that follow the records, the next one last.
    indexes: Vec<IndexDeletion>,
    /// Where to continue with the hints, which come last.
    from_hint: Vec<u8>,
    /// The corruption that has ended a scan of leaves.
    corruption: Option<StorageError>,
}

/// The result of one time slice of a purge.
#[derive(Debug)]
pub(crate) struct PurgeProgress {
    pub(crate) hints_dropped: usize,
    pub(crate) is_finished: bool,
    /// False if the disk has failed.
    pub(crate) is_committed: bool,
}

impl BucketPurgeJob {
    pub(crate) fn new(before: BucketId, partitions: u16, is_resumed: bool) -> Self {
        let dropped = before.with_generation(0)..before;
        BucketPurgeJob {
            partitions: (0..partitions).rev().map(Partition).collect(),
            records: RecordDeletion::of_buckets(Partition(0), &dropped),
            dropped,
            is_resumed,
            has_deleted_range: false,
            indexes: Vec::new(),
            from_hint: Vec::new(),
            corruption: None,
        }
    }

    /// How many partitions are left to purge.
    pub(crate) fn partitions_left(&self) -> usize {
        let leaves = self.indexes.iter().filter(|index| index.has_leaves());
        self.partitions.len() + leaves.count()
    }

    /// The rows that the next slice reads, with [`Replica::delete_index_rows`] and
    /// [`Replica::delete_leaves`].
    pub(crate) fn prefetch_targets<W>(
        &self,
        replica: &Replica<W>,
        keyspaces: &[KeyspaceId],
        units: usize,
    ) -> Option<PrefetchTarget> {
        let Some(&partition) = self.partitions.last() else {
            if let Some(index) = self.indexes.last() {
                return index.prefetch_targets(units);
            }
            return Some(hints::all_prefetch_targets(self.from_hint.clone(), units));
        };
        let vnodes = keyspaces.iter().map(|&keyspace| VnodeId {
            partition,
            keyspace,
        });
        let mut with_tombstones: Vec<VnodeId> = vnodes.clone().collect();
        with_tombstones.retain(|vnode| replica.vnodes_with_tombstones.contains(vnode));
        let with_leaves =
            vnodes.filter(|vnode| keyspaces.len() > 1 && replica.may_have_leaves(*vnode));
        self.records
            .prefetch_targets(with_tombstones, with_leaves.collect(), units)
    }

    /// Deletes the next rows, and commits the deletes.
    ///
    /// # Errors
    /// If the disk cannot be read now, or corrupt data cannot be skipped. Nothing has changed then.
    pub(crate) fn slice<W>(
        &mut self,
        replica: &mut Replica<W>,
        keyspaces: &[KeyspaceId],
        limits: &Limits,
    ) -> Result<PurgeProgress, StorageError> {
        let mut batch = Batch::new();
        let mut hints = Vec::new();
        let mut is_finished = false;
        if !self.partitions.is_empty() {
            self.delete_records(replica, keyspaces, limits, &mut batch)?;
        } else if !self.indexes.is_empty() {
            self.scan_index(replica, limits, &mut batch)?;
        } else if !self.find_hints(replica.storage(), limits.slice_units, &mut hints)? {
            // After corruption, the row of the purge stays for the next start.
            self.corruption.take().map_or(Ok(()), Err)?;
            replica
                .non_expiring
                .retain(|id, _| !self.dropped.contains(id));
            replica.large_counters.forget_buckets(&self.dropped);
            meta::delete_bucket_purge(self.dropped.end, &mut batch);
            is_finished = true;
        }
        for (row, record_bytes) in &hints {
            replica.put_hint_deletion(row, *record_bytes, &mut batch);
        }
        let is_committed = replica.commit(batch).is_ok();
        Ok(PurgeProgress {
            hints_dropped: hints.len(),
            is_finished,
            is_committed,
        })
    }

    fn delete_records<W>(
        &mut self,
        replica: &mut Replica<W>,
        keyspaces: &[KeyspaceId],
        limits: &Limits,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let partition = *self.partitions.last().expect("the caller has checked it");
        let vnodes = keyspaces.iter().map(|&keyspace| VnodeId {
            partition,
            keyspace,
        });
        let hashes = vnodes.clone().filter_map(|id| replica.hashes(id));
        let leaves: usize = hashes.map(|hashes| hashes.tree.count() as usize).sum();
        // The size of the bucket is unknown. So point deletes continue until they have cost as much
        // as the scan of the leaves will (the ski rental problem).
        let points_max = limits.range_delete_rows_min.max(leaves / LEAVES_PER_KEY);
        let (storage, units) = (replica.storage(), limits.slice_units);
        let deleted = self
            .records
            .slice(storage, units, points_max, |_| true, batch)?;
        for record in &deleted.records {
            replica.delete_index_rows(partition, keyspaces, record, batch);
            replica.delete_leaves(partition, keyspaces, record, batch);
        }
        if let Some(bucket) = deleted.range {
            self.has_deleted_range = true;
            for vnode in vnodes {
                tombstone_index::delete_bucket(vnode, bucket, batch);
            }
        }
        if !self.records.is_done() {
            return Ok(());
        }
        self.partitions.pop();
        if let Some(next) = self.partitions.last() {
            self.records = RecordDeletion::of_buckets(*next, &self.dropped);
        }
        if std::mem::take(&mut self.has_deleted_range) || self.is_resumed {
            if self.indexes.is_empty() {
                self.indexes.push(replica.expiry_deletion());
            }
            self.indexes.push(IndexDeletion::of_leaves(partition));
        }
        Ok(())
    }

    fn scan_index<W>(
        &mut self,
        replica: &mut Replica<W>,
        limits: &Limits,
        batch: &mut Batch,
    ) -> Result<(), StorageError> {
        let index = self.indexes.last_mut().expect("the caller has checked it");
        let has_leaves = index.has_leaves();
        let bucket_of = |row: &[u8]| {
            if has_leaves {
                Leaf::parse(row).map(|leaf| leaf.at.bucket)
            } else {
                expiry_index::bucket_of(row)
            }
        };
        let is_dropped =
            |row: &[u8], _: &[u8]| bucket_of(row).is_some_and(|id| self.dropped.contains(&id));
        match index.slice(replica.storage(), limits, is_dropped, batch) {
            Ok(rows) => {
                for (row, value) in rows.iter().filter(|_| has_leaves) {
                    if let Some(leaf) = Leaf::parse(row) {
                        replica.note_deleted_leaf(leaf, leaves::digest_in(value));
                    }
                }
                self.indexes.pop_if(|index| index.is_done());
            }
            Err(error) if error.is_transient() => return Err(error),
            // The other scans continue. The sweep deletes the rest of the expiry index in time.
            Err(error) => {
                if has_leaves {
                    self.corruption = Some(error);
                }
                self.indexes.pop();
            }
        }
        Ok(())
    }

    /// Finds the next hints to delete. Returns whether there may be more. Hints are sorted by their
    /// target, so this reads all of them.
    fn find_hints(
        &mut self,
        storage: &dyn Storage,
        units: usize,
        found: &mut Vec<(Bytes, usize)>,
    ) -> Result<bool, StorageError> {
        let (mut units, mut next) = (units.saturating_sub(SEEK_UNITS), None);
        let visited = hints::visit_all(storage, &self.from_hint, |row, record| {
            if HintKey::parse(row).is_some_and(|key| self.dropped.contains(&key.bucket)) {
                found.push((Bytes::copy_from_slice(row), record.len()));
            }
            units = units.saturating_sub(cost(record));
            if units > 0 {
                return ControlFlow::Continue(());
            }
            next = Some([row, &[0]].concat());
            ControlFlow::Break(())
        });
        // Skip a corrupt hint. Handoff deletes it if it becomes readable again.
        if let Some((_, after)) = skip_corrupt(visited, &self.from_hint)? {
            next = Some(after);
        }
        let has_more = next.is_some();
        self.from_hint = next.unwrap_or_default();
        Ok(has_more)
    }
}

impl<W> Replica<W> {
    /// Deletes the rows of a purged record in the tombstone indexes of these keyspaces.
    fn delete_index_rows(
        &self,
        partition: Partition,
        keyspaces: &[KeyspaceId],
        deleted: &DeletedRecord,
        batch: &mut Batch,
    ) {
        for vnode in keyspaces.iter().map(|&keyspace| VnodeId {
            partition,
            keyspace,
        }) {
            if self.vnodes_with_tombstones.contains(&vnode) {
                let at = KeyRef::new(vnode, deleted.bucket, &deleted.key);
                tombstone_index::delete_dropped(self.storage(), at, batch);
            }
        }
    }

    fn may_have_leaves(&self, id: VnodeId) -> bool {
        self.vnodes.contains_key(&id)
            && self.hashes(id).is_none_or(|hashes| !hashes.tree.is_empty())
    }

    /// Deletes the leaf of a purged record. `sets` are the keyspaces to which it may have
    /// belonged.
    fn delete_leaves(
        &mut self,
        partition: Partition,
        keyspaces: &[KeyspaceId],
        deleted: &DeletedRecord,
        batch: &mut Batch,
    ) {
        // Reading a leaf is slow, because leaves are in the order of hashes. It is needed if the
        // record may have belonged to another keyspace.
        let record = Record::decode(&deleted.record)
            .ok()
            .filter(|_| keyspaces.len() == 1);
        for id in keyspaces.iter().map(|&keyspace| VnodeId {
            partition,
            keyspace,
        }) {
            let leaf = Leaf::of(KeyRef::new(id, deleted.bucket, &deleted.key));
            let digest = match &record {
                _ if !self.may_have_leaves(id) => Ok(None),
                Some(record) => Ok(RecordIndexInfo::of(record).digest()),
                None => self.leaf_of(id, deleted.bucket, &deleted.key),
            };
            if let Some(digest) = digest.transpose() {
                self.note_deleted_leaf(leaf, digest.ok());
            }
            leaves::put(leaf, None, batch);
        }
    }

    /// Removes a leaf from the sums in memory. `digest` is `None` if the leaf cannot be read.
    fn note_deleted_leaf(&mut self, leaf: Leaf<'_>, digest: Option<Digest>) {
        let id = leaf.at.vnode;
        if !self.vnodes.contains_key(&id) {
            return;
        }
        if digest.is_none() {
            return self.vnode_state(id).hashes.reload(id);
        }
        self.follow_leaf(leaf, digest, None);
        self.note_for_scrub(leaf.at, digest, None);
    }
}
