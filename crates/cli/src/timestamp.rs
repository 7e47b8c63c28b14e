//! Parses the timestamps in options and imported files.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Parses a timestamp into milliseconds since the Unix epoch.
///
/// # Errors
/// Returns an error message if the text is not an RFC 3339 time in UTC, or is not after the epoch.
pub(crate) fn parse_timestamp(text: &str) -> Result<u64, String> {
    if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339)
        && time.offset().is_utc()
        && let Ok(time_ms) = u64::try_from(time.unix_timestamp_nanos() / 1_000_000)
        && time_ms > 0
    {
        return Ok(time_ms);
    }
    Err(format!(
        "invalid timestamp '{text}': expected RFC 3339 in UTC, such as 2030-01-31T12:00:00Z"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_utc_timestamps_after_the_epoch_are_parsed() {
        for (text, time_ms) in [
            ("2030-03-17T17:46:40Z", 1_900_000_000_000),
            ("2030-03-17T17:46:40.123Z", 1_900_000_000_123),
            ("2030-03-17T17:46:40.123999+00:00", 1_900_000_000_123),
        ] {
            assert_eq!(parse_timestamp(text), Ok(time_ms), "{text}");
        }
        for text in [
            "",
            "tomorrow",
            "1",
            "2030-03-17",
            "2030-03-17T17:46:40+01:00",
            "1970-01-01T00:00:00Z",
            "1969-12-31T23:59:59Z",
        ] {
            assert!(parse_timestamp(text).unwrap_err().contains("UTC"), "{text}");
        }
    }
}
