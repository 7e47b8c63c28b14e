//! A fixed-window rate limit for log lines. It reads no clock, so the sans-I/O node uses it too.

use std::collections::BTreeMap;
use std::ops::Add;
use std::time::Duration;

/// The maximum number of keys with an open window. Lines with further keys are dropped, so that a
/// flood of packets with forged addresses fills neither the memory nor the log.
const KEYS_MAX: usize = 256;

/// Admits a number of log lines per key and window, and counts the others.
///
/// The key `K` says which lines are alike. `T` is a monotonic time: an `Instant`, or the `Duration`
/// since some origin. A key's window begins with its first line.
#[derive(Debug)]
pub struct LogLimiter<K, T> {
    lines_max: u32,
    period: Duration,
    windows: BTreeMap<K, Window<T>>,
}

#[derive(Debug)]
struct Window<T> {
    ends_at: T,
    admitted: u32,
    suppressed: u64,
}

impl<K: Ord, T: Copy + Ord + Add<Duration, Output = T>> LogLimiter<K, T> {
    /// Creates a limiter that admits `lines_max` lines per key in each `period`.
    #[must_use]
    pub fn new(lines_max: u32, period: Duration) -> Self {
        LogLimiter {
            lines_max,
            period,
            windows: BTreeMap::new(),
        }
    }

    /// Returns `None` if the line is over the limit. Otherwise returns how many lines with this key
    /// were suppressed since the last admitted one.
    pub fn admit(&mut self, key: K, now: T) -> Option<u64> {
        if self.windows.len() == KEYS_MAX && !self.windows.contains_key(&key) {
            self.windows.retain(|_, window| now < window.ends_at);
            if self.windows.len() == KEYS_MAX {
                return None;
            }
        }
        let window = self.windows.entry(key).or_insert(Window {
            ends_at: now,
            admitted: 0,
            suppressed: 0,
        });
        if now >= window.ends_at {
            window.ends_at = now + self.period;
            window.admitted = 0;
        }
        if window.admitted == self.lines_max {
            window.suppressed += 1;
            return None;
        }
        window.admitted += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;
    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn each_key_is_limited_and_its_suppressed_lines_are_counted() {
        let mut limiter = LogLimiter::new(2, MINUTE);
        let lines = ["a", "a", "a", "b"].map(|key| limiter.admit(key, START));
        assert_eq!(lines, [Some(0), Some(0), None, Some(0)]);
        assert_eq!(limiter.admit("a", MINUTE / 2), None);
        let lines = ["a", "a", "a", "b"].map(|key| limiter.admit(key, MINUTE));
        assert_eq!(lines, [Some(2), Some(0), None, Some(0)]);
    }

    #[test]
    fn memory_is_bounded_and_freed() {
        let mut limiter = LogLimiter::new(2, MINUTE);
        let admitted = (0..1_000).filter_map(|key| limiter.admit(key, START));
        assert_eq!(admitted.count(), KEYS_MAX);
        assert_eq!(limiter.admit(0, START), Some(0));
        assert_eq!(limiter.admit(1_000, MINUTE), Some(0));
        assert_eq!(limiter.windows.len(), 1);
    }
}
