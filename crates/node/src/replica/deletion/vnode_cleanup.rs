//! Deletes the data of a vnode that has moved away, in time slices. `membership::cleanup` decides
//! which vnodes to delete.

use quorate_protocol::VnodeId;
use quorate_storage::Wanted;

use crate::replica::rows::bulk_delete::{IndexDeletion, RecordDeletion};
use crate::replica::rows::prefetch;
use crate::replica::rows::vnode_rows::VnodeDeletion;

/// The data of one vnode that is to be deleted.
#[derive(Debug)]
pub(crate) struct CleanupJob {
    pub(crate) vnode: VnodeId,
    pub(crate) records: RecordDeletion,
    /// The scan of the expiry index. Of the jobs that begin together, one scans it for all.
    pub(crate) expiries: Option<IndexDeletion>,
    /// The other rows of the vnode.
    pub(crate) rows: VnodeDeletion,
}

impl CleanupJob {
    /// What the next slice reads.
    pub(crate) fn wanted(&self, units: usize) -> Vec<Wanted> {
        if let Some(from) = self.records.position() {
            return vec![prefetch::records(self.vnode.partition, from, units)];
        }
        if let Some(index) = &self.expiries {
            return Vec::from_iter(index.wanted(units));
        }
        self.rows.wanted(units)
    }

    pub(crate) fn new(vnode: VnodeId, expiries: Option<IndexDeletion>) -> Self {
        CleanupJob {
            vnode,
            records: RecordDeletion::of_partition(vnode.partition),
            expiries,
            rows: VnodeDeletion::new(vnode),
        }
    }
}
