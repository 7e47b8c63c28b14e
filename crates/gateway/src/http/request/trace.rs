//! The `traceparent` header of W3C Trace Context (level 1).

use axum::http::HeaderMap;
use axum::http::request::Parts;
use quorate_protocol::Trace;

/// The trace of this request: the client's, or the one that the gateway began.
pub(crate) fn of(parts: &Parts) -> Option<Trace> {
    parts.extensions.get::<Trace>().copied()
}

/// The trace in the client's request. An invalid one is ignored, as the recommendation asks,
/// because a broken tracer must not break requests.
pub(crate) fn given(headers: &HeaderMap) -> Option<Trace> {
    let mut all = headers.get_all("traceparent").iter();
    match (all.next(), all.next()) {
        (Some(only), None) => only.to_str().ok()?.parse().ok(),
        _ => None,
    }
}
