//! Hybrid logical clock timestamps (Kulkarni et al., 2014), which order last-writer-wins values.

use bytes::BytesMut;
use quorate_causal::{DecodeError, Reader, put_varint};

/// How far a timestamp may be ahead of the local clock, in milliseconds: an hour, as for expiry
/// times.
pub const DRIFT_MAX_MS: u64 = 3_600_000;

/// A hybrid logical clock (Kulkarni et al., 2014): a time of day, and a tick that orders writes of
/// the same millisecond. Two writes may have the same timestamp. Then the one with the greater dot
/// is the later one.
///
/// There is no clock state in the node: a new timestamp depends only on the current time and on the
/// timestamps in the record. If the clock of a node jumps, this therefore affects only the values
/// that the node writes meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Timestamp {
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
    /// Orders the writes of the same millisecond.
    pub tick: u64,
}

impl Timestamp {
    /// The timestamp of a write at the time `now_ms`, by a node that knows the timestamp `latest`.
    /// It is later than `latest`, even if the clock is behind.
    ///
    /// There is one exception: `latest` is ahead of the clock by more than [`DRIFT_MAX_MS`],
    /// because some clock had jumped. The new timestamp then uses the current time, which corrects
    /// the value. It need not be later than `latest`, because the new write supersedes the old
    /// value.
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
    fn a_timestamp_follows_the_known_one_unless_that_is_far_ahead() {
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
