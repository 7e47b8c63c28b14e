//! Corrects a wall clock that most other clocks contradict by five seconds or more.
//!
//! A *peer* here is another machine (`clock_voters`). The vote counts the local clock and the
//! [`ClockSample`] of each peer, also while that peer is down. If the median is at least
//! [`OUTLIER_SKEW_MS`] away, the local clock is an *outlier*, and the node uses the median instead.
//! `clocks` has the rule for skew above 30 minutes.
//!
//! A non-member with at least three samples excludes its own clock. After `quorate grow` it shares
//! a clock with a member, and counting that clock twice could tie the vote.
//!
//! A suspension that stops the monotonic clock looks like a step of the wall clock, although the
//! samples are then wrong and the wall clock is right. So a step makes all samples *unconfirmed*,
//! and the first new sample decides. If it matches the same peer's previous one, the monotonic
//! clock has not stopped, which confirms all samples. Otherwise they are discarded.
//!
//! While expected replies can change the result, the vote is *pending*, and new requests wait. If
//! no reply confirms the samples, the node uses its own clock.
//!
//! Always using the median would make all stored times depend on network delays. Rejecting
//! timestamped writes from five seconds of skew would stop them everywhere in a tie.
//!
//! Two wrong clocks among five machines are both corrected. Among four, they cause a tie. Among
//! three, if they err in the same direction, the third machine follows the nearer one. A suspension
//! that stops both the wall clock and the monotonic clock is invisible until most machines have
//! replied again.

use std::collections::BTreeSet;

use crate::cluster::clock_sample::{ClockSample, STEP_MS};
use crate::cluster::clock_voters::MachineId;
use crate::cluster::clocks::{clock_at_time_zero, medians};
use crate::small_map::SmallMap;
use crate::time::Time;

/// The skew at which a clock becomes an outlier.
pub(crate) const OUTLIER_SKEW_MS: u64 = 5_000;
/// The skew below which a clock stops being an outlier. Without this hysteresis, jitter would move
/// ownership back and forth.
const RECOVERED_SKEW_MS: u64 = 4_000;
/// The smallest vote in which one skewed clock is outvoted.
const VOTERS_MIN: usize = 3;

/// The peers' clock samples, and the result of their vote on the local wall clock.
#[derive(Debug, Default)]
pub(crate) struct ClockCorrection {
    /// The local wall clock at `Time(0)`, in milliseconds since the Unix epoch. 0 if unknown.
    origin_ms: i64,
    /// `origin_ms` as of the last step, or else of the first reading.
    origin_at_step_ms: i64,
    /// When the driver reported the last step.
    stepped_at: Time,
    samples: SmallMap<MachineId, ClockSample>,
    /// Whether no sample has been taken since the last step.
    is_unconfirmed: bool,
    /// How far the median is ahead of the local clock. `None` unless that clock is an outlier.
    median_offset_ms: Option<i64>,
    is_pending: bool,
    /// Whether this node is in a live layout.
    is_member: bool,
}

impl ClockCorrection {
    /// Records the driver's wall-clock time, in milliseconds since the Unix epoch (0 if unknown).
    /// Returns whether the clock has stepped, in which case the caller must request new samples.
    pub(crate) fn record_local(&mut self, now: Time, clock_ms: u64) -> bool {
        if clock_ms == 0 {
            return false;
        }
        self.origin_ms = clock_at_time_zero(now, clock_ms);
        if self.origin_at_step_ms == 0 {
            self.origin_at_step_ms = self.origin_ms;
        }
        if self.origin_ms.abs_diff(self.origin_at_step_ms) < STEP_MS {
            return false;
        }
        self.origin_at_step_ms = self.origin_ms;
        self.stepped_at = now;
        self.is_unconfirmed = true;
        true
    }

    /// Records a peer's reply to the request of `requested_at`.
    pub(crate) fn record_peer(&mut self, from: MachineId, requested_at: Time, sample: ClockSample) {
        if requested_at < self.stepped_at {
            return;
        }
        let refined = self.samples.get(&from).and_then(|it| it.refine(sample));
        if std::mem::take(&mut self.is_unconfirmed) && refined.is_none() {
            self.samples.clear();
        }
        self.samples.insert(from, refined.unwrap_or(sample));
    }

    /// Whether the time in a peer's report suggests that its clock has stepped since its sample.
    pub(crate) fn is_sample_outdated(&self, from: MachineId, now: Time, clock_ms: u64) -> bool {
        let reported = ClockSample::new(clock_ms, now, now);
        let sample = self.samples.get(&from);
        !self.is_unconfirmed && sample.is_some_and(|sample| sample.refine(reported).is_none())
    }

    /// Discards the sample of a machine that is no longer a peer.
    pub(crate) fn forget(&mut self, peer: MachineId) {
        self.samples.remove(&peer);
    }

    /// When the wall clock last stepped.
    pub(crate) fn stepped_at(&self) -> Time {
        self.stepped_at
    }

    pub(crate) fn has_confirmed_sample(&self, peer: MachineId) -> bool {
        !self.is_unconfirmed && self.samples.contains_key(&peer)
    }

    /// Returns how far the nearest peer's clock is ahead of a clock that read `origin_ms` at
    /// `Time(0)`. Samples from before a step count too, because a suspension only makes them lag.
    pub(crate) fn nearest_offset_ms(&self, origin_ms: i64) -> Option<i64> {
        self.samples
            .values()
            .map(|sample| sample.offset_ms(origin_ms))
            .min_by_key(|offset_ms| offset_ms.unsigned_abs())
    }

    /// Repeats the vote. `awaited` has the peers that lack a confirmed sample, and should provide
    /// one soon.
    pub(crate) fn vote(&mut self, awaited: &BTreeSet<MachineId>, is_member: bool) {
        if self.origin_ms == 0 {
            return;
        }
        self.is_member = is_member;
        let offsets: Vec<i64> = self
            .samples
            .values()
            .map(|sample| sample.offset_ms(self.origin_ms))
            .collect();
        self.median_offset_ms = self.outlier_offset_ms(offsets.clone());
        let missing = awaited
            .iter()
            .filter(|peer| !self.samples.contains_key(peer))
            .count();
        let awaits_confirmation = self.is_unconfirmed && self.is_outlier() && !awaited.is_empty();
        self.is_pending = awaits_confirmation || self.may_change_result(&offsets, missing);
    }

    /// Returns the median of the peers' offsets, if it makes the local clock an outlier.
    fn outlier_offset_ms(&self, mut offsets_ms: Vec<i64>) -> Option<i64> {
        if self.is_member || offsets_ms.len() < VOTERS_MIN {
            offsets_ms.push(0);
        }
        let threshold_ms = if self.is_outlier() {
            RECOVERED_SKEW_MS
        } else {
            OUTLIER_SKEW_MS
        };
        let [nearer_ms, _] = medians(offsets_ms);
        (nearer_ms.unsigned_abs() >= threshold_ms).then_some(nearer_ms)
    }

    /// Whether `missing` further samples can decide whether the local clock is an outlier.
    fn may_change_result(&self, offsets_ms: &[i64], missing: usize) -> bool {
        let is_outlier_with = |assumed_ms: i64| {
            let mut all = offsets_ms.to_vec();
            all.resize(offsets_ms.len() + missing, assumed_ms);
            self.outlier_offset_ms(all).is_some()
        };
        missing > 0
            && !is_outlier_with(0)
            && (is_outlier_with(i64::MIN) || is_outlier_with(i64::MAX))
    }

    /// Whether a majority of the voting clocks differ from the local clock in the same direction.
    /// The samples may be unconfirmed.
    pub(crate) fn is_outlier(&self) -> bool {
        self.median_offset_ms.is_some()
    }

    /// Whether confirmed samples make the local clock an outlier.
    pub(crate) fn is_corrected(&self) -> bool {
        self.is_outlier() && !self.is_unconfirmed
    }

    /// Whether expected replies will decide which time is right. No request may start meanwhile.
    pub(crate) fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// The milliseconds to add to the local wall clock. While the vote is pending, this continues
    /// the time from before the step, for the requests that were already in flight.
    pub(crate) fn offset_ms(&self) -> i64 {
        if self.is_unconfirmed && !self.is_pending {
            return 0;
        }
        self.median_offset_ms.unwrap_or(0)
    }
}
