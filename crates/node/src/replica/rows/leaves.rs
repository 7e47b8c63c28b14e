//! The rows of the leaves of Merkle trees. Each has the digest of the live values of one record.

use std::ops::ControlFlow;

use quorate_causal::Digest;
use quorate_merkle::{Range, position};
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, Storage, StorageError, Wanted};

use crate::replica::rows::{Bounds, KeyRef, keys, prefetch};
use crate::replica::units::SEEK_UNITS;

/// The place of a key in the Merkle tree of its vnode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaf<'a> {
    pub(crate) at: KeyRef<'a>,
    /// The hash of the bucket and the key.
    pub(crate) position: u64,
}

impl<'a> Leaf<'a> {
    pub(crate) fn of(at: KeyRef<'a>) -> Self {
        let position = position(&at.bucket.0, at.key);
        Leaf { at, position }
    }

    /// Parses the key of a row. Returns `None` if it is not the key of a leaf.
    pub(crate) fn parse(row: &'a [u8]) -> Option<Self> {
        keys::of_leaf(row).map(|(at, position)| Leaf { at, position })
    }

    /// The key of its row.
    pub(crate) fn row(self) -> Vec<u8> {
        keys::leaf(self.at, self.position)
    }
}

/// The digest in a leaf. `None` if the leaf is absent or has no valid digest.
pub(crate) fn get(storage: &dyn Storage, leaf: Leaf<'_>) -> Result<Option<Digest>, StorageError> {
    let stored = storage.get(Family::Trees, &leaf.row())?;
    Ok(stored.and_then(|digest| Some(Digest(digest[..].try_into().ok()?))))
}

/// Whether this row is corrupt.
pub(crate) fn is_corrupt(storage: &dyn Storage, row: &[u8]) -> bool {
    matches!(
        storage.get(Family::Trees, row),
        Err(StorageError::Corrupt { .. })
    )
}

/// Stores a leaf, or deletes it if there is no digest.
pub(crate) fn put(leaf: Leaf<'_>, digest: Option<Digest>, batch: &mut Batch) {
    match digest {
        Some(Digest(digest)) => batch.put(Family::Trees, leaf.row(), digest.to_vec()),
        None => batch.delete(Family::Trees, leaf.row()),
    }
}

/// All leaves of a vnode.
pub(crate) fn of_vnode(vnode: VnodeId) -> Bounds {
    Bounds::of_prefix(keys::vnode_prefix(vnode))
}

/// The leaves of a vnode in a range of positions.
pub(crate) fn in_range(vnode: VnodeId, range: Range) -> Bounds {
    keys::leaves_in(vnode, range)
}

/// Visits the row and the digest of each of these leaves.
pub(crate) fn visit(
    storage: &dyn Storage,
    Bounds { from, to }: &Bounds,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit(Family::Trees, from, to.as_deref(), &mut visitor)
}

/// The first `count` of these leaves.
pub(crate) fn wanted(bounds: Bounds, count: usize) -> Wanted {
    prefetch::first_rows(Family::Trees, bounds, count)
}

/// The first of these leaves with their records, for `units` units.
pub(crate) fn wanted_with_records(bounds: Bounds, units: usize) -> Wanted {
    prefetch::range(Family::Trees, bounds, units, |row, _, more| {
        if let Some(leaf) = Leaf::parse(row) {
            more.extend(prefetch::record(leaf.at));
        }
        SEEK_UNITS
    })
}
