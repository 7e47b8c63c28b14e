//! Computes the rows to prefetch for each kind of work.
//!
//! *Invariant:* prefetching is only advisory. Reading a row that was not prefetched merely blocks
//! the node on the disk.

use std::ops::ControlFlow;

use quorate_merkle::position;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{NodeId, Partition};
use quorate_storage::{Family, PrefetchRange, PrefetchSkipRule, PrefetchTarget, Row, snapshot_row};

use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::records::partition_bounds_from;
use crate::replica::rows::{Bounds, KeyRef, keys, snapshots};
use crate::replica::units::cost;

/// Returns a prefetch target for the rows of a range, until their `cost` adds up to `units`. The
/// `cost` callback may add further rows to prefetch. Head rows are read with their snapshots.
pub(super) fn range(
    family: Family,
    Bounds { from, to }: Bounds,
    mut units: usize,
    mut cost: impl FnMut(&[u8], &[u8], &mut Vec<Row>) -> usize + Send + 'static,
) -> PrefetchTarget {
    // Many scans read one extra row to find their resume position.
    let guide = move |key: &[u8], value: &[u8], extra_rows: &mut Vec<Row>| {
        if units == 0 {
            return ControlFlow::Break(());
        }
        extra_rows.extend(snapshot_row(family, key, value));
        units = units.saturating_sub(cost(key, value, extra_rows));
        ControlFlow::Continue(())
    };
    PrefetchTarget::Range(PrefetchRange {
        family,
        from,
        to,
        reverse: false,
        guide: Box::new(guide),
    })
}

/// Returns a prefetch target for the first `count` rows of a range.
pub(super) fn first_rows(family: Family, bounds: Bounds, count: usize) -> PrefetchTarget {
    range(family, bounds, count, |_, _, _| 1)
}

/// Returns a prefetch target for a partition's records, starting at the storage key `from`, up to
/// `units` units of work.
pub(crate) fn records(partition: Partition, from: &[u8], units: usize) -> PrefetchTarget {
    let bounds = partition_bounds_from(partition, from);
    range(Family::Records, bounds, units, |_, record, _| cost(record))
}

/// The records that [`read_page`](crate::replica::rows::disk_order::read_page) reads.
pub(crate) fn page(vnode: VnodeId, from: &[u8], units: usize) -> PrefetchTarget {
    let bounds = partition_bounds_from(vnode.partition, from);
    let mut bytes = 0;
    range(Family::Records, bounds, units, move |key, record, _| {
        bytes += key.len() + snapshots::total_bytes(record);
        if bytes < PAGE_BYTES_MAX {
            cost(record)
        } else {
            units
        }
    })
}

/// The next `count` rows of a vnode's tombstone index, and their records.
pub(crate) fn tombstones(vnode: VnodeId, from: Option<&[u8]>, count: usize) -> PrefetchTarget {
    let bounds = keys::tombstone_index_bounds(vnode, from);
    range(Family::Tombstones, bounds, count, |row, _, extra_rows| {
        extra_rows.extend(keys::parse_tombstone_row(row).into_iter().flat_map(record));
        1
    })
}

/// The record of a key, and its row in the tombstone index.
pub(crate) fn record(key_ref: KeyRef<'_>) -> [Row; 2] {
    [
        (Family::Records, keys::record(key_ref)),
        (Family::Tombstones, keys::tombstones(key_ref)),
    ]
}

/// Both rows of the record that [`snapshots::find_next`] returns.
pub(crate) fn next_large_record(from: &[u8]) -> PrefetchTarget {
    let bounds = Bounds {
        from: from.to_vec(),
        to: None,
    };
    range(Family::Snapshots, bounds, 1, |row, _, extra_rows| {
        extra_rows.push((Family::Records, row.to_vec()));
        1
    })
}

/// If a scanned record row is a head row, returns the row of its snapshot.
pub(crate) fn snapshot(row: &[u8], stored: &[u8]) -> Option<Row> {
    snapshot_row(Family::Records, row, stored)
}

/// Returns the rule that skips prefetching the snapshot when only a key's digest is read.
pub(crate) fn digest_skip_rule(key_ref: KeyRef<'_>) -> PrefetchSkipRule {
    PrefetchSkipRule::if_present((Family::Records, keys::record(key_ref)))
}

/// The row of a key's leaf.
pub(crate) fn leaf(key_ref: KeyRef<'_>) -> Row {
    let position = position(&key_ref.bucket.0, key_ref.key);
    (Family::Trees, keys::leaf(key_ref, position))
}

/// Keys, each with its bucket.
pub(crate) trait KeyIterator<'a>: IntoIterator<Item = (BucketId, &'a [u8])> {}

impl<'a, T: IntoIterator<Item = (BucketId, &'a [u8])>> KeyIterator<'a> for T {}

/// Converts rows into prefetch targets.
pub(crate) fn prefetch_targets(rows: impl IntoIterator<Item = Row>) -> Vec<PrefetchTarget> {
    rows.into_iter().map(PrefetchTarget::Row).collect()
}

/// Returns the hint rows of these keys for each of the target nodes.
pub(crate) fn hint_rows<'a>(
    targets: &[NodeId],
    vnode: VnodeId,
    keys: impl KeyIterator<'a>,
) -> Vec<Row> {
    let mut rows = Vec::new();
    for (bucket, key) in keys {
        let key_ref = KeyRef::new(vnode, bucket, key);
        for target in targets {
            rows.push((Family::Hints, keys::hint(*target, key_ref)));
        }
    }
    rows
}
