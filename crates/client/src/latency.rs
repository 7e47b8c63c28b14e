//! Latency-aware routing: estimates the response time of each node, and detects stalled nodes.
//!
//! The client keeps a smoothed mean and mean deviation of each node's response times (Jacobson
//! 1988, RFC 6298), and counts its outstanding requests. A node is *unresponsive* if it has an
//! outstanding request and has sent nothing for longer than expected. Other nodes are then tried
//! first; otherwise a stopped node would delay every request for its keys until the connection
//! timed out, seconds later.
//!
//! Nodes track each other in the same way (`cluster/latency.rs` in `quorate-node`).

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::{Rejection, Request, Response};

/// How long to wait before sending an unresponsive node one more request, in case it lost the
/// earlier request.
const RETRY_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

/// The kinds of requests whose latencies are tracked separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RpcKind {
    Read,
    Write,
}

impl RpcKind {
    /// Classifies a request. Returns `None` for requests without a key, whose latency is unbounded.
    ///
    /// A read that reserves its key counts as a write, because it waits for the key's write owner,
    /// and a late hedge would reserve the key a second time.
    pub(crate) fn for_request(request: &Request) -> Option<RpcKind> {
        request.target()?;
        let reserves = request
            .options()
            .is_some_and(|options| options.reservation.is_some());
        Some(if request.is_write() || reserves {
            RpcKind::Write
        } else {
            RpcKind::Read
        })
    }

    /// Returns the initial, minimum and maximum latency estimates. Until the node first responds,
    /// the estimate is the initial value plus the round-trip time. The minimum leaves the node time
    /// for its own hedging, which starts after 5 ms at the earliest. The higher bounds for writes
    /// allow for a stalled disk.
    fn latency_bounds(self) -> (Duration, Duration, Duration) {
        let (initial, min, max) = match self {
            RpcKind::Read => (100, 20, 500),
            RpcKind::Write => (1_000, 200, 1_000),
        };
        let ms = Duration::from_millis;
        (ms(initial), ms(min), ms(max))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct LatencyEstimate {
    mean: Duration,
    deviation: Duration,
    is_known: bool,
    /// The number of outstanding requests.
    awaited: u32,
    /// Since when the node has been silent with a request outstanding.
    owes_since: Option<Instant>,
}

impl LatencyEstimate {
    fn expected_latency(&self, kind: RpcKind, round_trip: Duration) -> Duration {
        let (initial, min, max) = kind.latency_bounds();
        if self.is_known {
            (self.mean + 4 * self.deviation).clamp(min, max)
        } else {
            initial + 2 * round_trip
        }
    }

    fn record_sample(&mut self, latency: Duration) {
        if !self.is_known {
            self.mean = latency;
            self.deviation = latency / 2;
            self.is_known = true;
            return;
        }
        self.deviation = self.deviation * 3 / 4 + self.mean.abs_diff(latency) / 4;
        self.mean = self.mean * 7 / 8 + latency / 8;
    }
}

/// The response times of one node over one connection.
#[derive(Debug, Default)]
pub(crate) struct PeerStats(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The round trip to the node when the connection was opened.
    round_trip: Duration,
    estimates: [LatencyEstimate; 2],
    asked_at: Option<Instant>,
    /// When the node last reported that it cannot serve any requests.
    failed_at: Option<Instant>,
}

impl State {
    fn record_activity(&mut self, now: Instant) {
        for estimate in &mut self.estimates {
            estimate.owes_since = (estimate.awaited > 0).then_some(now);
        }
    }
}

impl PeerStats {
    pub(crate) fn new(round_trip: Duration) -> PeerStats {
        PeerStats(Mutex::new(State {
            round_trip,
            ..State::default()
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record_request(&self, kind: RpcKind, now: Instant) {
        let mut state = self.state();
        state.asked_at = Some(now);
        let estimate = &mut state.estimates[kind as usize];
        estimate.awaited += 1;
        estimate.owes_since.get_or_insert(now);
    }

    /// Records any traffic from the node, including responses to abandoned requests.
    pub(crate) fn record_activity(&self, now: Instant) {
        self.state().record_activity(now);
    }

    /// Records the response to a request that was sent at `sent_at`.
    pub(crate) fn record_response(
        &self,
        kind: RpcKind,
        sent_at: Instant,
        now: Instant,
        response: &Response,
    ) {
        let mut state = self.state();
        let estimate = &mut state.estimates[kind as usize];
        estimate.awaited = estimate.awaited.saturating_sub(1);
        // Do not use a rejection as a latency sample, because even a slow node rejects quickly. It
        // only shows that the node is alive.
        match response {
            Response::Rejected(rejection) => {
                use Rejection::{DiskFailed, Draining, Overloaded};
                let failed = matches!(rejection, DiskFailed(_) | Overloaded | Draining);
                state.failed_at = failed.then_some(now);
            }
            // An explained response may wrap either a rejection or a result, so it is not used as a
            // latency sample.
            Response::Explained(_) => {}
            _ => {
                estimate.record_sample(now.duration_since(sent_at));
                state.failed_at = None;
            }
        }
        state.record_activity(now);
    }

    /// Records that the caller stopped waiting for a response. This does not clear the node's
    /// unresponsive status.
    pub(crate) fn record_abandoned(&self, kind: RpcKind) {
        let estimate = &mut self.state().estimates[kind as usize];
        estimate.awaited = estimate.awaited.saturating_sub(1);
    }

    /// The time within which nearly all responses arrive.
    pub(crate) fn expected_latency(&self, kind: RpcKind) -> Duration {
        let state = self.state();
        state.estimates[kind as usize].expected_latency(kind, state.round_trip)
    }

    /// Returns whether the node should be tried last, because it is unresponsive or reported that
    /// it cannot serve requests. This status expires after one second, so that the node gets
    /// another request.
    pub(crate) fn is_unhealthy(&self, now: Instant) -> bool {
        let state = self.state();
        let is_recent = |time: Option<Instant>| {
            time.is_some_and(|time| now.duration_since(time) < RETRY_UNRESPONSIVE_AFTER)
        };
        let is_unresponsive = [RpcKind::Read, RpcKind::Write].into_iter().any(|kind| {
            let estimate = &state.estimates[kind as usize];
            estimate.owes_since.is_some_and(|since| {
                now.duration_since(since) >= estimate.expected_latency(kind, state.round_trip)
            })
        });
        is_recent(state.failed_at) || (is_unresponsive && is_recent(state.asked_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_expected_time_follows_the_measurements_within_bounds() {
        let stats = PeerStats::default();
        let start = Instant::now();
        let read = |latency: Duration| {
            stats.record_request(RpcKind::Read, start);
            stats.record_response(RpcKind::Read, start, start + latency, &Response::Applied(1));
        };
        assert_eq!(stats.expected_latency(RpcKind::Read), 100 * MS);
        let far = PeerStats::new(200 * MS);
        assert_eq!(far.expected_latency(RpcKind::Read), 500 * MS);
        (0..50).for_each(|_| read(MS));
        assert_eq!(stats.expected_latency(RpcKind::Read), 20 * MS);
        (0..50).for_each(|_| read(80 * MS));
        let far = stats.expected_latency(RpcKind::Read);
        assert!(far > 79 * MS && far < 120 * MS, "{far:?}");
        (0..50).for_each(|_| read(2_000 * MS));
        assert_eq!(stats.expected_latency(RpcKind::Read), 500 * MS);
        assert_eq!(stats.expected_latency(RpcKind::Write), 1_000 * MS);
    }

    #[test]
    fn an_unresponsive_node_gets_one_request_per_second() {
        let stats = PeerStats::default();
        let start = Instant::now();
        let at = |ms: u32| start + ms * MS;
        stats.record_request(RpcKind::Read, at(0));
        assert!(!stats.is_unhealthy(at(99)));
        assert!(stats.is_unhealthy(at(100)));
        // The node is still unresponsive after the caller abandons the request.
        stats.record_abandoned(RpcKind::Read);
        assert!(stats.is_unhealthy(at(999)));
        assert!(!stats.is_unhealthy(at(1_000)));
        stats.record_request(RpcKind::Read, at(1_000));
        assert!(stats.is_unhealthy(at(1_000)));
        stats.record_activity(at(1_100));
        assert!(!stats.is_unhealthy(at(1_100)));
        assert!(stats.is_unhealthy(at(1_200)));
        stats.record_response(RpcKind::Read, at(1_000), at(1_400), &Response::Applied(1));
        assert!(!stats.is_unhealthy(at(9_000)));
    }

    #[test]
    fn request_specific_rejections_do_not_make_a_node_unhealthy() {
        let stats = PeerStats::default();
        let start = Instant::now();
        let reject = |rejection| {
            stats.record_request(RpcKind::Write, start);
            stats.record_response(RpcKind::Write, start, start, &Response::Rejected(rejection));
        };
        reject(Rejection::ConditionFailed("it stands".into()));
        assert!(!stats.is_unhealthy(start));
        assert!(!stats.is_unhealthy(start + 999 * MS));
        reject(Rejection::Draining);
        assert!(stats.is_unhealthy(start + 999 * MS));
        assert!(!stats.is_unhealthy(start + 1_000 * MS));
    }
}
