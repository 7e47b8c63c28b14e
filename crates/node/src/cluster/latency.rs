//! The dynamic snitch, as in Cassandra: ranks nodes by their latency, and by whether they respond
//! at all.
//!
//! For each node and kind of request (`RpcKind`), this module estimates how long a response takes.
//! The estimate is a smoothed mean and a smoothed mean deviation in whole microseconds, as in TCP
//! (Jacobson 1988, RFC 6298). The *expected time* of a node is its mean plus four deviations,
//! within bounds. About 95 to 99 of 100 responses take less. Other databases use a decaying peak
//! instead. But that says nothing about the tail, and one stalled sync would rank a node last for
//! many seconds.
//!
//! A stopped node sends no responses, so its estimate does not change. It might stay the fastest
//! node until its connection is closed. So outstanding responses count too. A node is
//! *unresponsive* if a response is outstanding and the node has sent nothing for longer than its
//! expected time. Unresponsive nodes are ranked last, until they send a response.
//!
//! For each node and kind of request, only one request at a time is measured, as TCP measures one
//! segment per round trip. So this needs no table of all requests under way. Late responses are
//! measured too, even if their requests have ended.
//!
//! Only nodes that are asked can be measured. So a node that is no longer ranked first is *probed*
//! now and then, see `hedging`. Probes are reads, so they do not measure how fast a node
//! coordinates requests. That estimate expires after a while without requests, and the next request
//! measures it again. An outstanding response also expires, because it may have been lost.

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
const TIMED_AT_MOST: Duration = Duration::from_secs(2);
/// After so much time without a new request, outstanding responses are forgotten, and so are
/// estimates that probes do not renew. The next request then asks the node again, and may have to
/// wait for it. That must be rare, because the request may be a write, and writes are not hedged.
const FORGET_AFTER: Duration = Duration::from_secs(10);
/// A node is *slow* if its mean is more than `SLOW_FACTOR` times the best mean plus
/// `SLOW_SLACK_US`. Slow nodes are ranked after prompt ones, even if they are closer. Below this
/// limit, a node in the same zone is still the better one to ask.
const SLOW_FACTOR: u64 = 4;
const SLOW_SLACK_US: u64 = 2_000;

/// The request type. Latency differs by type: a write waits for a disk, and a forwarded request
/// waits for other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RpcKind {
    /// To return its data of a key.
    Read = 0,
    /// To store a write.
    Write = 1,
    /// To coordinate a read.
    ForwardedRead = 2,
    /// To coordinate a write.
    ForwardedWrite = 3,
}

/// The number of kinds.
const RPC_KINDS: usize = 4;

/// Where another node is, seen from this one. The best comes first.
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

/// How well a node responds now, the best first.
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
    /// Since when a response is outstanding and the node has sent none.
    owes_since: Option<Time>,
    /// When the node was last asked.
    requested_at: Option<Time>,
    /// The latest request sent, and the latest completed. Ids are increasing.
    last_requested: Option<RequestId>,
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
            .is_none_or(|(_, at)| now.since(at) > TIMED_AT_MOST)
        {
            self.timed = Some((id, now));
        }
    }

    fn responded(&mut self, now: Time, id: RequestId) {
        if Some(id) > self.last_requested {
            return; // This answers another kind of request.
        }
        self.responded = self.responded.max(Some(id));
        // The node is alive. So its silence begins again now, even if other responses are
        // outstanding.
        self.owes_since = (self.last_requested > self.responded).then_some(now);
        if let Some((_, at)) = self.timed.take_if(|(timed, _)| *timed == id) {
            self.sample(now, now.since(at));
        }
    }

    fn sample(&mut self, now: Time, took: Duration) {
        let took = took.as_micros() as u64;
        let (of_mean, of_deviation) = match self.sampled_at.replace(now) {
            None => {
                (self.mean_us, self.deviation_us) = (took, took / 2);
                return;
            }
            Some(at) if now.since(at) >= STALE_AFTER => (2, 2),
            Some(_) => (8, 4),
        };
        let off = self.mean_us.abs_diff(took);
        self.deviation_us =
            self.deviation_us - self.deviation_us / of_deviation + off / of_deviation;
        self.mean_us = self.mean_us - self.mean_us / of_mean + took / of_mean;
    }

    /// Stops waiting for an abandoned request.
    fn abandoned(&mut self, id: RequestId) {
        self.timed.take_if(|(timed, _)| *timed == id);
        self.responded = self.responded.max(Some(id));
        if self.responded >= self.last_requested {
            self.owes_since = None;
        }
    }

    /// Stops waiting for all outstanding requests.
    fn lost(&mut self) {
        self.owes_since = None;
        self.timed = None;
        self.responded = self.last_requested;
    }

    /// The expected time: nearly all responses take less. If the node was never measured, it is the
    /// time after which a read asks all replicas.
    fn expected(&self, limits: &Limits) -> Duration {
        if self.sampled_at.is_none() {
            return limits.read_escalation_timeout;
        }
        let tail = Duration::from_micros(self.mean_us.saturating_add(4 * self.deviation_us));
        tail.min(limits.hedge_delay_max).max(limits.hedge_delay_min)
    }

    fn is_unresponsive(&self, now: Time, limits: &Limits) -> bool {
        let silence = self.owes_since.map(|since| now.since(since));
        silence.is_some_and(|silence| silence >= self.expected(limits)) && !self.is_forgotten(now)
    }

    /// Whether the last request is so long ago that its result says nothing about now.
    fn is_forgotten(&self, now: Time) -> bool {
        self.requested_at
            .is_none_or(|at| now.since(at) >= FORGET_AFTER)
    }
}

/// How another node has responded to this one.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerStats {
    pub(crate) distance: Distance,
    estimates: [LatencyEstimate; RPC_KINDS],
    /// Set if the node's last response was a rejection because of its own state, such as a failed
    /// disk. This is when it arrived.
    failed_at: Option<Time>,
}

impl PeerStats {
    pub(crate) fn at(distance: Distance) -> Self {
        PeerStats {
            distance,
            ..PeerStats::default()
        }
    }

    /// Records that the node is being asked.
    pub(crate) fn on_request(&mut self, now: Time, id: RequestId, kind: RpcKind) {
        self.estimates[kind as usize].on_request(now, id);
    }

    /// Records a response. A rejection also shows that the node is alive. But it is not measured,
    /// because rejections take less time than other responses.
    pub(crate) fn responded(&mut self, now: Time, id: RequestId, rejection: Option<&Rejection>) {
        // A rejection because of the request itself says nothing about the node.
        let failed = matches!(
            rejection,
            Some(Rejection::DiskFailed(_) | Rejection::Overloaded | Rejection::Draining)
        );
        self.failed_at = failed.then_some(now);
        for estimate in &mut self.estimates {
            if rejection.is_some() {
                estimate.timed.take_if(|(timed, _)| *timed == id);
            }
            estimate.responded(now, id);
        }
    }

    /// Records that the node need not respond to a request any more. If a response is overdue
    /// already, the node stays unresponsive.
    pub(crate) fn abandoned(&mut self, now: Time, id: RequestId, kind: RpcKind, limits: &Limits) {
        let estimate = &mut self.estimates[kind as usize];
        if !estimate.is_unresponsive(now, limits) {
            estimate.abandoned(id);
        }
    }

    /// Records the reply of a replica.
    pub(crate) fn replied(&mut self, now: Time, id: RequestId, reply: &ReplicaReply) {
        match reply {
            ReplicaReply::Digest(_)
            | ReplicaReply::Record(_)
            | ReplicaReply::SameRecord
            | ReplicaReply::Incomplete { .. }
            | ReplicaReply::MissingDependencies(_)
            | ReplicaReply::Merged { .. } => {
                self.responded(now, id, None);
            }
            // The node has too many long jobs, such as scans of listings, or too much data waits
            // for its disk. A rejected scan says nothing about reads and writes. A rejected write
            // counts as unanswered, so a node with a slow disk is soon asked last.
            ReplicaReply::Rejected(Rejection::Overloaded) => {}
            ReplicaReply::Rejected(rejection) => self.responded(now, id, Some(rejection)),
            _ => {}
        }
    }

    /// The connection to the node ended, or there is a new one. The estimates of its speed stay.
    pub(crate) fn reconnected(&mut self) {
        self.failed_at = None;
        self.estimates.iter_mut().for_each(LatencyEstimate::lost);
    }

    /// When the node was last asked for a read.
    pub(crate) fn read_at(&self) -> Option<Time> {
        self.estimates[RpcKind::Read as usize].requested_at
    }

    pub(crate) fn expected(&self, kind: RpcKind, limits: &Limits) -> Duration {
        self.estimates[kind as usize].expected(limits)
    }

    /// The mean time of a response. `None` if it was never measured, or if the estimate has
    /// expired.
    pub(crate) fn mean_us(&self, now: Time, kind: RpcKind) -> Option<u64> {
        let estimate = &self.estimates[kind as usize];
        let is_probed = matches!(kind, RpcKind::Read);
        let counts = estimate.sampled_at.is_some() && (is_probed || !estimate.is_forgotten(now));
        counts.then_some(estimate.mean_us)
    }

    /// Whether the node does not respond now, or rejects because of its own state. Silence in one
    /// kind of request counts for all kinds. A stopped process does nothing at all, and a disk that
    /// stalls also delays reads of what was just written.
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

    /// The responsiveness of the node, if the best node responds in `best_us` on average.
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

    /// A node that has served `asks` requests, one after another, each after `took_us`
    /// microseconds. Also returns the time after that.
    fn with_history(asks: u64, took_us: u64) -> (PeerStats, Time) {
        let mut stats = PeerStats::default();
        let mut now = Time(1_000_000);
        for id in 1..=asks {
            stats.on_request(now, RequestId(id), READ);
            now.0 += took_us;
            stats.responded(now, RequestId(id), None);
        }
        (stats, now)
    }

    #[test]
    fn the_expected_latency_follows_the_tail_within_bounds() {
        assert_eq!(
            PeerStats::default().expected(READ, &limits()),
            Duration::from_millis(100)
        );
        let (quick, _) = with_history(100, 300);
        assert_eq!(quick.expected(READ, &limits()), Duration::from_millis(5));
        let (slow, mut now) = with_history(100, 20_000);
        let steady = slow.expected(READ, &limits()).as_millis();
        assert!((19..25).contains(&steady), "{steady}");
        // The same mean, with a longer tail.
        let mut uneven = slow;
        for id in 101..300 {
            uneven.on_request(now, RequestId(id), READ);
            now.0 += if id % 2 == 0 { 5_000 } else { 35_000 };
            uneven.responded(now, RequestId(id), None);
        }
        let tail = uneven.expected(READ, &limits()).as_millis();
        assert!((60..100).contains(&tail), "{tail}");
        let (hopeless, _) = with_history(3, 900_000);
        assert_eq!(
            hopeless.expected(READ, &limits()),
            Duration::from_millis(400)
        );
    }

    #[test]
    fn a_late_response_ends_the_unresponsive_state() {
        let (mut stats, mut now) = with_history(10, 300);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), READ);
        now.0 += 4_999;
        assert!(!stats.is_unresponsive(now, &limits()));
        now.0 += 1;
        assert!(stats.is_unresponsive(now, &limits()));
        stats.responded(now, RequestId(11), None);
        assert!(!stats.is_unresponsive(now, &limits()), "it is alive");
        // This response has raised the expected time.
        now.0 += 10_000;
        assert!(stats.is_unresponsive(now, &limits()), "it still owes one");
        stats.responded(now, RequestId(12), None);
        now.0 += 1_000_000;
        assert!(!stats.is_unresponsive(now, &limits()), "it owes nothing");
    }

    #[test]
    fn responses_out_of_order_leave_no_request_pending() {
        let (mut stats, mut now) = with_history(10, 300);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), READ);
        stats.responded(now, RequestId(12), None);
        stats.responded(now, RequestId(11), None);
        // One request gets a digest and then the record.
        stats.on_request(now, RequestId(13), READ);
        stats.responded(now, RequestId(13), None);
        stats.on_request(now, RequestId(13), READ);
        stats.responded(now, RequestId(13), None);
        now.0 += 1_000_000;
        assert!(!stats.is_unresponsive(now, &limits()));
    }

    #[test]
    fn an_old_estimate_weighs_no_more_than_a_new_sample() {
        let (mut stats, mut now) = with_history(20, 100_000);
        let mut probes = 0;
        while stats.mean_us(now, READ) > Some(2_000) {
            now.0 += 1_000_000;
            probes += 1;
            let id = RequestId(100 + probes);
            stats.on_request(now, id, READ);
            now.0 += 500;
            stats.responded(now, id, None);
        }
        assert!(probes <= 7, "{probes} probes");
    }

    #[test]
    fn a_rejection_does_not_change_the_latency_estimate() {
        let (mut stats, mut now) = with_history(10, 9_000);
        let disk_failure = ReplicaReply::Rejected(Rejection::DiskFailed("sync".to_owned()));
        let wrong = ReplicaReply::Rejected(Rejection::LayoutMismatch { version: 2 });
        let mean = stats.mean_us(now, READ);
        stats.on_request(now, RequestId(11), READ);
        now.0 += 10;
        stats.replied(now, RequestId(11), &wrong);
        assert!(!stats.is_unresponsive(now, &limits()));
        stats.on_request(now, RequestId(12), READ);
        stats.replied(now, RequestId(12), &disk_failure);
        assert!(stats.is_unresponsive(now, &limits()));
        assert_eq!(stats.mean_us(now, READ), mean);
        stats.on_request(now, RequestId(13), READ);
        stats.replied(now, RequestId(13), &ReplicaReply::Digest([0; 16]));
        assert!(!stats.is_unresponsive(now, &limits()));
    }

    #[test]
    fn old_latencies_and_pending_requests_are_forgotten() {
        let (mut stats, mut now) = with_history(10, 9_000);
        stats.on_request(now, RequestId(11), RpcKind::ForwardedWrite);
        now.0 += 500_000;
        stats.responded(now, RequestId(11), None);
        let overloaded = Some(&Rejection::Overloaded);
        stats.responded(now, RequestId(12), overloaded);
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
        let (mut stats, mut now) = with_history(10, 9_000);
        let mean = stats.mean_us(now, READ);
        stats.on_request(now, RequestId(11), READ);
        stats.on_request(now, RequestId(12), RpcKind::Write);
        stats.reconnected();
        now.0 += 10_000_000;
        assert!(!stats.is_unresponsive(now, &limits()));
        assert_eq!(stats.mean_us(now, READ), mean);
    }
}
