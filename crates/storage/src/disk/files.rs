//! The files of a data directory that both the server and the engine know.

use std::path::Path;

/// The file with the directory's format and feature level.
pub const FORMAT_FILE: &str = "FORMAT";
/// The file with the version that created the directory.
pub const CREATED_FILE: &str = "CREATED";
/// The only file that the server may put into a data directory before its first use.
pub const START_FILE: &str = "START";

/// Whether `dir` is a data directory that a version before 0.4.0 has created. Changes nothing. An
/// unreadable directory does not count, because opening it reports the better error.
#[must_use]
pub fn was_created_before_0_4(dir: &Path) -> bool {
    dir.join(FORMAT_FILE).exists() && matches!(dir.join(CREATED_FILE).try_exists(), Ok(false))
}
