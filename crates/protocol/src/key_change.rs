//! The unit in which a write travels between replicas.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::ids::BucketId;

/// The change of one key in a [`MergeRequest`](crate::MergeRequest) or a
/// [`LogEntry`](crate::LogEntry).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyChange {
    /// The bucket, in one of its generations.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The encoded record to merge.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub record: Bytes,
}
