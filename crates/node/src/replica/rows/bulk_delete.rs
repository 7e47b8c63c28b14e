//! Bulk deletes in time slices, for dropped buckets and for vnodes that have moved away.
//!
//! Each range tombstone slows down reads and triggers a compaction, so range deletes are used only
//! for large numbers of rows, and point deletes otherwise.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::Partition;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::config::Limits;
use crate::replica::rows::records;
use crate::replica::rows::{Bounds, KeyRef, keys, prefetch, prefix_end, skip_corrupt, snapshots};
use crate::replica::units::{REMOVAL_UNITS, SEEK_UNITS, UNIT_BYTES, cost};

/// Index rows are small, so a scan reads this many per work unit.
const INDEX_ROWS_PER_UNIT: usize = 4;
/// A range delete in an index removes at least this many rows per row that it has to reinsert.
const DELETED_PER_REWRITTEN: usize = 4;

/// Deletes all rows with this prefix, using a single range delete.
pub(super) fn delete_prefix(family: Family, prefix: Vec<u8>, batch: &mut Batch) {
    let end = prefix_end(&prefix).expect("a prefix begins with a partition or a name");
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
/// snapshots, whose head rows were lost or removed by a range delete.
///
/// *Invariant (R6):* a range delete covers only one partition and one bucket id, because
/// neighbouring buckets may belong to another keyspace.
#[derive(Debug)]
pub(crate) struct RecordDeletion {
    /// The column family that the current pass deletes from.
    family: Family,
    /// The keys that each pass covers.
    bounds: Bounds,
    /// The rows remaining in this pass. `None` when done.
    rest: Option<Bounds>,
    /// The bucket of the last point delete, and the number of its point deletes.
    deleted: Option<(BucketId, usize)>,
}

/// What a time slice of a [`RecordDeletion`] has deleted.
#[derive(Debug, Default)]
pub(crate) struct DeletionBatch {
    /// The records of the point deletes.
    pub(crate) records: Vec<DeletedRecord>,
    /// The bucket that was range-deleted, if any. Its rows are still in the expiry index.
    pub(crate) range: Option<BucketId>,
}

/// A record that a point delete has removed.
#[derive(Debug)]
pub(crate) struct DeletedRecord {
    pub(crate) bucket: BucketId,
    pub(crate) key: Bytes,
    /// The encoded record, or an empty buffer if it is corrupt.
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

    /// Creates a deletion of the records of all buckets in a partition.
    pub(crate) fn for_partition(partition: Partition) -> Self {
        Self::new(Family::Records, records::partition_bounds(partition))
    }

    /// Creates a deletion of the records of these bucket generations in a partition.
    pub(crate) fn for_buckets(partition: Partition, buckets: &Range<BucketId>) -> Self {
        let from = keys::bucket_prefix(partition, buckets.start);
        let to = keys::bucket_prefix(partition, buckets.end);
        Self::new(Family::Records, Bounds { from, to: Some(to) })
    }

    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The rows that the next time slice may read, regardless of the selected buckets. `None` when
    /// done.
    pub(crate) fn scan_targets(&self, units: usize) -> Option<PrefetchTarget> {
        let family = self.family;
        let bounds = self.rest.clone()?;
        Some(prefetch::range(
            family,
            bounds,
            units,
            move |_, value, _| row_cost(family, value),
        ))
    }

    /// The rows that the next time slice reads: its records, their tombstone index rows in the
    /// vnodes `with_tombstones`, and their leaves in the vnodes `with_leaves`.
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
            move |row, record, extra_rows| {
                if let Some((_, bucket, key)) = keys::parse_record(row) {
                    for vnode in &with_tombstones {
                        let key_ref = KeyRef::new(*vnode, bucket, key);
                        extra_rows.push((Family::Tombstones, keys::tombstones(key_ref)));
                    }
                    for vnode in &with_leaves {
                        extra_rows.push(prefetch::leaf(KeyRef::new(*vnode, bucket, key)));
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
    /// Fails on a transient read error, or on corrupt data that cannot be skipped. The caller must
    /// then discard the batch.
    pub(crate) fn delete_next_slice(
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
        let mut deleted = self.deleted;
        let mut next = None;
        // The storage key and the record of each point delete.
        let mut points: Vec<(Bytes, Bytes)> = Vec::new();
        let family = self.family;
        let visited = storage.visit(family, from, to.as_deref(), &mut |row, record| {
            let Some((partition, bucket, _)) = keys::parse_record(row) else {
                return ControlFlow::Continue(());
            };
            let count = deleted
                .filter(|(last_bucket, _)| *last_bucket == bucket)
                .map_or(0, |(_, count)| count);
            let is_point = is_selected(bucket) && count < points_max;
            units = units.saturating_sub(row_cost(family, record));
            if is_point {
                deleted = Some((bucket, count + 1));
                points.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(record)));
                units = units.saturating_sub(REMOVAL_UNITS);
            } else if is_selected(bucket) {
                delete_prefix(family, keys::bucket_prefix(partition, bucket), batch);
                found.range = (family == Family::Records).then_some(bucket);
                units = 0;
            }
            if units > 0 {
                return ControlFlow::Continue(());
            }
            next = if is_point {
                Some([row, &[0]].concat())
            } else {
                prefix_end(&keys::bucket_prefix(partition, bucket))
            };
            ControlFlow::Break(())
        });
        if let Some((row, after)) = skip_corrupt(visited, from)? {
            // The error may name the last readable record instead of the corrupt one.
            let is_new = points.last().is_none_or(|(last, _)| *last != row);
            if is_new && keys::parse_record(&row).is_some_and(|(_, bucket, _)| is_selected(bucket))
            {
                points.push((row, Bytes::new()));
            }
            next = Some(after);
        }
        for (row, mut record) in points {
            let (_, bucket, key) = keys::parse_record(&row).expect("the scan has parsed it");
            batch.delete(family, row.clone());
            if family == Family::Snapshots {
                continue;
            }
            if snapshots::is_head(&record) {
                record = snapshots::resolve_if_intact(storage, &row, &record)?.unwrap_or_default();
                batch.delete(Family::Snapshots, row.clone());
            }
            // A corrupt record's expiry index rows are left for the sweep to delete when they
            // expire.
            for expiry in Record::decode_expiry_times(&record).unwrap_or_default() {
                batch.delete(Family::Expiries, keys::expiry(expiry, &row));
            }
            found.records.push(DeletedRecord {
                bucket,
                key: row.slice_ref(key),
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

/// Deletes rows that are scattered across an index, in one sequential scan. They are scattered
/// because leaves are sorted by hash, and the expiry index by time.
#[derive(Debug)]
pub(crate) struct IndexDeletion {
    family: Family,
    /// The remaining rows. `None` when done.
    rest: Option<Bounds>,
}

impl IndexDeletion {
    /// Creates a deletion that scans the expiry index, starting at `from`.
    pub(crate) fn for_expiry_index(from: Vec<u8>) -> Self {
        IndexDeletion {
            family: Family::Expiries,
            rest: Some(Bounds { from, to: None }),
        }
    }

    /// Creates a deletion that scans the Merkle leaves of all keyspaces in a partition.
    pub(crate) fn for_leaves(partition: Partition) -> Self {
        IndexDeletion {
            family: Family::Trees,
            // Leaf keys have the same partition prefix as record keys.
            rest: Some(records::partition_bounds(partition)),
        }
    }

    /// Whether this covers Merkle leaves rather than the expiry index.
    pub(crate) fn is_for_leaves(&self) -> bool {
        self.family == Family::Trees
    }

    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none()
    }

    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> Option<PrefetchTarget> {
        let count = units * INDEX_ROWS_PER_UNIT;
        Some(prefetch::first_rows(self.family, self.rest.clone()?, count))
    }

    /// Deletes the next selected rows, and returns their keys and values (empty for a corrupt row).
    /// If most rows are selected, the batch uses a range delete and reinserts the others, so the
    /// caller must commit it before any other write.
    ///
    /// # Errors
    /// Fails without changing anything on a transient read error, or on corrupt data that cannot be
    /// skipped.
    pub(crate) fn delete_next_slice(
        &mut self,
        storage: &dyn Storage,
        limits: &Limits,
        is_selected: impl Fn(&[u8], &[u8]) -> bool,
        batch: &mut Batch,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        let mut selected = Vec::new();
        let mut kept = Vec::new();
        let mut next = None;
        let Some(Bounds { from, to }) = &self.rest else {
            return Ok(selected);
        };
        let rows_max = limits.slice_units * INDEX_ROWS_PER_UNIT;
        // End the time slice once it has found `writes_max` rows to delete and `writes_max` rows to
        // keep. This limits the rows that are reinserted after a range delete.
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
            // The error may name the last readable row instead of the corrupt one.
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
            _ => {
                for (row, _) in &selected {
                    batch.delete(self.family, row.clone());
                }
            }
        }
        self.rest = next.map(|from| Bounds {
            from,
            to: to.clone(),
        });
        Ok(selected)
    }
}
