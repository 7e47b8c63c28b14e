//! Bulk reads for maintenance: streaming, scrubbing and size estimates.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::Partition;
use quorate_storage::StorageError;

use crate::replica::Replica;
use crate::replica::rows::disk_order::{self, RecordPage};
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::{Bounds, records};
use crate::replica::units::{SEEK_UNITS, cost};

/// The maximum sample size per vnode. Key groups make vnodes differ, so a sample spans several.
const SAMPLED_RECORDS_PER_VNODE: usize = 16;

/// Consecutive Merkle leaves.
pub(crate) struct LeafPage {
    /// The storage keys of the leaves.
    pub(crate) rows: Vec<Bytes>,
    /// The error that ended the scan after these rows.
    pub(crate) error: Option<StorageError>,
}

/// The totals of a sample of records.
#[derive(Default)]
pub(crate) struct RecordSample {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// The cost of reading the sample, in work units.
    pub(crate) units: usize,
}

impl<W> Replica<W> {
    /// Reads the next records of a partition in disk order. See [`disk_order::read_page`].
    pub(crate) fn record_page(
        &self,
        partition: Partition,
        from: &[u8],
        units: usize,
        is_wanted: impl Fn(BucketId) -> bool,
    ) -> Result<RecordPage, StorageError> {
        disk_order::read_page(self.storage(), partition, from, units, is_wanted)
    }

    /// Lists the first `limit` leaves of a range. `limit` must be positive.
    pub(crate) fn leaf_page(&self, bounds: &Bounds, limit: usize) -> LeafPage {
        let mut rows = Vec::new();
        let visited = leaves::visit(self.storage(), bounds, |row, _| {
            rows.push(Bytes::copy_from_slice(row));
            if rows.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        let error = visited.err();
        LeafPage { rows, error }
    }

    /// Counts a vnode's keys in the selected buckets, by scanning all its leaves.
    pub(crate) fn count_stored_keys(
        &self,
        vnode: VnodeId,
        is_wanted: impl Fn(BucketId) -> bool,
    ) -> Result<u64, StorageError> {
        let mut keys = 0;
        leaves::visit(self.storage(), &leaves::vnode_bounds(vnode), |row, _| {
            keys += u64::from(Leaf::parse(row).is_some_and(|leaf| is_wanted(leaf.at.bucket)));
            ControlFlow::Continue(())
        })?;
        Ok(keys)
    }

    /// Samples the records of the first Merkle leaves of these vnodes, for about `units` work
    /// units. Skips unreadable rows.
    pub(crate) fn sample_records(&self, vnodes: &[VnodeId], units: usize) -> RecordSample {
        let mut sample = RecordSample::default();
        for vnode in vnodes {
            let page = self.leaf_page(&leaves::vnode_bounds(*vnode), SAMPLED_RECORDS_PER_VNODE);
            for leaf in page.rows.iter().filter_map(|row| Leaf::parse(row)) {
                sample.units += SEEK_UNITS;
                if let Ok(record) = records::get_encoded(self.storage(), leaf.at) {
                    sample.count += 1;
                    sample.bytes += (leaf.at.key.len() + record.len()) as u64;
                    sample.units += cost(&record);
                }
                if sample.units >= units {
                    return sample;
                }
            }
        }
        sample
    }
}
