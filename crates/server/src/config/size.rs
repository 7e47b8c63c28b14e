//! Parses sizes with units.

/// The accepted units. The `parse_size` crate supports more, but those are ambiguous: `mb` is 2^20
/// bytes in Redis and 10^6 in `parse_size`.
const UNITS: [&str; 11] = [
    "", "B", "kB", "KB", "MB", "GB", "TB", "KiB", "MiB", "GiB", "TiB",
];

/// Parses `8388608`, `8 MiB`, `1.5GiB`, `1 GB`. Rounds to whole bytes.
///
/// # Errors
///
/// A description of the expected syntax.
pub fn parse(text: &str) -> Result<usize, String> {
    let hint = "expected a byte count or a size such as \"1.5 GiB\" (units: KiB, MiB, GiB, TiB, \
         kB, MB, GB, TB)";
    let text = text.trim();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || "._".contains(c));
    let number = text[..text.len() - unit.len()].replace('_', "");
    let unit = unit.trim();
    let has_fractional_bytes = matches!(unit, "" | "B") && number.contains('.');
    if !UNITS.contains(&unit) || has_fractional_bytes {
        return Err(hint.to_owned());
    }
    parse_size::parse_size(number + unit)
        .ok()
        .and_then(|bytes| usize::try_from(bytes).ok())
        .ok_or_else(|| hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_numbers_with_and_without_units() {
        assert_eq!(parse("8388608"), Ok(8 << 20));
        assert_eq!(parse("8 MiB"), Ok(8 << 20));
        assert_eq!(parse("512KiB"), Ok(512 << 10));
        assert_eq!(parse("1 GB"), Ok(1_000_000_000));
        assert_eq!(parse("1_000 KB"), Ok(1_000_000));
        assert_eq!(parse("1.5GiB"), Ok(1536 << 20));
        assert_eq!(parse("9007199254740993 B"), Ok((1 << 53) + 1));
        for invalid in [
            "",
            "MiB",
            "8 mib",
            "-1",
            "8.5",
            "1.2.3 MiB",
            "1,5 GiB",
            "99999999999999999999",
            "99999999999999 GiB",
        ] {
            assert!(parse(invalid).unwrap_err().contains("MiB"), "{invalid}");
        }
    }
}
