//! The time source for backup timestamps and scheduling.

use std::fmt;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A wall clock and a monotonic clock. Tests substitute their own implementation.
pub trait Clock: fmt::Debug + Send + Sync {
    /// Returns the wall-clock time in milliseconds since the Unix epoch. It may be wrong or jump.
    fn now_ms(&self) -> u64;

    /// Returns the monotonic time since an arbitrary origin.
    fn elapsed(&self) -> Duration;
}

/// The operating system's clocks.
#[derive(Debug)]
pub(crate) struct SystemClock;

/// The origin of the monotonic clock.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, |since| since.as_millis() as u64)
    }

    fn elapsed(&self) -> Duration {
        START.elapsed()
    }
}
