//! The disk reserve: the free space below which a node rejects new values.

use std::fmt;

use super::size;

/// The minimum automatic reserve. With less, the disk could be filled by writes that are accepted
/// but not yet persisted, or by compaction, which writes new files before deleting old ones. A disk
/// write would then fail, and the node would stop acknowledging writes.
const AUTO_MIN: u64 = 1 << 30;
/// The maximum automatic reserve. The space needed for one second of writes and for compactions
/// does not grow with the disk: RocksDB runs two compactions at a time, each writing about 1.6 GB.
/// A larger reserve would make Quorate unusable on a large but mostly full disk.
const AUTO_MAX: u64 = 4 << 30;
const AUTO_PERCENT: u64 = 5;
/// Caps the automatic reserve at a quarter of the file system, so that a very small file system can
/// still store data.
const AUTO_DIVISOR: u64 = 4;

/// The minimum free space on the data directory's file system. Below it, the node rejects writes
/// that add values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskReserve {
    /// 5 %, but at least 1 GiB and at most 4 GiB, and no more than a quarter of the file system.
    #[default]
    Auto,
    /// A number of bytes. 0 accepts writes until one fails.
    Bytes(u64),
    /// A percentage of the file system, from 0 to 100.
    Percent(u8),
}

impl DiskReserve {
    /// The reserve in bytes for a file system of `total` bytes.
    #[must_use]
    pub fn bytes_for(self, total: u64) -> u64 {
        match self {
            DiskReserve::Auto => (total / 100 * AUTO_PERCENT)
                .clamp(AUTO_MIN, AUTO_MAX)
                .min(total / AUTO_DIVISOR),
            DiskReserve::Bytes(bytes) => bytes,
            DiskReserve::Percent(percent) => (u128::from(total) * u128::from(percent) / 100) as u64,
        }
    }
}

impl fmt::Display for DiskReserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskReserve::Auto => write!(f, "5% reserved (1 to 4 GiB)"),
            DiskReserve::Bytes(bytes) => write!(f, "{bytes} bytes reserved"),
            DiskReserve::Percent(percent) => write!(f, "{percent}% reserved"),
        }
    }
}

/// Parses `auto`, a size, or a percentage.
pub(super) fn parse(text: &str) -> Result<DiskReserve, String> {
    let hint = "expected \"auto\", a size such as \"2 GiB\", a percentage such as \"5%\", or 0";
    if text == "auto" {
        return Ok(DiskReserve::Auto);
    }
    if let Some(percent) = text.strip_suffix('%') {
        return match percent.trim().parse::<u8>() {
            Ok(percent) if percent <= 100 => Ok(DiskReserve::Percent(percent)),
            _ => Err(hint.to_owned()),
        };
    }
    let bytes = size::parse(text).map_err(|_| hint.to_owned())?;
    Ok(DiskReserve::Bytes(bytes as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_and_percentages() {
        assert_eq!(parse("auto"), Ok(DiskReserve::Auto));
        assert_eq!(parse("2 GiB"), Ok(DiskReserve::Bytes(2 << 30)));
        assert_eq!(parse("0"), Ok(DiskReserve::Bytes(0)));
        assert_eq!(parse("5%"), Ok(DiskReserve::Percent(5)));
        for invalid in ["", "full", "101%", "-1%", "5 percent", "%"] {
            assert!(parse(invalid).unwrap_err().contains("auto"), "{invalid}");
        }
    }

    #[test]
    fn auto_suits_small_and_large_disks() {
        let gib = |count: u64| count << 30;
        let auto = |total| DiskReserve::Auto.bytes_for(total);
        assert_eq!(auto(gib(1) / 8), gib(1) / 32);
        assert_eq!(auto(gib(4)), gib(1));
        assert_eq!(auto(gib(10)), gib(1));
        assert_eq!(auto(gib(50)), gib(50) / 100 * 5);
        assert_eq!(auto(gib(10_000)), gib(4));
        assert_eq!(DiskReserve::Percent(100).bytes_for(u64::MAX), u64::MAX);
    }
}
