//! The dynamic snitch, as in Cassandra: ranks nodes by their latency, and by whether they respond
//! at all.
//!
//! For each node and kind of request (`RpcKind`), this module estimates how long a response takes.
//! The estimate is a smoothed mean and a smoothed mean deviation in whole microseconds, as in TCP
//! (Jacobson 1988, RFC 6298). The *expected time* of a node is its mean plus four deviations,
//! within bounds, which covers about 95 to 99 % of responses. Other databases use a decaying peak
//! instead, but that says nothing about the tail, and one stalled sync would rank a node last for
//! many seconds.
//!
//! A stopped node sends no responses, so its estimate would not change, and it could remain the
//! fastest node until its connection closes. Outstanding responses therefore count too. A node is
//! *unresponsive* if a response is outstanding and the node has sent nothing for longer than its
//! expected time. Unresponsive nodes are ranked last, until they send a response.
//!
//! Only one request at a time is timed per node and request kind, as TCP times one segment per
//! round trip, so no table of in-flight requests is needed. Late responses are measured too, even
//! if their requests have completed.
//!
//! Only nodes that receive requests can be measured, so a node that no longer ranks first is
//! *probed* periodically (see `hedging`). Probes are reads, and do not measure how fast a node
//! coordinates requests. That estimate expires when idle, and the next request measures it again.
//! An outstanding response also expires, because it may have been lost.

use std::time::Duration;

use quorate_protocol::{Rejection, ReplicaReply, RequestId};
use quorate_ring::NodeId;

use crate::cluster::layouts::LayoutView;
use crate::config::Limits;
use crate::time::Time;

/// If the previous sample is at least this old, a new sample weighs as much as all earlier ones
/// together. Otherwise a slow node that has become fast, and gets only one probe a second, would be
/// ranked as slow for half a minute.
const STALE_AFTER: Duration = Duration::from_secs(1);
/// A timed request without a response counts as lost after this time, and another one is timed.
const TIMING_TIMEOUT: Duration = Duration::from_secs(2);
/// After this long without a new request, outstanding responses expire, as do estimates that probes
/// do not renew. The next request then tries the node again, and may be delayed if the node is
/// still slow. Such delays must be rare, because writes are not hedged.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// A node is *slow* if its mean is more than `SLOW_FACTOR` times the best mean plus
/// `SLOW_SLACK_US`. Slow nodes rank after responsive ones, even if they are closer. Below this
/// threshold, a node in the same zone is still preferred.
const SLOW_FACTOR: u64 = 4;
const SLOW_SLACK_US: u64 = 2_000;

/// The request type. Latency differs by type: a write waits for a disk, and a forwarded request
/// waits for other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RpcKind {
    /// Read a key from the peer's replica.
    Read = 0,
    /// Store a write on the peer's replica.
    Write = 1,
    /// Coordinate a forwarded read.
    ForwardedRead = 2,
    /// Coordinate a forwarded write.
    ForwardedWrite = 3,
}

/// The number of [`RpcKind`] variants.
const RPC_KINDS: usize = 4;

/// The network distance to another node, ordered from nearest to farthest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Distance {
    SameZone,
    SameRegion,
    #[default]
    OtherRegion,
}

impl Distance {
    pub(crate) fn between(layouts: &LayoutView, a: NodeId, b: NodeId) -> Distance {
        let (Some(a), Some(b)) = (layouts.node(a), layouts.node(b)) else {
            return Distance::OtherRegion;
        };
        match (a.region == b.region, a.zone == b.zone) {
            (true, true) => Distance::SameZone,
            (true, false) => Distance::SameRegion,
            (false, _) => Distance::OtherRegion,
        }
    }
}

/// A peer's current responsiveness, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PeerResponsiveness {
    Responsive,
    /// Much slower than the best node.
    Slow,
    /// A response is overdue, or the node reports that it cannot respond.
    Unresponsive,
}

/// A node's latency for one request type.
#[derive(Clone, Copy, Debug, Default)]
struct LatencyEstimate {
    mean_us: u64,
    deviation_us: u64,
    /// When the last sample was taken, if there is one.
    sampled_at: Option<Time>,
    /// Since when the node has been silent with a response outstanding.
    owes_since: Option<Time>,
    /// When the last request was sent to the node.
    requested_at: Option<Time>,
    /// The id of the latest request sent to the node. Request ids increase over time.
    last_requested: Option<RequestId>,
    /// The id of the latest request that has completed.
    responded: Option<RequestId>,
    /// The request that is being timed, and when it was sent.
    timed: Option<(RequestId, Time)>,
}

impl LatencyEstimate {
    fn on_request(&mut self, now: Time, id: RequestId) {
        self.last_requested = self.last_requested.max(Some(id));
        self.requested_at = Some(now);
        self.owes_since.get_or_insert(now);
        if self
            .timed
            .is_none_or(|(_, sent_at)| now.since(sent_at) > TIMING_TIMEOUT)
        {
            self.timed = Some((id, now));
        }
    }

    fn record_response(&mut self, now: Time, id: RequestId) {
        if Some(id) > self.last_requested {
            return; // The response belongs to another request kind.
        }
        self.responded = self.responded.max(Some(id));
        // The node is alive, so restart the silence timer, even if other responses are outstanding.
        self.owes_since = (self.last_requested > self.responded).then_some(now);
        if let Some((_, sent_at)) = self.timed.take_if(|(timed, _)| *timed == id) {
            self.record_sample(now, now.since(sent_at));
        }
    }

    fn record_sample(&mut self, now: Time, latency: Duration) {
        let latency_us = latency.as_micros() as u64;
        let (mean_divisor, deviation_divisor) = match self.sampled_at.replace(now) {
            None => {
                self.mean_us = latency_us;
                self.deviation_us = latency_us / 2;
                return;
            }
            Some(previous) if now.since(previous) >= STALE_AFTER => (2, 2),
            Some(_) => (8, 4),
        };
        let error_us = self.mean_us.abs_diff(latency_us);
        self.deviation_us = self.deviation_us - self.deviation_us / deviation_divisor
            + error_us / deviation_divisor;
        self.mean_us = self.mean_us - self.mean_us / mean_divisor + latency_us / mean_divisor;
    }

    /// Stops waiting for an abandoned request.
    fn abandon(&mut self, id: RequestId) {
        self.timed.take_if(|(timed, _)| *timed == id);
        self.responded = self.responded.max(Some(id));
        if self.responded >= self.last_requested {
            self.owes_since = None;
        }
    }

    /// Stops waiting for all outstanding requests.
    fn abandon_all(&mut self) {
        self.owes_since = None;
        self.timed = None;
        self.responded = self.last_requested;
    }

    /// Returns a latency that nearly all responses stay below. For a node that was never measured,
    /// this is the timeout after which a read escalates to all replicas.
    fn expected_latency(&self, limits: &Limits) -> Duration {
        if self.sampled_at.is_none() {
            return limits.read_escalation_timeout;
        }
        let tail = Duration::from_micros(self.mean_us.saturating_add(4 * self.deviation_us));
        tail.min(limits.hedge_delay_max).max(limits.hedge_delay_min)
    }

    fn is_unresponsive(&self, now: Time, limits: &Limits) -> bool {
        let silence = self.owes_since.map(|since| now.since(since));
        silence.is_some_and(|silence| silence >= self.expected_latency(limits))
            && !self.is_expired(now)
    }

    /// Whether the last request was sent so long ago that this estimate may no longer be accurate.
    fn is_expired(&self, now: Time) -> bool {
        self.requested_at
            .is_none_or(|at| now.since(at) >= FORGET_AFTER)
    }
}

/// Latency and failure statistics for one peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerStats {
    pub(crate) distance: Distance,
    estimates: [LatencyEstimate; RPC_KINDS],
    /// When the node's last response arrived, if it was a rejection caused by the node's own state,
    /// such as a failed disk.
    failed_at: Option<Time>,
}

impl PeerStats {
    pub(crate) fn new(distance: Distance) -> Self {
        PeerStats {
            distance,
            ..PeerStats::default()
        }
    }

    /// Records that a request was sent to the node.
    pub(crate) fn on_request(&mut self, now: Time, id: RequestId, kind: RpcKind) {
        self.estimates[kind as usize].on_request(now, id);
    }

    /// Records a response. A rejection shows that the node is alive, but is not sampled, because
    /// rejections are faster than other responses.
    pub(crate) fn on_response(&mut self, now: Time, id: RequestId, rejection: Option<&Rejection>) {
        // Only rejections caused by the node's own state count as failures, not those caused by the
        // request.
        let failed = matches!(
            rejection,
            Some(Rejection::DiskFailed(_) | Rejection::Overloaded | Rejection::Draining)
        );
        self.failed_at = failed.then_some(now);
        for estimate in &mut self.estimates {
            if rejection.is_some() {
                estimate.timed.take_if(|(timed, _)| *timed == id);
            }
            estimate.record_response(now, id);
        }
    }

    /// Stops waiting for the response to a request. If a response is already overdue, the node
    /// remains unresponsive.
    pub(crate) fn on_abandoned(
        &mut self,
        now: Time,
        id: RequestId,
        kind: RpcKind,
        limits: &Limits,
    ) {
        let estimate = &mut self.estimates[kind as usize];
        if !estimate.is_unresponsive(now, limits) {
            estimate.abandon(id);
        }
    }

    /// Records the reply of a replica.
    pub(crate) fn on_replica_reply(&mut self, now: Time, id: RequestId, reply: &ReplicaReply) {
        match reply {
            ReplicaReply::Digest(_)
            | ReplicaReply::Record(_)
            | ReplicaReply::SameRecord
            | ReplicaReply::Incomplete { .. }
            | ReplicaReply::MissingDependencies(_)
            | ReplicaReply::Revoked(_)
            | ReplicaReply::Merged { .. } => {
                self.on_response(now, id, None);
            }
            // Ignore an overload rejection, which means too many long-running jobs or a disk write
            // backlog. A rejected scan says nothing about read and write latency. A rejected write
            // remains outstanding, so a node with a slow disk soon ranks last.
            ReplicaReply::Rejected(Rejection::Overloaded) => {}
            ReplicaReply::Rejected(rejection) => self.on_response(now, id, Some(rejection)),
            _ => {}
        }
    }

    /// Clears outstanding requests when the connection closes or is replaced. Keeps the latency
    /// estimates.
    pub(crate) fn on_reconnect(&mut self) {
        self.failed_at = None;
        self.estimates
            .iter_mut()
            .for_each(LatencyEstimate::abandon_all);
    }

    /// When the last read request was sent to the node.
    pub(crate) fn last_read_at(&self) -> Option<Time> {
        self.estimates[RpcKind::Read as usize].requested_at
    }

    pub(crate) fn expected_latency(&self, kind: RpcKind, limits: &Limits) -> Duration {
        self.estimates[kind as usize].expected_latency(limits)
    }

    /// Returns the mean latency, or `None` if it was never measured or the estimate has expired.
    pub(crate) fn mean_us(&self, now: Time, kind: RpcKind) -> Option<u64> {
        let estimate = &self.estimates[kind as usize];
        let is_probed = matches!(kind, RpcKind::Read);
        let is_valid = estimate.sampled_at.is_some() && (is_probed || !estimate.is_expired(now));
        is_valid.then_some(estimate.mean_us)
    }

    /// Whether a response is overdue, or the node rejects requests because of its own state. An
    /// overdue response of one kind counts for all kinds, because a stopped process serves nothing,
    /// and a stalled disk also delays reads of recent writes.
    pub(crate) fn is_unresponsive(&self, now: Time, limits: &Limits) -> bool {
        let failed = self
            .failed_at
            .is_some_and(|at| now.since(at) < FORGET_AFTER);
        failed
            || self
                .estimates
                .iter()
                .any(|estimate| estimate.is_unresponsive(now, limits))
    }

    /// Classifies the node relative to the fastest node, whose mean latency is `best_us`.
    pub(crate) fn responsiveness(
        &self,
        now: Time,
        kind: RpcKind,
        best_us: u64,
        limits: &Limits,
    ) -> PeerResponsiveness {
        if self.is_unresponsive(now, limits) {
            return PeerResponsiveness::Unresponsive;
        }
        match self.mean_us(now, kind) {
            Some(mean) if mean > SLOW_FACTOR * best_us + SLOW_SLACK_US => PeerResponsiveness::Slow,
            _ => PeerResponsiveness::Responsive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: RpcKind = RpcKind::Read;

    fn limits() -> Limits {
        Limits {
            hedge_delay_min: Duration::from_millis(5),
            hedge_delay_max: Duration::from_millis(400),
            read_escalation_timeout: Duration::from_millis(100),
            ..Limits::default()
        }
    }

    /// Returns the statistics of a node that has served `requests` sequential requests with a
    /// latency of `latency_us` each, and the time of the last response.
    fn stats_after_requests(requests: u64, latency_us: u64) -> (PeerStats, Time) {
        let mut stats = PeerStats::default();
        let mut now = Time(1_000_000);
        for id in 1..=requests {
            stats.on_request(now, RequestId(id), READ);
            now.0 += latency_us;
            stats.on_response(now, RequestId(id), None);
        }
        (stats, now)
    }

    #[test]
    fn the_expected_latency_follows_the_tail_within_bounds() {
        assert_eq!(
            PeerStats::default().expected_latency(READ, &limits()),
            Duration::from_millis(100)
        );
        let (quick, _) = stats_after_requests(100, 300);
        assert_eq!(
            quick.expected_latency(READ, &limits()),
            Duration::from_millis(5)
        );
        let (slow, mut now) = stats_after_requests(100, 20_000);
        let steady = slow.expected_latency(READ, &limits()).as_millis();
        assert!((19..25).contains(&steady), "{steady}");
        // The same mean, with a longer tail.
        let mut uneven = slow;
        for id in 101..300 {
            uneven.on_request(now, RequestId(id), READ);
            now.0 += if id % 2 == 0 { 5_000 } else { 35_000 };
            uneven.on_response(now, RequestId(id), None);
        }
        let tail = uneven.expected_latency(READ, &limits()).as_millis();
        assert!((60..100).contains(&tail), "{tail}");
        let (very_slow, _) = stats_after_requests(3, 900_000);
        assert_eq!(
            very_slow.expected_latency(READ, &limits()),
            Duration::from_millis(400)
        );
    }

    #[test]
    fn a_late_response_ends_the_unresponsive_state() {
        let (mut stats, mut now) = stats_after_requests(10, 300);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), READ);
        now.0 += 4_999;
        assert!(!stats.is_unresponsive(now, &limits()));
        now.0 += 1;
        assert!(stats.is_unresponsive(now, &limits()));
        stats.on_response(now, RequestId(11), None);
        assert!(!stats.is_unresponsive(now, &limits()), "it is alive");
        // The late response has raised the node's expected latency.
        now.0 += 10_000;
        assert!(stats.is_unresponsive(now, &limits()), "it still owes one");
        stats.on_response(now, RequestId(12), None);
        now.0 += 1_000_000;
        assert!(!stats.is_unresponsive(now, &limits()), "it owes nothing");
    }

    #[test]
    fn responses_out_of_order_leave_no_request_pending() {
        let (mut stats, mut now) = stats_after_requests(10, 300);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), READ);
        stats.on_response(now, RequestId(12), None);
        stats.on_response(now, RequestId(11), None);
        // A single request receives two responses: a digest, and then the record.
        stats.on_request(now, RequestId(13), READ);
        stats.on_response(now, RequestId(13), None);
        stats.on_request(now, RequestId(13), READ);
        stats.on_response(now, RequestId(13), None);
        now.0 += 1_000_000;
        assert!(!stats.is_unresponsive(now, &limits()));
    }

    #[test]
    fn an_old_estimate_weighs_no_more_than_a_new_sample() {
        let (mut stats, mut now) = stats_after_requests(20, 100_000);
        let mut probes = 0;
        while stats.mean_us(now, READ) > Some(2_000) {
            now.0 += 1_000_000;
            probes += 1;
            let id = RequestId(100 + probes);
            stats.on_request(now, id, READ);
            now.0 += 500;
            stats.on_response(now, id, None);
        }
        assert!(probes <= 7, "{probes} probes");
    }

    #[test]
    fn a_rejection_does_not_change_the_latency_estimate() {
        let (mut stats, mut now) = stats_after_requests(10, 9_000);
        let disk_failure = ReplicaReply::Rejected(Rejection::DiskFailed("sync".to_owned()));
        let wrong = ReplicaReply::Rejected(Rejection::LayoutMismatch { version: 2 });
        let mean = stats.mean_us(now, READ);
        stats.on_request(now, RequestId(11), READ);
        now.0 += 10;
        stats.on_replica_reply(now, RequestId(11), &wrong);
        assert!(!stats.is_unresponsive(now, &limits()));
        stats.on_request(now, RequestId(12), READ);
        stats.on_replica_reply(now, RequestId(12), &disk_failure);
        assert!(stats.is_unresponsive(now, &limits()));
        assert_eq!(stats.mean_us(now, READ), mean);
        stats.on_request(now, RequestId(13), READ);
        stats.on_replica_reply(now, RequestId(13), &ReplicaReply::Digest([0; 16]));
        assert!(!stats.is_unresponsive(now, &limits()));
    }

    #[test]
    fn old_latencies_and_pending_requests_are_forgotten() {
        let (mut stats, mut now) = stats_after_requests(10, 9_000);
        stats.on_request(now, RequestId(11), RpcKind::ForwardedWrite);
        now.0 += 500_000;
        stats.on_response(now, RequestId(11), None);
        let overloaded = Some(&Rejection::Overloaded);
        stats.on_response(now, RequestId(12), overloaded);
        stats.on_request(now, RequestId(13), RpcKind::Write);
        let requested_at = now;
        now = requested_at.after(FORGET_AFTER - Duration::from_secs(1));
        assert!(stats.is_unresponsive(now, &limits()));
        assert!(stats.mean_us(now, RpcKind::ForwardedWrite).is_some());
        now = requested_at.after(FORGET_AFTER);
        assert!(!stats.is_unresponsive(now, &limits()));
        assert_eq!(stats.mean_us(now, RpcKind::ForwardedWrite), None);
        assert!(stats.mean_us(now, READ).is_some(), "probes renew it");
    }

    #[test]
    fn a_reconnect_clears_pending_requests_and_keeps_the_estimate() {
        let (mut stats, mut now) = stats_after_requests(10, 9_000);
        let mean = stats.mean_us(now, READ);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), RpcKind::Write);
        stats.on_reconnect();
        now.0 += 10_000_000;
        assert!(!stats.is_unresponsive(now, &limits()));
        assert_eq!(stats.mean_us(now, READ), mean);
    }
}
