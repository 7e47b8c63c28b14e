//! The `traceparent` header of W3C Trace Context (level 1).

use axum::http::{HeaderMap, HeaderName};
use quorate_protocol::Trace;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Parses the client's `traceparent` header. An invalid one is ignored, as the W3C recommends,
/// because a broken tracer must not break requests.
pub(crate) fn from_headers(headers: &HeaderMap) -> Option<Trace> {
    let mut values = headers.get_all(TRACEPARENT).iter();
    match (values.next(), values.next()) {
        (Some(only), None) => only.to_str().ok()?.parse().ok(),
        _ => None,
    }
}
