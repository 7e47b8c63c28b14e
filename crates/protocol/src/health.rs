//! Gray failure reports between nodes.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// A symptom of a live but unhealthy node, from least to most specific.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Symptom {
    /// Most observers in other regions get late responses from the node.
    SlowLink,
    /// The node is a latency outlier in its region.
    Slow,
    /// Peers repeatedly lose their connections to the node.
    Flapping,
    /// Disk writes or syncs make no progress.
    SyncsHang,
    /// Disk reads take a second or more.
    ReadsHang,
}

impl Symptom {
    /// Returns a description for operators, without a trailing full stop.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Symptom::SlowLink => "high cross-region latency",
            Symptom::Slow => "high latency compared to peers",
            Symptom::Flapping => "flapping between up and down",
            Symptom::SyncsHang => "disk syncs are stalled",
            Symptom::ReadsHang => "disk reads are stalled",
        }
    }
}

/// A symptom that one node has observed. Suspicions are ordered by severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Suspicion {
    /// Whether the symptom has lasted long enough to be reported.
    pub is_confirmed: bool,
    /// The symptom.
    pub symptom: Symptom,
}

/// The observations of one node. Each report replaces the last one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct HealthReport {
    /// The ids of the nodes that the sender suspects, which may include its own.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub suspects: Vec<(u64, Suspicion)>,
    /// Whether the sender's event loop is saturated, in which case its latency is not a symptom.
    pub is_saturated: bool,
    /// The median duration of the sender's latest syncs, in microseconds. Senders always set it.
    pub sync_us: Option<u64>,
    /// The receiver's response time, as the sender measures it. `None` if it does not monitor the
    /// receiver, or has no other node in their region to compare it with.
    pub response: Option<LatencyComparison>,
    /// The sender's latencies, if it has found itself slow.
    pub slowness: Option<Slowness>,
}

impl HealthReport {
    /// Returns [`HealthReport::sync_us`] as a duration.
    #[must_use]
    pub fn sync_time(&self) -> Option<Duration> {
        self.sync_us.map(Duration::from_micros)
    }
}

/// A latency of one node, and the median among its peers in the region.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LatencyComparison {
    /// The node's latency, in microseconds.
    pub node_us: u64,
    /// The median latency of its peers, in microseconds.
    pub peers_us: u64,
}

impl LatencyComparison {
    /// Compares a node's latency with that of its peers.
    #[must_use]
    pub fn new(node: Duration, peers: Duration) -> Self {
        LatencyComparison {
            node_us: node.as_micros() as u64,
            peers_us: peers.as_micros() as u64,
        }
    }

    /// The node's latency.
    #[must_use]
    pub fn node(self) -> Duration {
        Duration::from_micros(self.node_us)
    }

    /// The median latency of its peers.
    #[must_use]
    pub fn peers(self) -> Duration {
        Duration::from_micros(self.peers_us)
    }
}

impl fmt::Display for LatencyComparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node_ms = self.node().as_secs_f64() * 1e3;
        let peers_ms = self.peers().as_secs_f64() * 1e3;
        write!(f, "{node_ms:.1} ms (peers: {peers_ms:.1} ms)")
    }
}

/// The latencies of a slow node. At least one of them is an outlier in its region.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Slowness {
    /// The time from a commit to the end of its sync.
    pub sync: LatencyComparison,
    /// The response time to probes, which includes waiting for the disk. `None` if too few peers
    /// measure it.
    pub response: Option<LatencyComparison>,
}

/// Shows the sync time, unless that is too short to explain the response time.
impl fmt::Display for Slowness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.response {
            Some(response) if response.node() > 3 * self.sync.node() => {
                write!(f, "response time to other nodes {response}")
            }
            _ => write!(f, "sync time {}", self.sync),
        }
    }
}
