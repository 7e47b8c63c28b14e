//! The Merkle leaf rows. Each holds the digest of one record's live values.
//!
//! The *header* of the record may follow the digest: the record without the data of its only value
//! ([`quorate_crdt::record_header`]). An overwrite reads it instead of the record.
//!
//! *Invariant:* a header is written in one batch with its record. Each later change of the record
//! replaces or deletes the header.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Digest, Record};
use quorate_crdt::encode_record_header;
use quorate_merkle::{Range, position};
use quorate_protocol::VnodeId;
use quorate_storage::{Batch, Family, PrefetchSkipRule, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{Bounds, KeyRef, keys, prefetch};
use crate::replica::units::SEEK_UNITS;

const DIGEST_BYTES: usize = size_of::<Digest>();

/// The location of a key in its vnode's Merkle tree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaf<'a> {
    pub(crate) at: KeyRef<'a>,
    /// The hash of the bucket and the key.
    pub(crate) position: u64,
}

impl<'a> Leaf<'a> {
    pub(crate) fn for_key(at: KeyRef<'a>) -> Self {
        let position = position(&at.bucket.0, at.key);
        Leaf { at, position }
    }

    /// Parses the key of a row. Returns `None` if it is not the key of a leaf.
    pub(crate) fn parse(row: &'a [u8]) -> Option<Self> {
        keys::parse_leaf(row).map(|(at, position)| Leaf { at, position })
    }

    /// Returns the leaf's storage key.
    pub(crate) fn row(self) -> Vec<u8> {
        keys::leaf(self.at, self.position)
    }
}

/// The digest in a leaf. `None` if the leaf is absent or has no valid digest.
pub(crate) fn get(storage: &dyn Storage, leaf: Leaf<'_>) -> Result<Option<Digest>, StorageError> {
    let stored = storage.get(Family::Trees, &leaf.row())?;
    Ok(stored.and_then(|value| parse_digest(&value)))
}

/// The digest in the value of a leaf. `None` if the value is too short.
pub(crate) fn parse_digest(value: &[u8]) -> Option<Digest> {
    value.first_chunk().copied().map(Digest)
}

/// Returns the record header stored in a Merkle leaf. `None` if the leaf is absent, has no header,
/// or cannot be read.
pub(crate) fn header(storage: &dyn Storage, leaf: Leaf<'_>) -> Option<Record> {
    let stored = storage.get_cached(Family::Trees, &leaf.row()).ok()??;
    let header = has_header(&stored).then(|| stored.slice(DIGEST_BYTES..))?;
    Record::decode(&header).ok()
}

fn has_header(value: &[u8]) -> bool {
    value.len() > DIGEST_BYTES
}

/// Returns the rule that skips prefetching a record if its leaf has a header.
pub(crate) fn header_skip_rule(key_ref: KeyRef<'_>) -> PrefetchSkipRule {
    PrefetchSkipRule {
        row: prefetch::leaf(key_ref),
        suffices: has_header,
    }
}

/// Whether this row is corrupt.
pub(crate) fn is_corrupt(storage: &dyn Storage, row: &[u8]) -> bool {
    matches!(
        storage.get(Family::Trees, row),
        Err(StorageError::Corrupt { .. })
    )
}

/// Stores a leaf without a header, or deletes it if there is no digest.
pub(crate) fn put(leaf: Leaf<'_>, digest: Option<Digest>, batch: &mut Batch) {
    put_with_header(leaf, digest, None, batch);
}

/// Like [`put`], with the header of `record`, which must be in the same batch.
pub(super) fn put_with_header(
    leaf: Leaf<'_>,
    digest: Option<Digest>,
    record: Option<&Record>,
    batch: &mut Batch,
) {
    let Some(Digest(digest)) = digest else {
        return batch.delete(Family::Trees, leaf.row());
    };
    let value = record
        .and_then(|record| encode_record_header(&digest, record))
        .unwrap_or_else(|| Bytes::copy_from_slice(&digest));
    batch.put(Family::Trees, leaf.row(), value);
}

/// Removes the header from a leaf, if it has one, and keeps the digest.
pub(super) fn delete_header(storage: &dyn Storage, leaf: Leaf<'_>, batch: &mut Batch) {
    let row = leaf.row();
    match storage.get(Family::Trees, &row) {
        Ok(Some(value)) if has_header(&value) => {
            batch.put(Family::Trees, row, value.slice(..DIGEST_BYTES));
        }
        _ => {}
    }
}

/// All leaves of a vnode.
pub(crate) fn vnode_bounds(vnode: VnodeId) -> Bounds {
    Bounds::from_prefix(keys::vnode_prefix(vnode))
}

/// The leaves of a vnode in a range of positions.
pub(crate) fn range_bounds(vnode: VnodeId, range: Range) -> Bounds {
    keys::leaf_bounds(vnode, range)
}

/// Visits the storage key and digest of each leaf within the bounds.
pub(crate) fn visit(
    storage: &dyn Storage,
    Bounds { from, to }: &Bounds,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit(Family::Trees, from, to.as_deref(), &mut |row, value| {
        visitor(row, &value[..value.len().min(DIGEST_BYTES)])
    })
}

/// Returns a prefetch target for the first `count` leaves in `bounds`.
pub(crate) fn prefetch_targets(bounds: Bounds, count: usize) -> PrefetchTarget {
    prefetch::first_rows(Family::Trees, bounds, count)
}

/// Returns a prefetch target for the first leaves in `bounds` and their records, up to `units`
/// units of work.
pub(crate) fn targets_with_records(bounds: Bounds, units: usize) -> PrefetchTarget {
    prefetch::range(Family::Trees, bounds, units, |row, _, extra_rows| {
        if let Some(leaf) = Leaf::parse(row) {
            extra_rows.extend(prefetch::record(leaf.at));
        }
        SEEK_UNITS
    })
}
