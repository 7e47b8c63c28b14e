//! Serves the OpenAPI document of the HTTP API, at `/openapi.json`.
//!
//! The document is the file `docs/reference/openapi.json`. The tests generate it from
//! [`description`], and fail if the file is not current. So a build of the server needs no
//! generator.

#[cfg(test)]
mod description;

use axum::body::Body;
use axum::http::Method;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::Response;

use crate::http::problem::Problem;
use crate::http::response::memory::SharedBody;

/// The path of the document.
pub(crate) const PATH: &str = "/openapi.json";

const DOCUMENT: &str = include_str!("../../../../../../docs/reference/openapi.json");

const METHODS: &str = "GET, HEAD";

/// Answers a request for the document.
pub(crate) fn respond(method: &Method) -> Result<Response, Problem> {
    if method != Method::GET && method != Method::HEAD {
        return Err(Problem::method_not_allowed(method.as_str(), METHODS));
    }
    let mut response = Response::new(Body::from(DOCUMENT));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response.extensions_mut().insert(SharedBody);
    Ok(response)
}
