//! The rows in storage. Only this folder names a column family or builds the key of a row.
//!
//! Each file reads and writes one kind of row, and `keys` has the encoding of their keys. The
//! functions take the storage or a batch, and know nothing about the state in memory. Other modules
//! treat the key of a row as an opaque position, from which a scan can continue.
//!
//! *Invariant:* only [`records::put`] stores a record. It also updates the record's leaf, and its
//! rows in the tombstone index and the expiry index.

pub(super) mod bulk_delete;
pub(super) mod corrupt_marks;
pub(crate) mod disk_order;
pub(super) mod dot_pages;
pub(super) mod expiry_index;
pub(crate) mod hints;
mod keys;
pub(crate) mod leaves;
pub(super) mod meta;
pub(crate) mod prefetch;
pub(crate) mod records;
pub(super) mod residual;
pub(crate) mod snapshots;
pub(crate) mod tombstone_index;
pub(super) mod vnode_rows;

use bytes::Bytes;
use quorate_causal::{DecodeError, Record};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Family, RowRange, StorageError};

/// One key of one vnode.
pub(crate) type OwnedKey = (VnodeId, BucketId, Bytes);

/// The borrowed form of a [`OwnedKey`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRef<'a> {
    pub(crate) vnode: VnodeId,
    pub(crate) bucket: BucketId,
    pub(crate) key: &'a [u8],
}

impl<'a> KeyRef<'a> {
    pub(crate) fn new(vnode: VnodeId, bucket: BucketId, key: &'a [u8]) -> Self {
        KeyRef { vnode, bucket, key }
    }

    /// The storage key of the key's record. It also identifies the record in memory.
    pub(crate) fn row(self) -> Vec<u8> {
        keys::record(self)
    }

    fn owned(self) -> OwnedKey {
        (self.vnode, self.bucket, Bytes::copy_from_slice(self.key))
    }
}

/// The two sets of dots that a vnode stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DotKind {
    Clock,
    Adopted,
}

/// A range of rows.
#[derive(Clone, Debug)]
pub(crate) struct Bounds {
    /// The first row.
    pub(crate) from: Vec<u8>,
    /// The first row after the range. `None` if there is no upper bound.
    pub(crate) to: Option<Vec<u8>>,
}

impl Bounds {
    /// All rows with this prefix.
    fn of_prefix(from: Vec<u8>) -> Self {
        let to = end_of(&from);
        Bounds { from, to }
    }

    /// The rest of the range from a position on. Without a position, it is the whole range.
    pub(crate) fn resumed_at(self, position: Option<&[u8]>) -> Self {
        let from = position.map_or(self.from, <[u8]>::to_vec);
        Bounds { from, to: self.to }
    }

    /// The range for a scan in ascending order.
    pub(crate) fn as_range(&self) -> RowRange<'_> {
        RowRange {
            from: &self.from,
            to: self.to.as_deref(),
            ..RowRange::default()
        }
    }
}

/// The smallest key that is greater than all keys with this prefix. `None` if there is no such key.
pub(crate) fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

/// Returns the key from which a scan continues after corrupt data. The scan began at `from`, and
/// storage reported the corruption at the key `corrupt`. `None` if the scan cannot get past it.
///
/// Storage may know only the last readable entry before the corruption, and reports that one. If
/// the next scan begins right after that entry and fails at once, storage reports the key where it
/// began. So `from` must not be the key of an entry. Otherwise, the two cases could not be
/// distinguished.
fn after_corrupt(from: &[u8], corrupt: &[u8]) -> Option<Vec<u8>> {
    (corrupt > from).then(|| [corrupt, &[0]].concat())
}

/// Evaluates the result of a scan that began at `from`. If the scan stopped at an entry that cannot
/// be read, returns the entry's key, and where to continue after it.
///
/// # Errors
///
/// The error of the scan, if it cannot get past the entry.
pub(crate) fn skip_corrupt(
    visited: Result<(), StorageError>,
    from: &[u8],
) -> Result<Option<(Bytes, Vec<u8>)>, StorageError> {
    if let Err(StorageError::Corrupt { key, .. }) = &visited
        && let Some(next) = after_corrupt(from, key)
    {
        return Ok(Some((key.clone(), next)));
    }
    visited.map(|()| None)
}

/// The error for a row whose key or value cannot be decoded.
fn malformed(family: Family, row: &[u8], reason: &str) -> StorageError {
    StorageError::Corrupt {
        family,
        key: Bytes::copy_from_slice(row),
        reason: reason.to_owned(),
    }
}

/// The rejection for a stored value that does not belong to its bucket.
pub(crate) fn corrupt(error: DecodeError) -> Rejection {
    Rejection::Corrupt(format!("cannot decode a stored value: {error}"))
}

/// Decodes a stored record. No bytes stand for an empty record.
pub(crate) fn decode(stored: &Bytes) -> Result<Record, Rejection> {
    if stored.is_empty() {
        return Ok(Record::new());
    }
    Record::decode(stored).map_err(undecodable)
}

fn undecodable(error: DecodeError) -> Rejection {
    Rejection::Corrupt(format!("cannot decode a stored record: {error}"))
}

/// The rejection for a failed read of the disk. Return [`Rejection::Corrupt`] only for corruption,
/// because callers then mark the key as corrupt, and it is repaired from other replicas.
pub(crate) fn unreadable(error: &StorageError) -> Rejection {
    match error {
        StorageError::Corrupt { .. } => Rejection::Corrupt(error.to_string()),
        StorageError::Io { .. } => Rejection::ReadFailed(error.to_string()),
        StorageError::DiskFailed { reason } => Rejection::DiskFailed(reason.clone()),
    }
}

/// Encodes a record for another node. An empty record becomes no bytes.
pub(crate) fn encoded(record: &Record) -> Bytes {
    if record.is_empty() {
        Bytes::new()
    } else {
        record.encode()
    }
}
