//! Time to live (TTL): its limits and its text format.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::duration::{format_duration, parse_duration};

/// The minimum TTL. Replica clocks differ by milliseconds at best, so a much shorter TTL could not
/// be honoured.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// The maximum TTL: ten years of 365 days. Longer-lived values should have no TTL.
pub const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// The maximum clock skew within a cluster for which expiry is exact. Each replica keeps an expired
/// value for this grace period before deleting it, so a clock that jumps by an hour, for example
/// for daylight saving time, deletes nothing early.
pub const TTL_SKEW_MAX: Duration = Duration::from_secs(3_600);
/// The maximum skew between a node's clock and the median clock of the nodes that are up. Beyond
/// it, the node rejects writes that store a wall-clock time. Two clocks within this limit differ by
/// at most [`TTL_SKEW_MAX`].
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(TTL_SKEW_MAX.as_secs() / 2);

/// The expiry that a request sets for a value, overriding the bucket's default TTL.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum ExpirySpec {
    /// The value never expires, regardless of the bucket's TTL.
    Unlimited,
    /// The value expires this many milliseconds after the coordinator accepts the request, by the
    /// coordinator's clock.
    Ms(u64),
    /// Like [`ExpirySpec::Ms`], but only if the request creates the value. A value that exists
    /// keeps its expiry time.
    MsIfNew(u64),
    /// Like [`ExpirySpec::Ms`], but a value that expires later, or never, keeps its expiry time.
    MsAtLeast(u64),
    /// The value expires at this time, in milliseconds since the Unix epoch. Used for values that
    /// already have an expiry time, for example from an export.
    Until(u64),
}

/// An error from parsing a TTL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TtlError {
    /// The input is not a duration.
    Malformed,
    /// The duration is shorter than [`TTL_MIN`] or longer than [`TTL_MAX`].
    OutOfBounds,
}

impl fmt::Display for TtlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TtlError::Malformed => "a duration such as 90s, 12h or 30d, or none",
            TtlError::OutOfBounds => {
                "must be at least 1s and at most 10 years (3650d); use none to disable expiry"
            }
        })
    }
}

impl ExpirySpec {
    /// Parses user input: a duration, or `none`.
    ///
    /// # Errors
    /// [`TtlError`], if it is neither, or out of bounds.
    pub fn parse(text: &str) -> Result<ExpirySpec, TtlError> {
        match text {
            "none" => Ok(ExpirySpec::Unlimited),
            _ => ExpirySpec::parse_ms(text).map(ExpirySpec::Ms),
        }
    }

    /// Parses a [duration](parse_duration) into milliseconds.
    ///
    /// # Errors
    /// [`TtlError`], if it is not a duration, or out of bounds.
    pub fn parse_ms(text: &str) -> Result<u64, TtlError> {
        let ttl = parse_duration(text).map_err(|_| TtlError::Malformed)?;
        if ttl < TTL_MIN || ttl > TTL_MAX {
            return Err(TtlError::OutOfBounds);
        }
        Ok(ttl.as_millis() as u64)
    }
}

impl From<Duration> for ExpirySpec {
    fn from(ttl: Duration) -> Self {
        ExpirySpec::Ms(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Formats a TTL for users, for example `1h30m` or `30d`.
#[must_use]
pub fn format_ttl(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Returns the latest of several expiry times, where `None` means never.
#[must_use]
pub fn last_expiry(expiries: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    expiries
        .into_iter()
        .try_fold(0, |last, expiry| Some(last.max(expiry?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_round_trip_as_text() {
        assert_eq!(ExpirySpec::parse("none"), Ok(ExpirySpec::Unlimited));
        for (text, ms) in [
            ("1s", 1_000),
            ("1500ms", 1_500),
            ("1h30m", 5_400_000),
            ("60", 60_000),
            ("1.5", 1_500),
            ("30d", 2_592_000_000),
            ("3650d", TTL_MAX.as_millis() as u64),
        ] {
            assert_eq!(ExpirySpec::parse(text), Ok(ExpirySpec::Ms(ms)), "{text}");
            assert_eq!(
                ExpirySpec::parse(&format_ttl(ms)),
                Ok(ExpirySpec::Ms(ms)),
                "{text}"
            );
        }
        assert_eq!(format_ttl(5_400_000), "1h30m");
        assert_eq!(format_ttl(2_592_000_500), "30d500ms");
        for text in ["0", "0s", "999ms", "3651d", "1000years"] {
            assert_eq!(
                ExpirySpec::parse(text),
                Err(TtlError::OutOfBounds),
                "{text}"
            );
        }
        for text in ["", "+1", ".", "soon", "-1s", "None", "1h,2m"] {
            assert_eq!(ExpirySpec::parse(text), Err(TtlError::Malformed), "{text}");
        }
    }
}
