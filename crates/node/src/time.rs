//! Monotonic time, as an input of the sans-I/O node.

use std::time::Duration;

/// Microseconds since an origin chosen by the driver. It never decreases. The node receives the
/// time with each input, and never reads a clock itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// The time `duration` earlier, saturating at zero.
    pub(crate) fn before(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(duration.as_micros() as u64))
    }

    /// The time `duration` later.
    #[must_use]
    pub fn after(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(duration.as_micros() as u64))
    }

    /// The time that has passed since `earlier`. Zero if `earlier` is in the future.
    #[must_use]
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}
