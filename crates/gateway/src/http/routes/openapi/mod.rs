//! Serves the OpenAPI document of the HTTP API, at `/openapi.json`.
//!
//! The document is the file `docs/reference/openapi.json`. The tests generate it from
//! [`description`], and fail if the file is not current. So a build of the server needs no
//! generator.

#[cfg(test)]
mod description;

use axum::response::Response;

use crate::http::response::answers::{JSON, ok};
use crate::http::response::memory::SharedBody;

/// The path of the document.
pub(crate) const PATH: &str = "/openapi.json";

const DOCUMENT: &str = include_str!("../../../../../../docs/reference/openapi.json");

/// Answers a request for the document.
pub(crate) fn respond() -> Response {
    let mut response = ok(JSON, DOCUMENT);
    response.extensions_mut().insert(SharedBody);
    response
}
