//! Epochs: the incarnation numbers of a Redis key. `SET`, `DEL` and the creation of a value each
//! begin a new one.
//!
//! An epoch is the time in milliseconds when it began, followed by a fraction. Each epoch of a key
//! adds a random step to the fraction. So two regions that begin a value at the same time do not
//! share its expiry time.

/// The number of bits in the fraction. With them, an epoch takes 9 bytes as a varint.
const FRACTION_BITS: u32 = 21;

/// The number of different steps. A millisecond has room for at least 128 of them. With less room,
/// the epochs of a busy key would run ahead of the clock, and beat later writes of other regions.
const STEPS: u64 = 1 << 14;

/// An epoch that begins at the time `now_ms`, or later if the clock is behind `latest`.
pub(super) fn after(latest: u64, now_ms: u64, random: u16) -> u64 {
    let now = now_ms.saturating_mul(1 << FRACTION_BITS);
    now.max(latest)
        .saturating_add(1 + u64::from(random) % STEPS)
}

/// When an epoch began, in milliseconds since the Unix epoch.
pub(super) fn began_ms(epoch: u64) -> u64 {
    epoch >> FRACTION_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_is_later_than_the_last_one_whatever_the_clock_says() {
        let first = after(0, 1_000, u16::MAX);
        assert_eq!(began_ms(first), 1_000);
        for now_ms in [0, 1_000, 1_001] {
            assert!(after(first, now_ms, 0) > first);
        }
        assert_ne!(after(first, 0, 0), after(first, 0, u16::MAX));
        assert_eq!(began_ms(after(first, 5_000, 7)), 5_000);
    }

    #[test]
    fn a_millisecond_has_room_for_a_hundred_epochs() {
        let last = (0..100).fold(0, |latest, _| after(latest, 1_000, u16::MAX));
        assert_eq!(began_ms(last), 1_000);
    }
}
