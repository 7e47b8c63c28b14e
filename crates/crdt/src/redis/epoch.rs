//! Epochs: the incarnation numbers of a Redis key. `SET`, `DEL` and the creation of a value each
//! begin a new one.
//!
//! An epoch is a fixed-point number: its start time in milliseconds, plus a fraction. Each new
//! epoch adds a random step to the fraction, so that values created concurrently in two regions get
//! different epochs, and do not share an expiry time.

/// The number of fractional bits in an epoch number. With this many, an epoch takes 9 bytes as a
/// varint.
const FRACTION_BITS: u32 = 21;

/// The number of possible random steps by which a new epoch advances. It is small enough that at
/// least 128 epochs fit into a millisecond. Otherwise, a hot key's epochs would run ahead of the
/// clock and win over later writes from other regions.
const STEPS: u64 = 1 << 14;

/// Returns a new epoch that starts at `now_ms`, or after `latest` if the clock is behind.
pub(super) fn after(latest: u64, now_ms: u64, random: u16) -> u64 {
    first_at(now_ms)
        .max(latest)
        .saturating_add(1 + u64::from(random) % STEPS)
}

/// Returns the lowest epoch that starts at `ms`.
pub(super) fn first_at(ms: u64) -> u64 {
    ms.saturating_mul(1 << FRACTION_BITS)
}

/// Returns the start time of a key's `epoch`, in milliseconds since the Unix epoch.
pub(super) fn began_ms(epoch: u64) -> u64 {
    epoch >> FRACTION_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_increase_even_if_the_clock_goes_back() {
        let first = after(0, 1_000, u16::MAX);
        assert_eq!(began_ms(first), 1_000);
        for now_ms in [0, 1_000, 1_001] {
            assert!(after(first, now_ms, 0) > first);
        }
        assert_ne!(after(first, 0, 0), after(first, 0, u16::MAX));
        assert_eq!(began_ms(after(first, 5_000, 7)), 5_000);
    }

    #[test]
    fn hundred_epochs_fit_into_one_millisecond() {
        let last = (0..100).fold(0, |latest, _| after(latest, 1_000, u16::MAX));
        assert_eq!(began_ms(last), 1_000);
    }
}
