//! Deletes the records and hints of dropped buckets, in time slices.
//!
//! Clients can no longer see this data, so the purge only reclaims space and is not urgent. Its
//! marker row is kept until everything is deleted, so that it resumes after a restart.
//!
//! A small bucket is deleted key by key, and a large one with range deletes. A bucket's Merkle
//! leaves and expiry index rows are not contiguous, so scans find them after a range delete.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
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

/// Scanning this many leaves takes about as long as the point deletes for one key.
const LEAVES_PER_KEY: usize = 64;

/// Deletes all generations of a bucket that precede a given generation.
#[derive(Debug)]
pub(crate) struct BucketPurgeJob {
    dropped: Range<BucketId>,
    /// Whether the purge began before a restart. Any partition may then have had range deletes.
    is_resumed: bool,
    /// The partitions that still have records, in reverse order.
    partitions: Vec<Partition>,
    /// The progress of the record deletion in the current partition.
    records: RecordDeletion,
    /// Whether a range delete was issued in the current partition.
    has_deleted_range: bool,
    /// The index scans to run after the records are deleted, in reverse order.
    indexes: Vec<IndexDeletion>,
    /// The resume position of the hint scan, which runs last.
    from_hint: Vec<u8>,
    /// The corruption error that aborted a leaf scan.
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
            records: RecordDeletion::for_buckets(Partition(0), &dropped),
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
        let leaves = self.indexes.iter().filter(|index| index.is_for_leaves());
        self.partitions.len() + leaves.count()
    }

    /// The rows that the next time slice reads, including in [`Replica::delete_index_rows`] and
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
        with_tombstones.retain(|vnode| replica.records.vnodes_with_tombstones().contains(vnode));
        let with_leaves =
            vnodes.filter(|vnode| keyspaces.len() > 1 && replica.vnodes.may_have_leaves(*vnode));
        self.records
            .prefetch_targets(with_tombstones, with_leaves.collect(), units)
    }

    /// Deletes the next rows, and commits the deletes.
    ///
    /// # Errors
    /// Fails without changing anything on a transient read error, or on corrupt data that cannot be
    /// skipped.
    pub(crate) fn delete_next_slice<W>(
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
            // After corruption, keep the purge marker so that the next start retries.
            self.corruption.take().map_or(Ok(()), Err)?;
            replica.records.forget_buckets(&self.dropped);
            meta::delete_bucket_purge(self.dropped.end, &mut batch);
            is_finished = true;
        }
        for (row, record_bytes) in &hints {
            replica.hints.delete(row, *record_bytes, &mut batch);
        }
        let is_committed = replica.disk.commit(batch).is_ok();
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
        let hashes = vnodes.clone().filter_map(|id| replica.vnodes.hashes(id));
        let leaves: usize = hashes.map(|hashes| hashes.tree.count() as usize).sum();
        // The bucket's size is unknown, so use point deletes until they have cost as much as the
        // leaf scan would (the ski rental problem).
        let points_max = limits.range_delete_rows_min.max(leaves / LEAVES_PER_KEY);
        let storage = replica.storage();
        let units = limits.slice_units;
        let deleted =
            self.records
                .delete_next_slice(storage, units, points_max, |_| true, batch)?;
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
            self.records = RecordDeletion::for_buckets(*next, &self.dropped);
        }
        if std::mem::take(&mut self.has_deleted_range) || self.is_resumed {
            if self.indexes.is_empty() {
                self.indexes
                    .push(replica.records.new_expiry_index_deletion());
            }
            self.indexes.push(IndexDeletion::for_leaves(partition));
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
        let has_leaves = index.is_for_leaves();
        let is_dropped = |row: &[u8], _: &[u8]| {
            let bucket = if has_leaves {
                Leaf::parse(row).map(|leaf| leaf.at.bucket)
            } else {
                expiry_index::parse_bucket(row)
            };
            bucket.is_some_and(|id| self.dropped.contains(&id))
        };
        match index.delete_next_slice(replica.storage(), limits, is_dropped, batch) {
            Ok(rows) => {
                if has_leaves {
                    for (row, value) in &rows {
                        if let Some(leaf) = Leaf::parse(row) {
                            replica
                                .vnodes
                                .note_deleted_leaf(leaf, leaves::parse_digest(value));
                        }
                    }
                }
                self.indexes.pop_if(|index| index.is_done());
            }
            Err(error) if error.is_transient() => return Err(error),
            // Continue with the other scans. The sweep eventually deletes the remaining expiry
            // index rows.
            Err(error) => {
                if has_leaves {
                    self.corruption = Some(error);
                }
                self.indexes.pop();
            }
        }
        Ok(())
    }

    /// Finds the next hints to delete, and returns whether there may be more. Hints are sorted by
    /// target node, so all of them must be scanned.
    fn find_hints(
        &mut self,
        storage: &dyn Storage,
        units: usize,
        found: &mut Vec<(Bytes, usize)>,
    ) -> Result<bool, StorageError> {
        let mut units = units.saturating_sub(SEEK_UNITS);
        let mut next = None;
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
    /// Deletes a purged record's tombstone index rows in the given keyspaces.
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
            if self.records.vnodes_with_tombstones().contains(&vnode) {
                let key_ref = KeyRef::new(vnode, deleted.bucket, &deleted.key);
                tombstone_index::delete_if_present(self.storage(), key_ref, batch);
            }
        }
    }

    /// Deletes the leaf of a purged record, which may have belonged to any of `keyspaces`.
    fn delete_leaves(
        &mut self,
        partition: Partition,
        keyspaces: &[KeyspaceId],
        deleted: &DeletedRecord,
        batch: &mut Batch,
    ) {
        // With a single keyspace, derive the leaf from the deleted record. Reading the leaf is a
        // slow random access, and is needed only if the record may have belonged to another
        // keyspace.
        let record = if keyspaces.len() == 1 {
            Record::decode(&deleted.record).ok()
        } else {
            None
        };
        for id in keyspaces.iter().map(|&keyspace| VnodeId {
            partition,
            keyspace,
        }) {
            let leaf = Leaf::for_key(KeyRef::new(id, deleted.bucket, &deleted.key));
            let digest = match &record {
                _ if !self.vnodes.may_have_leaves(id) => Ok(None),
                Some(record) => Ok(RecordIndexInfo::from_record(record).digest()),
                None => self.vnodes.leaf_digest(self.disk.storage(), leaf.at),
            };
            if let Some(digest) = digest.transpose() {
                self.vnodes.note_deleted_leaf(leaf, digest.ok());
            }
            leaves::put(leaf, None, batch);
        }
    }
}
