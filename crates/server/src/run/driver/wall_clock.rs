//! Cross-timestamping of the wall clock and the monotonic clock.
//!
//! The sans-I/O node derives the timestamps of writes from the offset between these clocks. Any
//! delay between the two readings becomes clock skew, so that an earlier write can win over a later
//! one.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_node::{Input, Time};

use super::Driver;

/// The number of clock readings. The thread may be preempted during a reading, so the fastest one
/// is used.
const READINGS: usize = 3;

/// A change of the offset by this much is reported at once, instead of with the next host sample.
const STEP_MIN: Duration = Duration::from_secs(1);

impl Driver {
    /// Returns the monotonic time and the matching wall-clock time, for the sans-I/O node.
    pub(super) fn read_wall_clock(&mut self) -> (Time, u64) {
        let (now, clock_ms) = read(|| self.now(), || UNIX_EPOCH.elapsed().ok());
        let offset = Duration::from_millis(clock_ms).checked_sub(Duration::from_micros(now.0));
        self.wall_clock_offset = offset;
        (now, clock_ms)
    }

    /// Reports a step of the wall clock. After a suspension, the node would otherwise handle the
    /// first requests with the time from before it.
    pub(super) fn check_wall_clock(&mut self, now: Instant) {
        let (Some(offset), Ok(actual)) = (self.wall_clock_offset, UNIX_EPOCH.elapsed()) else {
            return;
        };
        let expected = offset + now.duration_since(self.origin);
        if actual.abs_diff(expected) >= STEP_MIN {
            let (now, clock_ms) = self.read_wall_clock();
            self.node
                .handle(now, Input::ClockStep(clock_ms), &mut self.outputs);
        }
    }

    /// Passes the node's clock correction to the frontends.
    pub(super) fn publish_clock_correction(&self) {
        let correction_ms = self.node.clock_correction_ms();
        self.config
            .clock_correction_ms
            .store(correction_ms, Ordering::Relaxed);
    }
}

/// Reads both clocks, and returns the monotonic time and the matching wall-clock time.
///
/// The wall-clock time is in milliseconds since the Unix epoch, or 0 if it is unknown. Because it
/// is rounded down, the write timestamps derived from it may lag by up to 2 ms.
fn read(monotonic: impl Fn() -> Time, wall: impl Fn() -> Option<Duration>) -> (Time, u64) {
    let readings = (0..READINGS).map(|_| (monotonic(), wall(), monotonic()));
    let fastest = readings.min_by_key(|(before, _, after)| after.since(*before));
    let (_, wall, now) = fastest.expect("at least one clock reading");
    // Round the offset separately, so that it is stable between readings.
    let offset = wall.and_then(|wall| wall.checked_sub(Duration::from_micros(now.0)));
    let clock_ms = offset.map_or(0, |offset| offset.as_millis() as u64 + now.0 / 1_000);
    (now, clock_ms)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_stall_during_a_reading_causes_no_skew() {
        for stall_at in 0..3 * READINGS {
            let calls = Cell::new(0);
            let elapsed_us = || {
                if calls.replace(calls.get() + 1) < stall_at {
                    100
                } else {
                    900_800
                }
            };
            let wall = || Some(Duration::from_micros(5_000_500 + elapsed_us()));
            let (now, clock_ms) = read(|| Time(elapsed_us()), wall);
            assert_eq!(clock_ms - now.0 / 1_000, 5_000, "a stall at {stall_at}");
        }
    }
}
