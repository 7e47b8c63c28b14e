//! Downgrading consistency retry (`degraded=one`): if a request cannot reach its quorum, the
//! gateway sends it again, and one replica is then enough.

use axum::http::header::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response as HttpResponse};
use quorate_protocol::{Options, Quorum, Rejection, Request, Response};

use crate::http::problem::Problem;

/// The header of a response that has a lower quorum than the request asked for.
pub(crate) const DEGRADED: HeaderName = HeaderName::from_static("quorate-degraded");

/// The same request for a single replica. `None` if it has no quorum.
pub(crate) fn for_one_replica(request: &Request) -> Option<Request> {
    let mut request = request.clone();
    let options = match &mut request {
        Request::Get(get) => &mut get.options,
        Request::Write(write) => &mut write.options,
        _ => return None,
    };
    let (one, none) = (Some(Quorum::Count(1)), Some(Quorum::Count(0)));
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

/// Whether the request failed because of its quorum, and has changed nothing.
pub(crate) fn is_quorum_failure(response: &Response) -> bool {
    match response {
        Response::Rejected(Rejection::Unavailable { .. }) => true,
        Response::QuorumTimeout(timeout) => !timeout.may_have_written,
        _ => false,
    }
}

/// Marks the response to a request that was sent again for a single replica.
pub(crate) fn mark(response: Result<HttpResponse, Problem>) -> Result<HttpResponse, Problem> {
    let mut response = response.unwrap_or_else(IntoResponse::into_response);
    let value = HeaderValue::from_static("one");
    response.headers_mut().insert(DEGRADED, value);
    Ok(response)
}
