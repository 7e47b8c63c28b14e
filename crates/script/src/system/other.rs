//! Systems other than Linux have no sandbox, so they reject scripts.

use std::time::Duration;

const WHY: &str = "only supported on Linux";

pub(crate) fn check() -> Result<(), String> {
    Err(WHY.to_owned())
}

pub(crate) fn limit(_address_bytes_max: u64) -> Result<(), String> {
    check()
}

/// Always fails.
pub fn confine() -> Result<(), String> {
    check()
}

pub(crate) fn cpu_time(_process_id: u32) -> Option<Duration> {
    None
}
