//! The expiry index: one row per record and expiry time, sorted by time. A row's value is the
//! record's keyspace.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_causal::Record;
use quorate_protocol::{BucketId, VnodeId};
use quorate_ring::KeyspaceId;
use quorate_storage::{Batch, Family, PrefetchTarget, Storage, StorageError};

use crate::replica::rows::{Bounds, KeyRef, keys, prefetch};
use crate::replica::units::SEEK_UNITS;

/// Returns the sorted, distinct expiry times of a record's values. Does not allocate in the common
/// case that there are none.
pub(crate) fn distinct_expiry_times(record: &Record) -> Vec<u64> {
    let mut expiries: Vec<u64> = record
        .live()
        .iter()
        .filter_map(|s| s.expiry.at_ms())
        .collect();
    expiries.sort_unstable();
    expiries.dedup();
    expiries.shrink_to_fit();
    expiries
}

/// The position before the first row with this expiry time. Positions compare like their times.
pub(crate) fn position_for_expiry(expires_ms: u64) -> [u8; 8] {
    expires_ms.to_be_bytes()
}

/// The expiry time of a row or a position.
pub(crate) fn parse_expiry_time(row: &[u8]) -> Option<u64> {
    row.first_chunk().map(|ms| u64::from_be_bytes(*ms))
}

/// Returns the bucket of the record that an index row points to.
pub(crate) fn parse_bucket(row: &[u8]) -> Option<BucketId> {
    Some(keys::parse_record(keys::parse_expiry_record_key(row)?)?.1)
}

/// Returns the key of the record that an index row points to.
pub(crate) fn parse_key<'a>(row: &'a [u8], value: &[u8]) -> Option<KeyRef<'a>> {
    let (partition, bucket, key) = keys::parse_record(keys::parse_expiry_record_key(row)?)?;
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

/// Adds expiry times of a record to the index.
pub(super) fn put(key_ref: KeyRef<'_>, expiries: &[u64], batch: &mut Batch) {
    for expiry in expiries {
        let row = keys::expiry(*expiry, &keys::record(key_ref));
        batch.put(
            Family::Expiries,
            row,
            key_ref.vnode.keyspace.0.to_be_bytes().to_vec(),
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

/// Returns the bounds of the rows that start at `from` and expire before `to_ms`.
pub(crate) fn bounds(from: Vec<u8>, to_ms: u64) -> Bounds {
    let to = Some(position_for_expiry(to_ms).to_vec());
    Bounds { from, to }
}

/// Returns a prefetch target for the first rows in `bounds` and their records, up to `units` units
/// of work.
pub(crate) fn targets_with_records(bounds: Bounds, units: usize) -> PrefetchTarget {
    prefetch::range(Family::Expiries, bounds, units, |row, value, extra_rows| {
        if let Some(key_ref) = parse_key(row, value) {
            extra_rows.extend(prefetch::record(key_ref));
        }
        SEEK_UNITS
    })
}

/// Returns a prefetch target for the first `rows_max` rows in `bounds`, and the first `records_max`
/// of their records in the buckets that `is_sampled` selects.
pub(crate) fn targets_with_samples(
    bounds: Bounds,
    rows_max: usize,
    records_max: usize,
    is_sampled: impl Fn(BucketId) -> bool + Send + 'static,
) -> PrefetchTarget {
    prefetch::range(
        Family::Expiries,
        bounds,
        rows_max,
        move |row, _, extra_rows| {
            if extra_rows.len() < records_max && parse_bucket(row).is_some_and(&is_sampled) {
                extra_rows.extend(
                    keys::parse_expiry_record_key(row)
                        .map(|record_row| (Family::Records, record_row.to_vec())),
                );
            }
            1
        },
    )
}
