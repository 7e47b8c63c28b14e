//! The node's monotonic clock, and its cross-timestamping with the wall clock.
//!
//! The sans-I/O node derives the timestamps of writes from the offset between these clocks. Any
//! delay between the two readings becomes clock skew, so that an earlier write can win over a later
//! one.

use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_node::Time;

/// The number of clock readings. The thread may be preempted during a reading, so the fastest one
/// is used.
const READINGS: usize = 3;

/// A change of the offset by this much is reported at once, instead of with the next host sample.
const STEP_MIN: Duration = Duration::from_secs(1);

/// The monotonic clock of the sans-I/O types. It reads zero at the node's start.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    origin: Instant,
}

impl Clock {
    /// Starts a clock whose origin is the start of the wall clock's current millisecond.
    ///
    /// The node adds the whole milliseconds of its monotonic clock to the wall-clock time at the
    /// origin. With any other origin, that sum would often be a millisecond off, so that `PTTL`
    /// could exceed the TTL that a client has just set. After a step of the wall clock or a
    /// suspension, the sum may be a millisecond off in either direction, until the node restarts.
    pub(super) fn aligned() -> Clock {
        let start = Instant::now();
        let unaligned = Clock { origin: start };
        let (_, offset) = read_offset(|| unaligned.now(), || UNIX_EPOCH.elapsed().ok());
        let fraction = offset.map_or(0, |offset| offset.subsec_micros() % 1_000);
        let fraction = Duration::from_micros(fraction.into());
        let origin = start.checked_sub(fraction).unwrap_or(start);
        Clock { origin }
    }

    pub(super) fn now(self) -> Time {
        self.time_at(Instant::now())
    }

    pub(super) fn time_at(self, instant: Instant) -> Time {
        Time(instant.duration_since(self.origin).as_micros() as u64)
    }

    pub(super) fn instant(self, time: Time) -> Instant {
        self.origin + uptime(time)
    }
}

/// The time from the node's start until `now`.
pub(super) fn uptime(now: Time) -> Duration {
    Duration::from_micros(now.0)
}

/// The wall clock, as last reported to the sans-I/O node.
#[derive(Default)]
pub(super) struct WallClock {
    /// The wall-clock time at the origin of the monotonic clock.
    offset: Option<Duration>,
}

impl WallClock {
    /// Returns the monotonic time and the matching wall-clock time, for the sans-I/O node.
    pub(super) fn read(&mut self, clock: Clock) -> (Time, u64) {
        let (now, clock_ms) = read(|| clock.now(), || UNIX_EPOCH.elapsed().ok());
        self.offset = Duration::from_millis(clock_ms).checked_sub(uptime(now));
        (now, clock_ms)
    }

    /// Returns a new reading if the wall clock has stepped. After a suspension, the node would
    /// otherwise handle the first requests with the time from before it.
    pub(super) fn detect_step(&mut self, clock: Clock, now: Time) -> Option<(Time, u64)> {
        let expected = self.offset? + uptime(now);
        let actual = UNIX_EPOCH.elapsed().ok()?;
        (actual.abs_diff(expected) >= STEP_MIN).then(|| self.read(clock))
    }
}

/// Reads both clocks, and returns the monotonic time and the matching wall-clock time.
///
/// The wall-clock time is in milliseconds since the Unix epoch, or 0 if it is unknown.
fn read(monotonic: impl Fn() -> Time, wall: impl Fn() -> Option<Duration>) -> (Time, u64) {
    let (now, offset) = read_offset(monotonic, wall);
    // Round the offset instead of the sum, so that it is stable between readings. Round to nearest,
    // because with an aligned origin it is slightly above or below a whole millisecond.
    let offset_ms = offset.map(|offset| (offset + Duration::from_micros(500)).as_millis() as u64);
    (now, offset_ms.map_or(0, |ms| ms + now.0 / 1_000))
}

/// Reads both clocks, and returns the monotonic time and how far the wall clock is ahead of it.
fn read_offset(
    monotonic: impl Fn() -> Time,
    wall: impl Fn() -> Option<Duration>,
) -> (Time, Option<Duration>) {
    let readings = (0..READINGS).map(|_| (monotonic(), wall(), monotonic()));
    let fastest = readings.min_by_key(|(before, _, after)| after.since(*before));
    let (_, wall, now) = fastest.expect("at least one clock reading");
    let offset = wall.and_then(|wall| wall.checked_sub(Duration::from_micros(now.0)));
    (now, offset)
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
            let wall = || Some(Duration::from_micros(5_000_400 + elapsed_us()));
            let (now, clock_ms) = read(|| Time(elapsed_us()), wall);
            assert_eq!(clock_ms - now.0 / 1_000, 5_000, "a stall at {stall_at}");
        }
    }

    #[test]
    fn the_offset_is_rounded_to_the_nearest_millisecond() {
        for offset_us in [4_999_999, 5_000_001] {
            let wall = || Some(Duration::from_micros(offset_us + 2_900));
            assert_eq!(read(|| Time(2_900), wall).1, 5_002);
        }
    }

    #[test]
    fn the_node_is_in_the_same_millisecond_as_the_wall_clock() {
        const READING_ERROR: Duration = Duration::from_micros(50);
        let wall = || UNIX_EPOCH.elapsed().unwrap();
        for pause_us in (0..1_000).step_by(20) {
            let clock = Clock::aligned();
            // Vary the position within the millisecond.
            std::thread::sleep(Duration::from_micros(pause_us));
            let earliest_ms = (wall() - READING_ERROR).as_millis();
            let (_, clock_ms) = read(|| clock.now(), || Some(wall()));
            let latest_ms = (wall() + READING_ERROR).as_millis();
            assert!(
                (earliest_ms..=latest_ms).contains(&clock_ms.into()),
                "{clock_ms} is not within {earliest_ms}..={latest_ms}"
            );
        }
    }
}
