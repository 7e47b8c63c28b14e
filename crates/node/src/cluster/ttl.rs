//! The limits for the `ttl` of values.

use quorate_protocol::{Rejection, TTL_MAX, TTL_MIN, ttl_text};

/// Rejects a time to live that is out of bounds.
pub(crate) fn ttl(ms: u64) -> Result<(), Rejection> {
    let (least, most) = (TTL_MIN.as_millis() as u64, TTL_MAX.as_millis() as u64);
    if (least..=most).contains(&ms) {
        return Ok(());
    }
    Err(Rejection::InvalidArgument(format!(
        "invalid ttl {}: must be between 1s and 10 years (3650d)",
        ttl_text(ms)
    )))
}
