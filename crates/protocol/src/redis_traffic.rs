//! What a node reports about its Redis frontend.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// What Redis clients do at a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisTraffic {
    /// The number of open connections.
    pub connections: u64,
    /// The number of commands in the last seconds.
    pub commands: u64,
    /// How many of these commands were rejected or timed out. Mistakes of clients do not count.
    pub rejected: u64,
    /// The kinds of rejections that have occurred in the last hour: at most 20, the most frequent
    /// first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub rejections: Vec<RedisRejection>,
}

/// The commands of one name that a node has rejected for one reason.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisRejection {
    /// Their name in lower case, or `unknown`.
    pub command: String,
    /// The reason: `unsupported`, `denied`, `over_limit` or `unavailable`.
    pub outcome: String,
    /// Their number since the node started.
    pub count: u64,
    /// Seconds since the last one.
    pub ago_s: u64,
}
