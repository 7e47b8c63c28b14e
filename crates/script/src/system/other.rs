//! Systems other than Linux have no sandbox, so they reject scripts.

use std::time::Duration;

const UNSUPPORTED: &str = "only supported on Linux";

pub(crate) fn check_supported() -> Result<(), String> {
    Err(UNSUPPORTED.to_owned())
}

pub(crate) fn set_resource_limits(_address_bytes_max: u64) -> Result<(), String> {
    check_supported()
}

/// Always fails.
pub fn confine() -> Result<(), String> {
    check_supported()
}

pub(crate) fn cpu_time(_process_id: u32) -> Option<Duration> {
    None
}
