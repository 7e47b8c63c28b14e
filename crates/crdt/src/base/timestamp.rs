//! Hybrid logical clock timestamps (Kulkarni et al., 2014), which order last-writer-wins values.

use bytes::BytesMut;
use quorate_causal::{DecodeError, Reader, put_varint};

/// How far a timestamp may be ahead of the local clock, in milliseconds: an hour, as for expiry
/// times.
pub const DRIFT_MAX_MS: u64 = 3_600_000;

/// A hybrid logical clock timestamp (Kulkarni et al., 2014): a wall-clock time, and a tick that
/// orders writes within a millisecond. If two writes have the same timestamp, the greater dot wins.
///
/// The node keeps no clock state: a new timestamp depends only on the current time and the
/// timestamps in the record. A clock jump therefore affects only the values written while the clock
/// is wrong.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
    /// Orders the writes of the same millisecond.
    pub tick: u64,
}

impl Timestamp {
    /// Returns the timestamp for a write at `now_ms` that follows `latest`. The result is later
    /// than `latest` even if the local clock is behind.
    ///
    /// The exception is a `latest` that is more than [`DRIFT_MAX_MS`] ahead, after a clock jump.
    /// The result then uses the current time, which repairs the value's timestamp. That is safe
    /// because the new write supersedes the old value.
    #[must_use]
    pub fn after(latest: Timestamp, now_ms: u64) -> Self {
        if now_ms > latest.ms || latest.is_ahead(now_ms) {
            return Timestamp {
                ms: now_ms,
                tick: 0,
            };
        }
        Timestamp {
            ms: latest.ms,
            tick: latest.tick.saturating_add(1),
        }
    }

    /// Whether the timestamp is so far ahead that no correct clock could have produced it yet.
    #[must_use]
    pub fn is_ahead(self, now_ms: u64) -> bool {
        self.ms > now_ms.saturating_add(DRIFT_MAX_MS)
    }

    pub(crate) fn put(self, out: &mut BytesMut) {
        put_varint(out, self.ms);
        put_varint(out, self.tick);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ms = reader.varint()?;
        let tick = reader.varint()?;
        Ok(Timestamp { ms, tick })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_advances_unless_latest_exceeds_max_drift() {
        let known = Timestamp { ms: 100, tick: 2 };
        assert_eq!(Timestamp::after(known, 101), Timestamp { ms: 101, tick: 0 });
        assert_eq!(Timestamp::after(known, 100), Timestamp { ms: 100, tick: 3 });
        assert_eq!(Timestamp::after(known, 7), Timestamp { ms: 100, tick: 3 });
        let jumped = Timestamp {
            ms: 8 + DRIFT_MAX_MS,
            tick: 0,
        };
        assert_eq!(Timestamp::after(jumped, 7), Timestamp { ms: 7, tick: 0 });
        assert_eq!(Timestamp::after(jumped, 8), Timestamp { tick: 1, ..jumped });
    }
}
