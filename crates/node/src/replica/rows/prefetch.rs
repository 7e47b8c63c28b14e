//! Computes the rows to prefetch for each kind of work. Decision 42 gives the reasons.
//!
//! *Invariant:* prefetch is only advisory. If work reads other rows than it has named, it only
//! makes the node wait for the disk.

use std::ops::ControlFlow;

use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::{NodeId, Partition};
use quorate_storage::{Family, Priority, Row, Storage, Ticket, Wanted, WantedRange};

use crate::replica::rows::disk_order::PAGE_BYTES_MAX;
use crate::replica::rows::leaves::Leaf;
use crate::replica::rows::records::of_partition_from;
use crate::replica::rows::{Bounds, KeyRef, keys, tombstone_index};
use crate::replica::units::cost;

/// Lets work that runs in steps wait until the rows of its next step are cached. `K` tells the
/// steps apart, if another one may be the next by then.
#[derive(Debug)]
pub(crate) struct Prefetch<K = ()>(Option<(K, Ticket)>);

impl<K> Default for Prefetch<K> {
    fn default() -> Self {
        Prefetch(None)
    }
}

impl<K: PartialEq> Prefetch<K> {
    /// Whether the work waits for the disk. It must not ask to be woken then.
    pub(crate) fn is_waiting(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| !ticket.is_done())
    }

    /// Whether rows were prefetched for a step that has not run yet.
    pub(crate) fn is_done(&self) -> bool {
        self.0.as_ref().is_some_and(|(_, ticket)| ticket.is_done())
    }

    /// Whether a step of background work may run now. If not, this begins to prefetch its rows. Ask
    /// again after [`Input::Prefetched`](crate::Input::Prefetched). `wanted` is called only if the
    /// disk is slow.
    pub(crate) fn may_run(
        &mut self,
        storage: &dyn Storage,
        step: K,
        wanted: impl FnOnce() -> Vec<Wanted>,
    ) -> bool {
        self.may_run_for(Priority::Background, storage, step, wanted)
    }

    /// Like [`Prefetch::may_run`], with this priority.
    pub(crate) fn may_run_for(
        &mut self,
        priority: Priority,
        storage: &dyn Storage,
        step: K,
        wanted: impl FnOnce() -> Vec<Wanted>,
    ) -> bool {
        if self.is_waiting() {
            return false;
        }
        // A step waits only once, even if its rows have been evicted again.
        if self
            .0
            .take()
            .is_some_and(|(prefetched, _)| prefetched == step)
            || !storage.is_slow()
        {
            return true;
        }
        let ticket = storage.prefetch(wanted(), priority);
        self.0 = ticket.map(|ticket| (step, ticket));
        self.0.is_none()
    }
}

/// The rows of a range, until their `cost` adds up to `units`. `cost` may name further rows.
pub(super) fn range(
    family: Family,
    Bounds { from, to }: Bounds,
    mut units: usize,
    mut cost: impl FnMut(&[u8], &[u8], &mut Vec<Row>) -> usize + Send + 'static,
) -> Wanted {
    // Many scans look at one more row, to learn where to continue.
    let guide = move |key: &[u8], value: &[u8], more: &mut Vec<Row>| {
        if units == 0 {
            return ControlFlow::Break(());
        }
        units = units.saturating_sub(cost(key, value, more));
        ControlFlow::Continue(())
    };
    Wanted::Range(WantedRange {
        family,
        from,
        to,
        reverse: false,
        guide: Box::new(guide),
    })
}

/// The first `count` rows of a range.
pub(super) fn first_rows(family: Family, bounds: Bounds, count: usize) -> Wanted {
    range(family, bounds, count, |_, _, _| 1)
}

/// The records of a partition from the storage key `from` on, for `units` units.
pub(crate) fn records(partition: Partition, from: &[u8], units: usize) -> Wanted {
    let bounds = of_partition_from(partition, from);
    range(Family::Records, bounds, units, |_, record, _| cost(record))
}

/// The records that [`read_page`](crate::replica::rows::disk_order::read_page) reads.
pub(crate) fn page(vnode: VnodeId, from: &[u8], units: usize) -> Wanted {
    let bounds = of_partition_from(vnode.partition, from);
    let mut bytes = 0;
    range(Family::Records, bounds, units, move |key, record, _| {
        bytes += key.len() + record.len();
        if bytes < PAGE_BYTES_MAX {
            cost(record)
        } else {
            units
        }
    })
}

/// The next `count` rows of a vnode's tombstone index, and their records.
pub(crate) fn tombstones(vnode: VnodeId, from: Option<&[u8]>, count: usize) -> Wanted {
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

/// The row of a key's leaf.
pub(crate) fn leaf(at: KeyRef<'_>) -> Row {
    (Family::Trees, Leaf::of(at).row())
}

/// Keys, each with its bucket.
pub(crate) trait Keys<'a>: IntoIterator<Item = (BucketId, &'a [u8])> {}

impl<'a, T: IntoIterator<Item = (BucketId, &'a [u8])>> Keys<'a> for T {}

/// Wants these rows.
pub(crate) fn wanted(rows: impl IntoIterator<Item = Row>) -> Vec<Wanted> {
    rows.into_iter().map(Wanted::Row).collect()
}

/// The rows of the hints of these keys for these targets.
pub(crate) fn hint_rows<'a>(targets: &[NodeId], vnode: VnodeId, keys: impl Keys<'a>) -> Vec<Row> {
    let of_key = |(bucket, key): (BucketId, &'a [u8])| {
        let at = KeyRef::new(vnode, bucket, key);
        let row = move |target: &NodeId| (Family::Hints, keys::hint(*target, at));
        targets.iter().map(row)
    };
    keys.into_iter().flat_map(of_key).collect()
}
