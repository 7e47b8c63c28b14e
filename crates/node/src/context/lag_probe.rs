//! Measures cross-region replication lag by timing an ordinary write.

use std::time::Duration;

use quorate_protocol::{RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// A write that all remote replicas acknowledge, even if its quorum does not need them.
#[derive(Debug)]
pub(super) struct LagProbe {
    id: RequestId,
    pub(super) vnode: VnodeId,
    pub(super) began: Time,
    /// The remote replicas that have not replied.
    awaited: Vec<NodeId>,
    /// Per region, how long the write took to reach the slowest replica that acknowledged it.
    lags: SmallMap<String, Duration>,
}

impl LagProbe {
    pub(super) fn new(id: RequestId, vnode: VnodeId, began: Time, awaited: Vec<NodeId>) -> Self {
        LagProbe {
            id,
            vnode,
            began,
            awaited,
            lags: SmallMap::new(),
        }
    }

    /// Whether the probe is waiting for this node's reply to request `id`.
    pub(super) fn awaits(&self, id: RequestId, node: NodeId) -> bool {
        self.id == id && self.awaited.contains(&node)
    }

    /// Records an acknowledgement from `region`. The time that it took to travel back,
    /// `return_trip`, is not part of the lag.
    pub(super) fn record_ack(&mut self, now: Time, region: String, return_trip: Duration) {
        let sample = now.since(self.began).saturating_sub(return_trip);
        let lag = self.lags.entry(region).or_insert(sample);
        *lag = sample.max(*lag);
    }

    /// Stops waiting for a node that has replied or become unreachable.
    pub(super) fn remove(&mut self, node: NodeId) {
        self.awaited.retain(|awaited| *awaited != node);
    }

    pub(super) fn is_finished(&self, now: Time, timeout: Duration) -> bool {
        self.awaited.is_empty() || now.since(self.began) >= timeout
    }

    /// The measured lag of a region. `None` until a replica there has acknowledged the write.
    pub(super) fn region_lag(&self, region: &str) -> Option<Duration> {
        self.lags.get(region).copied()
    }
}
