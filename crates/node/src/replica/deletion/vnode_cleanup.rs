//! Deletes the data of a vnode that has moved away, in time slices. `membership::cleanup` decides
//! which vnodes to delete.

use std::collections::BTreeSet;

use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Batch, PrefetchTarget, StorageError};

use crate::config::Limits;
use crate::replica::Replica;
use crate::replica::rows::bulk_delete::{IndexDeletion, RecordDeletion};
use crate::replica::rows::expiry_index;
use crate::replica::rows::vnode_rows::{self, VnodeDeletion};
use crate::replica::units::SEEK_UNITS;

/// The progress of deleting one vnode's data.
#[derive(Debug)]
pub(crate) struct CleanupJob {
    pub(crate) vnode: VnodeId,
    records: RecordDeletion,
    /// The expiry index scan. Among jobs that start together, only one scans, on behalf of all.
    expiries: Option<IndexDeletion>,
    /// The other rows of the vnode.
    rows: VnodeDeletion,
}

/// The deletes of one time slice, for [`Replica::apply_cleanup`].
#[derive(Debug)]
pub(crate) struct CleanupBatch {
    batch: Batch,
    pub(crate) has_more: bool,
}

impl CleanupJob {
    /// The rows that the next time slice reads.
    pub(crate) fn prefetch_targets(&self, units: usize) -> Vec<PrefetchTarget> {
        if let Some(records) = self.records.scan_targets(units) {
            return vec![records];
        }
        if let Some(index) = &self.expiries {
            return index.prefetch_targets(units).into_iter().collect();
        }
        self.rows.prefetch_targets(units)
    }

    pub(crate) fn new(vnode: VnodeId, expiries: Option<IndexDeletion>) -> Self {
        CleanupJob {
            vnode,
            records: RecordDeletion::for_partition(vnode.partition),
            expiries,
            rows: VnodeDeletion::new(vnode),
        }
    }

    /// Collects the next deletes, doing about `units` units of work. `is_vnode_bucket` selects the
    /// buckets whose records to delete, because other keyspaces share the partition. `is_removed`
    /// selects the vnodes whose expiry index rows to delete.
    ///
    /// # Errors
    /// If a read fails, or corrupt data cannot be skipped.
    pub(crate) fn next_slice<W>(
        &mut self,
        replica: &Replica<W>,
        limits: &Limits,
        units: usize,
        is_vnode_bucket: impl Fn(BucketId) -> bool,
        is_removed: impl Fn(VnodeId) -> bool,
    ) -> Result<CleanupBatch, StorageError> {
        let storage = replica.storage();
        let units = units.max(SEEK_UNITS + 1);
        let mut batch = Batch::new();
        let mut has_more = true;
        if !self.records.is_done() {
            let points_max = limits.range_delete_rows_min;
            self.records.delete_next_slice(
                storage,
                units,
                points_max,
                is_vnode_bucket,
                &mut batch,
            )?;
        } else if let Some(index) = &mut self.expiries {
            let is_obsolete = |row: &[u8], keyspace: &[u8]| {
                expiry_index::parse_key(row, keyspace)
                    .is_some_and(|key_ref| is_removed(key_ref.vnode))
            };
            let is_done = match index.delete_next_slice(storage, limits, is_obsolete, &mut batch) {
                Ok(_) => index.is_done(),
                Err(error) if error.is_transient() => return Err(error),
                // After corruption, the sweep deletes the remaining rows when they expire.
                Err(_) => true,
            };
            if is_done {
                self.expiries = None;
            }
        } else {
            has_more = self.rows.delete_next_slice(storage, units, &mut batch)?;
        }
        Ok(CleanupBatch { batch, has_more })
    }
}

impl<W> Replica<W> {
    /// Searches the disk for vnodes that have rows.
    pub(crate) fn find_stored_vnodes(&self) -> Result<BTreeSet<VnodeId>, StorageError> {
        vnode_rows::stored_vnodes(self.storage())
    }

    /// Commits the deletes of a cleanup job's time slice. Fails if the disk has failed.
    pub(crate) fn apply_cleanup(&mut self, slice: CleanupBatch) -> Result<(), Rejection> {
        self.disk.commit(slice.batch)
    }
}
