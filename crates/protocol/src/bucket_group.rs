//! The default quorums of buckets, from which the status derives their availability.

use quorate_ring::KeyspaceId;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::quorum::Quorum;

/// The buckets of a keyspace that have the same default quorums.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketGroup {
    /// The keyspace.
    #[cfg_attr(test, proptest(strategy = "keyspace()"))]
    pub keyspace: KeyspaceId,
    /// The default quorums.
    pub quorums: BucketQuorums,
    /// The names of the first few buckets in the group.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub names: Vec<String>,
    /// The number of buckets in the group. The group for implicitly created buckets may have none.
    pub count: u64,
}

/// The default quorums, for requests that specify none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct BucketQuorums {
    /// The replicas that must respond to a read.
    pub r: Quorum,
    /// The primaries that must respond to a read.
    pub pr: Quorum,
    /// The replicas that must accept a write.
    pub w: Quorum,
    /// The primaries that must accept a write.
    pub pw: Quorum,
    /// The replicas that must sync a write.
    pub dw: Quorum,
    /// Whether fallbacks may replace primaries.
    pub sloppy: bool,
}
