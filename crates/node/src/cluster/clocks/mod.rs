//! Compares this node's wall clock with those of the other machines.
//!
//! [`table`] has all that the node knows about the clocks. Two decisions derive from it, in order:
//!
//! 1. [`skew`]: whether the node may store a time. It may not from 30 minutes of skew.
//! 2. [`correction`]: which time the node uses. That is the median from 5 seconds of skew.
//!
//! Each clock is stored as its *origin*: its reading at this node's `Time(0)`, in milliseconds
//! since the Unix epoch. Readings from different moments are then comparable.

pub(crate) mod correction;
mod sample;
pub(crate) mod skew;
pub(crate) mod table;

use crate::time::Time;

/// Returns the two medians of at least one clock offset, with the one nearer to 0 first. They are
/// equal for an odd number of clocks.
fn medians(mut offsets_ms: Vec<i64>) -> [i64; 2] {
    offsets_ms.sort_unstable();
    let count = offsets_ms.len();
    let mut medians = [offsets_ms[(count - 1) / 2], offsets_ms[count / 2]];
    medians.sort_unstable_by_key(|ms| ms.unsigned_abs());
    medians
}

fn monotonic_ms(now: Time) -> i64 {
    i64::try_from(now.0 / 1_000).unwrap_or(i64::MAX)
}

/// Converts a clock's origin to its reading at `now`, or to 0 if that is negative.
fn clock_at(now: Time, origin_ms: i64) -> u64 {
    u64::try_from(origin_ms.saturating_add(monotonic_ms(now))).unwrap_or(0)
}

/// Converts a wall-clock reading taken at `now` to the clock's origin.
fn clock_at_time_zero(now: Time, clock_ms: u64) -> i64 {
    // Clamp to half the range, so that the difference of two clocks cannot overflow.
    let clock_ms = i64::try_from(clock_ms)
        .unwrap_or(i64::MAX)
        .min(i64::MAX / 2);
    clock_ms.saturating_sub(monotonic_ms(now))
}
