//! The rows of residual tombstones. Each has the dots of one key.

use std::ops::ControlFlow;

use quorate_causal::DotSet;
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, PrefetchTarget, Row, Storage, StorageError};

use crate::replica::rows::{Bounds, KeyRef, OwnedKey, keys, malformed, prefetch};

/// The residual tombstones of consecutive keys.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) rows: Vec<(OwnedKey, DotSet)>,
    /// The position from which to continue, if there may be more.
    pub(crate) next: Option<Vec<u8>>,
}

/// The residual tombstones of a key.
pub(crate) fn get(storage: &dyn Storage, at: KeyRef<'_>) -> Result<DotSet, StorageError> {
    let (family, row) = row_of(at);
    match storage.get(family, &row)? {
        Some(dots) => DotSet::decode(&dots).map_err(|_| not_a_row(&row)),
        None => Ok(DotSet::new()),
    }
}

pub(crate) fn put(at: KeyRef<'_>, dots: &DotSet, batch: &mut Batch) {
    let (family, row) = row_of(at);
    batch.put(family, row, dots.encode());
}

pub(crate) fn delete(at: KeyRef<'_>, batch: &mut Batch) {
    let (family, row) = row_of(at);
    batch.delete(family, row);
}

/// The row of a key.
pub(crate) fn row_of(at: KeyRef<'_>) -> Row {
    (Family::Purged, keys::residual_tombstones(at))
}

/// The rows of all vnodes.
pub(crate) fn all() -> Bounds {
    Bounds::of_prefix(keys::RESIDUAL_TOMBSTONES.to_vec())
}

/// The rows of one vnode.
pub(crate) fn of_vnode(vnode: VnodeId) -> Bounds {
    Bounds::of_prefix(keys::residual_tombstones_in(vnode))
}

/// Whether a position is among the rows of this vnode, and not in the tombstone index.
pub(crate) fn has_position(vnode: VnodeId, position: &[u8]) -> bool {
    position.starts_with(&keys::residual_tombstones_in(vnode))
}

/// Reads these rows until `visitor` says to stop. Returns the position from which to continue then.
pub(crate) fn visit(
    storage: &dyn Storage,
    Bounds { from, to }: &Bounds,
    mut visitor: impl FnMut(OwnedKey, DotSet) -> ControlFlow<()>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut next = Ok(None);
    storage.visit(Family::Purged, from, to.as_deref(), &mut |row, dots| {
        let at = keys::of_tombstones(&row[keys::RESIDUAL_TOMBSTONES.len()..]);
        let (Some(at), Ok(dots)) = (at, DotSet::decode(dots)) else {
            next = Err(not_a_row(row));
            return ControlFlow::Break(());
        };
        let flow = visitor(at.owned(), dots);
        if flow.is_break() {
            next = Ok(Some([row, &[0]].concat()));
        }
        flow
    })?;
    next
}

/// The first `count` of these rows, and at least one.
pub(crate) fn page(
    storage: &dyn Storage,
    bounds: &Bounds,
    count: usize,
) -> Result<Page, StorageError> {
    let mut rows = Vec::new();
    let next = visit(storage, bounds, |at, dots| {
        rows.push((at, dots));
        if rows.len() < count {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    Ok(Page { rows, next })
}

/// The rows that [`page`] reads.
pub(crate) fn prefetch_targets(bounds: Bounds, count: usize) -> PrefetchTarget {
    prefetch::first_rows(Family::Purged, bounds, count)
}

fn not_a_row(row: &[u8]) -> StorageError {
    malformed(Family::Purged, row, "invalid residual tombstone row")
}
