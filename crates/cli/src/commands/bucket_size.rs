//! Estimates the keys and bytes of a bucket, for `quorate bucket show`.
//!
//! A small bucket is counted. In a larger one, keys are spread evenly over the partitions, so a few
//! partitions are counted. That does not hold for a bucket with groups, which is counted whole. The
//! mean size comes from a few of the counted keys.

use quorate_client::internal::Content;
use quorate_client::{Bucket, Client, Entry, Error};
use quorate_protocol::{BucketDescription, LIST_KEYS_MAX, LIST_VALUE_BYTES_MAX};
use quorate_ring::Partition;
use serde::Serialize;

/// Partitions are counted until they have this many keys, for a standard error of 2 %.
const SAMPLE_KEYS_MIN: usize = 2_500;
/// A count ends here, so that the estimate takes at most a few seconds.
const COUNT_MAX: u64 = 500_000;
/// The number of values that are read for their size.
const SAMPLE_VALUES_MAX: usize = 64;

/// The estimated size of a bucket.
#[derive(Serialize)]
pub(super) struct BucketSize {
    pub(super) estimated_keys: u64,
    /// The size of one copy of the keys and values, before compression.
    pub(super) estimated_bytes: u64,
    /// Whether the bucket is too large to count, so that both figures are too low.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_lower_bound: bool,
}

pub(super) async fn estimate(
    client: &Client,
    description: &BucketDescription,
) -> Result<BucketSize, Error> {
    let bucket = client.bucket(&description.name);
    let keys = || bucket.keys().page_size(LIST_KEYS_MAX);
    let has_groups = description.group_by.is_some();
    let limit = if has_groups {
        COUNT_MAX
    } else {
        LIST_KEYS_MAX.into()
    };
    let mut sample = keys().limit(limit).await?;
    let mut estimated_keys = sample.len() as u64;
    let mut is_lower_bound = estimated_keys == limit;
    if is_lower_bound && !has_groups {
        sample.clear();
        let partitions = client.layout().partitions();
        let mut counted = 0;
        while counted < partitions && sample.len() < SAMPLE_KEYS_MIN {
            let partition = keys().partition(Partition(counted));
            let found = partition.limit(COUNT_MAX).await?;
            is_lower_bound = found.len() as u64 == COUNT_MAX;
            sample.extend(found);
            counted += 1;
        }
        estimated_keys = sample.len() as u64 * u64::from(partitions) / u64::from(counted);
    }
    Ok(BucketSize {
        estimated_keys,
        estimated_bytes: estimated_keys * mean_bytes(&bucket, &sample).await?,
        is_lower_bound,
    })
}

/// Returns the mean size of a key with its value, from evenly spaced keys.
async fn mean_bytes(bucket: &Bucket, keys: &[String]) -> Result<u64, Error> {
    let step = keys.len().div_ceil(SAMPLE_VALUES_MAX).max(1);
    let mut count = 0;
    let mut bytes = 0;
    for key in keys.iter().step_by(step) {
        if let Some(entry) = bucket.get_entry(key).await? {
            count += 1;
            bytes += entry_bytes(entry);
        }
        if bytes > 4 * LIST_VALUE_BYTES_MAX {
            break;
        }
    }
    Ok(bytes.checked_div(count).unwrap_or(0) as u64)
}

fn entry_bytes(entry: Entry) -> usize {
    let key_bytes = entry.key.len();
    let value_bytes = match Content::from(entry) {
        Content::Values(siblings) => siblings.iter().map(|it| it.value.data.len()).sum(),
        Content::Crdt { value, .. } => value.encode().len(),
    };
    key_bytes + value_bytes
}
