//! Capped exponential backoff. It needs no clock and no randomness, so the sans-I/O node uses it
//! too. A caller that needs jitter must add it.

use std::time::Duration;

/// Delays that double with each retry, up to a cap.
///
/// ```
/// use quorate_protocol::Backoff;
///
/// const REDIAL: Backoff = Backoff::from_millis(50, 300);
/// let delays = [0, 1, 2, 3, u32::MAX].map(|retries| REDIAL.delay(retries).as_millis());
/// assert_eq!(delays, [50, 100, 200, 300, 300]);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// The delay before the first retry.
    pub min: Duration,
    /// The maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// A backoff with this first delay and this cap, both in milliseconds.
    #[must_use]
    pub const fn from_millis(min: u64, max: u64) -> Backoff {
        Backoff {
            min: Duration::from_millis(min),
            max: Duration::from_millis(max),
        }
    }

    /// The delay before the next retry, after this many earlier retries.
    #[must_use]
    pub fn delay(self, retries: u32) -> Duration {
        let factor = 2_u32.saturating_pow(retries);
        self.min.saturating_mul(factor).min(self.max)
    }

    /// Returns [`Backoff::delay`] and increments `retries`.
    pub fn next(self, retries: &mut u32) -> Duration {
        let delay = self.delay(*retries);
        *retries = retries.saturating_add(1);
        delay
    }
}
