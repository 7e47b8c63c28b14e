//! Computes the rows to prefetch for each kind of work. Decision 42 gives the reasons.
//!
//! *Invariant:* prefetch is only advisory. If work reads other rows than it has named, it only
//! makes the node wait for the disk.

use std::ops::ControlFlow;

use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{NodeId, Partition};
use quorate_storage::{Family, PrefetchRange, PrefetchSkipRule, PrefetchTarget, Row, snapshot_row};

use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::leaves::Leaf;
use crate::replica::rows::records::of_partition_from;
use crate::replica::rows::{Bounds, KeyRef, keys, snapshots, tombstone_index};
use crate::replica::units::cost;

/// The rows of a range, until their `cost` adds up to `units`. `cost` may name further rows.
/// Heads are read with their snapshots.
pub(super) fn range(
    family: Family,
    Bounds { from, to }: Bounds,
    mut units: usize,
    mut cost: impl FnMut(&[u8], &[u8], &mut Vec<Row>) -> usize + Send + 'static,
) -> PrefetchTarget {
    // Many scans look at one more row, to learn where to continue.
    let guide = move |key: &[u8], value: &[u8], more: &mut Vec<Row>| {
        if units == 0 {
            return ControlFlow::Break(());
        }
        more.extend(snapshot_row(family, key, value));
        units = units.saturating_sub(cost(key, value, more));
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

/// The first `count` rows of a range.
pub(super) fn first_rows(family: Family, bounds: Bounds, count: usize) -> PrefetchTarget {
    range(family, bounds, count, |_, _, _| 1)
}

/// The records of a partition from the storage key `from` on, for `units` units.
pub(crate) fn records(partition: Partition, from: &[u8], units: usize) -> PrefetchTarget {
    let bounds = of_partition_from(partition, from);
    range(Family::Records, bounds, units, |_, record, _| cost(record))
}

/// The records that [`read_page`](crate::replica::rows::disk_order::read_page) reads.
pub(crate) fn page(vnode: VnodeId, from: &[u8], units: usize) -> PrefetchTarget {
    let bounds = of_partition_from(vnode.partition, from);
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
    let bounds = tombstone_index::bounds(vnode, from);
    range(Family::Tombstones, bounds, count, |row, _, more| {
        more.extend(keys::of_tombstones(row).into_iter().flat_map(record));
        1
    })
}

/// The record of a key, and its row in the tombstone index.
pub(crate) fn record(at: KeyRef<'_>) -> [Row; 2] {
    [
        (Family::Records, keys::record(at)),
        (Family::Tombstones, keys::tombstones(at)),
    ]
}

/// The snapshot for a row that a scan of records has found, if it is a head.
pub(crate) fn snapshot(row: &[u8], stored: &[u8]) -> Option<Row> {
    snapshot_row(Family::Records, row, stored)
}

/// The rule for a read of a key's digest, which needs no snapshot.
pub(crate) fn digest_shortcut(at: KeyRef<'_>) -> PrefetchSkipRule {
    PrefetchSkipRule::if_present((Family::Records, keys::record(at)))
}

/// The row of a key's leaf.
pub(crate) fn leaf(at: KeyRef<'_>) -> Row {
    (Family::Trees, Leaf::of(at).row())
}

/// Keys, each with its bucket.
pub(crate) trait KeyIterator<'a>: IntoIterator<Item = (BucketId, &'a [u8])> {}

impl<'a, T: IntoIterator<Item = (BucketId, &'a [u8])>> KeyIterator<'a> for T {}

/// Wants these rows.
pub(crate) fn prefetch_targets(rows: impl IntoIterator<Item = Row>) -> Vec<PrefetchTarget> {
    rows.into_iter().map(PrefetchTarget::Row).collect()
}

/// The rows of the hints of these keys for these targets.
pub(crate) fn hint_rows<'a>(
    targets: &[NodeId],
    vnode: VnodeId,
    keys: impl KeyIterator<'a>,
) -> Vec<Row> {
    let of_key = |(bucket, key): (BucketId, &'a [u8])| {
        let at = KeyRef::new(vnode, bucket, key);
        let row = move |target: &NodeId| (Family::Hints, keys::hint(*target, at));
        targets.iter().map(row)
    };
    keys.into_iter().flat_map(of_key).collect()
}
