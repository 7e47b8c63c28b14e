//! Serves the OpenAPI document of the HTTP API, at `/openapi.json`.
//!
//! The document is the file `docs/reference/openapi.json`. The tests generate it from
//! [`description`], and fail if the file is not current. So a build of the server needs no
//! generator.

#[cfg(test)]
mod description;

use axum::response::Response as HttpResponse;

use crate::http::response::memory::SharedBody;
use crate::http::response::render::{JSON, ok};

/// The path of the document.
pub(crate) const PATH: &str = "/openapi.json";

const DOCUMENT: &str = include_str!("../../../../../../docs/reference/openapi.json");

/// Responds to a request for the document.
pub(crate) fn respond() -> HttpResponse {
    let mut response = ok(JSON, DOCUMENT);
    response.extensions_mut().insert(SharedBody);
    response
}
