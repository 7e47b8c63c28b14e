//! The rows that store hints, and the per-target rows with their number and size.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_ring::NodeId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{
    Bounds, KeyRef, keys, malformed, meta, prefetch, skip_corrupt, unreadable,
};
use crate::replica::units::cost;
use crate::small_map::SmallMap;

/// The number and size of the hints for one target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HintUsage {
    /// The number of hints, one for each key.
    pub(crate) count: u64,
    /// The total size of the hints' keys and records, in bytes.
    pub(crate) bytes: u64,
}

/// A stored hint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Hint {
    /// The storage key of the hint.
    pub(crate) row: Bytes,
    /// The encoded record to hand off.
    pub(crate) record: Bytes,
}

/// The parsed storage key of a hint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HintKey {
    pub(crate) target: NodeId,
    pub(crate) vnode: VnodeId,
    pub(crate) bucket: BucketId,
    pub(crate) key: Bytes,
}

impl HintKey {
    /// Parses the key of a row. Returns `None` if it is not the key of a hint.
    pub(crate) fn parse(row: &[u8]) -> Option<Self> {
        let (target, key_ref) = keys::parse_hint(row)?;
        let (vnode, bucket, key) = key_ref.owned();
        Some(HintKey {
            target,
            vnode,
            bucket,
            key,
        })
    }
}

/// Returns the storage key of a key's hint for `target`.
pub(crate) fn storage_key(target: NodeId, key_ref: KeyRef<'_>) -> Bytes {
    keys::hint(target, key_ref).into()
}

/// The encoded record in a row.
pub(crate) fn get(storage: &dyn Storage, row: &[u8]) -> Result<Option<Bytes>, Rejection> {
    storage.get(Family::Hints, row).map_err(|e| unreadable(&e))
}

/// Stores a hint, together with its target's updated `usage`.
pub(crate) fn put(target: NodeId, hint: Hint, usage: HintUsage, batch: &mut Batch) {
    batch.put(Family::Hints, hint.row, hint.record);
    put_usage(target, usage, batch);
}

/// Deletes a hint. Call [`put_usage`] for its target next.
pub(crate) fn delete(row: Bytes, batch: &mut Batch) {
    batch.delete(Family::Hints, row);
}

/// Stores the number and size of the hints for a target.
pub(crate) fn put_usage(target: NodeId, usage: HintUsage, batch: &mut Batch) {
    let row = keys::hint_usage(target);
    if usage.count > 0 {
        let number = (u128::from(usage.count) << 64) | u128::from(usage.bytes);
        batch.put(Family::Meta, row, number.to_be_bytes().to_vec());
    } else {
        batch.delete(Family::Meta, row);
    }
}

/// Loads the number and size of the hints for each target.
pub(crate) fn load_usage(
    storage: &dyn Storage,
) -> Result<SmallMap<NodeId, HintUsage>, StorageError> {
    let mut usage = SmallMap::new();
    let mut corrupt = None;
    meta::visit_prefix(storage, keys::HINT_USAGE, |target, row| {
        let number: Result<[u8; 16], _> = row.try_into();
        match (<[u8; 8]>::try_from(target), number.map(u128::from_be_bytes)) {
            (Ok(target), Ok(number)) => {
                let target_usage = HintUsage {
                    count: (number >> 64) as u64,
                    bytes: number as u64,
                };
                usage.insert(NodeId(u64::from_be_bytes(target)), target_usage);
            }
            _ => corrupt = Some([keys::HINT_USAGE, target].concat()),
        }
    })?;
    match corrupt {
        None => Ok(usage),
        Some(row) => Err(malformed(Family::Meta, &row, "invalid hint count")),
    }
}

/// The result of [`page`].
pub(crate) struct HintPage {
    pub(crate) hints: Vec<Hint>,
    /// The row from which to continue, if there are more hints.
    pub(crate) next: Option<Vec<u8>>,
    /// The corruption at which the page ends.
    pub(crate) skipped: Option<StorageError>,
}

/// Returns the next hints for `target`, starting at row `from`. Stops after `count` hints, or once
/// their size reaches `bytes`.
///
/// A corrupt hint is skipped and kept, because its data may become readable again. If a whole block
/// of the disk is corrupt, this also skips the later hints of the same partition.
pub(crate) fn page(
    storage: &dyn Storage,
    target: NodeId,
    from: Option<&[u8]>,
    count: usize,
    bytes: usize,
) -> Result<HintPage, StorageError> {
    let Bounds { from, to } = Bounds::from_prefix(keys::hint_prefix(target)).resumed_at(from);
    let mut found = Vec::new();
    let mut size = 0;
    let mut next = None;
    let visited = storage.visit(Family::Hints, &from, to.as_deref(), &mut |row, record| {
        size += row.len() + record.len();
        found.push(Hint {
            row: Bytes::copy_from_slice(row),
            record: Bytes::copy_from_slice(record),
        });
        if found.len() < count && size < bytes {
            return ControlFlow::Continue(());
        }
        next = Some([row, &[0]].concat());
        ControlFlow::Break(())
    });
    let skipped = visited.as_ref().err().cloned();
    match skip_corrupt(visited, &from) {
        Ok(None) => {}
        Ok(Some((_, after))) => next = Some(after),
        Err(error) if error.is_transient() => return Err(error),
        Err(_) => next = keys::next_partition_of_hints(&from),
    }
    Ok(HintPage {
        hints: found,
        next,
        skipped,
    })
}

/// The rows that [`page`] reads.
pub(crate) fn hint_prefetch_targets(
    target: NodeId,
    from: Option<&[u8]>,
    count: usize,
    bytes: usize,
) -> PrefetchTarget {
    let bounds = Bounds::from_prefix(keys::hint_prefix(target)).resumed_at(from);
    let mut size = 0;
    prefetch::range(Family::Hints, bounds, count, move |row, record, _| {
        size += row.len() + record.len();
        if size < bytes { 1 } else { count }
    })
}

/// Visits the storage key and record of every hint for any target, starting at `from`.
pub(crate) fn visit_all(
    storage: &dyn Storage,
    from: &[u8],
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit(Family::Hints, from, None, &mut visitor)
}

/// The rows that [`visit_all`] reads in `units` units of work.
pub(crate) fn all_prefetch_targets(from: Vec<u8>, units: usize) -> PrefetchTarget {
    let bounds = Bounds { from, to: None };
    prefetch::range(Family::Hints, bounds, units, |_, record, _| cost(record))
}
