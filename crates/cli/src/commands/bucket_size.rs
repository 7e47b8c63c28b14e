//! Estimates the keys and bytes of a bucket, for `quorate bucket show`.
//!
//! A small bucket is counted. In a larger one, keys are spread evenly over the partitions, so a few
//! partitions are counted. That does not hold for a bucket with groups, which is counted whole. The
//! mean size comes from the values of the counted keys, up to a limit.

use quorate_client::internal::Content;
use quorate_client::{Client, Entry, Error, Range};
use quorate_protocol::{BucketDescription, LIST_KEYS_MAX};
use quorate_ring::Partition;
use serde::Serialize;

/// Partitions are counted until they have this many keys, for a standard error of 2 %.
const SAMPLE_KEYS_MIN: u64 = 2_500;
/// A count ends here, so that the estimate takes at most a few seconds.
const COUNT_MAX: u64 = 500_000;
/// No further values are read for their size after this many keys, or this many bytes.
const SAMPLE_VALUES_MAX: u64 = 10_000;
const SAMPLE_BYTES_MAX: u64 = 16 << 20;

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
    let has_groups = description.group_by.is_some();
    let limit = if has_groups {
        COUNT_MAX
    } else {
        LIST_KEYS_MAX.into()
    };
    let mut estimated_keys = count(bucket.keys(), limit).await?;
    let mut is_lower_bound = estimated_keys == limit;
    let mut sample = ValueSample::default();
    if is_lower_bound && !has_groups {
        let partitions = client.layout().partitions();
        let mut counted = 0;
        let mut keys = 0;
        while counted < partitions && keys < SAMPLE_KEYS_MIN {
            let partition = Partition(counted);
            let found = count(bucket.keys().partition(partition), COUNT_MAX).await?;
            sample.add(bucket.range().partition(partition)).await?;
            is_lower_bound = found == COUNT_MAX;
            keys += found;
            counted += 1;
        }
        estimated_keys = keys * u64::from(partitions) / u64::from(counted);
    } else {
        sample.add(bucket.range()).await?;
    }
    let estimated_bytes = (estimated_keys * sample.bytes).checked_div(sample.keys);
    Ok(BucketSize {
        estimated_keys,
        estimated_bytes: estimated_bytes.unwrap_or(0),
        is_lower_bound,
    })
}

async fn count(keys: Range<String>, limit: u64) -> Result<u64, Error> {
    let found = keys.page_size(LIST_KEYS_MAX).limit(limit).await?;
    Ok(found.len() as u64)
}

/// The total size of some keys with their values.
#[derive(Default)]
struct ValueSample {
    keys: u64,
    bytes: u64,
}

impl ValueSample {
    /// Adds the first entries of a range, until the sample is large enough.
    async fn add(&mut self, mut entries: Range<Entry>) -> Result<(), Error> {
        while self.keys < SAMPLE_VALUES_MAX
            && self.bytes < SAMPLE_BYTES_MAX
            && let Some(entry) = entries.try_next().await?
        {
            self.keys += 1;
            self.bytes += entry_bytes(entry) as u64;
        }
        Ok(())
    }
}

fn entry_bytes(entry: Entry) -> usize {
    let key_bytes = entry.key.len();
    let value_bytes = match Content::from(entry) {
        Content::Values(siblings) => siblings.iter().map(|it| it.value.data.len()).sum(),
        Content::Crdt { value, .. } => value.encode().len(),
    };
    key_bytes + value_bytes
}
