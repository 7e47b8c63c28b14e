//! Bounds a peer's wall clock by a round trip, as in Cristian's algorithm (1989).
//!
//! The peer reads its clock between the request and the reply. Any delay only widens the bounds,
//! so it can hide skew but never causes a false positive.

use std::cmp::Ordering;
use std::time::Duration;

use crate::time::Time;

/// One reading of a peer's clock. It advances with the local monotonic clock, so it reveals a later
/// step of the local wall clock without another message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockSample {
    /// The peer's clock, in milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
    pub(crate) requested_at: Time,
    pub(crate) received_at: Time,
}

impl ClockSample {
    /// Compares the peer's clock with the local one, which reads `local_ms` at `now`. Returns
    /// `Equal` unless they provably differ by at least `threshold`.
    pub(crate) fn compare(&self, now: Time, local_ms: u64, threshold: Duration) -> Ordering {
        let local = Duration::from_millis(local_ms);
        let reading = Duration::from_millis(self.clock_ms);
        let earliest = reading + now.since(self.received_at);
        let latest = reading + now.since(self.requested_at);
        if earliest >= local + threshold {
            Ordering::Greater
        } else if latest + threshold <= local {
            Ordering::Less
        } else {
            Ordering::Equal
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_in_either_direction_is_not_skew() {
        let now = Time(60_000_000);
        for (clock_ms, expected) in [
            (95_000, Ordering::Less),
            (95_001, Ordering::Equal),
            (134_999, Ordering::Equal),
            (135_000, Ordering::Greater),
        ] {
            // The round trip lasts from 100 s to 130 s on the local wall clock.
            let sample = ClockSample {
                clock_ms,
                requested_at: Time(0),
                received_at: Time(30_000_000),
            };
            assert_eq!(
                sample.compare(now, 160_000, Duration::from_secs(5)),
                expected
            );
        }
    }
}
