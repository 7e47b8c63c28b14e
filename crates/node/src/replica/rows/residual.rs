//! The residual tombstone rows. Each holds the dots of one key.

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
pub(crate) fn get(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<DotSet, StorageError> {
    let (family, row) = row_for_key(key_ref);
    match storage.get(family, &row)? {
        Some(dots) => DotSet::decode(&dots).map_err(|_| invalid_row_error(&row)),
        None => Ok(DotSet::new()),
    }
}

pub(crate) fn put(key_ref: KeyRef<'_>, dots: &DotSet, batch: &mut Batch) {
    let (family, row) = row_for_key(key_ref);
    batch.put(family, row, dots.encode());
}

pub(crate) fn delete(key_ref: KeyRef<'_>, batch: &mut Batch) {
    let (family, row) = row_for_key(key_ref);
    batch.delete(family, row);
}

/// Returns the row that stores a key's residual tombstones.
pub(crate) fn row_for_key(key_ref: KeyRef<'_>) -> Row {
    (Family::Purged, keys::residual_tombstones(key_ref))
}

/// The bounds of the residual tombstone rows of all vnodes.
pub(crate) fn all() -> Bounds {
    Bounds::from_prefix(keys::RESIDUAL_TOMBSTONES.to_vec())
}

/// The bounds of one vnode's residual tombstone rows.
pub(crate) fn vnode_bounds(vnode: VnodeId) -> Bounds {
    Bounds::from_prefix(keys::residual_tombstones_prefix(vnode))
}

/// Whether a resume position lies in this vnode's residual tombstones, as opposed to its tombstone
/// index.
pub(crate) fn contains_position(vnode: VnodeId, position: &[u8]) -> bool {
    position.starts_with(&keys::residual_tombstones_prefix(vnode))
}

/// Visits the rows within the bounds. If `visitor` breaks, returns the position at which to resume.
pub(crate) fn visit(
    storage: &dyn Storage,
    Bounds { from, to }: &Bounds,
    mut visitor: impl FnMut(OwnedKey, DotSet) -> ControlFlow<()>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut next = Ok(None);
    storage.visit(Family::Purged, from, to.as_deref(), &mut |row, dots| {
        let key_ref = keys::parse_tombstone_row(&row[keys::RESIDUAL_TOMBSTONES.len()..]);
        let (Some(key_ref), Ok(dots)) = (key_ref, DotSet::decode(dots)) else {
            next = Err(invalid_row_error(row));
            return ControlFlow::Break(());
        };
        let flow = visitor(key_ref.owned(), dots);
        if flow.is_break() {
            next = Ok(Some([row, &[0]].concat()));
        }
        flow
    })?;
    next
}

/// Reads the first `count` rows in `bounds`. A `count` of 0 is treated as 1.
pub(crate) fn page(
    storage: &dyn Storage,
    bounds: &Bounds,
    count: usize,
) -> Result<Page, StorageError> {
    let mut rows = Vec::new();
    let next = visit(storage, bounds, |key, dots| {
        rows.push((key, dots));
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

fn invalid_row_error(row: &[u8]) -> StorageError {
    malformed(Family::Purged, row, "invalid residual tombstone row")
}
