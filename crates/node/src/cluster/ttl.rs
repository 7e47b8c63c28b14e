//! TTL validation.

use quorate_protocol::{Rejection, TTL_MAX, TTL_MIN, format_ttl};

/// Rejects a TTL that is out of bounds.
pub(crate) fn check_ttl(ms: u64) -> Result<(), Rejection> {
    let min_ms = TTL_MIN.as_millis() as u64;
    let max_ms = TTL_MAX.as_millis() as u64;
    if (min_ms..=max_ms).contains(&ms) {
        return Ok(());
    }
    Err(Rejection::InvalidArgument(format!(
        "invalid ttl {}: must be between 1s and 10 years (3650d)",
        format_ttl(ms)
    )))
}
