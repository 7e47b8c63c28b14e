//! Interprets the reads of a watcher: version comparison, retry backoff and expiry timers.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{Backoff, KeyContent, KeyResponse, Options, Response};

/// The retry backoff for failed requests.
pub(crate) const BACKOFF: Backoff = Backoff::from_millis(25, 1_600);

/// The options of a watcher's reads. A watch outlasts a drop of its bucket: it reports the keys as
/// absent, and resumes when the bucket is created again.
pub(crate) fn read_options() -> Options {
    Options {
        allow_missing_bucket: true,
        ..Options::default()
    }
}

/// The result of a session read, and the updated session. `None` if the read failed.
pub(crate) fn parse_session_read(response: Response) -> Option<(Option<KeyContent>, Bytes)> {
    let Response::InSession(response) = response else {
        return None;
    };
    let (response, session) = response.open().ok()?;
    match response.into_key_response().ok()? {
        KeyResponse::Found(content) => Some((Some(content), session)),
        KeyResponse::Absent => Some((None, session)),
        KeyResponse::Written { .. } | KeyResponse::Replies(_) => None,
    }
}

/// Returns whether two reads returned the same version of a key.
pub(crate) fn is_same_version(one: Option<&KeyContent>, other: Option<&KeyContent>) -> bool {
    use KeyContent::{Crdt, Values};
    match (one, other) {
        (Some(Values { siblings, .. }), Some(Values { siblings: b, .. })) => siblings == b,
        (Some(Crdt(a)), Some(Crdt(b))) => {
            (&a.value, &a.context, a.expires_ms) == (&b.value, &b.context, b.expires_ms)
        }
        (one, other) => one.is_none() && other.is_none(),
    }
}

/// Returns how long to wait before re-reading a value, based on its earliest expiry time. If the
/// value has expired by the local clock but not by the node's clock, the delay doubles with each
/// read.
pub(crate) fn expiry_reread_delay(content: &KeyContent, clock_ms: u64) -> Option<Duration> {
    let (expiry_ms, read_ms) = match content {
        KeyContent::Values { siblings, .. } => {
            (siblings.iter().filter_map(|s| s.expires_ms).min()?, None)
        }
        KeyContent::Crdt(crdt) => (crdt.partial_expiry_ms.or(crdt.expires_ms)?, crdt.read_ms),
    };
    let left_ms = expiry_ms.abs_diff(read_ms.unwrap_or(clock_ms));
    Some(Duration::from_millis(left_ms) + BACKOFF.min)
}
