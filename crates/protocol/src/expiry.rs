//! Time to live (TTL): its limits, and the text formats of durations and timestamps.

use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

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

/// The end of the year 9999, the latest time with a four-digit year, in milliseconds since the Unix
/// epoch.
const TIMES_END_MS: u64 = 253_402_300_799_999;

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

/// Parses a duration such as `250ms` or `1h30m`, or a plain number of seconds.
///
/// # Errors
/// A description of the parse error.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let is_number = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    let unit = if is_number { "s" } else { "" };
    humantime::parse_duration(&format!("{text}{unit}")).map_err(|error| error.to_string())
}

/// Formats a TTL for users, for example `1h30m` or `30d`.
#[must_use]
pub fn format_ttl(mut ms: u64) -> String {
    const UNITS: [(&str, u64); 5] = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1_000),
        ("ms", 1),
    ];
    let mut text = String::new();
    for (unit, size) in UNITS {
        if ms >= size {
            text += &format!("{}{unit}", ms / size);
            ms %= size;
        }
    }
    text
}

/// Formats a timestamp for users: in UTC and RFC 3339 format, with milliseconds. A time after
/// the year 9999, which no correct node creates, is shown as the end of that year.
#[must_use]
pub fn format_timestamp(expires_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(expires_ms.min(TIMES_END_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Parses a timestamp into milliseconds since the Unix epoch.
///
/// # Errors
/// Returns an error message if the text is not an RFC 3339 time in UTC, or is not after the epoch.
pub fn parse_timestamp(text: &str) -> Result<u64, String> {
    let time = humantime::parse_rfc3339(text).ok();
    let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    match since.map(|since| since.as_millis() as u64) {
        Some(ms) if ms > 0 => Ok(ms),
        _ => Err(format!(
            "invalid timestamp '{text}': expected RFC 3339 in UTC, such as 2030-01-31T12:00:00Z"
        )),
    }
}

/// Formats a number of seconds with its two largest units, for example `1h2m`.
#[must_use]
pub fn format_seconds(seconds: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)];
    let largest = UNITS
        .iter()
        .position(|(_, size)| seconds >= *size)
        .unwrap_or(UNITS.len() - 1);
    let (unit, size) = UNITS[largest];
    let mut text = format!("{}{unit}", seconds / size);
    if let Some((unit, smaller)) = UNITS.get(largest + 1)
        && seconds % size >= *smaller
    {
        text += &format!("{}{unit}", seconds % size / smaller);
    }
    text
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

    #[test]
    fn timestamps_are_written_in_utc() {
        assert_eq!(
            format_timestamp(1_900_000_000_123),
            "2030-03-17T17:46:40.123Z"
        );
        assert_eq!(
            parse_timestamp("2030-03-17T17:46:40.123Z"),
            Ok(1_900_000_000_123)
        );
        assert_eq!(
            parse_timestamp("2030-03-17T17:46:40Z"),
            Ok(1_900_000_000_000)
        );
        assert_eq!(format_timestamp(u64::MAX), "9999-12-31T23:59:59.999Z");
        for text in ["", "tomorrow", "2030-03-17", "1970-01-01T00:00:00Z", "1"] {
            assert!(parse_timestamp(text).unwrap_err().contains("UTC"), "{text}");
        }
    }

    #[test]
    fn durations_are_written_with_two_units_at_most() {
        assert_eq!(format_seconds(3_600), "1h");
        assert_eq!(format_seconds(3_725), "1h2m");
        assert_eq!(format_seconds(3_601), "1h");
        assert_eq!(format_seconds(59), "59s");
        assert_eq!(format_seconds(0), "0s");
        assert_eq!(format_seconds(90_061), "1d1h");
    }
}
