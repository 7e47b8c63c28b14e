//! The marker rows for keys whose record is corrupt or lost.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{ScanRequest, VnodeId};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::replica::rows::{KeyRef, OwnedKey, keys, prefix_end};

/// Corruption that was found and is not reported yet.
#[derive(Debug)]
pub(crate) struct Corruption {
    pub(crate) at: OwnedKey,
    pub(crate) kind: CorruptionKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CorruptionKind {
    /// The record fails its checksum, or cannot be decoded.
    UnreadableRecord,
    /// The key has a Merkle tree leaf, but its record has no live values.
    LostRecord,
    /// The key's Merkle tree leaf was corrupt, and has been rewritten from the record.
    RewrittenLeaf,
}

/// Counts the marked keys.
pub(crate) fn count(storage: &dyn Storage) -> Result<u64, StorageError> {
    let end = prefix_end(keys::CORRUPT);
    let mut count = 0;
    storage.visit(Family::Meta, keys::CORRUPT, end.as_deref(), &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// Whether a key is marked.
pub(crate) fn contains(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<bool, StorageError> {
    Ok(storage
        .get(Family::Meta, &keys::corrupt(key_ref))?
        .is_some())
}

/// Whether a key in the range of a scan is marked.
pub(crate) fn any_in_scan_range(
    storage: &dyn Storage,
    vnode: VnodeId,
    scan: &ScanRequest,
) -> Result<bool, StorageError> {
    let marker_row = |key: &[u8]| keys::corrupt(KeyRef::new(vnode, scan.bucket, key));
    let to = scan
        .to
        .as_deref()
        .map(marker_row)
        .or_else(|| prefix_end(&marker_row(&[])));
    let marks = storage.scan(Family::Meta, &marker_row(&scan.from), to.as_deref(), 1)?;
    Ok(!marks.is_empty())
}

/// Returns up to `count` marked keys after `last`, wrapping around at the end. A malformed row
/// yields `None`.
pub(crate) fn next(
    storage: &dyn Storage,
    last: Option<KeyRef<'_>>,
    count: usize,
) -> Result<Vec<Option<OwnedKey>>, StorageError> {
    let from = match last {
        Some(last) => [keys::corrupt(last), vec![0]].concat(),
        None => keys::CORRUPT.to_vec(),
    };
    let end = prefix_end(keys::CORRUPT);
    let mut rows = storage.scan(Family::Meta, &from, end.as_deref(), count)?;
    let remaining = count - rows.len();
    rows.extend(storage.scan(Family::Meta, keys::CORRUPT, Some(&from), remaining)?);
    let rows = rows.iter().map(|(row, _)| &row[keys::CORRUPT.len()..]);
    Ok(rows
        .map(|row| Some(keys::parse_tombstone_row(row)?.owned()))
        .collect())
}

pub(crate) fn put(key_ref: KeyRef<'_>, batch: &mut Batch) {
    batch.put(Family::Meta, keys::corrupt(key_ref), Bytes::new());
}

pub(crate) fn delete(key_ref: KeyRef<'_>, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::corrupt(key_ref));
}
