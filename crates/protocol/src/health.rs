//! Gray failure reports between nodes.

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
}
