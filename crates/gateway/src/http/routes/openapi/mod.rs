//! Serves the OpenAPI document of the HTTP API, at `/openapi.json`.
//!
//! The document is the committed file `docs/reference/openapi.json`, so building the server needs
//! no generator. The tests generate it from `description`, and fail if the file is out of date.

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
