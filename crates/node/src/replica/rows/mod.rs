//! The storage rows. Only this module refers to column families or builds storage keys.
//!
//! Each submodule reads and writes one kind of row, and `keys` defines their key encodings. The
//! functions take the storage or a batch, and know nothing about in-memory state. Other modules
//! treat a storage key as an opaque position at which a scan can resume.
//!
//! *Invariant:* only [`records::put`] stores a record. It also updates the record's leaf, and its
//! rows in the tombstone index and the expiry index. Only `txn::RecordTxn` can call it.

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
pub(crate) mod seal;
pub(crate) mod snapshots;
pub(crate) mod tombstone_index;
pub(super) mod vnode_rows;

use std::fmt::Display;

use bytes::Bytes;
use quorate_causal::{DecodeError, Record};
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_storage::{Family, RowRange, StorageError};

/// Identifies a key within a vnode and bucket.
pub(crate) type OwnedKey = (VnodeId, BucketId, Bytes);

/// The borrowed form of an [`OwnedKey`].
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

    /// Returns the record's storage key, which also identifies the record in memory.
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
    /// The inclusive lower bound.
    pub(crate) from: Vec<u8>,
    /// The exclusive upper bound, if any.
    pub(crate) to: Option<Vec<u8>>,
}

impl Bounds {
    /// All rows with this prefix.
    fn from_prefix(from: Vec<u8>) -> Self {
        let to = prefix_end(&from);
        Bounds { from, to }
    }

    /// Returns the remainder of the range from `position`, or the whole range if that is `None`.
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
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

/// Returns the key at which a scan that began at `from` can resume, after storage reported
/// corruption at the key `corrupt`. Returns `None` if the scan cannot get past it.
///
/// Storage may report the last readable entry before the corruption instead. If the next scan
/// begins right after that entry and fails immediately, storage reports its start key. To keep the
/// two cases distinguishable, `from` must not be the key of an entry.
fn resume_key_after_corruption(from: &[u8], corrupt: &[u8]) -> Option<Vec<u8>> {
    (corrupt > from).then(|| [corrupt, &[0]].concat())
}

/// Evaluates the result of a scan that began at `from`. If the scan stopped at a corrupt entry,
/// returns that entry's key and the position at which to resume.
///
/// # Errors
///
/// Returns the scan's error if the entry cannot be skipped.
pub(crate) fn skip_corrupt(
    visited: Result<(), StorageError>,
    from: &[u8],
) -> Result<Option<(Bytes, Vec<u8>)>, StorageError> {
    if let Err(StorageError::Corrupt { key, .. }) = &visited
        && let Some(next) = resume_key_after_corruption(from, key)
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

/// The error for a record that a scan cannot decode. `row` is its storage key.
pub(crate) fn record_decode_error(row: &[u8], error: impl Display) -> StorageError {
    let reason = format!("cannot decode the record: {error}");
    malformed(Family::Records, row, &reason)
}

/// The rejection for a stored value that cannot be decoded as its bucket's kind.
pub(crate) fn corrupt(error: DecodeError) -> Rejection {
    Rejection::Corrupt(format!("cannot decode a stored value: {error}"))
}

/// Decodes a stored record. An empty buffer represents an empty record.
pub(crate) fn decode(stored: &Bytes) -> Result<Record, Rejection> {
    if stored.is_empty() {
        return Ok(Record::new());
    }
    Record::decode(stored).map_err(undecodable_record_rejection)
}

fn undecodable_record_rejection(error: DecodeError) -> Rejection {
    Rejection::Corrupt(format!("cannot decode a stored record: {error}"))
}

/// Converts a failed disk read into a rejection. Only real corruption may map to
/// [`Rejection::Corrupt`], because callers then quarantine the key and repair it from other
/// replicas.
pub(crate) fn unreadable(error: &StorageError) -> Rejection {
    match error {
        StorageError::Corrupt { .. } => Rejection::Corrupt(error.to_string()),
        StorageError::Io { .. } => Rejection::ReadFailed(error.to_string()),
        StorageError::DiskFailed { reason } => Rejection::DiskFailed(reason.clone()),
    }
}

/// Encodes a record for another node. An empty record is encoded as an empty buffer.
pub(crate) fn encoded(record: &Record) -> Bytes {
    if record.is_empty() {
        Bytes::new()
    } else {
        record.encode()
    }
}
