//! The marks of keys whose record is corrupt or lost.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_protocol::{ScanRequest, VnodeId};
use quorate_storage::{Batch, Family, Storage, StorageError};

use crate::replica::rows::{KeyRef, OwnedKey, end_of, keys};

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
    let (end, mut count) = (end_of(keys::CORRUPT), 0);
    storage.visit(Family::Meta, keys::CORRUPT, end.as_deref(), &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}

/// Whether a key is marked.
pub(crate) fn contains(storage: &dyn Storage, at: KeyRef<'_>) -> Result<bool, StorageError> {
    Ok(storage.get(Family::Meta, &keys::corrupt(at))?.is_some())
}

/// Whether a key in the range of a scan is marked.
pub(crate) fn any_in(
    storage: &dyn Storage,
    vnode: VnodeId,
    scan: &ScanRequest,
) -> Result<bool, StorageError> {
    let row = |key: &[u8]| keys::corrupt(KeyRef::new(vnode, scan.bucket, key));
    let to = scan.to.as_deref().map(row);
    let to = to.or_else(|| end_of(&row(&[])));
    let marks = storage.scan(Family::Meta, &row(&scan.from), to.as_deref(), 1)?;
    Ok(!marks.is_empty())
}

/// At most `count` marked keys, beginning after `last`. The scan wraps around at the end. A
/// malformed row is `None`.
pub(crate) fn next(
    storage: &dyn Storage,
    last: Option<KeyRef<'_>>,
    count: usize,
) -> Result<Vec<Option<OwnedKey>>, StorageError> {
    let from = match last {
        Some(last) => [keys::corrupt(last), vec![0]].concat(),
        None => keys::CORRUPT.to_vec(),
    };
    let end = end_of(keys::CORRUPT);
    let mut rows = storage.scan(Family::Meta, &from, end.as_deref(), count)?;
    let left = count - rows.len();
    rows.extend(storage.scan(Family::Meta, keys::CORRUPT, Some(&from), left)?);
    let rows = rows.iter().map(|(row, _)| &row[keys::CORRUPT.len()..]);
    Ok(rows
        .map(|row| Some(keys::of_tombstones(row)?.owned()))
        .collect())
}

pub(crate) fn put(at: KeyRef<'_>, batch: &mut Batch) {
    batch.put(Family::Meta, keys::corrupt(at), Bytes::new());
}

pub(crate) fn delete(at: KeyRef<'_>, batch: &mut Batch) {
    batch.delete(Family::Meta, keys::corrupt(at));
}
