//! Bulk deletes in time slices, for dropped buckets and for vnodes that have moved away.
//!
//! Each range tombstone slows down reads, and causes a compaction. So few rows get point deletes,
//! and only many rows get a range delete (decision 41).

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::Partition;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::config::Limits;
use crate::replica::rows::records;
use crate::replica::rows::{Bounds, KeyRef, end_of, keys, prefetch, skip_corrupt, snapshots};
use crate::replica::units::{REMOVAL_UNITS, SEEK_UNITS, UNIT_BYTES, cost};

/// A scan of an index reads this many rows for one unit, because they are small.
const INDEX_ROWS_PER_UNIT: usize = 4;
/// A range delete in an index removes at least this many rows for each row that it writes again.
const DELETED_PER_REWRITTEN: usize = 4;

/// Deletes all rows with this prefix by one range delete.
pub(super) fn delete_prefix(family: Family, prefix: Vec<u8>, batch: &mut Batch) {
    let end = end_of(&prefix).expect("a prefix begins with a partition or a name");
    batch.delete_range(family, prefix, end);
}

/// The cost of reading a row of a [`RecordDeletion`]. A snapshot is not decoded.
fn row_cost(family: Family, value: &[u8]) -> usize {
    match family {
        Family::Snapshots => 1 + value.len() / UNIT_BYTES,
        _ => cost(value),
    }
}

/// Deletes the records of some buckets in one partition. A second pass deletes the remaining
/// snapshots, whose heads were lost or removed by a range delete.
///
/// *Invariant (R6):* a range of records has one partition and one bucket id, because the
/// neighbouring buckets may belong to another keyspace.
#[derive(Debug)]
pub(crate) struct RecordDeletion {
    /// The family of the current pass.
    family: Family,
    /// The keys that each pass covers.
    bounds: Bounds,
    /// The rows that are left in this pass. `None` at the end.
    rest: Option<Bounds>,
    /// The bucket of the last point delete, and the number of its point deletes.
    deleted: Option<(BucketId, usize)>,
}

/// What a slice of a [`RecordDeletion`] has deleted.
#[derive(Debug, Default)]
pub(crate) struct DeletionBatch {
    /// The records of the point deletes.
    pub(crate) records: Vec<DeletedRecord>,
    /// The bucket of a range delete. The expiry index still has the rows of these records.
    pub(crate) range: Option<BucketId>,
}

/// A record that a point delete has removed.
#[derive(Debug)]
pub(crate) struct DeletedRecord {
    pub(crate) bucket: BucketId,
    pub(crate) key: Bytes,
    /// Empty if the record is corrupt.
    pub(crate) record: Bytes,
}

impl RecordDeletion {
    fn new(family: Family, bounds: Bounds) -> Self {
        RecordDeletion {
            family,
            rest: Some(bounds.clone()),
            bounds,
            deleted: None,
        }
    }

    /// Covers all buckets of a partition.
    pub(crate) fn of_partition(partition: Partition) -> Self {
        Self::new(Family::Records, records::of_partition(partition))
    }

    /// Covers these bucket generations in a partition.
    pub(crate) fn of_buckets(partition: Partition, buckets: &Range<BucketId>) -> Self {
        let [from, to] = [buckets.start, buckets.end].map(|id| keys::records_of(partition, id));
        Self::new(Family::Records, Bounds { from, to: Some(to) })
    }

    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The rows that the next slice may read, whichever buckets it selects. `None` at the end.
    pub(crate) fn scan_targets(&self, units: usize) -> Option<PrefetchTarget> {
        let (family, bounds) = (self.family, self.rest.clone()?);
        Some(prefetch::range(
            family,
            bounds,
            units,
            move |_, value, _| row_cost(family, value),
        ))
    }

    /// The rows that the next slice reads, with the rows of its records in the tombstone indexes of
    /// the vnodes `with_tombstones`, and their leaves in the vnodes `with_leaves`.
    pub(crate) fn prefetch_targets(
        &self,
        with_tombstones: Vec<VnodeId>,
        with_leaves: Vec<VnodeId>,
        units: usize,
    ) -> Option<PrefetchTarget> {
        if self.family == Family::Snapshots {
            return self.scan_targets(units);
        }
        let bounds = self.rest.clone()?;
        Some(prefetch::range(
            Family::Records,
            bounds,
            units,
            move |row, record, more| {
                if let Some((_, bucket, key)) = keys::of_record(row) {
                    for vnode in &with_tombstones {
                        let at = KeyRef::new(*vnode, bucket, key);
                        more.push((Family::Tombstones, keys::tombstones(at)));
                    }
                    for vnode in &with_leaves {
                        more.push(prefetch::leaf(KeyRef::new(*vnode, bucket, key)));
                    }
                }
                REMOVAL_UNITS + cost(record)
            },
        ))
    }

    /// Deletes the next records of the selected buckets. After `points_max` point deletes in a
    /// bucket, a range delete removes the rest of it.
    ///
    /// # Errors
    /// If the disk cannot be read now, or corrupt data cannot be skipped. Discard the batch then.
    pub(crate) fn slice(
        &mut self,
        storage: &dyn Storage,
        units: usize,
        points_max: usize,
        is_selected: impl Fn(BucketId) -> bool,
        batch: &mut Batch,
    ) -> Result<DeletionBatch, StorageError> {
        let mut found = DeletionBatch::default();
        let Some(Bounds { from, to }) = &self.rest else {
            return Ok(found);
        };
        let mut units = units.saturating_sub(SEEK_UNITS);
        let (mut deleted, mut next) = (self.deleted, None);
        // The storage key and the record of each point delete.
        let mut points: Vec<(Bytes, Bytes)> = Vec::new();
        let family = self.family;
        let visited = storage.visit(family, from, to.as_deref(), &mut |at, record| {
            let Some((partition, bucket, _)) = keys::of_record(at) else {
                return ControlFlow::Continue(());
            };
            let count = deleted
                .filter(|(of, _)| *of == bucket)
                .map_or(0, |(_, count)| count);
            let is_point = is_selected(bucket) && count < points_max;
            units = units.saturating_sub(row_cost(family, record));
            if is_point {
                deleted = Some((bucket, count + 1));
                points.push((Bytes::copy_from_slice(at), Bytes::copy_from_slice(record)));
                units = units.saturating_sub(REMOVAL_UNITS);
            } else if is_selected(bucket) {
                delete_prefix(family, keys::records_of(partition, bucket), batch);
                found.range = (family == Family::Records).then_some(bucket);
                units = 0;
            }
            if units > 0 {
                return ControlFlow::Continue(());
            }
            next = if is_point {
                Some([at, &[0]].concat())
            } else {
                end_of(&keys::records_of(partition, bucket))
            };
            ControlFlow::Break(())
        });
        if let Some((at, after)) = skip_corrupt(visited, from)? {
            // Storage may name the last readable record instead of the corrupt one.
            let is_new = points.last().is_none_or(|(last, _)| *last != at);
            if is_new && keys::of_record(&at).is_some_and(|(_, bucket, _)| is_selected(bucket)) {
                points.push((at, Bytes::new()));
            }
            next = Some(after);
        }
        for (at, mut record) in points {
            let (_, bucket, key) = keys::of_record(&at).expect("the scan has parsed it");
            batch.delete(family, at.clone());
            if family == Family::Snapshots {
                continue;
            }
            if snapshots::is_head(&record) {
                record = snapshots::resolve_if_intact(storage, &at, &record)?.unwrap_or_default();
                batch.delete(Family::Snapshots, at.clone());
            }
            // The sweep deletes the rows of a corrupt record when their expiry times have passed.
            for expiry in Record::expiries_of(&record).unwrap_or_default() {
                batch.delete(Family::Expiries, keys::expiry(expiry, &at));
            }
            found.records.push(DeletedRecord {
                bucket,
                key: at.slice_ref(key),
                record,
            });
        }
        let next = next.filter(|next| to.as_ref().is_none_or(|to| next < to));
        self.rest = next.map(|from| Bounds {
            from,
            to: to.clone(),
        });
        self.deleted = deleted;
        if self.is_done() && family == Family::Records {
            *self = Self::new(Family::Snapshots, self.bounds.clone());
        }
        Ok(found)
    }
}

/// Deletes rows that are scattered over an index, by one sequential scan. Leaves are in the order
/// of hashes, and the expiry index is in the order of time.
#[derive(Debug)]
pub(crate) struct IndexDeletion {
    family: Family,
    /// The rows that are left. `None` at the end.
    rest: Option<Bounds>,
}

impl IndexDeletion {
    /// Covers the expiry index from a position on.
    pub(crate) fn of_expiries(from: Vec<u8>) -> Self {
        IndexDeletion {
            family: Family::Expiries,
            rest: Some(Bounds { from, to: None }),
        }
    }

    /// Covers the leaves of all keyspaces in a partition.
    pub(crate) fn of_leaves(partition: Partition) -> Self {
        IndexDeletion {
            family: Family::Trees,
            // The leaves begin with the partition, as its records do.
            rest: Some(records::of_partition(partition)),
        }
    }

    /// Whether it covers leaves, and not the expiry index.
    pub(crate) fn has_leaves(&self) -> bool {
        self.family == Family::Trees
    }

    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The rows that the next slice reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> Option<PrefetchTarget> {
        let count = units * INDEX_ROWS_PER_UNIT;
        Some(prefetch::first_rows(self.family, self.rest.clone()?, count))
    }

    /// Deletes the next selected rows, and returns their keys and values. The value of a corrupt
    /// row is empty. If most rows are selected, the batch deletes their range and writes the others
    /// again. So the caller must commit it before any other write.
    ///
    /// # Errors
    /// If the disk cannot be read now, or corrupt data cannot be skipped. Nothing has changed then.
    pub(crate) fn slice(
        &mut self,
        storage: &dyn Storage,
        limits: &Limits,
        is_selected: impl Fn(&[u8], &[u8]) -> bool,
        batch: &mut Batch,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let (mut selected, mut kept, mut next) = (Vec::new(), Vec::new(), None);
        let Some(Bounds { from, to }) = &self.rest else {
            return Ok(selected);
        };
        let rows_max = limits.slice_units * INDEX_ROWS_PER_UNIT;
        // The slice ends once it has this many rows to delete and this many to keep. This limits
        // the rows that are reinserted after a range delete.
        let writes_max = limits.range_delete_rows_min.div_ceil(DELETED_PER_REWRITTEN);
        let visited = storage.visit(self.family, from, to.as_deref(), &mut |row, value| {
            let rows = if is_selected(row, value) {
                &mut selected
            } else {
                &mut kept
            };
            rows.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(value)));
            if selected.len() + kept.len() < rows_max && selected.len().min(kept.len()) < writes_max
            {
                return ControlFlow::Continue(());
            }
            next = Some([row, &[0]].concat());
            ControlFlow::Break(())
        });
        if let Some((row, after)) = skip_corrupt(visited, from)? {
            // Storage may name the last readable row instead of the corrupt one.
            let is_new = selected.last().is_none_or(|(last, _)| *last < row);
            if is_new && is_selected(&row, &[]) {
                selected.push((row, Bytes::new()));
            }
            next = Some(after);
        }
        match selected.last() {
            Some((last, _)) if selected.len() >= limits.range_delete_rows_min => {
                batch.delete_range(self.family, from.clone(), [last, &[0][..]].concat());
                for (row, value) in kept.into_iter().filter(|(row, _)| row < last) {
                    batch.put(self.family, row, value);
                }
            }
            _ => selected
                .iter()
                .for_each(|(row, _)| batch.delete(self.family, row.clone())),
        }
        self.rest = next.map(|from| Bounds {
            from,
            to: to.clone(),
        });
        Ok(selected)
    }
}
