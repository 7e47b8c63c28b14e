//! The expiry index: one row for each expiry time of each record, in the order of the times. The
//! value of a row is the keyspace of the record.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, Rejection, VnodeId};
use quorate_ring::KeyspaceId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::records;
use crate::replica::rows::{Bounds, KeyRef, keys, prefetch};
use crate::replica::units::SEEK_UNITS;

/// The expiry times of a record's values, in ascending order without duplicates. Most records have
/// none, and then this costs nothing.
pub(crate) fn times_of(record: &Record) -> Vec<u64> {
    let live = record.live().iter();
    let mut expiries: Vec<u64> = live.filter_map(|s| s.expiry.at_ms()).collect();
    expiries.sort_unstable();
    expiries.dedup();
    expiries.shrink_to_fit();
    expiries
}

/// The position before the first row with this expiry time. Positions compare like their times.
pub(crate) fn position_at(expires_ms: u64) -> [u8; 8] {
    expires_ms.to_be_bytes()
}

/// The expiry time of a row or a position.
pub(crate) fn time_of(row: &[u8]) -> Option<u64> {
    row.first_chunk().map(|ms| u64::from_be_bytes(*ms))
}

/// The bucket of the record that a row names.
pub(crate) fn bucket_of(row: &[u8]) -> Option<BucketId> {
    Some(keys::of_record(keys::record_of_expiry(row)?)?.1)
}

/// The key of the record that a row with this value names.
pub(crate) fn key_of<'a>(row: &'a [u8], value: &[u8]) -> Option<KeyRef<'a>> {
    let (partition, bucket, key) = keys::of_record(keys::record_of_expiry(row)?)?;
    let keyspace = KeyspaceId(u64::from_be_bytes(value.try_into().ok()?));
    Some(KeyRef::new(
        VnodeId {
            partition,
            keyspace,
        },
        bucket,
        key,
    ))
}

/// The record that a row names. It is empty if it was deleted.
pub(crate) fn record_of(storage: &dyn Storage, row: &[u8]) -> Result<Record, Rejection> {
    let at = keys::record_of_expiry(row).unwrap_or_default();
    records::get_at(storage, at)
}

/// Adds expiry times of a record to the index.
pub(super) fn put(at: KeyRef<'_>, expiries: &[u64], batch: &mut Batch) {
    for expiry in expiries {
        let row = keys::expiry(*expiry, &keys::record(at));
        batch.put(
            Family::Expiries,
            row,
            at.vnode.keyspace.0.to_be_bytes().to_vec(),
        );
    }
}

/// Deletes a row that a scan has found.
pub(crate) fn delete(row: Bytes, batch: &mut Batch) {
    batch.delete(Family::Expiries, row);
}

/// Visits the rows between two positions, and their values.
pub(crate) fn visit(
    storage: &dyn Storage,
    from: &[u8],
    to: &[u8],
    mut visitor: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    storage.visit(Family::Expiries, from, Some(to), &mut visitor)
}

/// The rows from a position on that expire before `to_ms`.
pub(crate) fn bounds(from: Vec<u8>, to_ms: u64) -> Bounds {
    let to = Some(position_at(to_ms).to_vec());
    Bounds { from, to }
}

/// The first of these rows with their records, for `units` units.
pub(crate) fn targets_with_records(bounds: Bounds, units: usize) -> PrefetchTarget {
    prefetch::range(Family::Expiries, bounds, units, |row, value, more| {
        if let Some(at) = key_of(row, value) {
            more.extend(prefetch::record(at));
        }
        SEEK_UNITS
    })
}

/// The first `rows_max` of these rows, and the first `records_max` of their records in the buckets
/// that `is_sampled` selects.
pub(crate) fn targets_with_samples(
    bounds: Bounds,
    rows_max: usize,
    records_max: usize,
    is_sampled: impl Fn(BucketId) -> bool + Send + 'static,
) -> PrefetchTarget {
    prefetch::range(Family::Expiries, bounds, rows_max, move |row, _, more| {
        if more.len() < records_max && bucket_of(row).is_some_and(&is_sampled) {
            more.extend(keys::record_of_expiry(row).map(|at| (Family::Records, at.to_vec())));
        }
        1
    })
}
