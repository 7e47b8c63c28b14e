//! The rows of records, and the rows that are written with them.

use std::fmt::Display;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{DecodeError, Digest, Record, Sibling};
use quorate_protocol::{BucketId, Refusal};
use quorate_ring::Partition;
use quorate_storage::{Batch, Family, Row, RowRange, Storage, StorageError, Wanted, WantedRange};

use crate::replica::rows::lazy_purge::{self, IndexRow};
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::{
    Bounds, KeyRef, decode, encoded, end_of, expiry_index, keys, malformed, tombstone_index,
    unreadable,
};

/// A record as the disk has it, decoded or encoded. It may have tombstones that were purged lazily
/// (see [`lazy_purge`]). Strip it before it is merged, or sent to another node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Raw<T>(pub(super) T);

impl<T> Raw<T> {
    /// The record with its purged tombstones, for work that needs only its values or its size.
    pub(crate) fn unstripped(&self) -> &T {
        &self.0
    }
}

impl Raw<Record> {
    /// The record without its purged tombstones, and what the tombstone index has about it.
    ///
    /// # Errors
    /// A refusal, if the index cannot be read at the moment.
    pub(crate) fn strip(
        self,
        storage: &dyn Storage,
        at: KeyRef<'_>,
    ) -> Result<(Record, IndexRow), Refusal> {
        let mut record = self.0;
        let index_row = lazy_purge::strip(storage, at, &mut record)?;
        Ok((record, index_row))
    }
}

impl Raw<Bytes> {
    pub(crate) fn decode(&self) -> Result<Raw<Record>, DecodeError> {
        Record::decode(&self.0).map(Raw)
    }

    /// The encoded record without its purged tombstones.
    ///
    /// # Errors
    /// A refusal, if the index cannot be read at the moment, or the record cannot be decoded.
    pub(crate) fn strip_encoded(
        self,
        storage: &dyn Storage,
        at: KeyRef<'_>,
    ) -> Result<Bytes, Refusal> {
        let mut record = decode(&self.0)?;
        Ok(match lazy_purge::strip(storage, at, &mut record)? {
            IndexRow::Absent => storage.count_as_read(encoded(&record)),
            _ => self.0,
        })
    }
}

impl Raw<&[u8]> {
    pub(crate) fn copied(self) -> Raw<Bytes> {
        Raw(Bytes::copy_from_slice(self.0))
    }
}

/// The record of a key, and what the tombstone index has about it.
///
/// # Errors
/// A refusal. It is [`Refusal::Corrupt`] only if the record itself is corrupt.
pub(crate) fn get(
    storage: &dyn Storage,
    at: KeyRef<'_>,
) -> Result<Option<(Record, IndexRow)>, Refusal> {
    let raw = get_raw(storage, &keys::record(at))?;
    raw.map(|raw| raw.strip(storage, at)).transpose()
}

/// The encoded record of a key. It has no bytes if the key has no record.
///
/// # Errors
/// As for [`get`]. So a replica notices corruption before it sends a record.
pub(crate) fn get_encoded(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Bytes, Refusal> {
    let stored = get_bytes(storage, &keys::record(at))?;
    Raw(stored.unwrap_or_default()).strip_encoded(storage, at)
}

/// The digest of the live values of a key.
///
/// # Errors
/// As for [`get`].
pub(crate) fn digest(storage: &dyn Storage, at: KeyRef<'_>) -> Result<Digest, Refusal> {
    let stored = get_bytes(storage, &keys::record(at))?.unwrap_or_default();
    if stored.is_empty() {
        return Ok(Record::new().digest());
    }
    Record::digest_of(&stored, 0).map_err(|error| Refusal::Corrupt(error.to_string()))
}

pub(super) fn get_raw(storage: &dyn Storage, row: &[u8]) -> Result<Option<Raw<Record>>, Refusal> {
    let stored = get_bytes(storage, row)?;
    stored.map(|stored| decode(&stored).map(Raw)).transpose()
}

fn get_bytes(storage: &dyn Storage, row: &[u8]) -> Result<Option<Bytes>, Refusal> {
    let stored = storage.get(Family::Records, row);
    stored.map_err(|e| unreadable(&e))
}

/// The properties of a record that determine its rows in the other families.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Shape {
    /// The digest of the record's live dots. `None` if it has no live dots.
    digest: Option<Digest>,
    has_tombstones: bool,
    /// The expiry times of its values, in ascending order.
    expiries: Vec<u64>,
    /// Whether it has a value that never expires.
    is_undated: bool,
}

impl Shape {
    pub(crate) fn of(record: &Record) -> Shape {
        let expiries = expiry_index::times_of(record);
        let mut live = record.live().iter();
        let is_value = |s: &Sibling| !quorate_crdt::is_removal(&s.payload);
        Shape {
            digest: (!record.live().is_empty()).then(|| quorate_crdt::compared_digest(record)),
            has_tombstones: !record.tombstones().is_empty(),
            is_undated: expiries.is_empty() && live.any(is_value),
            expiries,
        }
    }

    /// The shape to assume for a damaged record that `record` replaces. With it, [`put`] writes the
    /// row in the tombstone index again, and leaves the leaf to the caller. `known` is the readable
    /// part of the damaged record.
    pub(crate) fn of_damaged(known: &Record, record: &Record) -> Shape {
        let after = Shape::of(record);
        Shape {
            has_tombstones: !after.has_tombstones,
            expiries: expiry_index::times_of(known),
            ..after
        }
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        self.digest
    }

    pub(crate) fn has_tombstones(&self) -> bool {
        self.has_tombstones
    }

    pub(crate) fn is_undated(&self) -> bool {
        self.is_undated
    }
}

/// What [`put`] has written. The state in memory must follow it.
#[derive(Debug)]
#[must_use]
pub(crate) struct Stored<'a> {
    pub(crate) shape: Shape,
    /// The leaf, if it has changed.
    pub(crate) leaf: Option<Leaf<'a>>,
    /// The expiry times that are new in the expiry index.
    pub(crate) new_expiries: Vec<u64>,
    /// Whether the garbage collection must visit the vnode: the record has tombstones, or has got a
    /// row in the tombstone index.
    pub(crate) is_indexed: bool,
}

/// Adds a record to a batch, or deletes it if it is empty. Also updates its rows in the other
/// families. `before` describes the previous record. `is_busy` says whether an overwrite marks the
/// key as busy (see [`lazy_purge`]).
///
/// A new kind of row must also be deleted with its bucket (`deletion::bucket_purge`), and with its
/// vnode (`vnode_rows`).
pub(crate) fn put<'a>(
    storage: &dyn Storage,
    at: KeyRef<'a>,
    before: &Shape,
    record: &Record,
    is_busy: impl FnOnce() -> bool,
    batch: &mut Batch,
) -> Stored<'a> {
    let (row, after) = (keys::record(at), Shape::of(record));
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
        lazy_purge::delete_marker(at.vnode.partition, at.bucket, at.key, batch);
    } else {
        batch.put(Family::Records, row, record.encode());
    }
    let leaf = (before.digest != after.digest).then(|| Leaf::of(at));
    if let Some(leaf) = leaf {
        leaves::put(leaf, after.digest, batch);
    }
    let mut is_indexed = after.has_tombstones;
    if before.has_tombstones != after.has_tombstones {
        // The garbage collection may also need the row for a value that has expired.
        is_indexed |= !after.expiries.is_empty();
        if is_indexed {
            tombstone_index::put_unmarked(at, batch);
        } else {
            batch.delete(Family::Tombstones, keys::tombstones(at));
        }
    } else if after.has_tombstones && leaf.is_some() {
        lazy_purge::put_busy_mark(storage, at, is_busy(), batch);
    }
    Stored {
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
    mut visitor: impl FnMut(&[u8], Raw<&[u8]>) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit_range(Family::Records, range, &mut |row, record| {
        visitor(row, Raw(record))
    })
}

/// The records in a range, until `guide` stops the prefetch.
pub(crate) fn wanted(
    bounds: Bounds,
    reverse: bool,
    guide: impl FnMut(&[u8], &[u8], &mut Vec<Row>) -> ControlFlow<()> + Send + 'static,
) -> Wanted {
    Wanted::Range(WantedRange {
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
pub(crate) struct BucketRecords {
    prefix: Vec<u8>,
}

impl BucketRecords {
    pub(crate) fn new(partition: Partition, bucket: BucketId) -> Self {
        let prefix = keys::records_of(partition, bucket);
        BucketRecords { prefix }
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
    ) -> Result<Option<Raw<Bytes>>, Refusal> {
        Ok(get_bytes(storage, &self.row(key))?.map(Raw))
    }

    fn row(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix[..], key].concat()
    }
}
