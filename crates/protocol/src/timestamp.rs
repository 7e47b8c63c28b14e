//! The text format of timestamps: RFC 3339 in UTC.

use std::time::Duration;

use time::UtcDateTime;

/// The end of the year 9999, the latest time that RFC 3339 can express, since the Unix epoch.
const TIME_MAX: Duration = Duration::from_millis(253_402_300_799_999);

/// Formats milliseconds since the Unix epoch, for example `2030-03-17T17:46:40.123Z`. A time after
/// the year 9999, which no correct node creates, is shown as the end of that year.
#[must_use]
pub fn format_timestamp(time_ms: u64) -> String {
    let time = to_utc(Duration::from_millis(time_ms));
    format!("{}.{:03}Z", format_date_and_time(time), time.millisecond())
}

/// Like [`format_timestamp`], but for seconds, for example `2030-03-17T17:46:40Z`.
#[must_use]
pub fn format_timestamp_s(time_s: u64) -> String {
    let time = to_utc(Duration::from_secs(time_s));
    format!("{}Z", format_date_and_time(time))
}

fn to_utc(since_epoch: Duration) -> UtcDateTime {
    UtcDateTime::UNIX_EPOCH + since_epoch.min(TIME_MAX)
}

/// Formats everything up to the seconds. `time`'s own RFC 3339 format omits trailing zeros of the
/// fraction, but backup names need a fixed width to sort by time.
fn format_date_and_time(time: UtcDateTime) -> String {
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second) = time.as_hms();
    let month = u8::from(month);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_have_a_fixed_width() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(
            format_timestamp(1_900_000_000_120),
            "2030-03-17T17:46:40.120Z"
        );
        assert_eq!(format_timestamp_s(1_900_000_000), "2030-03-17T17:46:40Z");
    }

    #[test]
    fn times_out_of_range_are_clamped() {
        assert_eq!(format_timestamp(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_timestamp_s(u64::MAX), "9999-12-31T23:59:59Z");
    }
}
