//! The two rows of a large record: a *snapshot*, and a *head row* with the join of all later
//! deltas. The record is the merge of both.
//!
//! The head takes the record's place in [`Family::Records`], and contains its snapshot's checksum.
//! A head without that snapshot is corrupt (rule R18), and a snapshot without a head is ignored, so
//! the loss of either row never looks like an older version of the record.
//!
//! A write thus commits bytes in proportion to the square root of the record's size. The head
//! stores the *accepted* delta, because replaying an incoming one would resurrect values that the
//! dot clock has rejected.
//!
//! A row per delta would commit fewer bytes, but needs range reads, gap detection and mass deletes.
//! A row per item needs indexes on disk, and a lost row would look like a removed item.

use std::borrow::Cow;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::{Record, RecordDiff};
use quorate_protocol::BucketId;
use quorate_ring::Partition;
use quorate_storage::{Batch, Family, HEAD_FORMAT, Storage, StorageError};

use crate::replica::head::{Checksum, Head};
use crate::replica::rows::{keys, malformed, record_decode_error};

/// Whether a row of [`Family::Records`] is a head row. No encoded record starts with the same byte.
pub(crate) fn is_head(stored: &[u8]) -> bool {
    stored.first() == Some(&HEAD_FORMAT)
}

impl Head<'_> {
    /// Reads the snapshot of the record with the storage key `row`, and merges the delta into it.
    /// `prepare` may replace the buffer that the payloads will share.
    ///
    /// # Errors
    /// [`StorageError::Corrupt`] with the key `row`, if the snapshot is missing, stale or damaged.
    pub(crate) fn load(
        &self,
        storage: &dyn Storage,
        row: &[u8],
        prepare: impl FnOnce(Bytes) -> Bytes,
    ) -> Result<Record, StorageError> {
        let undecodable = |error| record_decode_error(row, error);
        let snapshot = prepare(self.snapshot(storage, row)?);
        let mut record = Record::decode(&snapshot).map_err(undecodable)?;
        record.merge(&self.delta().map_err(undecodable)?);
        Ok(record)
    }

    fn snapshot(&self, storage: &dyn Storage, row: &[u8]) -> Result<Bytes, StorageError> {
        let corrupt = |reason: &str| malformed(Family::Snapshots, row, reason);
        let stored = storage
            .get(Family::Snapshots, row)?
            .ok_or_else(|| corrupt("snapshot is missing"))?;
        if !stored.starts_with(&self.checksum) {
            return Err(corrupt("snapshot checksum mismatch"));
        }
        Ok(stored.slice(size_of::<Checksum>()..))
    }

    /// Adds the head row to a batch, and returns its encoding.
    fn put(&self, row: Bytes, batch: &mut Batch) -> Bytes {
        let encoded = self.encode();
        batch.put(Family::Records, row, encoded.clone());
        encoded
    }
}

/// Returns the complete encoded record for a row of [`Family::Records`], loading its snapshot if it
/// is a head row.
///
/// # Errors
/// As for [`Head::load`].
pub(crate) fn resolve<'a>(
    storage: &dyn Storage,
    row: &[u8],
    stored: &'a [u8],
) -> Result<Cow<'a, [u8]>, StorageError> {
    Ok(match Head::decode(stored) {
        Some(head) if head.delta == Record::new().encode() => {
            Cow::Owned(head.snapshot(storage, row)?.into())
        }
        Some(head) => Cow::Owned(head.load(storage, row, |bytes| bytes)?.encode().into()),
        None => Cow::Borrowed(stored),
    })
}

/// Like [`resolve`], for a scan that continues after corruption. `None` if the record is corrupt.
pub(super) fn resolve_if_intact(
    storage: &dyn Storage,
    row: &[u8],
    stored: &[u8],
) -> Result<Option<Bytes>, StorageError> {
    match resolve(storage, row, stored) {
        Err(StorageError::Corrupt { .. }) => Ok(None),
        record => Ok(Some(record?.into_owned().into())),
    }
}

/// A large record, as [`find_next`] finds it.
pub(crate) struct LargeRecordKey {
    pub(crate) partition: Partition,
    pub(crate) bucket: BucketId,
    pub(crate) key: Bytes,
    /// The storage key from which to continue the search.
    pub(crate) next: Vec<u8>,
}

/// Returns the first record with a snapshot, starting at the storage key `from`.
pub(crate) fn find_next(
    storage: &dyn Storage,
    from: &[u8],
) -> Result<Option<LargeRecordKey>, StorageError> {
    let mut found = None;
    storage.visit(Family::Snapshots, from, None, &mut |row, _| {
        let Some((partition, bucket, key)) = keys::parse_record(row) else {
            return ControlFlow::Continue(());
        };
        found = Some(LargeRecordKey {
            partition,
            bucket,
            key: Bytes::copy_from_slice(key),
            next: [row, &[0]].concat(),
        });
        ControlFlow::Break(())
    })?;
    Ok(found)
}

/// The size of a row of [`Family::Records`] together with its snapshot.
pub(crate) fn total_bytes(stored: &[u8]) -> usize {
    stored.len() + Head::decode(stored).map_or(0, |head| head.snapshot_bytes)
}

/// Stores a record as a new snapshot with an empty delta. Returns the encoded head row.
pub(super) fn put_snapshot(row: Bytes, record: &Record, batch: &mut Batch) -> Bytes {
    let snapshot = record.encode();
    let checksum: Checksum = *blake3::hash(&snapshot)
        .as_bytes()
        .first_chunk()
        .expect("32 bytes");
    batch.put(
        Family::Snapshots,
        row.clone(),
        [&checksum[..], &snapshot].concat(),
    );
    let head = Head {
        checksum,
        digest: record.digest(),
        entries: entry_count(record),
        snapshot_bytes: snapshot.len(),
        debt_bytes: 0,
        delta: &Record::new().encode(),
    };
    head.put(row, batch)
}

/// The effect of a merge on a large record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeltaUpdate<'a> {
    /// The head row before the merge.
    pub(crate) previous_head: &'a [u8],
    pub(crate) diff: &'a RecordDiff,
    /// All changes since the snapshot: the delta of `previous_head`, merged with that of `diff`.
    pub(crate) delta: &'a Record,
}

/// Stores the `record` that results from a merge. Returns the new encoded head.
///
/// Both rows are compacted once the deltas written since the snapshot add up to its size. For
/// changes of *d* bytes to a record of *s* bytes, a write then commits √(2·*s*·*d*) bytes on
/// average. Removed payloads count twice, so that at most half of a snapshot is garbage.
pub(super) fn put_delta(
    row: Bytes,
    update: DeltaUpdate<'_>,
    record: &Record,
    batch: &mut Batch,
) -> Bytes {
    let previous = Head::decode(update.previous_head).expect("the record was loaded from it");
    let diff = update.diff;
    let delta = update.delta.encode();
    let removed_bytes: usize = diff.old.iter().map(|sibling| sibling.payload.len()).sum();
    let debt_bytes = previous.debt_bytes + delta.len() + 2 * removed_bytes;
    if debt_bytes > previous.snapshot_bytes {
        return put_snapshot(row, record, batch);
    }
    let head = Head {
        digest: previous.digest.updated(&diff.old, diff.delta.live()),
        entries: entry_count(record),
        debt_bytes,
        delta: &delta,
        ..previous
    };
    head.put(row, batch)
}

fn entry_count(record: &Record) -> usize {
    record.live().len() + record.tombstones().interval_count()
}
