//! Downgrading consistency retry (`degraded=one`): if a request cannot reach its quorum, the
//! gateway retries it with a quorum of one.

use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_protocol::{Options, Quorum, Rejection, Request, Response};

use crate::http::problem::Problem;

/// The header that marks a response served with a lower quorum than requested.
pub(crate) const DEGRADED: HeaderName = HeaderName::from_static("quorate-degraded");

/// Returns a copy of the request with a quorum of one, or `None` if it is not a get or a write.
pub(crate) fn with_quorum_of_one(request: &Request) -> Option<Request> {
    let mut request = request.clone();
    let options = match &mut request {
        Request::Get(get) => &mut get.options,
        Request::Write(write) => &mut write.options,
        _ => return None,
    };
    let one = Some(Quorum::Count(1));
    let none = Some(Quorum::Count(0));
    *options = Options {
        r: one,
        w: one,
        pr: none,
        pw: none,
        dw: none,
        ..*options
    };
    Some(request)
}

/// Whether the request missed its quorum and is known to have had no effect.
pub(crate) fn is_quorum_failure(response: &Response) -> bool {
    match response {
        Response::Rejected(Rejection::Unavailable { .. }) => true,
        Response::QuorumTimeout(timeout) => !timeout.may_have_written,
        _ => false,
    }
}

/// Adds the [`DEGRADED`] header to the response of a retry with a quorum of one.
pub(crate) fn mark_response(
    response: Result<HttpResponse, Problem>,
) -> Result<HttpResponse, Problem> {
    let mut response = response.unwrap_or_else(IntoResponse::into_response);
    let value = HeaderValue::from_static("one");
    response.headers_mut().insert(DEGRADED, value);
    Ok(response)
}
