//! The record rows, and the index rows that are written with them.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Digest, Record, RecordDiff};
use quorate_crdt::{id_bytes, totals_bytes};
use quorate_protocol::{BucketId, Rejection};
use quorate_ring::Partition;
use quorate_storage::{
    Batch, Family, PrefetchRange, PrefetchTarget, Row, RowRange, SparseReader, Storage,
    StorageError,
};

use crate::config::SNAPSHOT_ITEMS_MIN;
use crate::replica::TxnToken;
use crate::replica::head::Head;
use crate::replica::rows::leaves::{self, Leaf};
use crate::replica::rows::snapshots::{self, DeltaUpdate};
use crate::replica::rows::{
    Bounds, KeyRef, decode, expiry_index, keys, prefix_end, tombstone_index, unreadable,
};
use crate::replica::units::value_bytes;

/// Loads a key's record, which is empty if the key has none.
///
/// # Errors
/// Fails with [`Rejection::Corrupt`] only if the record itself is corrupt.
pub(crate) fn get(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<Record, Rejection> {
    get_by_storage_key(storage, &keys::record(key_ref))
}

/// Loads a key's encoded record, which is an empty buffer if the key has none.
///
/// # Errors
/// As for [`get`]. The record is decoded, so that corruption is detected before it is sent.
pub(crate) fn get_encoded(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<Bytes, Rejection> {
    let row = keys::record(key_ref);
    resolve_encoded(storage, &row, get_bytes(storage, &row)?.unwrap_or_default())
}

/// Like [`get_encoded`], for a row that was just read.
pub(crate) fn resolve_encoded(
    storage: &dyn Storage,
    row: &[u8],
    stored: Bytes,
) -> Result<Bytes, Rejection> {
    let record = decode_stored_row(storage, row, &stored)?;
    Ok(if snapshots::is_head(&stored) {
        storage.count_as_read(record.encode())
    } else {
        stored
    })
}

/// The readable part of a corrupt record: the writes since its snapshot, if it has a head row.
///
/// # Errors
/// Fails on a transient read error.
pub(crate) fn salvage(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<Record, Rejection> {
    let stored = match get_bytes(storage, &keys::record(key_ref)) {
        Err(Rejection::Corrupt(_)) => None,
        stored => stored?,
    };
    Ok(stored
        .and_then(|stored| Head::decode(&stored)?.delta().ok())
        .unwrap_or_default())
}

/// The digest of the live values of a key.
///
/// # Errors
/// As for [`get`].
pub(crate) fn digest(storage: &dyn Storage, key_ref: KeyRef<'_>) -> Result<Digest, Rejection> {
    let stored = get_cached_bytes(storage, &keys::record(key_ref))?.unwrap_or_default();
    if stored.is_empty() {
        return Ok(Record::new().digest());
    }
    if let Some(head) = Head::decode(&stored) {
        return Ok(head.digest);
    }
    Record::decode_digest(&stored, 0).map_err(|error| Rejection::Corrupt(error.to_string()))
}

/// Loads the record that an expiry index row points to. It is empty if it was deleted.
pub(crate) fn get_by_expiry_row(storage: &dyn Storage, row: &[u8]) -> Result<Record, Rejection> {
    get_by_storage_key(
        storage,
        keys::parse_expiry_record_key(row).unwrap_or_default(),
    )
}

/// Like [`get`], but takes the record's storage key.
fn get_by_storage_key(storage: &dyn Storage, row: &[u8]) -> Result<Record, Rejection> {
    decode_stored_row(storage, row, &get_bytes(storage, row)?.unwrap_or_default())
}

fn decode_stored_row(
    storage: &dyn Storage,
    row: &[u8],
    stored: &Bytes,
) -> Result<Record, Rejection> {
    match Head::decode(stored) {
        Some(head) => head
            .load(storage, row, |bytes| bytes)
            .map_err(|e| unreadable(&e)),
        None => decode(stored),
    }
}

/// Loads the record with this head row for the cache. It is decoded from a copy of the snapshot,
/// because the engine's buffer is accounted as memory of an in-flight read.
pub(crate) fn get_detached(
    storage: &dyn Storage,
    row: &[u8],
    head: &Head<'_>,
) -> Result<Record, Rejection> {
    head.load(storage, row, |bytes| Bytes::copy_from_slice(&bytes))
        .map_err(|e| unreadable(&e))
}

/// Reads the raw row with this storage key, which is an encoded record or a [`Head`].
pub(crate) fn get_bytes(storage: &dyn Storage, row: &[u8]) -> Result<Option<Bytes>, Rejection> {
    let stored = storage.get(Family::Records, row);
    stored.map_err(|e| unreadable(&e))
}

/// Like [`get_bytes`], for a client request. It may not notice that the disk has lost or damaged
/// the row, so the scrub and repairs must not use it (rule R18).
pub(crate) fn get_cached_bytes(
    storage: &dyn Storage,
    row: &[u8],
) -> Result<Option<Bytes>, Rejection> {
    let stored = storage.get_cached(Family::Records, row);
    stored.map_err(|e| unreadable(&e))
}

/// The properties of a record that determine its rows in the other families.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RecordIndexInfo {
    /// The digest of the record's live dots. `None` if it has no live dots.
    digest: Option<Digest>,
    /// See [`Record::needs_purge`].
    needs_purge: bool,
    /// Whether the record's Merkle leaf may store its header.
    allows_header: bool,
    /// The expiry times of the record's values, in ascending order.
    expiries: Vec<u64>,
    /// Whether the record has a value that never expires.
    is_non_expiring: bool,
    /// The record's [`item_count`], which decides whether it has a snapshot.
    items: usize,
    /// The size of the record's counter totals, in bytes.
    totals_bytes: usize,
    /// The size of the record's operation ids, in bytes.
    id_bytes: usize,
}

impl RecordIndexInfo {
    pub(crate) fn from_record(record: &Record) -> RecordIndexInfo {
        let digest = quorate_crdt::compared_digest(record);
        RecordIndexInfo::with_digest(record, digest)
    }

    /// Like [`RecordIndexInfo::from_record`], if the digest is known.
    pub(crate) fn with_digest(record: &Record, digest: Digest) -> RecordIndexInfo {
        let expiries = expiry_index::distinct_expiry_times(record);
        let live = record.live();
        RecordIndexInfo::new(record, digest, expiries, totals_bytes(live), id_bytes(live))
    }

    /// Like [`RecordIndexInfo::from_record`] after a merge, without visiting all items. No value
    /// may lack its data, before or after the merge.
    pub(crate) fn updated(&self, record: &Record, diff: &RecordDiff) -> RecordIndexInfo {
        let digest = self
            .digest
            .unwrap_or_else(Digest::empty)
            .updated(&diff.old, diff.delta.live());
        let mut changed = diff.old.iter().chain(diff.delta.live());
        let expiries = if changed.any(|sibling| sibling.expiry.at_ms().is_some()) {
            expiry_index::distinct_expiry_times(record)
        } else {
            self.expiries.clone()
        };
        let totals_bytes =
            self.totals_bytes + totals_bytes(diff.delta.live()) - totals_bytes(&diff.old);
        let id_bytes = self.id_bytes + id_bytes(diff.delta.live()) - id_bytes(&diff.old);
        let updated = RecordIndexInfo::new(record, digest, expiries, totals_bytes, id_bytes);
        debug_assert_eq!(updated, RecordIndexInfo::from_record(record));
        updated
    }

    fn new(
        record: &Record,
        digest: Digest,
        expiries: Vec<u64>,
        totals_bytes: usize,
        id_bytes: usize,
    ) -> RecordIndexInfo {
        let mut live = record.live().iter();
        RecordIndexInfo {
            digest: (!record.live().is_empty()).then_some(digest),
            items: item_count(record),
            totals_bytes,
            id_bytes,
            needs_purge: record.needs_purge(),
            allows_header: !record.needs_purge() && quorate_crdt::sole_value(record).is_some(),
            is_non_expiring: expiries.is_empty()
                && live.any(|s| !quorate_crdt::is_removal(&s.payload)),
            expiries,
        }
    }

    /// Returns the index properties to assume for a damaged record that is being replaced by
    /// `record`. They force [`put`] to rewrite the tombstone index row. The caller must write the
    /// Merkle leaf afterwards. `known` is the readable part of the damaged record.
    pub(crate) fn for_damaged_record(known: &Record, record: &Record) -> RecordIndexInfo {
        let after = RecordIndexInfo::from_record(record);
        RecordIndexInfo {
            needs_purge: !after.needs_purge,
            expiries: expiry_index::distinct_expiry_times(known),
            // Assume the largest size, because the damaged record may have a snapshot.
            items: usize::MAX,
            ..after
        }
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        self.digest
    }

    pub(crate) fn totals_bytes(&self) -> usize {
        self.totals_bytes
    }

    pub(crate) fn id_bytes(&self) -> usize {
        self.id_bytes
    }

    pub(crate) fn needs_purge(&self) -> bool {
        self.needs_purge
    }

    /// False if no expiry time in the record has passed at `now_ms`.
    pub(crate) fn may_have_expired(&self, now_ms: u64) -> bool {
        self.expiries.first().is_some_and(|first| *first <= now_ms)
    }

    pub(crate) fn is_non_expiring(&self) -> bool {
        self.is_non_expiring
    }
}

/// Counts a record's items, normally one per sibling. In a record with few siblings, each operation
/// id counts as an item too, so that an increment does not rewrite the sealed chunks of ids.
fn item_count(record: &Record) -> usize {
    let siblings = record.live();
    if siblings.len() >= SNAPSHOT_ITEMS_MIN {
        return siblings.len();
    }
    siblings
        .iter()
        .map(|sibling| quorate_crdt::operation_ids(&sibling.payload).max(1))
        .sum()
}

/// The size thresholds for storing a record's header and snapshot. See
/// [`Limits`](crate::config::Limits).
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowThresholds {
    pub(crate) header_value_bytes_min: usize,
    pub(crate) snapshot_items_min: usize,
}

/// A new version of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordUpdate<'a> {
    /// Describes the previous version.
    pub(crate) before: &'a RecordIndexInfo,
    pub(crate) record: &'a Record,
    /// Set for a plain merge into a large record. Otherwise, the whole record is written.
    pub(crate) incremental: Option<DeltaUpdate<'a>>,
}

/// Describes what [`put`] has written, so that the caller can update its in-memory state.
#[derive(Debug)]
#[must_use]
pub(crate) struct PutResult<'a> {
    pub(crate) shape: RecordIndexInfo,
    /// The record's storage key.
    pub(crate) row: Bytes,
    /// The encoded head row, if the record is large.
    pub(crate) head: Option<Bytes>,
    /// The leaf, if its digest has changed.
    pub(crate) leaf: Option<Leaf<'a>>,
    /// The expiry times that are new in the expiry index.
    pub(crate) new_expiries: Vec<u64>,
    /// Whether the record has a tombstone index row, so that garbage collection must visit the
    /// vnode.
    pub(crate) is_indexed: bool,
}

/// Adds a record to a batch, or deletes it if it is empty. Also updates its rows in the other
/// families.
///
/// A new kind of row must also be deleted with its bucket (`deletion::bucket_purge`), and with its
/// vnode (`vnode_rows`).
pub(crate) fn put<'a>(
    _token: TxnToken,
    storage: &dyn Storage,
    leaf: Leaf<'a>,
    update: RecordUpdate<'_>,
    thresholds: RowThresholds,
    batch: &mut Batch,
) -> PutResult<'a> {
    let key_ref = leaf.at;
    let row = Bytes::from(keys::record(key_ref));
    let before = update.before;
    let record = update.record;
    let after = match update.incremental {
        Some(incremental) => before.updated(record, incremental.diff),
        None => RecordIndexInfo::from_record(record),
    };
    for expiry in &before.expiries {
        if after.expiries.binary_search(expiry).is_err() {
            batch.delete(Family::Expiries, keys::expiry(*expiry, &row));
        }
    }
    let new_expiries: Vec<u64> = after
        .expiries
        .iter()
        .copied()
        .filter(|expiry| before.expiries.binary_search(expiry).is_err())
        .collect();
    expiry_index::put(key_ref, &new_expiries, batch);
    let head = put_record_rows(row.clone(), update, thresholds.snapshot_items_min, batch);
    let has_new_digest = before.digest != after.digest;
    if has_new_digest || before.allows_header || after.allows_header {
        let has_header =
            after.allows_header && value_bytes(record) >= thresholds.header_value_bytes_min;
        leaves::put_with_header(leaf, after.digest, has_header.then_some(record), batch);
    } else if before.digest.is_none() && !before.needs_purge {
        // Delete any header in the leaf. If the disk lost the previous record, its header may
        // remain, and would lack the new tombstones.
        leaves::delete_header(storage, leaf, batch);
    }
    let mut is_indexed = after.needs_purge;
    if before.needs_purge != after.needs_purge {
        // Keep the index row if the record has expiry times, because garbage collection also uses
        // the row for expired values.
        is_indexed |= !after.expiries.is_empty();
        if is_indexed {
            tombstone_index::put_unmarked(key_ref, batch);
        } else {
            batch.delete(Family::Tombstones, keys::tombstones(key_ref));
        }
    }
    PutResult {
        shape: after,
        row,
        head,
        leaf: has_new_digest.then_some(leaf),
        new_expiries,
        is_indexed,
    }
}

/// Stores the record itself, in one row or two. Returns the encoded head row, if it has one.
fn put_record_rows(
    row: Bytes,
    update: RecordUpdate<'_>,
    snapshot_items_min: usize,
    batch: &mut Batch,
) -> Option<Bytes> {
    let record = update.record;
    // Use a snapshot and a head row for a large record, unless it is self-contained. A delta cannot
    // express that a record has become self-contained.
    if item_count(record) >= snapshot_items_min && !record.is_self_contained() {
        return Some(match update.incremental {
            Some(incremental) => snapshots::put_delta(row, incremental, record, batch),
            None => snapshots::put_snapshot(row, record, batch),
        });
    }
    if update.before.items >= snapshot_items_min {
        batch.delete(Family::Snapshots, row.clone());
    }
    if record.is_empty() {
        batch.delete(Family::Records, row);
    } else {
        batch.put(Family::Records, row, record.encode());
    }
    None
}

/// All records of a partition.
pub(crate) fn partition_bounds(partition: Partition) -> Bounds {
    Bounds::from_prefix(keys::partition_prefix(partition))
}

/// A partition's records from the storage key `from`, which is clamped to the partition's start.
pub(super) fn partition_bounds_from(partition: Partition, from: &[u8]) -> Bounds {
    let mut bounds = partition_bounds(partition);
    if *from > *bounds.from {
        bounds.from = from.to_vec();
    }
    bounds
}

/// Visits the encoded records and head rows in a range. See [`snapshots::resolve`].
pub(crate) fn visit(
    storage: &dyn Storage,
    range: RowRange<'_>,
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit_range(Family::Records, range, &mut visitor)
}

/// Returns a reader that replaces [`visit`] for many nearly empty ranges, if the engine has one.
pub(crate) fn sparse_reader(storage: &dyn Storage) -> Option<Box<dyn SparseReader + '_>> {
    storage.sparse_reader(Family::Records)
}

/// Returns the storage key of the first record in the inclusive range `first..=last`.
pub(crate) fn first_row(
    storage: &dyn Storage,
    first: &[u8],
    last: &[u8],
) -> Result<Option<Vec<u8>>, StorageError> {
    let end = [last, &[0]].concat();
    let mut found = None;
    storage.visit(Family::Records, first, Some(&end), &mut |row, _| {
        found = Some(row.to_vec());
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// Returns a prefetch target for the records in a range, until `guide` stops the prefetch.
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

/// The records of one bucket generation in one partition.
#[derive(Clone, Debug)]
pub(crate) struct BucketRecordRange {
    prefix: Vec<u8>,
}

impl BucketRecordRange {
    pub(crate) fn new(partition: Partition, bucket: BucketId) -> Self {
        let prefix = keys::bucket_prefix(partition, bucket);
        BucketRecordRange { prefix }
    }

    /// Returns the storage bounds for the keys in `from..to`.
    pub(crate) fn bounds(&self, from: &[u8], to: Option<&[u8]>) -> Bounds {
        Bounds {
            from: self.row(from),
            to: to
                .map(|to| self.row(to))
                .or_else(|| prefix_end(&self.prefix)),
        }
    }

    /// Extracts the client's key from a storage key in this range.
    pub(crate) fn client_key<'a>(&self, row: &'a [u8]) -> &'a [u8] {
        &row[self.prefix.len()..]
    }

    pub(crate) fn get(
        &self,
        storage: &dyn Storage,
        key: &[u8],
    ) -> Result<Option<Bytes>, Rejection> {
        let row = self.row(key);
        get_cached_bytes(storage, &row)?
            .map(|stored| resolve_encoded(storage, &row, stored))
            .transpose()
    }

    fn row(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix[..], key].concat()
    }
}
