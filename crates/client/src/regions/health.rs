//! The failure detector for one region. A region is down in three cases:
//!
//! 1. None of its nodes accepts a connection.
//! 2. None of its nodes has responded to probes for a second. An overdue response only makes the
//!    region *suspect*, which starts the probes.
//! 3. For a second, it has rejected one class of requests because of a [`RejectionCause`] and
//!    served no request that needs the same resource, while another region serves that class.
//!
//! In the first two cases, the region recovers when a node reports that it is ready. A node with a
//! full disk also reports that, so the third case works like a circuit breaker: the region recovers
//! when it serves a half-open (trial) request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_protocol::Request;
use quorate_ring::NodeId;

use super::rejection_cause::{RejectionCause, RequestClass};

/// The minimum time between two rounds of probes.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The number of missed probe rounds (one second's worth) after which a region is unreachable. The
/// detector counts rounds instead of time, so that a client stall is not mistaken for a region
/// failure.
const PROBE_ROUNDS: u32 = 10;

/// How long rejections must last to count as sustained, and the interval between half-open
/// requests.
const REJECTING_TIME: Duration = Duration::from_secs(1);

/// Rejections that are further apart do not belong to the same streak.
const STREAK_GAP_MAX: Duration = Duration::from_secs(2);

/// The maximum number of request classes whose rejections are tracked at once.
const STREAKS_MAX: usize = 32;

/// A successful readiness probe ends the outage if no half-open (trial) request has been rejected
/// for this long.
const REJECTION_AGE_MAX: Duration = Duration::from_secs(10);

/// A series of consecutive rejections of one request class. It ends when the region serves a
/// request that needs the missing resource.
#[derive(Debug)]
struct RejectionStreak {
    class: RequestClass,
    cause: RejectionCause,
    first_at: Instant,
    last_at: Instant,
}

impl RejectionStreak {
    fn is_ended_by(&self, served: &Request) -> bool {
        RequestClass::for_request(served)
            .is_some_and(|class| class.proves_recovery(self.cause, &self.class))
    }
}

#[derive(Debug)]
enum RegionFailure {
    NoConnection,
    NoResponse,
    Rejections {
        streak: RejectionStreak,
        half_open_at: Instant,
    },
}

/// The region health implied by a rejection.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum RejectionPattern {
    /// The region serves other requests that need the same resource.
    Intermittent,
    /// The region has rejected this request class for less than a second.
    BelowThreshold,
    Sustained,
}

#[derive(Debug, Default)]
pub(super) struct RegionHealth {
    outage: Option<RegionFailure>,
    /// Whether the region is down and has not responded since the outage began.
    is_unreachable: bool,
    /// The missed probe rounds, if the region is suspect.
    rounds: Option<u32>,
    /// The nodes whose dials have failed since the region last responded.
    failed_dials: BTreeSet<NodeId>,
    streaks: Vec<RejectionStreak>,
}

impl RegionHealth {
    /// Returns why the region is down, or `None` if it is up.
    pub(super) fn outage_reason(&self) -> Option<&'static str> {
        Some(match self.outage.as_ref()? {
            RegionFailure::NoConnection => "all nodes unreachable",
            RegionFailure::NoResponse => "no response from any node for 1s",
            RegionFailure::Rejections { streak, .. } => streak.cause.description(),
        })
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.rounds.is_some()
    }

    pub(super) fn mark_suspect(&mut self) {
        if !self.is_unreachable {
            self.rounds.get_or_insert(0);
        }
    }

    /// Counts a probe round, and marks the region unreachable after too many missed ones. Returns
    /// whether the round's probes should be sent.
    pub(super) fn try_begin_probe_round(&mut self) -> bool {
        match &mut self.rounds {
            Some(PROBE_ROUNDS) => self.mark_unreachable(RegionFailure::NoResponse),
            Some(rounds) => *rounds += 1,
            None => {}
        }
        self.is_suspect()
    }

    pub(super) fn record_dial_failure(&mut self, node: NodeId, region_nodes: &[NodeId]) {
        self.failed_dials.insert(node);
        if region_nodes
            .iter()
            .all(|node| self.failed_dials.contains(node))
        {
            self.mark_unreachable(RegionFailure::NoConnection);
        }
    }

    fn mark_unreachable(&mut self, outage: RegionFailure) {
        self.outage = Some(outage);
        self.is_unreachable = true;
        self.rounds = None;
    }

    pub(super) fn record_response(&mut self) {
        self.is_unreachable = false;
        self.rounds = None;
        self.failed_dials.clear();
    }

    pub(super) fn record_ready(&mut self, now: Instant) {
        self.end_outage_unless(|streak| now < streak.last_at + REJECTION_AGE_MAX);
    }

    pub(super) fn record_success(&mut self, request: &Request) {
        self.record_response();
        self.streaks.retain(|streak| !streak.is_ended_by(request));
        self.end_outage_unless(|streak| !streak.is_ended_by(request));
    }

    fn end_outage_unless(&mut self, ongoing: impl Fn(&RejectionStreak) -> bool) {
        let outage = &self.outage;
        if !matches!(outage, Some(RegionFailure::Rejections { streak, .. }) if ongoing(streak)) {
            self.outage = None;
        }
    }

    /// Records a rejection. `first_at` is when this request was first rejected.
    pub(super) fn record_rejection(
        &mut self,
        request: &Request,
        cause: RejectionCause,
        first_at: Instant,
        now: Instant,
    ) -> RejectionPattern {
        if let Some(RegionFailure::Rejections { streak, .. }) = &mut self.outage {
            streak.last_at = now;
            return RejectionPattern::Sustained;
        }
        self.streaks
            .retain(|streak| now < streak.last_at + STREAK_GAP_MAX);
        let Some(class) = RequestClass::for_request(request) else {
            return RejectionPattern::Intermittent;
        };
        if let Some(streak) = self.streaks.iter_mut().find(|streak| streak.class == class) {
            streak.cause = cause;
            streak.last_at = now;
            if now >= streak.first_at + REJECTING_TIME {
                return RejectionPattern::Sustained;
            }
            if streak.first_at <= first_at {
                return RejectionPattern::BelowThreshold;
            }
        } else if self.streaks.len() < STREAKS_MAX {
            self.streaks.push(RejectionStreak {
                class,
                cause,
                first_at: now,
                last_at: now,
            });
            if now <= first_at {
                return RejectionPattern::BelowThreshold;
            }
        }
        RejectionPattern::Intermittent
    }

    /// Marks this region as down, because another region has served a request that this region
    /// keeps rejecting.
    pub(super) fn record_served_elsewhere(&mut self, request: &Request, now: Instant) {
        let class = RequestClass::for_request(request);
        let index = self
            .streaks
            .iter()
            .position(|streak| Some(&streak.class) == class.as_ref());
        if let Some(index) = index
            && self.outage.is_none()
        {
            self.outage = Some(RegionFailure::Rejections {
                streak: self.streaks.swap_remove(index),
                half_open_at: now + REJECTING_TIME,
            });
        }
    }

    /// Returns whether to use this request as the circuit breaker's half-open trial. If so,
    /// schedules the next trial.
    pub(super) fn try_start_half_open_trial(&mut self, request: &Request, now: Instant) -> bool {
        let Some(RegionFailure::Rejections {
            streak,
            half_open_at,
        }) = &mut self.outage
        else {
            return false;
        };
        let is_half_open = now >= *half_open_at && streak.is_ended_by(request);
        if is_half_open {
            *half_open_at = now + REJECTING_TIME;
        }
        is_half_open
    }
}
