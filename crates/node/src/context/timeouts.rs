//! Adaptive timeouts for background requests, based on each node's response times.
//!
//! A single response can hold a megabyte of records, or one value of several megabytes, which takes
//! many seconds over a slow link. With a fixed timeout, the node would give up, request the same
//! data again, and never receive it in time.
//!
//! A response that arrives after its timeout is dropped, but it shows how long the peer needs, and
//! later requests to that peer wait long enough until the connection closes. Before such a response
//! arrives, an exchange backs off, so that it does not queue duplicates of a large record.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::{RequestId, VnodeId};
use quorate_ring::NodeId;

use crate::small_map::SmallMap;
use crate::time::Time;

/// The maximum timeout. Unanswered requests and a peer's slowest response are also forgotten after
/// this time.
const LONGEST: Duration = Duration::from_secs(300);

/// The timeout of an exchange grows by this factor each time it expires, up to the maximum.
const BACKOFF_FACTOR: u32 = 3;
const BACKOFF_MAX: u32 = 9;

#[derive(Debug, Default)]
pub(crate) struct AdaptiveTimeouts {
    /// The recipient and send time of each unanswered request.
    sent: BTreeMap<RequestId, (NodeId, Time)>,
    slowest: SmallMap<NodeId, PeakLatency>,
    /// The timeout factor of each exchange that has timed out since its last success.
    backoffs: BTreeMap<(NodeId, VnodeId), u32>,
}

/// The slowest response of a node.
#[derive(Debug)]
struct PeakLatency {
    took: Duration,
    arrived_at: Time,
}

impl AdaptiveTimeouts {
    /// Records a sent request and returns its deadline. The timeout is `shortest` or twice the
    /// peer's slowest response time, whichever is longer.
    pub(crate) fn start_request(
        &mut self,
        now: Time,
        id: RequestId,
        to: NodeId,
        shortest: Duration,
    ) -> Time {
        while let Some(oldest) = self.sent.first_entry()
            && now.since(oldest.get().1) > LONGEST
        {
            oldest.remove();
        }
        self.sent.insert(id, (to, now));
        let slowest = self.slowest.get(&to);
        let needed = slowest.map_or(Duration::ZERO, |slowest| slowest.took * 2);
        now.after(needed.min(LONGEST).max(shortest))
    }

    /// Resets a peer's state after its connection has closed. No more responses will arrive, and a
    /// new connection may be faster.
    pub(crate) fn forget_peer(&mut self, node: NodeId) {
        self.slowest.remove(&node);
        self.sent.retain(|_, (to, _)| *to != node);
        self.backoffs.retain(|(peer, _), _| *peer != node);
    }

    /// Returns the factor by which an exchange's minimum timeout is currently multiplied.
    pub(crate) fn backoff(&self, peer: NodeId, vnode: VnodeId) -> u32 {
        self.backoffs.get(&(peer, vnode)).copied().unwrap_or(1)
    }

    pub(crate) fn increase_backoff(&mut self, peer: NodeId, vnode: VnodeId) {
        let factor = (self.backoff(peer, vnode) * BACKOFF_FACTOR).min(BACKOFF_MAX);
        self.backoffs.insert((peer, vnode), factor);
    }

    pub(crate) fn reset_backoff(&mut self, peer: NodeId, vnode: VnodeId) {
        self.backoffs.remove(&(peer, vnode));
    }

    /// Records a response, whether it arrived in time or not.
    pub(crate) fn record_response(&mut self, now: Time, id: RequestId, from: NodeId) {
        let Some((_, sent_at)) = self.sent.remove(&id).filter(|(to, _)| *to == from) else {
            return;
        };
        let took = now.since(sent_at);
        let slowest = self.slowest.get(&from);
        if slowest.is_none_or(|s| took >= s.took || now.since(s.arrived_at) > LONGEST) {
            let arrived_at = now;
            self.slowest.insert(from, PeakLatency { took, arrived_at });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const NODE: NodeId = NodeId(1);

    /// Sends a request that is answered after `takes`. Returns the timeout that it was given.
    fn send_request(
        timeouts: &mut AdaptiveTimeouts,
        now: &mut Time,
        id: u64,
        takes: Duration,
    ) -> Duration {
        let until = timeouts.start_request(*now, RequestId(id), NODE, SECOND);
        let timeout = until.since(*now);
        *now = now.after(takes);
        timeouts.record_response(*now, RequestId(id), NODE);
        timeout
    }

    #[test]
    fn a_late_response_makes_the_next_timeout_longer() {
        let mut timeouts = AdaptiveTimeouts::default();
        let mut now = Time(0);
        assert_eq!(send_request(&mut timeouts, &mut now, 1, SECOND / 4), SECOND);
        assert_eq!(send_request(&mut timeouts, &mut now, 2, 7 * SECOND), SECOND);
        assert_eq!(
            send_request(&mut timeouts, &mut now, 3, SECOND / 4),
            14 * SECOND
        );
        let other = timeouts.start_request(now, RequestId(4), NodeId(2), SECOND);
        assert_eq!(other.since(now), SECOND, "another node");
        // After this long, the peer's slowest response time is forgotten.
        now = now.after(LONGEST);
        assert_eq!(
            send_request(&mut timeouts, &mut now, 5, SECOND / 4),
            14 * SECOND
        );
        assert_eq!(send_request(&mut timeouts, &mut now, 6, SECOND / 4), SECOND);
    }

    #[test]
    fn lost_responses_do_not_change_the_timeout() {
        let mut timeouts = AdaptiveTimeouts::default();
        let mut now = Time(0);
        for id in 0..10 {
            let until = timeouts.start_request(now, RequestId(id), NODE, SECOND);
            assert_eq!(until.since(now), SECOND);
            now = now.after(LONGEST);
        }
        assert_eq!(timeouts.sent.len(), 2);
        // A response from another node does not count, even if it has the same id.
        timeouts.record_response(now, RequestId(9), NodeId(2));
        assert!(timeouts.slowest.is_empty());
    }
}
