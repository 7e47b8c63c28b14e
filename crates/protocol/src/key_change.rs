//! Per-key deltas, the unit of replication between nodes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::ids::{BucketId, VnodeId};

/// The change of one key in a [`MergeRequest`](crate::MergeRequest) or a
/// [`LogEntry`](crate::LogEntry).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyChange {
    /// The bucket id, including its generation.
    pub bucket: BucketId,
    /// The key.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub key: Bytes,
    /// The encoded record to merge.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub record: Bytes,
}

/// A replica's request for the counter items that were omitted from a delta, and that it needs for
/// the merge. The request lists the keys, because the coordinator may already have finished the
/// write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct MissingDependencies {
    /// The vnode of the merge.
    pub vnode: VnodeId,
    /// The keys of the merge.
    #[cfg_attr(test, proptest(strategy = "bucket_keys()"))]
    pub keys: Vec<(BucketId, Bytes)>,
    /// The live dots of the replica's records for these keys, as an encoded set.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub live_dots: Bytes,
}
