//! Status of regions (data centres in Cassandra): missing replicas and replication lag.

use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// Replica counts for a request in one region. Errors list the regions with missing replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionReplicas {
    /// The region.
    pub region: String,
    /// The number of replicas of the key in the region.
    pub replicas: u32,
    /// The number of replicas that are reachable or have responded.
    pub responded: u32,
    /// The Redis database whose home this region is, if a command from another region has failed
    /// for that reason.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub home_of: Option<String>,
}

/// Formats the per-region counts in an error message: ` (region ap has 0 of 3)`.
pub(crate) struct RegionsDisplay<'a>(pub(crate) &'a [RegionReplicas]);

impl fmt::Display for RegionsDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, reported) in self.0.iter().enumerate() {
            let separator = if index == 0 { " (" } else { ", " };
            let RegionReplicas {
                region,
                replicas,
                responded,
                ..
            } = reported;
            write!(
                f,
                "{separator}region {region} has {responded} of {replicas}"
            )?;
        }
        f.write_str(if self.0.is_empty() { "" } else { ")" })
    }
}

/// A cross-region link and its replication lag.
///
/// Each node reports its own links. The cluster overview aggregates the links of all nodes in a
/// region.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionLink {
    /// The region of the node that reports the link.
    pub from: String,
    /// The remote region.
    pub to: String,
    /// The minimum round-trip time between the regions, in microseconds; 0 if unknown.
    pub round_trip_us: u64,
    /// Bytes sent per second, averaged over the last few seconds.
    pub bytes_per_second: u64,
    /// The replication lag in milliseconds. Never 0.
    ///
    /// Normally the 99th percentile time for recent writes to reach all remote replicas. If a
    /// majority of a partition's remote replicas becomes unreachable, the lag is the time since
    /// that outage started, until anti-entropy has resynchronized those replicas.
    pub lag_ms: u64,
    /// Seconds since any node in the remote region was reachable. Absent if one is reachable now.
    pub unreachable_s: Option<u64>,
    /// The write backlog trend. Absent unless writes have queued for this link for 16 seconds.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backlog: Option<BacklogTrend>,
}

/// The trend of a cross-region link's write backlog.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BacklogTrend {
    /// The link is catching up.
    Draining,
    /// The link is saturated: the backlog is not shrinking.
    Growing,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_regions_that_lack_replicas() {
        let missing = |region: &str, responded| RegionReplicas {
            region: region.into(),
            replicas: 3,
            responded,
            home_of: None,
        };
        assert_eq!(RegionsDisplay(&[]).to_string(), "");
        assert_eq!(
            RegionsDisplay(&[missing("ap", 0), missing("us", 1)]).to_string(),
            " (region ap has 0 of 3, region us has 1 of 3)"
        );
    }
}
