//! Bounds a peer's wall clock by a round trip, as in Cristian's algorithm (1989).
//!
//! The peer reads its clock between the request and the reply. Any delay only widens the bounds,
//! so it can hide skew but never causes a false positive.

use crate::cluster::clocks::clock_at_time_zero;
use crate::time::Time;

/// A wall clock has stepped once it has moved this far relative to the monotonic clock. NTP slews
/// both clocks equally, so only steps and suspensions move it that far.
pub(super) const STEP_MS: u64 = 1_000;

/// One reading of a peer's clock. It advances with the local monotonic clock, so it reveals a later
/// step of the local wall clock without another message.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockSample {
    /// The lower bound of the peer's clock at `Time(0)`, in milliseconds since the Unix epoch.
    earliest_ms: i64,
    /// The upper bound, which exceeds the lower one by at most the round-trip time.
    latest_ms: i64,
}

impl ClockSample {
    /// Creates the sample from a reply with the peer's time, in milliseconds since the Unix epoch.
    pub(super) fn new(clock_ms: u64, requested_at: Time, received_at: Time) -> Self {
        ClockSample {
            earliest_ms: clock_at_time_zero(received_at, clock_ms),
            latest_ms: clock_at_time_zero(requested_at, clock_ms),
        }
    }

    /// Returns how far the peer's clock is provably ahead of a clock that read `local_ms` at
    /// `Time(0)`, in milliseconds. The result is negative if the peer's clock is behind.
    pub(super) fn offset_ms(self, local_ms: i64) -> i64 {
        local_ms.clamp(self.earliest_ms, self.latest_ms) - local_ms
    }

    /// Narrows a newer sample to the part that is nearest to this one, so that a delayed reply does
    /// not shift the estimate. Returns `None` if a step lies between the two samples.
    pub(super) fn refine(self, newer: ClockSample) -> Option<ClockSample> {
        let gap_ms = i64::max(
            newer.earliest_ms - self.latest_ms,
            self.earliest_ms - newer.latest_ms,
        );
        (gap_ms < STEP_MS as i64).then(|| ClockSample {
            earliest_ms: self.earliest_ms.clamp(newer.earliest_ms, newer.latest_ms),
            latest_ms: self.latest_ms.clamp(newer.earliest_ms, newer.latest_ms),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_in_either_direction_is_not_skew() {
        for (clock_ms, expected) in [
            (95_000, -5_000),
            (100_000, 0),
            (130_000, 0),
            (135_000, 5_000),
        ] {
            // The round trip lasts from 100 s to 130 s on the local wall clock.
            let sample = ClockSample::new(clock_ms, Time(0), Time(30_000_000));
            assert_eq!(sample.offset_ms(100_000), expected);
        }
    }
}
