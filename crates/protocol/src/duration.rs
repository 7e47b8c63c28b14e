//! The text format of durations, in configuration files, requests and messages.
//!
//! The parser is our own, because it must accept the durations in all existing configurations.
//! Date and time libraries reject some of them, such as `1.5d`, `30m 1h` and `1month`.

use std::time::Duration;

const SECOND_NS: u128 = 1_000_000_000;
const DAY_NS: u128 = 86_400 * SECOND_NS;

/// The units for output and their lengths in nanoseconds, from the largest to the smallest.
const OUTPUT_UNITS: [(&str, u128); 7] = [
    ("d", DAY_NS),
    ("h", 3_600 * SECOND_NS),
    ("m", 60 * SECOND_NS),
    ("s", SECOND_NS),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// An error from parsing a duration.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DurationError {
    /// The text is empty, or one of its terms does not start with a decimal number.
    #[error("number expected")]
    InvalidNumber,
    /// The last number has no unit.
    #[error("missing unit")]
    MissingUnit,
    /// A number is followed by this word, which is not a unit.
    #[error("unknown unit '{0}'")]
    UnknownUnit(String),
    /// The unit is `M`, which people use for both minutes and months.
    #[error("ambiguous unit 'M': write m for minutes, or months")]
    AmbiguousUnit,
    /// The duration exceeds [`Duration::MAX`], or is not a whole number of nanoseconds.
    #[error("too large, or more precise than a nanosecond")]
    OutOfRange,
}

/// Parses a [duration with units](parse_duration_with_units), or a plain number of seconds.
///
/// # Errors
/// [`DurationError`], if the text is neither.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let is_number = text.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    if is_number {
        return parse_duration_with_units(&format!("{text}s"));
    }
    parse_duration_with_units(text)
}

/// Parses a sum of decimal numbers with units, such as `250ms`, `1h30m` or `1.5 days`. Only `0`
/// needs no unit. A month has 30.44 days, and a year 365.25.
///
/// # Errors
/// [`DurationError`], for the first invalid term.
pub fn parse_duration_with_units(text: &str) -> Result<Duration, DurationError> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total = Duration::ZERO;
    let mut rest = text.trim_end();
    loop {
        let (number, tail) = split_before(rest, char::is_alphabetic);
        let (unit, tail) = split_before(tail, |c| !c.is_alphabetic());
        let term = parse_term(number, unit)?;
        total = total.checked_add(term).ok_or(DurationError::OutOfRange)?;
        if tail.is_empty() {
            return Ok(total);
        }
        rest = tail;
    }
}

/// Splits the text before the first matching character, or else at its end.
fn split_before(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(matches).unwrap_or(text.len()))
}

/// Multiplies a decimal number by a unit. The number may contain whitespace, as in `1 000`.
fn parse_term(number: &str, unit: &str) -> Result<Duration, DurationError> {
    let number: String = number.split_whitespace().collect();
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return Err(DurationError::InvalidNumber);
    }
    multiply_exactly(whole, fraction, unit_ns(unit)?).ok_or(DurationError::OutOfRange)
}

/// Returns `whole.fraction` times `unit_ns` nanoseconds, if a [`Duration`] can hold that exactly.
fn multiply_exactly(whole: &str, fraction: &str, unit_ns: u128) -> Option<Duration> {
    let denominator = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let numerator = fraction.parse::<u128>().ok()?.checked_mul(unit_ns)?;
    if !numerator.is_multiple_of(denominator) {
        return None;
    }
    let whole_ns = whole.parse::<u128>().ok()?.checked_mul(unit_ns)?;
    let total_ns = whole_ns.checked_add(numerator / denominator)?;
    if total_ns > Duration::MAX.as_nanos() {
        return None;
    }
    Some(Duration::from_nanos_u128(total_ns))
}

/// Returns the length of a unit in nanoseconds.
fn unit_ns(unit: &str) -> Result<u128, DurationError> {
    Ok(match unit {
        "ns" | "nsec" | "nanos" => 1,
        "us" | "µs" | "usec" => 1_000,
        "ms" | "msec" | "millis" => 1_000_000,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND_NS,
        "m" | "min" | "mins" | "minute" | "minutes" => 60 * SECOND_NS,
        "h" | "hr" | "hrs" | "hour" | "hours" => 3_600 * SECOND_NS,
        "d" | "day" | "days" => DAY_NS,
        "w" | "wk" | "wks" | "week" | "weeks" => 7 * DAY_NS,
        "month" | "months" => 3_044 * DAY_NS / 100,
        "y" | "yr" | "yrs" | "year" | "years" => 36_525 * DAY_NS / 100,
        "M" => return Err(DurationError::AmbiguousUnit),
        "" => return Err(DurationError::MissingUnit),
        _ => return Err(DurationError::UnknownUnit(unit.to_owned())),
    })
}

/// Formats a duration exactly, for example `1h30m`, `30d500ms` or `0s`.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    if duration.is_zero() {
        return "0s".to_owned();
    }
    let mut rest_ns = duration.as_nanos();
    let mut text = String::new();
    for (unit, size_ns) in OUTPUT_UNITS {
        if rest_ns >= size_ns {
            text += &format!("{}{unit}", rest_ns / size_ns);
            rest_ns %= size_ns;
        }
    }
    text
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
    use proptest::prelude::*;

    use super::*;

    /// The expected values are the results of Quorate 0.2.0.
    #[test]
    fn durations_of_earlier_releases_keep_their_meaning() {
        for (text, expected) in [
            ("0", Duration::ZERO),
            ("1h30m", Duration::from_secs(5_400)),
            ("30m 1h", Duration::from_secs(5_400)),
            (" 1 hour 30 min ", Duration::from_secs(5_400)),
            ("1s1s", Duration::from_secs(2)),
            ("1.5d", Duration::from_secs(129_600)),
            ("0.5h 0.25m", Duration::from_secs(1_815)),
            ("1.050s", Duration::from_millis(1_050)),
            ("1 000ms", Duration::from_secs(1)),
            ("18446744073709551615s", Duration::from_secs(u64::MAX)),
        ] {
            assert_eq!(parse_duration_with_units(text), Ok(expected), "{text}");
        }
        for (units, expected) in [
            ("ns nsec nanos", Duration::from_nanos(1)),
            ("us µs usec", Duration::from_micros(1)),
            ("ms msec millis", Duration::from_millis(1)),
            ("s sec secs second seconds", Duration::from_secs(1)),
            ("m min mins minute minutes", Duration::from_secs(60)),
            ("h hr hrs hour hours", Duration::from_secs(3_600)),
            ("d day days", Duration::from_secs(86_400)),
            ("w wk wks week weeks", Duration::from_secs(604_800)),
            ("month months", Duration::from_secs(2_630_016)),
            ("y yr yrs year years", Duration::from_secs(31_557_600)),
        ] {
            for unit in units.split(' ') {
                assert_eq!(parse_duration(&format!("1{unit}")), Ok(expected), "{unit}");
            }
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        use DurationError::*;
        for (text, expected) in [
            ("", InvalidNumber),
            (" ", InvalidNumber),
            ("s", InvalidNumber),
            ("-1s", InvalidNumber),
            ("+1s", InvalidNumber),
            (".5s", InvalidNumber),
            ("1.s", InvalidNumber),
            ("1.2.3s", InvalidNumber),
            ("1h,2m", InvalidNumber),
            ("1m s", InvalidNumber),
            ("60", MissingUnit),
            ("1h30", MissingUnit),
            ("1H", UnknownUnit("H".to_owned())),
            ("10M", AmbiguousUnit),
            ("0.5ns", OutOfRange),
            ("18446744073709551616s", OutOfRange),
            ("18446744073709551615s 1000000000ns", OutOfRange),
            ("340282366920938463463374607431768211455y", OutOfRange),
        ] {
            assert_eq!(parse_duration_with_units(text), Err(expected), "{text}");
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

    proptest! {
        #[test]
        fn durations_round_trip_as_text(duration: Duration) {
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }
    }
}
