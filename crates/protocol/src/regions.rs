//! What nodes report about regions (data centres in Cassandra): missing replicas, and the
//! replication lag of links.

use std::fmt;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// How many replicas of a key a request has reached in one region. An error names the regions where
/// some are missing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionReplicas {
    /// The region.
    pub region: String,
    /// How many replicas the key has there.
    pub replicas: u32,
    /// How many of them are reachable, or have responded.
    pub responded: u32,
}

/// Names regions in an error: ` (region ap has 0 of 3)`.
pub(crate) struct RegionsDisplay<'a>(pub(crate) &'a [RegionReplicas]);

impl fmt::Display for RegionsDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, reported) in self.0.iter().enumerate() {
            let before = if at == 0 { " (" } else { ", " };
            let RegionReplicas {
                region,
                replicas,
                responded,
            } = reported;
            write!(f, "{before}region {region} has {responded} of {replicas}")?;
        }
        f.write_str(if self.0.is_empty() { "" } else { ")" })
    }
}

/// The link from one region to another, and how far the other region's data lags behind.
///
/// Each node reports its own links. The overview of a cluster combines those of all nodes in a
/// region.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RegionLink {
    /// The region of the node that reports the link.
    pub from: String,
    /// The other region.
    pub to: String,
    /// The shortest round trip between two of their nodes, in microseconds; 0 if unknown.
    pub round_trip_us: u64,
    /// Bytes sent per second, averaged over the last few seconds.
    pub bytes_per_second: u64,
    /// The replication lag in milliseconds: by how much the other region's data is older. Never 0.
    ///
    /// Usually this is the time in which 99 of 100 recent writes reached all replicas there. An
    /// outage begins when no majority of a partition's replicas there is reachable. The lag is then
    /// the time since its beginning. It stays that until anti-entropy has compared those replicas
    /// with the replicas here.
    pub lag_ms: u64,
    /// Seconds since any node there was reachable. Absent if one is reachable now.
    pub unreachable_s: Option<u64>,
    /// Absent unless writes have queued for this link for 16 seconds.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub backlog: Option<BacklogTrend>,
}

/// The trend of the writes that wait for a link between regions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BacklogTrend {
    /// The link is catching up.
    Draining,
    /// The link is saturated: the backlog grows, or stays as it is.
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
        };
        assert_eq!(RegionsDisplay(&[]).to_string(), "");
        assert_eq!(
            RegionsDisplay(&[missing("ap", 0), missing("us", 1)]).to_string(),
            ": region ap has 0 of 3, region us has 1 of 3"
        );
    }
}
