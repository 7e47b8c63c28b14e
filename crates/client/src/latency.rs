//! Latency-aware routing: estimates the response time of each node, and detects stalled nodes.
//!
//! Nodes do the same for each other (`cluster/latency.rs` in the crate `quorate-node`). The client
//! keeps a smoothed mean and a smoothed mean deviation of the response times (Jacobson 1988, RFC
//! 6298), and tracks the responses that a node owes. A node is *unresponsive* if it owes a response
//! and has sent nothing for longer than expected. Other nodes are then asked first. Otherwise a
//! stopped node would delay every request on its keys until its connection times out, some seconds
//! later.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_protocol::{Rejection, Request, Response};

/// After this time, an unresponsive node gets one more request, because it may have lost the
/// earlier one.
const RETRY_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);

/// The kinds of requests. Each has its own response times.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RpcKind {
    Read,
    Write,
}

impl RpcKind {
    /// `None` for requests without a key, whose latency is unbounded.
    ///
    /// A read that takes a reservation counts as a write. It waits for the write owner, and a late
    /// hedge would take a second reservation.
    pub(crate) fn of(request: &Request) -> Option<RpcKind> {
        request.target()?;
        let reserves = request.options().is_some_and(|of| of.reservation.is_some());
        Some(if request.is_write() || reserves {
            RpcKind::Write
        } else {
            RpcKind::Read
        })
    }

    /// The expected response time of a node that has not responded yet, in addition to the round
    /// trip, and the bounds of every later estimate. The lower bound leaves the node time to hedge,
    /// which nodes do after 5 ms at the earliest. A write may have to wait for a stalled disk.
    fn bounds(self) -> (Duration, Duration, Duration) {
        let (unknown, least, most) = match self {
            RpcKind::Read => (100, 20, 500),
            RpcKind::Write => (1_000, 200, 1_000),
        };
        let ms = Duration::from_millis;
        (ms(unknown), ms(least), ms(most))
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct LatencyEstimate {
    mean: Duration,
    deviation: Duration,
    is_known: bool,
    /// How many responses the node owes.
    awaited: u32,
    /// Since when the node has owed a response without sending anything.
    owes_since: Option<Instant>,
}

impl LatencyEstimate {
    fn expected(&self, kind: RpcKind, round_trip: Duration) -> Duration {
        let (unknown, least, most) = kind.bounds();
        if self.is_known {
            (self.mean + 4 * self.deviation).clamp(least, most)
        } else {
            unknown + 2 * round_trip
        }
    }

    fn measured(&mut self, took: Duration) {
        if !self.is_known {
            (self.mean, self.deviation, self.is_known) = (took, took / 2, true);
            return;
        }
        self.deviation = self.deviation * 3 / 4 + self.mean.abs_diff(took) / 4;
        self.mean = self.mean * 7 / 8 + took / 8;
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
    /// When the node last said that it cannot serve any request now.
    failed_at: Option<Instant>,
}

impl State {
    fn record_activity(&mut self, now: Instant) {
        for of in &mut self.estimates {
            of.owes_since = (of.awaited > 0).then_some(now);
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

    pub(crate) fn asked(&self, kind: RpcKind, now: Instant) {
        let mut state = self.state();
        state.asked_at = Some(now);
        let of = &mut state.estimates[kind as usize];
        of.awaited += 1;
        of.owes_since.get_or_insert(now);
    }

    /// Records that the node sent something, even a response that no task waits for any more.
    pub(crate) fn record_activity(&self, now: Instant) {
        self.state().record_activity(now);
    }

    /// Records the response to a request that was sent at `asked_at`.
    pub(crate) fn responded(
        &self,
        kind: RpcKind,
        asked_at: Instant,
        now: Instant,
        response: &Response,
    ) {
        let mut state = self.state();
        let of = &mut state.estimates[kind as usize];
        of.awaited = of.awaited.saturating_sub(1);
        // A rejection shows that the node is alive. It is not measured, because it comes quickly
        // even from a slow node.
        match response {
            Response::Rejected(rejection) => {
                use Rejection::{DiskFailed, Draining, Overloaded};
                let failed = matches!(rejection, DiskFailed(_) | Overloaded | Draining);
                state.failed_at = failed.then_some(now);
            }
            // This may contain a rejection or a result, so it is not measured.
            Response::Explained(_) => {}
            _ => {
                of.measured(now.duration_since(asked_at));
                state.failed_at = None;
            }
        }
        state.record_activity(now);
    }

    /// Records that the caller no longer waits for a response. An unresponsive node stays
    /// unresponsive.
    pub(crate) fn abandoned(&self, kind: RpcKind) {
        let of = &mut self.state().estimates[kind as usize];
        of.awaited = of.awaited.saturating_sub(1);
    }

    /// The time within which nearly all responses arrive.
    pub(crate) fn expected(&self, kind: RpcKind) -> Duration {
        let state = self.state();
        state.estimates[kind as usize].expected(kind, state.round_trip)
    }

    /// Whether the node should be asked last: it is unresponsive, or it said that it cannot serve
    /// requests. This holds for one second, and then the node gets another request.
    pub(crate) fn is_unhealthy(&self, now: Instant) -> bool {
        let state = self.state();
        let within = |at: Option<Instant>| {
            at.is_some_and(|at| now.duration_since(at) < RETRY_UNRESPONSIVE_AFTER)
        };
        let is_unresponsive = |kind: RpcKind| {
            let of = &state.estimates[kind as usize];
            let silence = of.owes_since.map(|since| now.duration_since(since));
            silence.is_some_and(|silence| silence >= of.expected(kind, state.round_trip))
        };
        let is_unresponsive = is_unresponsive(RpcKind::Read) || is_unresponsive(RpcKind::Write);
        within(state.failed_at) || (is_unresponsive && within(state.asked_at))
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
        let read = |took: Duration| {
            stats.asked(RpcKind::Read, start);
            stats.responded(RpcKind::Read, start, start + took, &Response::Applied(1));
        };
        assert_eq!(stats.expected(RpcKind::Read), 100 * MS);
        let far = PeerStats::new(200 * MS);
        assert_eq!(far.expected(RpcKind::Read), 500 * MS);
        (0..50).for_each(|_| read(MS));
        assert_eq!(stats.expected(RpcKind::Read), 20 * MS);
        (0..50).for_each(|_| read(80 * MS));
        let far = stats.expected(RpcKind::Read);
        assert!(far > 79 * MS && far < 120 * MS, "{far:?}");
        (0..50).for_each(|_| read(2_000 * MS));
        assert_eq!(stats.expected(RpcKind::Read), 500 * MS);
        assert_eq!(stats.expected(RpcKind::Write), 1_000 * MS);
    }

    #[test]
    fn an_unresponsive_node_gets_one_request_per_second() {
        let stats = PeerStats::default();
        let start = Instant::now();
        let at = |ms: u32| start + ms * MS;
        stats.asked(RpcKind::Read, at(0));
        assert!(!stats.is_unhealthy(at(99)));
        assert!(stats.is_unhealthy(at(100)));
        // The caller gives up on this response. The node stays unresponsive.
        stats.abandoned(RpcKind::Read);
        assert!(stats.is_unhealthy(at(999)));
        assert!(!stats.is_unhealthy(at(1_000)));
        stats.asked(RpcKind::Read, at(1_000));
        assert!(stats.is_unhealthy(at(1_000)));
        stats.record_activity(at(1_100));
        assert!(!stats.is_unhealthy(at(1_100)));
        assert!(stats.is_unhealthy(at(1_200)));
        stats.responded(RpcKind::Read, at(1_000), at(1_400), &Response::Applied(1));
        assert!(!stats.is_unhealthy(at(9_000)));
    }

    #[test]
    fn rejections_because_of_the_request_do_not_make_a_node_unhealthy() {
        let stats = PeerStats::default();
        let start = Instant::now();
        let reject = |rejection| {
            stats.asked(RpcKind::Write, start);
            stats.responded(RpcKind::Write, start, start, &Response::Rejected(rejection));
        };
        reject(Rejection::ConditionFailed("it stands".into()));
        assert!(!stats.is_unhealthy(start));
        assert!(!stats.is_unhealthy(start + 999 * MS));
        reject(Rejection::Draining);
        assert!(stats.is_unhealthy(start + 999 * MS));
        assert!(!stats.is_unhealthy(start + 1_000 * MS));
    }
}
