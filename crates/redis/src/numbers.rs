//! Non-integer numbers: sorted set scores, and fixed-point decimals for strings and hash fields.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt::{self, Display};

use crate::{Error, number};

/// Parses a double in any notation, rejecting only NaN. It may be infinite, or may have overflowed
/// or underflowed.
pub(crate) fn parse_double(text: &[u8]) -> Option<f64> {
    let number: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Formats a double as Redis does: with the shortest digits that round-trip, and in scientific
/// notation if it is very large or small, or has many digits on both sides of the decimal point.
#[must_use]
pub fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number != 0.0 && number.abs() <= (1u64 << 62) as f64 && number.fract() == 0.0 {
        return (number as i64).to_string();
    }
    if (1e-3..1e4).contains(&number.abs()) {
        return number.to_string();
    }
    let scientific = format!("{number:e}");
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific;
    };
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let zeros_after = exponent + 1 - digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    if (-6..8).contains(&zeros_after) {
        number.to_string()
    } else {
        format!("{digits}e{exponent:+}")
    }
}

/// The score of a member of a sorted set: a double that may be infinite. It is never NaN or -0.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Score(f64);

impl Score {
    /// Creates a score. Returns `None` for NaN.
    #[must_use]
    pub fn new(number: f64) -> Option<Score> {
        // Adding 0 turns -0 into 0.
        (!number.is_nan()).then_some(Score(number + 0.0))
    }

    /// Parses a score as Redis does. Returns `None` for invalid input, overflow or underflow.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Score> {
        let number = parse_double(text)?;
        let mut digits = text.iter().take_while(|byte| !b"eE".contains(byte));
        let is_out_of_range = (number == 0.0 || number.is_infinite())
            && digits.any(|digit| matches!(digit, b'1'..=b'9'));
        if is_out_of_range {
            return None;
        }
        Score::new(number)
    }

    /// Returns the score as an `f64`.
    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }

    /// Adds two scores. Opposite infinities sum to 0 instead of NaN, because a merge must not fail.
    #[must_use]
    pub fn plus(self, other: Score) -> Score {
        Score::new(self.0 + other.0).unwrap_or_default()
    }
}

impl Eq for Score {}

impl Ord for Score {
    fn cmp(&self, other: &Score) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Score) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_double(self.0))
    }
}

/// A fixed-point number with 17 decimal places, as many as Redis prints, stored in units of 10^-17.
/// Addition is exact, and therefore independent of order.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Decimal(pub i128);

impl Decimal {
    const PLACES: u32 = 17;
    /// The internal representation of 1.
    pub const ONE: i128 = 10i128.pow(Decimal::PLACES);
    /// Commands keep numbers below 10^20, which leaves headroom in 128 bits for concurrent
    /// increments from several regions.
    const LIMIT: u128 = 10u128.pow(20 + Decimal::PLACES);
    /// Longer strings are not parsed as numbers. Otherwise each increment could scan megabytes.
    const TEXT_BYTES_MAX: usize = 512;

    pub(crate) const INFINITE: Error = Error::invalid("increment would produce NaN or Infinity");
    const TOO_LARGE: Error = Error::TooLarge(Cow::Borrowed(
        "floating-point value out of range: must be below 1e20",
    ));

    /// Parses a number in any notation, and rounds it to 17 decimal places.
    ///
    /// # Errors
    /// If the text is not a number, or the number is too large.
    pub fn parse(text: &[u8]) -> Result<Decimal, Error> {
        if let Some(whole) = number(text) {
            return Ok(whole.into());
        }
        let short = Some(text).filter(|text| text.len() <= Decimal::TEXT_BYTES_MAX);
        let approximate = short.and_then(parse_double).ok_or(Error::NOT_FLOAT)?;
        if !text.iter().any(u8::is_ascii_digit) {
            return Err(Decimal::INFINITE);
        }
        if approximate.abs() > 1e20 {
            return Err(Decimal::TOO_LARGE);
        }
        if approximate == 0.0 {
            return Ok(Decimal(0));
        }
        let text = String::from_utf8_lossy(text);
        let unsigned = text.trim_start_matches(['+', '-']);
        let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent: i16 = exponent.parse().or(Err(Error::NOT_FLOAT))?;
        let before_point = digits.find('.').unwrap_or(digits.len());
        // Keep one extra digit for rounding.
        let places = isize::from(exponent) + Decimal::PLACES as isize + 1;
        let digits = digits
            .bytes()
            .filter(u8::is_ascii_digit)
            .chain(std::iter::repeat(b'0'))
            .take(before_point.saturating_add_signed(places));
        let tenths = digits.fold(0, |sum, digit| sum * 10 + i128::from(digit - b'0'));
        Ok(Decimal((tenths + 5) / 10 * approximate.signum() as i128))
    }

    /// Adds with wraparound. If one actor keeps incrementing and another keeps decrementing, their
    /// totals may overflow, but their wrapping sum is still correct.
    #[must_use]
    pub fn plus(self, other: Decimal) -> Decimal {
        Decimal(self.0.wrapping_add(other.0))
    }

    /// Adds two numbers, and fails if the result exceeds the limit for stored values.
    pub(crate) fn plus_within_limit(self, other: Decimal) -> Result<Decimal, Error> {
        let sum = Some(self.plus(other)).filter(|sum| sum.0.unsigned_abs() < Decimal::LIMIT);
        sum.ok_or(Decimal::TOO_LARGE)
    }
}

impl From<i64> for Decimal {
    fn from(whole: i64) -> Decimal {
        Decimal(i128::from(whole) * Decimal::ONE)
    }
}

impl Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = self.0 / Decimal::ONE;
        let fraction = (self.0 % Decimal::ONE).abs();
        if fraction == 0 {
            return write!(f, "{whole}");
        }
        let sign = if self.0 < 0 { "-" } else { "" };
        let places = format!("{fraction:017}");
        write!(f, "{sign}{}.{}", whole.abs(), places.trim_end_matches('0'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_written_as_valkey_writes_them() {
        for text in "0 -3 0.1 1.5 inf -inf 0.000001 1e-7 1.5e-6 0.0012345678 1.2345678e-4 \
            1000000000000000000 1e+19 1.5e+300 12345678901234567000 5e-324 9999.1234567 \
            10000.123456 1.00001234567e+4"
            .split(' ')
        {
            assert_eq!(Score::parse(text.as_bytes()).unwrap().to_string(), text);
        }
        assert_eq!(Score::parse(b"-0").unwrap().to_string(), "0");
        for text in ["", " 1", "1 ", "nan", "1e999", "1e-999", "1e"] {
            assert_eq!(Score::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn decimals_are_exact_to_their_last_place() {
        for (text, expected) in [
            ("-0.5", "-0.5"),
            ("+5.", "5"),
            (".25e1", "2.5"),
            ("3.0E3", "3000"),
            ("-1e-18", "0"),
            ("0e99999999999", "0"),
            ("0.123456789012345675", "0.12345678901234568"),
            ("99999999999999999999.9", "99999999999999999999.9"),
        ] {
            let decimal = Decimal::parse(text.as_bytes()).unwrap();
            assert_eq!(decimal.to_string(), expected);
        }
        assert_eq!(Decimal::parse(b"-inf"), Err(Decimal::INFINITE));
        assert_eq!(Decimal::parse(b"2e20"), Err(Decimal::TOO_LARGE));
        assert_eq!(Decimal::parse(b"1,5"), Err(Error::NOT_FLOAT));
    }
}
