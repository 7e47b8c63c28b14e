//! The rows of records, and the rows that are written with them.

use std::fmt::Display;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Digest, Record, Sibling};
use quorate_protocol::{BucketId, Rejection};
use quorate_ring::Partition;
use quorate_storage::{
    Batch, Family, PrefetchRange, PrefetchTarget, Row, RowRange, Storage, StorageError,
};

use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::{
    Bounds, KeyRef, decode, end_of, expiry_index, keys, malformed, tombstone_index, unreadable,
};
use crate::replica::units::value_bytes;

/// The record of a key. It is empty if the key has none.
///
/// # Errors
/// A rejection. It is [`Rejection::Corrupt`] only if the record itself is corrupt.
pub(crate) fn get(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Record, Rejection> {
    get_at(storage, &keys::record(at))
}

/// The encoded record of a key. It has no bytes if the key has no record.
///
/// # Errors
/// As for [`get`]. So a replica notices corruption before it sends a record.
pub(crate) fn get_encoded(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Bytes, Rejection> {
    let stored = get_bytes(storage, &keys::record(at))?.unwrap_or_default();
    decode(&stored)?;
    Ok(stored)
}

/// The digest of the live values of a key.
///
/// # Errors
/// As for [`get`].
pub(crate) fn digest(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Digest, Rejection> {
    let stored = get_bytes(storage, &keys::record(at))?.unwrap_or_default();
    if stored.is_empty() {
        return Ok(Record::new().digest());
    }
    Record::digest_of(&stored, 0).map_err(|error| Rejection::Corrupt(error.to_string()))
}

/// Like [`get`], by the storage key of the record.
pub(super) fn get_at(storage: &dyn Storage, row: &[u8]) -> Result<Record, Rejection> {
    decode(&get_bytes(storage, row)?.unwrap_or_default())
}

fn get_bytes(storage: &dyn Storage, row: &[u8]) -> Result<Option<Bytes>, Rejection> {
    let stored = storage.get(Family::Records, row);
    stored.map_err(|e| unreadable(&e))
}

/// The properties of a record that determine its rows in the other families.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RecordIndexInfo {
    /// The digest of the record's live dots. `None` if it has no live dots.
    digest: Option<Digest>,
    /// See [`Record::needs_purge`].
    needs_purge: bool,
    /// Whether its leaf may have a header.
    allows_header: bool,
    /// The expiry times of its values, in ascending order.
    expiries: Vec<u64>,
    /// Whether it has a value that never expires.
    is_non_expiring: bool,
}

impl RecordIndexInfo {
    pub(crate) fn of(record: &Record) -> RecordIndexInfo {
        let expiries = expiry_index::times_of(record);
        let mut live = record.live().iter();
        let is_value = |s: &Sibling| !quorate_crdt::is_removal(&s.payload);
        RecordIndexInfo {
            digest: (!record.live().is_empty()).then(|| quorate_crdt::compared_digest(record)),
            needs_purge: record.needs_purge(),
            allows_header: !record.needs_purge() && quorate_crdt::sole_value(record).is_some(),
            is_non_expiring: expiries.is_empty() && live.any(is_value),
            expiries,
        }
    }

    /// The shape to assume for a damaged record that `record` replaces. With it, [`put`] writes the
    /// row in the tombstone index again, and the caller must write the leaf afterwards. `known` is
    /// the readable part of the damaged record.
    pub(crate) fn of_damaged(known: &Record, record: &Record) -> RecordIndexInfo {
        let after = RecordIndexInfo::of(record);
        RecordIndexInfo {
            needs_purge: !after.needs_purge,
            expiries: expiry_index::times_of(known),
            ..after
        }
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        self.digest
    }

    pub(crate) fn needs_purge(&self) -> bool {
        self.needs_purge
    }

    pub(crate) fn is_non_expiring(&self) -> bool {
        self.is_non_expiring
    }
}

/// What [`put`] has written. The state in memory must follow it.
#[derive(Debug)]
#[must_use]
pub(crate) struct PutResult<'a> {
    pub(crate) shape: RecordIndexInfo,
    /// The leaf, if its digest has changed.
    pub(crate) leaf: Option<Leaf<'a>>,
    /// The expiry times that are new in the expiry index.
    pub(crate) new_expiries: Vec<u64>,
    /// Whether the garbage collection must visit the vnode: the record has a row in the tombstone
    /// index.
    pub(crate) is_indexed: bool,
}

/// Adds a record to a batch, or deletes it if it is empty. Also updates its rows in the other
/// families. `before` describes the previous record. The leaf gets a header only for a value
/// of at least `value_bytes_min` bytes.
///
/// A new kind of row must also be deleted with its bucket (`deletion::bucket_purge`), and with its
/// vnode (`vnode_rows`).
pub(crate) fn put<'a>(
    storage: &dyn Storage,
    at: KeyRef<'a>,
    before: &RecordIndexInfo,
    record: &Record,
    value_bytes_min: usize,
    batch: &mut Batch,
) -> PutResult<'a> {
    let (row, after) = (keys::record(at), RecordIndexInfo::of(record));
    let is_in = |all: &[u64], expiry: &u64| all.binary_search(expiry).is_ok();
    let gone = before.expiries.iter();
    for gone in gone.filter(|d| !is_in(&after.expiries, d)) {
        batch.delete(Family::Expiries, keys::expiry(*gone, &row));
    }
    let new = after.expiries.iter().copied();
    let new_expiries: Vec<u64> = new.filter(|d| !is_in(&before.expiries, d)).collect();
    expiry_index::put(at, &new_expiries, batch);
    if record.is_empty() {
        batch.delete(Family::Records, row);
    } else {
        batch.put(Family::Records, row, record.encode());
    }
    let leaf = (before.digest != after.digest).then(|| Leaf::of(at));
    if leaf.is_some() || before.allows_header || after.allows_header {
        let has_header = after.allows_header && value_bytes(record) >= value_bytes_min;
        let header = has_header.then(|| quorate_crdt::header_of(record));
        let leaf = leaf.unwrap_or_else(|| Leaf::of(at));
        leaves::put_with_header(leaf, after.digest, header.flatten().as_ref(), batch);
    } else if before.digest.is_none() && !before.needs_purge {
        // The disk may have lost the record. Its header would then lack the new tombstones.
        leaves::delete_header(storage, Leaf::of(at), batch);
    }
    let mut is_indexed = after.needs_purge;
    if before.needs_purge != after.needs_purge {
        // The garbage collection may also need the row for a value that has expired.
        is_indexed |= !after.expiries.is_empty();
        if is_indexed {
            tombstone_index::put_unmarked(at, batch);
        } else {
            batch.delete(Family::Tombstones, keys::tombstones(at));
        }
    }
    PutResult {
        shape: after,
        leaf,
        new_expiries,
        is_indexed,
    }
}

/// All records of a partition.
pub(crate) fn of_partition(partition: Partition) -> Bounds {
    Bounds::of_prefix(keys::records_in(partition))
}

/// The same from the storage key `from` on. An earlier key stands for the first record.
pub(super) fn of_partition_from(partition: Partition, from: &[u8]) -> Bounds {
    let mut bounds = of_partition(partition);
    if *from > *bounds.from {
        bounds.from = from.to_vec();
    }
    bounds
}

/// Visits the records in a range, each with its storage key.
pub(crate) fn visit(
    storage: &dyn Storage,
    range: RowRange<'_>,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit_range(Family::Records, range, &mut visitor)
}

/// The records in a range, until `guide` stops the prefetch.
pub(crate) fn prefetch_targets(
    bounds: Bounds,
    reverse: bool,
    guide: impl FnMut(&[u8], &[u8], &mut Vec<Row>) -> ControlFlow<()> + Send + 'static,
) -> PrefetchTarget {
    PrefetchTarget::Range(PrefetchRange {
        family: Family::Records,
        from: bounds.from,
        to: bounds.to,
        reverse,
        guide: Box::new(guide),
    })
}

/// The error for a record that a scan cannot decode. `row` is its storage key.
pub(crate) fn decode_error(row: &[u8], error: impl Display) -> StorageError {
    let reason = format!("cannot decode the record: {error}");
    malformed(Family::Records, row, &reason)
}

/// The records of one bucket generation in one partition.
#[derive(Clone, Debug)]
pub(crate) struct BucketRecordRange {
    prefix: Vec<u8>,
}

impl BucketRecordRange {
    pub(crate) fn new(partition: Partition, bucket: BucketId) -> Self {
        let prefix = keys::records_of(partition, bucket);
        BucketRecordRange { prefix }
    }

    /// The rows of the keys that are at least `from`, and less than `to`.
    pub(crate) fn bounds(&self, from: &[u8], to: Option<&[u8]>) -> Bounds {
        Bounds {
            from: self.row(from),
            to: to.map(|to| self.row(to)).or_else(|| end_of(&self.prefix)),
        }
    }

    /// The key of the record in one of these rows.
    pub(crate) fn key_of<'a>(&self, row: &'a [u8]) -> &'a [u8] {
        &row[self.prefix.len()..]
    }

    pub(crate) fn get(
        &self,
        storage: &dyn Storage,
        key: &[u8],
    ) -> Result<Option<Bytes>, Rejection> {
        get_bytes(storage, &self.row(key))
    }

    fn row(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix[..], key].concat()
    }
}
