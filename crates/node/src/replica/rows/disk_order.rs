//! Sequential scan of the records of a vnode. On a large node, this is many times faster than
//! random reads in the order of the Merkle leaves.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{BucketId, KeyRecord};
use quorate_ring::Partition;
use quorate_storage::{Family, Storage, StorageError};

use crate::replica::rows::records;
use crate::replica::rows::{Bounds, keys, prefix_end, resume_key_after_corruption, snapshots};
use crate::replica::units::{SEEK_UNITS, cost};

/// A page ends when its records have this many bytes. A single record may be larger.
pub(crate) const PAGE_BYTES_MAX: usize = 256 << 10;

/// Records that are adjacent on disk.
#[derive(Debug, Default)]
pub(crate) struct RecordPage {
    pub(crate) records: Vec<KeyRecord>,
    /// The size of their rows, in bytes.
    pub(crate) bytes: usize,
    /// The storage key from which to continue. `None` at the end of the partition, and at corrupt
    /// data that cannot be skipped.
    pub(crate) next: Option<Vec<u8>>,
    /// Whether corrupt data was left out.
    pub(crate) has_gap: bool,
}

/// Reads records for about `units` units of work, starting at the storage key `from`. `is_wanted`
/// selects the buckets, because a partition also holds records of other keyspaces and of dropped
/// buckets.
///
/// # Errors
/// Fails on a transient read error.
pub(crate) fn read_page(
    storage: &dyn Storage,
    partition: Partition,
    from: &[u8],
    mut units: usize,
    is_wanted: impl Fn(BucketId) -> bool,
) -> Result<RecordPage, StorageError> {
    let Bounds { from, to: end } = records::partition_bounds_from(partition, from);
    let mut page = RecordPage {
        next: Some(from),
        ..RecordPage::default()
    };
    while let Some(from) = page.next.take() {
        units = units.saturating_sub(SEEK_UNITS);
        let is_full = |units, page: &RecordPage| units == 0 || page.bytes >= PAGE_BYTES_MAX;
        let mut failure = None;
        let visited = storage.visit(
            Family::Records,
            &from,
            end.as_deref(),
            &mut |row, record| {
                let Some((_, bucket, key)) = keys::parse_record(row) else {
                    return ControlFlow::Continue(());
                };
                units = units.saturating_sub(cost(record));
                if !is_wanted(bucket) {
                    page.next = prefix_end(&keys::bucket_prefix(partition, bucket));
                    return ControlFlow::Break(());
                }
                page.bytes += row.len() + snapshots::total_bytes(record);
                match snapshots::resolve_if_intact(storage, row, record) {
                    Ok(Some(record)) => page.records.push(KeyRecord {
                        bucket,
                        key: Bytes::copy_from_slice(key),
                        record,
                    }),
                    Ok(None) => page.has_gap = true,
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                }
                if !is_full(units, &page) {
                    return ControlFlow::Continue(());
                }
                page.next = Some([row, &[0]].concat());
                ControlFlow::Break(())
            },
        );
        if let Err(StorageError::Corrupt { key, .. }) = &visited {
            page.has_gap = true;
            page.next = resume_key_after_corruption(&from, key);
            break;
        }
        failure.map_or(visited, Err)?;
        if is_full(units, &page) {
            break;
        }
    }
    Ok(page)
}
