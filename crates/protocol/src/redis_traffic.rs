//! Redis frontend statistics.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// Redis client traffic on a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisTraffic {
    /// The number of open connections.
    pub connections: u64,
    /// The number of commands in the measurement window.
    pub commands: u64,
    /// The number of commands that were rejected or timed out, excluding client errors.
    pub rejected: u64,
    /// Up to 20 rejection types seen in the last hour, most frequent first.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub rejections: Vec<RedisRejection>,
}

/// Rejection statistics for one command and reason.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RedisRejection {
    /// The lower-case command name, or `unknown`.
    pub command: String,
    /// The reason: `unsupported`, `denied`, `over_limit` or `unavailable`.
    pub outcome: String,
    /// The number of rejections since node startup.
    pub count: u64,
    /// Seconds since the last rejection.
    pub ago_s: u64,
}
