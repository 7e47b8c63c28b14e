//! The measurements that explain why a node is slow.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// A node's measurements of its disk, event loop and network over about the last ten seconds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LatencyStats {
    /// The mean duration of a disk sync, in microseconds. `None` if no sync has completed.
    pub sync_us: Option<u64>,
    /// The mean delay with which the event loop ran a timer, in microseconds.
    pub event_loop_lag_us: u64,
    /// The CPU time of the event loop's thread, in percent of one core.
    pub cpu_percent: u8,
    /// The links to the monitored peers in the node's region, with one peer per machine.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub links: Vec<PeerLinkStats>,
}

/// A node's measurements of its connections with one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct PeerLinkStats {
    /// The peer's node id.
    pub peer: u64,
    /// The number of packets sent.
    pub sent: u64,
    /// The number of packets lost. A burst of losses counts as only a few packets.
    pub lost: u64,
    /// The median round-trip time in microseconds. `None` without an outbound connection.
    pub round_trip_us: Option<u64>,
    /// How often the node has established a new outbound connection.
    pub connects: u32,
}
