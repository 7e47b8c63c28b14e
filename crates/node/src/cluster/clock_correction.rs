//! Corrects a wall clock that most other clocks contradict by five seconds or more.
//!
//! The vote counts the [`ClockSample`] of each peer, also while that peer is down, and the local
//! clock. If the median is at least [`OUTLIER_SKEW_MS`] away, the local clock is an *outlier*, and
//! the node uses the median instead. `clocks` has the rule for skew above 30 minutes.
//!
//! A suspension that stops the monotonic clock looks like a step of the wall clock, although the
//! samples are then wrong and the wall clock is right. So a sample from before the last step is
//! *stale*, and new samples must *confirm* the correction: at least half of the new samples and the
//! local clock must contradict the local clock. Until the reachable peers have responded, the vote
//! is *pending*, and requests wait. Without a confirmation, the node uses its own clock.

use quorate_ring::NodeId;

use crate::cluster::clock_sample::ClockSample;
use crate::cluster::clocks::{clock_at_time_zero, medians};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The skew at which a clock becomes an outlier.
pub(crate) const OUTLIER_SKEW_MS: u64 = 5_000;
/// The skew below which a clock stops being an outlier. Without this hysteresis, jitter would move
/// ownership back and forth.
const RECOVERED_SKEW_MS: u64 = 4_000;
/// The wall clock has stepped once it has moved this far relative to the monotonic clock. NTP slews
/// both clocks equally, so only steps and suspensions move it.
const STEP_MS: u64 = 1_000;

/// The peers' clock samples, and the result of their vote on the local wall clock.
#[derive(Debug, Default)]
pub(crate) struct ClockCorrection {
    /// The local wall clock at `Time(0)`, in milliseconds since the Unix epoch. 0 if unknown.
    local_ms: i64,
    /// `local_ms` as of the last step, or else of the first reading.
    local_at_step_ms: i64,
    /// When the driver reported the last step.
    stepped_at: Time,
    samples: SmallMap<NodeId, PeerSample>,
    is_outlier: bool,
    is_pending: bool,
    offset_ms: i64,
}

#[derive(Clone, Copy, Debug)]
struct PeerSample {
    sample: ClockSample,
    /// Whether the sample was requested before the last step.
    is_stale: bool,
}

impl ClockCorrection {
    /// Records the driver's wall-clock time, in milliseconds since the Unix epoch (0 if unknown).
    /// Returns whether the clock has stepped, in which case the caller must request new samples.
    pub(crate) fn record_local(&mut self, now: Time, clock_ms: u64) -> bool {
        if clock_ms == 0 {
            return false;
        }
        self.local_ms = clock_at_time_zero(now, clock_ms);
        if self.local_at_step_ms == 0 {
            self.local_at_step_ms = self.local_ms;
        }
        if self.local_ms.abs_diff(self.local_at_step_ms) < STEP_MS {
            return false;
        }
        self.local_at_step_ms = self.local_ms;
        self.stepped_at = now;
        for (_, peer) in self.samples.iter_mut() {
            peer.is_stale = true;
        }
        true
    }

    /// Records a peer's reply to the request of `requested_at`. A late reply does not replace a
    /// more precise sample, so that a pause or an overload does not shift the corrected time.
    pub(crate) fn record_peer(&mut self, from: NodeId, requested_at: Time, sample: ClockSample) {
        let is_stale = requested_at < self.stepped_at;
        let keeps_previous = self.samples.get(&from).is_some_and(|previous| {
            !previous.is_stale && (is_stale || previous.sample.is_within(sample))
        });
        if !keeps_previous {
            self.samples.insert(from, PeerSample { sample, is_stale });
        }
    }

    /// Discards the sample of a node that has left all layouts.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.samples.remove(&node);
    }

    /// When the wall clock last stepped.
    pub(crate) fn stepped_at(&self) -> Time {
        self.stepped_at
    }

    /// Whether there is a sample of this peer from after the last step.
    pub(crate) fn has_current_sample(&self, node: NodeId) -> bool {
        self.samples.get(&node).is_some_and(|peer| !peer.is_stale)
    }

    /// Repeats the vote. `awaited` lists the peers that lack a current sample, and should provide
    /// one soon.
    pub(crate) fn vote(&mut self, awaited: &[NodeId]) {
        if self.local_ms == 0 {
            return;
        }
        let threshold_ms = if self.is_outlier {
            RECOVERED_SKEW_MS
        } else {
            OUTLIER_SKEW_MS
        };
        let is_skewed = |offset_ms: i64| offset_ms.unsigned_abs() >= threshold_ms;
        let offsets = self.offsets_ms(|_, _| true);
        let furthest_ms = offsets.iter().copied().max_by_key(|ms| ms.unsigned_abs());
        let [median_ms, _] = medians(offsets);
        self.is_outlier = is_skewed(median_ms);

        // The correction is confirmed if it holds even if all awaited peers agree with this clock.
        let mut current = self.offsets_ms(|_, peer| !peer.is_stale);
        current.extend(awaited.iter().map(|_| 0));
        let [_, far_ms] = medians(current);
        let is_confirmed =
            self.is_outlier && is_skewed(far_ms) && far_ms.signum() == median_ms.signum();

        // The clock may be an outlier if it is one when all awaited peers join the furthest peer.
        // Before the first sample, any skew is possible.
        let mut worst_case = self.offsets_ms(|node, _| !awaited.contains(&node));
        worst_case.extend(awaited.iter().map(|_| furthest_ms.unwrap_or(i64::MAX)));
        let [worst_median_ms, _] = medians(worst_case);
        self.is_pending = !awaited.is_empty() && !is_confirmed && is_skewed(worst_median_ms);

        let is_corrected = is_confirmed || (self.is_outlier && self.is_pending);
        self.offset_ms = if is_corrected { median_ms } else { 0 };
    }

    /// Returns the offsets of the selected peers' clocks from the local one.
    fn offsets_ms(&self, is_selected: impl Fn(NodeId, &PeerSample) -> bool) -> Vec<i64> {
        self.samples
            .iter()
            .filter(|(node, peer)| is_selected(**node, peer))
            .map(|(_, peer)| peer.sample.offset_ms(self.local_ms))
            .collect()
    }

    /// Whether a majority of all clocks, counting this node's own, differ from the local clock in
    /// the same direction.
    pub(crate) fn is_outlier(&self) -> bool {
        self.is_outlier
    }

    /// Whether awaited samples will decide which time is right. No request may start meanwhile.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// The milliseconds to add to the local wall clock. While the vote is pending, this continues
    /// the time from before the step, for the requests that were already in flight.
    pub(crate) fn offset_ms(&self) -> i64 {
        self.offset_ms
    }
}
