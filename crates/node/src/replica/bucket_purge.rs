//! Deletes the records and hints of dropped buckets, in time slices. It continues after a restart.
//!
//! Clients can no longer see this data. So it only takes up space, and nothing is urgent. The row
//! that requests the purge stays until everything is deleted.
//!
//! This module also has the job that deletes the data of a vnode, see `membership::cleanup`.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_merkle::position;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{Partition, ReplicaSetId};
use quorate_storage::{Batch, Family, Storage, StorageError, Wanted};

use crate::keys;
use crate::replica::hints::HintKey;
use crate::replica::sums::LeafChange;
use crate::replica::trees::Shape;
use crate::replica::units::{REMOVAL_UNITS, SEEK_UNITS, cost};
use crate::replica::{Replica, corruption, prefetch};

/// The records of all generations of one bucket before a certain one.
#[derive(Debug)]
pub(crate) struct BucketPurgeJob {
    /// The first generation whose records stay.
    before: BucketId,
    /// The partitions that are left to purge, the next one last.
    rest: Vec<Partition>,
    /// Where to continue in that partition. Everything before this place is deleted, and need not
    /// be scanned again.
    from: Option<Vec<u8>>,
    /// Where to continue with the hints, which come after all partitions.
    from_hint: Vec<u8>,
}

impl BucketPurgeJob {
    pub(crate) fn new(before: BucketId, partitions: u16) -> Self {
        BucketPurgeJob {
            before,
            rest: (0..partitions).rev().map(Partition).collect(),
            from: None,
            from_hint: Vec::new(),
        }
    }

    /// How many partitions are left to purge.
    pub(crate) fn partitions_left(&self) -> usize {
        self.rest.len()
    }

    /// The records that are left in a partition.
    fn bounds(&self, partition: Partition) -> (Vec<u8>, Vec<u8>) {
        let first = || keys::records_of(partition, self.before.with_generation(0));
        let from = self.from.clone().unwrap_or_else(first);
        (from, keys::records_of(partition, self.before))
    }

    /// What the next slice reads, with [`Replica::delete_index_rows`] and [`Replica::note_purged`].
    pub(crate) fn wanted<W>(
        &self,
        replica: &Replica<W>,
        sets: &[ReplicaSetId],
        units: usize,
    ) -> Wanted {
        let Some(partition) = self.rest.last().copied() else {
            let bounds = (self.from_hint.clone(), None);
            return prefetch::range(Family::Hints, bounds, units, |_, record, _| cost(record));
        };
        let vnodes = sets.iter().map(|&set| VnodeId { partition, set });
        let mut with_tombstones: Vec<VnodeId> = vnodes.clone().collect();
        with_tombstones.retain(|vnode| replica.vnodes_with_tombstones.contains(vnode));
        let with_leaves = vnodes.filter(|vnode| sets.len() > 1 && replica.may_have_leaves(*vnode));
        let with_leaves: Vec<VnodeId> = with_leaves.collect();
        let (from, to) = self.bounds(partition);
        prefetch::range(
            Family::Records,
            (from, Some(to)),
            units,
            move |at, record, more| {
                if let Some((_, bucket, key)) = keys::of_record(at) {
                    let index_row =
                        |id: &VnodeId| (Family::Tombstones, keys::tombstones(*id, bucket, key));
                    more.extend(with_tombstones.iter().map(index_row));
                    more.extend(
                        with_leaves
                            .iter()
                            .map(|id| prefetch::leaf(*id, bucket, key)),
                    );
                }
                REMOVAL_UNITS + cost(record)
            },
        )
    }

    /// What to delete next: some records of one partition, or at the end the hints and the row that
    /// requested the purge. Adds the storage keys of these records to `deleted`, each with its
    /// shape if it can be read.
    ///
    /// # Errors
    /// If corrupt data cannot be skipped. The purge is tried again after the next start.
    pub(crate) fn slice(
        &mut self,
        storage: &dyn Storage,
        sets: &[ReplicaSetId],
        units: usize,
        deleted: &mut Vec<(Bytes, Option<Shape>)>,
    ) -> Result<Slice, StorageError> {
        let mut batch = Batch::new();
        let mut hints = Vec::new();
        let mut units = units.saturating_sub(SEEK_UNITS).max(1);
        if let Some(partition) = self.rest.last().copied() {
            let (from, to) = self.bounds(partition);
            let mut last = None;
            let visited = storage.visit(Family::Records, &from, Some(&to), &mut |key, record| {
                delete_record(key, record, sets, &mut batch);
                let shape = Record::decode(&Bytes::copy_from_slice(record)).ok();
                deleted.push((Bytes::copy_from_slice(key), shape.as_ref().map(Shape::of)));
                units = units.saturating_sub(REMOVAL_UNITS + cost(record));
                if units > 0 {
                    return ControlFlow::Continue(());
                }
                last = Some([key, &[0]].concat());
                ControlFlow::Break(())
            });
            if visited.as_ref().is_err_and(StorageError::is_transient) {
                return Ok(Slice::ReadFailed(batch, hints));
            }
            // A record that cannot be read is deleted too, because no replica needs it any more.
            if let Some((key, next)) = corruption::skip_corrupt(visited, &from)? {
                delete_record(&key, &[], sets, &mut batch);
                deleted.push((key, None));
                last = Some(next);
            }
            if last.is_none() {
                self.rest.pop();
            }
            self.from = last;
            return Ok(Slice::More(batch, hints));
        }
        // Hints are sorted by the node that they are for, so all of them have to be looked at.
        let (first, before) = (self.before.with_generation(0), self.before);
        let mut last = None;
        let visited = storage.visit(Family::Hints, &self.from_hint, None, &mut |row, record| {
            let key = HintKey::parse(row);
            if key.is_some_and(|key| first <= key.bucket && key.bucket < before) {
                hints.push((Bytes::copy_from_slice(row), record.len()));
            }
            units = units.saturating_sub(cost(record));
            if units > 0 {
                return ControlFlow::Continue(());
            }
            last = Some([row, &[0]].concat());
            ControlFlow::Break(())
        });
        if visited.as_ref().is_err_and(StorageError::is_transient) {
            return Ok(Slice::ReadFailed(batch, hints));
        }
        // Skip a corrupt hint. Handoff deletes it if it becomes readable again.
        if let Some((_, next)) = corruption::skip_corrupt(visited, &self.from_hint)? {
            last = Some(next);
        }
        if let Some(last) = last {
            self.from_hint = last;
            return Ok(Slice::More(batch, hints));
        }
        batch.delete(Family::Meta, keys::bucket_purge(self.before));
        Ok(Slice::Last(batch, hints))
    }
}

impl<W> Replica<W> {
    /// Deletes the rows of a purged record in the tombstone indexes of these replica sets.
    ///
    /// Most records have no such row, so this checks whether it exists. RocksDB stores a marker for
    /// each delete, also of an absent row. A scan blocks the node while it passes these markers.
    pub(crate) fn delete_index_rows(&self, sets: &[ReplicaSetId], at: &[u8], batch: &mut Batch) {
        let Some((partition, bucket, key)) = keys::of_record(at) else {
            return;
        };
        for set in sets.iter().copied() {
            let vnode = VnodeId { partition, set };
            if !self.vnodes_with_tombstones.contains(&vnode) {
                continue;
            }
            let row = keys::tombstones(vnode, bucket, key);
            if !matches!(self.storage.get(Family::Tombstones, &row), Ok(None)) {
                batch.delete(Family::Tombstones, row);
            }
        }
    }

    fn may_have_leaves(&self, id: VnodeId) -> bool {
        self.vnodes.contains_key(&id) && self.sums(id).is_none_or(|sums| !sums.tree.is_empty())
    }

    /// Removes the leaf of a purged record from the sums in memory. Call this before the commit
    /// that deletes it. `sets` are the replica sets to which it may have belonged.
    pub(crate) fn note_purged(&mut self, sets: &[ReplicaSetId], at: &[u8], shape: Option<&Shape>) {
        let Some((partition, bucket, key)) = keys::of_record(at) else {
            return;
        };
        let vnodes = sets.iter().map(|set| VnodeId {
            partition,
            set: *set,
        });
        let vnodes: Vec<VnodeId> = vnodes.filter(|id| self.may_have_leaves(*id)).collect();
        for id in vnodes.iter().copied() {
            // Reading a leaf is slow, because leaves are in the order of hashes. It is needed if
            // the record may have belonged to another replica set.
            let digest = match shape.filter(|_| sets.len() == 1) {
                Some(shape) => Ok(shape.digest()),
                None => self.leaf_of(id, bucket, key),
            };
            let Ok(digest) = digest else {
                self.vnode_state(id).sums.reload(id);
                continue;
            };
            let change = LeafChange::new(bucket, key, digest, None);
            let row = keys::leaf(id, change.position, bucket, key);
            self.vnode_state(id).sums.follow(&row, &change);
            self.note_for_scrub((id, bucket, key), digest, None);
        }
    }
}

/// What one slice deletes. For each hint: its row, and the size of its record in bytes.
#[derive(Debug)]
pub(crate) enum Slice {
    /// There is more to delete.
    More(Batch, Vec<(Bytes, usize)>),
    /// The disk could not be read just now. There is more to delete, later.
    ReadFailed(Batch, Vec<(Bytes, usize)>),
    /// This was all.
    Last(Batch, Vec<(Bytes, usize)>),
}

/// Deletes a stored record, its expiry index rows, and its leaves in the Merkle trees of these
/// replica sets. `record` is its encoded form, or empty if it cannot be read. The expiry index rows
/// of an unreadable record are deleted when the expiry times have passed.
pub(crate) fn delete_record(at: &[u8], record: &[u8], sets: &[ReplicaSetId], batch: &mut Batch) {
    batch.delete(Family::Records, Bytes::copy_from_slice(at));
    for expiry in Record::expiries_of(record).unwrap_or_default() {
        batch.delete(Family::Expiries, keys::expiry(expiry, at));
    }
    let Some((partition, bucket, key)) = keys::of_record(at) else {
        return;
    };
    for set in sets {
        let vnode = VnodeId {
            partition,
            set: *set,
        };
        let at = position(&bucket.0, key);
        batch.delete(Family::Trees, keys::leaf(vnode, at, bucket, key));
    }
}

/// The data of one vnode that is to be deleted.
#[derive(Debug)]
pub(crate) struct CleanupJob {
    pub(crate) vnode: VnodeId,
    /// The key from which to continue deleting records. `None` once the records are deleted and
    /// only the vnode's other rows are left.
    pub(crate) records: Option<Vec<u8>>,
    /// The ranges of these other rows that are left, the next one last.
    pub(crate) rows: Vec<Rows>,
}

/// The rows with one prefix that are still to be deleted.
#[derive(Debug)]
pub(crate) struct Rows {
    pub(crate) family: Family,
    /// The first row that is left. A scan from an earlier row would have to pass the delete markers
    /// of all rows in between.
    pub(crate) from: Vec<u8>,
    pub(crate) to: Option<Vec<u8>>,
}

impl CleanupJob {
    /// What the next slice reads.
    pub(crate) fn wanted(&self, units: usize) -> Vec<Wanted> {
        if let Some(from) = &self.records {
            return vec![prefetch::records(self.vnode.partition, from, units)];
        }
        let wanted = |Rows { family, from, to }: &Rows| {
            prefetch::first_rows(
                *family,
                (from.clone(), to.clone()),
                units.div_ceil(REMOVAL_UNITS),
            )
        };
        self.rows.iter().map(wanted).collect()
    }

    pub(crate) fn new(vnode: VnodeId) -> Self {
        let prefix = keys::vnode_prefix(vnode);
        let in_meta = |name: &[u8]| (Family::Meta, [name, &prefix].concat());
        let prefixes = [
            (Family::Trees, prefix.clone()),
            (Family::Tombstones, prefix.clone()),
            in_meta(keys::INCOMPLETE),
            in_meta(keys::STREAM),
            in_meta(keys::SUMS),
            in_meta(keys::CORRUPT),
            in_meta(keys::RESIDUAL_TOMBSTONES),
            (Family::Vnodes, prefix.clone()),
        ];
        let rows = prefixes.into_iter().rev().map(|(family, from)| Rows {
            family,
            to: keys::end_of(&from),
            from,
        });
        CleanupJob {
            vnode,
            rows: rows.collect(),
            records: Some(keys::records_in(vnode.partition)),
        }
    }
}
