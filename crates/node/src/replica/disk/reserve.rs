//! The disk reserve: what a replica still stores while its disk is nearly full.
//!
//! A replica then rejects client values, because a write that fails on a full disk stops the
//! storage engine, after which not even deletes could free space. The layout change that relieves
//! the disk must remain possible, so these writes may use the reserve:
//!
//! - Writes to the cluster's internal bucket, which holds the staged changes. They are few and
//!   small.
//! - During a layout change: anti-entropy for the vnodes that remain on this node (rules R4 and
//!   R12), and record repairs, because exchanges wait for them. They stop at [`reserve_floor`].

use std::collections::BTreeSet;

use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, VnodeId, reserve_floor};

use crate::cluster::buckets::is_internal_bucket;
use crate::host_stats::LowDiskSpace;
use crate::replica::disk::Disk;
use crate::replica::rows::KeyRef;

/// An estimate of the other rows that are written with a record, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 128;

/// Whether the disk is nearly full, and what may use its reserve.
#[derive(Debug, Default)]
pub(super) struct DiskReserve {
    /// Set if the disk is nearly full. Between reports from the driver, the replica subtracts its
    /// own use of the reserve from the free bytes.
    full: Option<LowDiskSpace>,
    /// During a layout change, the vnodes that remain on this node.
    staying: Option<BTreeSet<VnodeId>>,
}

impl<W> Disk<W> {
    /// Records the latest free space report. `Some` means that the disk is nearly full.
    pub(crate) fn set_full(&mut self, full: Option<LowDiskSpace>) {
        self.reserve.full = full;
    }

    /// Sets the vnodes that remain on this node. `None` if no layout change is in progress.
    pub(crate) fn set_retained_vnodes(&mut self, vnodes: Option<BTreeSet<VnodeId>>) {
        self.reserve.staying = vnodes;
    }

    /// Whether the disk is too full to store values.
    pub(crate) fn is_full(&self) -> bool {
        self.reserve.full.is_some()
    }

    /// Rejects if the disk is too slow or too full to store values.
    pub(crate) fn check_space(&self) -> Result<(), Rejection> {
        self.check_backlog()?;
        match self.reserve.full {
            Some(LowDiskSpace { free, needed }) => Err(Rejection::DiskFull { free, needed }),
            None => Ok(()),
        }
    }

    /// Like [`Disk::check_space`], for values of this bucket.
    pub(crate) fn check_space_for_bucket(&self, bucket: BucketId) -> Result<(), Rejection> {
        if is_internal_bucket(bucket) {
            self.check_backlog()
        } else {
            self.check_space()
        }
    }

    /// Checks that there is room for a record that has gained a value in an exchange.
    pub(in crate::replica) fn reserve_exchange_space(
        &mut self,
        KeyRef { vnode, bucket, key }: KeyRef<'_>,
        record: &Record,
    ) -> Result<(), Rejection> {
        let staying = self.reserve.staying.as_ref();
        if staying.is_none_or(|vnodes| !vnodes.contains(&vnode)) {
            return self.check_space_for_bucket(bucket);
        }
        self.reserve_repair_space(bucket, key, record)
    }

    /// Like [`Disk::check_space_for_bucket`], but uses the reserve during a layout change.
    pub(in crate::replica) fn reserve_repair_space(
        &mut self,
        bucket: BucketId,
        key: &[u8],
        record: &Record,
    ) -> Result<(), Rejection> {
        self.check_backlog()?;
        if let DiskReserve {
            full: Some(full),
            staying: Some(_),
        } = &mut self.reserve
            && full.free > reserve_floor(full.needed)
        {
            let values: usize = record.live().iter().map(|value| value.payload.len()).sum();
            // For a while, the record is in both the write-ahead log and an SST file.
            let bytes = 2 * (key.len() + values + RECORD_OVERHEAD_BYTES);
            full.free = full.free.saturating_sub(bytes as u64);
            return Ok(());
        }
        self.check_space_for_bucket(bucket)
    }
}
