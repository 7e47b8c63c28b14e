//! Renders backend responses as HTTP responses.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, VARY,
};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response as HttpResponse};
use bytes::Bytes;
use quorate_protocol::{Explanation, KeyContent, KeyResponse, LiveValue, Response, Value};
use serde::Serialize;

use super::crdt;
use super::siblings::SegmentedBody;
use super::value_headers::{insert_expires, insert_metadata};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::accept;
use crate::http::request::headers::encode_context;
use crate::http::request::params::Operation;
use crate::http::request::selection::{self, ContentSelection};
use crate::http::tags::{CONTEXT, entity_tag};

/// The number of siblings in a response.
const SIBLINGS: HeaderName = HeaderName::from_static("quorate-siblings");

/// The initial capacity of a response's header map. It covers the response to a get.
const HEADERS_EXPECTED: usize = 12;

const BYTES: HeaderValue = HeaderValue::from_static("bytes");

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(crate) const NDJSON: HeaderValue = HeaderValue::from_static("application/x-ndjson");
pub(crate) const EVENT_STREAM: HeaderValue = HeaderValue::from_static("text/event-stream");

/// Extracts the result for a single key from a backend response.
///
/// # Errors
/// Fails if the request failed, or if there is no value to return.
pub(crate) fn extract_key_result(
    operation: Operation,
    response: Response,
) -> Result<KeyResponse, Problem> {
    match (operation, response.into_key_response()) {
        (Operation::Get | Operation::Expire, Ok(KeyResponse::Absent)) => Err(key_not_found()),
        (_, Ok(KeyResponse::Found(KeyContent::Values { siblings, .. }))) if siblings.is_empty() => {
            Err(key_not_found())
        }
        (Operation::Get, Ok(response @ KeyResponse::Written { .. })) => {
            Err(unexpected_response(operation, &response.into()))
        }
        // Within an atomic batch, `return_body` applies to deletes too, but they return no values.
        (Operation::Delete, Ok(_)) => Ok(KeyResponse::Absent),
        (_, Ok(response)) => Ok(response),
        (_, Err(response)) => Err(failure_to_problem(operation, response)),
    }
}

/// Converts the backend's response to a failed request into a problem.
pub(crate) fn failure_to_problem(operation: Operation, response: Response) -> Problem {
    match response {
        Response::Rejected(rejection) => rejection.into(),
        Response::QuorumTimeout(timeout) if operation == Operation::Change => {
            Problem::crdt_quorum_timeout(timeout)
        }
        Response::QuorumTimeout(timeout) => timeout.into(),
        response => unexpected_response(operation, &response),
    }
}

/// Returns the HTTP status for a key's result. A put with `return_body` gets 200 even if there are
/// siblings, because its value was stored.
pub(crate) fn http_status(operation: Operation, response: &KeyResponse) -> StatusCode {
    match response {
        // `Absent` means that a stored value expired or was deleted before it could be returned, or
        // that there was no value to delete.
        KeyResponse::Absent | KeyResponse::Written { .. } | KeyResponse::Replies(_) => {
            StatusCode::NO_CONTENT
        }
        KeyResponse::Found(KeyContent::Values { siblings, .. })
            if operation == Operation::Get && siblings.len() > 1 =>
        {
            StatusCode::MULTIPLE_CHOICES
        }
        KeyResponse::Found(_) => StatusCode::OK,
    }
}

/// Builds the HTTP response to a single-key request, in the format that the request headers select.
/// A JSON response embeds the explanation.
pub(crate) fn respond(
    operation: Operation,
    parts: &Parts,
    response: KeyResponse,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let status = http_status(operation, &response);
    let (mut response, context) = match response {
        KeyResponse::Absent | KeyResponse::Replies(_) => return Ok(empty(status)),
        KeyResponse::Written { context } => (empty(status), context),
        KeyResponse::Found(KeyContent::Crdt(crdt)) => {
            return crdt::respond(operation, parts, &crdt, explanation);
        }
        KeyResponse::Found(KeyContent::Values { siblings, context }) => {
            match <[_; 1]>::try_from(siblings) {
                Ok([only]) => (
                    build_single_value_response(operation, parts, only)?,
                    context,
                ),
                Err(siblings) => {
                    if operation == Operation::Get {
                        selection::check_siblings(&parts.headers)?;
                    }
                    let count = siblings.len();
                    let format = accept::preferred_sibling_format(&parts.headers);
                    let document = SegmentedBody::new(format, siblings, &context, explanation);
                    (build_siblings_response(status, count, document), context)
                }
            }
        }
    };
    // Add the causal context header. Among writes, only a put has a context, because only a put
    // stores a value. The context is in base64url, which is always a valid header value.
    if !context.is_empty()
        && let Ok(value) = HeaderValue::try_from(encode_context(&context))
    {
        response.headers_mut().insert(CONTEXT, value);
    }
    Ok(response)
}

/// The problem to return if the backend's response does not fit the request.
fn unexpected_response(operation: Operation, response: &Response) -> Problem {
    tracing::error!(
        ?operation,
        response = response.name(),
        "unexpected backend response"
    );
    Problem::new(
        ProblemKind::Internal,
        "internal error: unexpected backend response; outcome unknown.",
    )
}

fn key_not_found() -> Problem {
    Problem::new(ProblemKind::KeyNotFound, "key not found.")
}

/// Builds a `200 OK` response.
pub(crate) fn ok(content_type: HeaderValue, body: impl Into<Body>) -> HttpResponse {
    let mut response = empty(StatusCode::OK);
    *response.body_mut() = body.into();
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// Builds a `200 OK` response with a JSON body.
pub(crate) fn ok_json(document: &impl Serialize) -> HttpResponse {
    // Serialisation cannot fail: the documents have only strings, numbers and lists.
    ok(JSON, serde_json::to_vec(document).unwrap_or_default())
}

pub(crate) fn empty(status: StatusCode) -> HttpResponse {
    let mut response = HttpResponse::new(Body::empty());
    *response.status_mut() = status;
    response.headers_mut().reserve(HEADERS_EXPECTED);
    response
}

/// Builds the response for a single value, applying a get's conditions and range.
fn build_single_value_response(
    operation: Operation,
    parts: &Parts,
    found: LiveValue,
) -> Result<HttpResponse, Problem> {
    let value = &found.value;
    let tag = entity_tag(&found.dot);
    let size = value.data.len();
    let selection = match operation {
        Operation::Get => ContentSelection::new(parts, &tag, size)?,
        _ => ContentSelection::Whole,
    };
    let mut response = match &selection {
        ContentSelection::NotModified(_) => empty(StatusCode::NOT_MODIFIED),
        ContentSelection::Whole => build_value_response(value, value.data.clone()),
        ContentSelection::Partial(range) => {
            // Copy the range, because a slice would keep the whole value in memory until the client
            // has read the response.
            let part = Bytes::copy_from_slice(&value.data[range.clone()]);
            let mut response = build_value_response(value, part);
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            let range = format!("{}-{}", range.start, range.end - 1);
            insert_content_range(&mut response, &range, size);
            response
        }
        ContentSelection::Unsatisfiable => {
            let problem = Problem::new(
                ProblemKind::RangeNotSatisfiable,
                format!("range start out of bounds (value size {size} bytes)."),
            );
            let mut response = problem.with_member("size", size).into_response();
            insert_content_range(&mut response, "*", size);
            return Ok(response);
        }
    };
    let headers = response.headers_mut();
    if operation == Operation::Get {
        headers.insert(ACCEPT_RANGES, BYTES);
    }
    if matches!(
        selection,
        ContentSelection::NotModified(_) | ContentSelection::Partial(_)
    ) {
        // The response varies by `Accept-Encoding`, because a whole value may be sent compressed.
        headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
    }
    let tag = match selection {
        ContentSelection::NotModified(tag) => tag,
        _ => &tag,
    };
    // An entity tag is always a valid header value.
    if let Ok(tag) = HeaderValue::from_str(tag) {
        headers.insert(ETAG, tag);
    }
    insert_expires(headers, found.expires_ms);
    Ok(response)
}

/// Builds a response with the metadata of `value` as headers, and `data` as the body.
fn build_value_response(value: &Value, data: Bytes) -> HttpResponse {
    let mut response = empty(StatusCode::OK);
    let headers = response.headers_mut();
    insert_metadata(value, headers);
    headers.insert(CONTENT_LENGTH, data.len().into());
    *response.body_mut() = Body::from(data);
    response
}

fn insert_content_range(response: &mut HttpResponse, range: &str, size: usize) {
    // Digits and punctuation are a valid header value.
    if let Ok(range) = HeaderValue::try_from(format!("bytes {range}/{size}")) {
        response.headers_mut().insert(CONTENT_RANGE, range);
    }
}

fn build_siblings_response(
    status: StatusCode,
    count: usize,
    document: SegmentedBody,
) -> HttpResponse {
    let mut response = empty(status);
    let headers = response.headers_mut();
    headers.insert(SIBLINGS, count.into());
    headers.insert(VARY, HeaderValue::from_static("accept"));
    headers.insert(CONTENT_TYPE, document.media_type.clone());
    headers.insert(CONTENT_LENGTH, document.length().into());
    *response.body_mut() = document.into_body();
    response
}
