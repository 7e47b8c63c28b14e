//! The failure detector for one region. A region is down in three cases:
//!
//! 1. None of its nodes accepts a connection.
//! 2. None of its nodes has responded for a second, although the client has probed them. An overdue
//!    answer only makes the region *suspect*, which starts the probes.
//! 3. It has rejected requests of one class for a second because of a [`RejectionCause`], it has
//!    served no request that needs the same resource, and another region serves them.
//!
//! In the first two cases, the region is back when a node says that it is ready. A node without
//! room says that too. So the third case works like a circuit breaker: the region is back when it
//! serves a half-open request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_protocol::Request;
use quorate_ring::NodeId;

use super::rejection_cause::{RejectionCause, RequestClass};

/// The minimum time between two rounds of probes.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The number of missed probe rounds in one second. The detector counts rounds instead of time, so
/// that a client stall is not mistaken for a region failure.
const PROBE_ROUNDS: u32 = 10;

/// For how long a region must reject, and the time between two half-open requests.
const REJECTING_TIME: Duration = Duration::from_secs(1);

/// Rejections that are further apart do not belong to the same streak.
const STREAK_GAP_MAX: Duration = Duration::from_secs(2);

/// The number of classes whose rejections are tracked at a time.
const STREAKS_MAX: usize = 32;

/// If the client has had no half-open request for this long, a ready node ends the outage.
const REJECTION_AGE_MAX: Duration = Duration::from_secs(10);

/// Rejections of one class of requests, without a success in between that disproves the shortage.
#[derive(Debug)]
struct RejectionStreak {
    class: RequestClass,
    cause: RejectionCause,
    first_at: Instant,
    last_at: Instant,
}

impl RejectionStreak {
    fn is_ended_by(&self, served: &Request) -> bool {
        RequestClass::of(served).is_some_and(|class| class.disproves(self.cause, &self.class))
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
    /// It has rejected the class for less than a second.
    BelowThreshold,
    Sustained,
}

#[derive(Debug, Default)]
pub(super) struct RegionHealth {
    outage: Option<RegionFailure>,
    /// Whether the region is down, and has not responded since.
    is_unreachable: bool,
    /// The missed probe rounds, if the region is suspect.
    rounds: Option<u32>,
    /// The nodes whose dials have failed since the region last responded.
    failed_dials: BTreeSet<NodeId>,
    streaks: Vec<RejectionStreak>,
}

impl RegionHealth {
    /// Why the region is down. `None` if it is up.
    pub(super) fn outage(&self) -> Option<&'static str> {
        Some(match self.outage.as_ref()? {
            RegionFailure::NoConnection => "all nodes unreachable",
            RegionFailure::NoResponse => "no response from any node for 1s",
            RegionFailure::Rejections { streak, .. } => streak.cause.text(),
        })
    }

    pub(super) fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.rounds.is_some()
    }

    pub(super) fn suspect(&mut self) {
        if !self.is_unreachable {
            self.rounds.get_or_insert(0);
        }
    }

    /// Counts a round of probes. Returns whether to send them.
    pub(super) fn next_round(&mut self) -> bool {
        match &mut self.rounds {
            Some(PROBE_ROUNDS) => self.become_unreachable(RegionFailure::NoResponse),
            Some(rounds) => *rounds += 1,
            None => {}
        }
        self.is_suspect()
    }

    pub(super) fn dial_failed(&mut self, node: NodeId, all: &[NodeId]) {
        self.failed_dials.insert(node);
        if all.iter().all(|node| self.failed_dials.contains(node)) {
            self.become_unreachable(RegionFailure::NoConnection);
        }
    }

    fn become_unreachable(&mut self, outage: RegionFailure) {
        (self.outage, self.is_unreachable, self.rounds) = (Some(outage), true, None);
    }

    pub(super) fn responded(&mut self) {
        (self.is_unreachable, self.rounds) = (false, None);
        self.failed_dials.clear();
    }

    pub(super) fn ready(&mut self, now: Instant) {
        self.end_outage_unless(|streak| now < streak.last_at + REJECTION_AGE_MAX);
    }

    pub(super) fn served(&mut self, request: &Request) {
        self.responded();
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
    pub(super) fn rejected(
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
            .retain(|one| now < one.last_at + STREAK_GAP_MAX);
        let Some(class) = RequestClass::of(request) else {
            return RejectionPattern::Intermittent;
        };
        if let Some(streak) = self.streaks.iter_mut().find(|one| one.class == class) {
            (streak.cause, streak.last_at) = (cause, now);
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

    /// Records that another region has served a request that this one rejects steadily.
    pub(super) fn served_elsewhere(&mut self, request: &Request, now: Instant) {
        let class = RequestClass::of(request);
        let has_class = |streak: &RejectionStreak| Some(&streak.class) == class.as_ref();
        let at = self.streaks.iter().position(has_class);
        if let (Some(at), None) = (at, &self.outage) {
            self.outage = Some(RegionFailure::Rejections {
                streak: self.streaks.swap_remove(at),
                half_open_at: now + REJECTING_TIME,
            });
        }
    }

    /// Whether this request shall find out if the region still rejects.
    pub(super) fn take_half_open(&mut self, request: &Request, now: Instant) -> bool {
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
