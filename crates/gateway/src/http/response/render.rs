//! Renders backend responses as HTTP responses.

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, VARY,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response as HttpResponse};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::{
    Explanation, KeyContent, KeyResponse, LiveValue, Response, Value, timestamp_text,
};
use serde::Serialize;

use super::crdt;
use super::siblings::SegmentedBody;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::accept;
use crate::http::request::headers::{META_PREFIX, encode_context};
use crate::http::request::params::Operation;
use crate::http::request::selection::{self, ContentSelection};
use crate::http::tags::CONTEXT;

/// The number of siblings in a response.
const SIBLINGS: HeaderName = HeaderName::from_static("quorate-siblings");
/// When the value expires, in UTC as in RFC 3339. Absent if the value does not expire.
const EXPIRES: HeaderName = HeaderName::from_static("quorate-expires");
/// How many metadata entries cannot be written as headers. Values that were not stored over HTTP
/// may have such entries.
const MISSING_META: HeaderName = HeaderName::from_static("quorate-missing-meta");

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(crate) const NDJSON: HeaderValue = HeaderValue::from_static("application/x-ndjson");
pub(crate) const EVENT_STREAM: HeaderValue = HeaderValue::from_static("text/event-stream");
const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// The backend's response for a key.
///
/// # Errors
/// A problem, if the request failed, or if there is no value to return.
pub(crate) fn of_key(operation: Operation, response: Response) -> Result<KeyResponse, Problem> {
    match (operation, response.of_key()) {
        (Operation::Get | Operation::Expire, Ok(KeyResponse::Absent)) => Err(absent()),
        (_, Ok(KeyResponse::Found(KeyContent::Values { siblings, .. }))) if siblings.is_empty() => {
            Err(absent())
        }
        (Operation::Get, Ok(response @ KeyResponse::Written { .. })) => {
            Err(unexpected_response(operation, &response.into()))
        }
        // Within an atomic batch, `return_body` applies to deletes too, but they return no values.
        (Operation::Delete, Ok(_)) => Ok(KeyResponse::Absent),
        (_, Ok(response)) => Ok(response),
        (_, Err(response)) => Err(failure(operation, response)),
    }
}

/// The problem for a response that is not about keys: the request has failed.
pub(crate) fn failure(operation: Operation, response: Response) -> Problem {
    match response {
        Response::Rejected(rejection) => rejection.into(),
        Response::QuorumTimeout(timeout) if operation == Operation::Change => {
            Problem::of_change(timeout)
        }
        Response::QuorumTimeout(timeout) => timeout.into(),
        response => unexpected_response(operation, &response),
    }
}

/// The status of the response. A put that asks for the key's values gets 200 even if there are
/// siblings, because its value was stored.
pub(crate) fn status_of(operation: Operation, response: &KeyResponse) -> StatusCode {
    match response {
        // A value was stored, but has expired or was deleted before it could be returned. Or there
        // was no value to delete.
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

/// The response to a request on a key. `parts` are those of the request, and select the format. If
/// the response is a JSON document, it contains the explanation.
pub(crate) fn respond(
    operation: Operation,
    parts: &Parts,
    response: KeyResponse,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let status = status_of(operation, &response);
    let (mut response, context) = match response {
        KeyResponse::Absent | KeyResponse::Replies(_) => return Ok(empty(status)),
        KeyResponse::Written { context } => (empty(status), context),
        KeyResponse::Found(KeyContent::Crdt(crdt)) => {
            return crdt::respond(operation, parts, &crdt, explanation);
        }
        KeyResponse::Found(KeyContent::Values { siblings, context }) => {
            match <[_; 1]>::try_from(siblings) {
                Ok([only]) => (one(operation, parts, only)?, context),
                Err(siblings) => {
                    if operation == Operation::Get {
                        selection::check_siblings(&parts.headers)?;
                    }
                    let (count, format) = (siblings.len(), accept::preferred(&parts.headers));
                    let document = SegmentedBody::new(format, siblings, &context, explanation);
                    (several(status, count, document), context)
                }
            }
        }
    };
    // Only a put has stored something that a context can name. Base64url is always a valid header
    // value.
    if !context.is_empty()
        && let Ok(value) = HeaderValue::from_str(&encode_context(&context))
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

fn absent() -> Problem {
    Problem::new(ProblemKind::KeyNotFound, "key not found.")
}

/// A response with the status 200.
pub(crate) fn ok(content_type: HeaderValue, body: impl Into<Body>) -> HttpResponse {
    let mut response = HttpResponse::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// A response with the status 200 and a JSON document.
pub(crate) fn ok_json(document: &impl Serialize) -> HttpResponse {
    // Strings, numbers and lists always serialise.
    ok(JSON, serde_json::to_vec(document).unwrap_or_default())
}

pub(crate) fn empty(status: StatusCode) -> HttpResponse {
    let mut response = HttpResponse::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// The response for a single value. A get may have selected only a part of it.
fn one(operation: Operation, parts: &Parts, found: LiveValue) -> Result<HttpResponse, Problem> {
    let value = &found.value;
    let (tag, size) = (entity_tag(&found.dot), value.data.len());
    let selection = match operation {
        Operation::Get => ContentSelection::new(parts, &tag, size)?,
        _ => ContentSelection::Whole,
    };
    let mut response = match &selection {
        ContentSelection::NotModified(_) => empty(StatusCode::NOT_MODIFIED),
        ContentSelection::Whole => bytes_of(value, value.data.clone()),
        ContentSelection::Partial(range) => {
            // A slice would keep the whole value in memory until the client has read its part.
            let part = Bytes::copy_from_slice(&value.data[range.clone()]);
            let mut response = bytes_of(value, part);
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            let range = format!("{}-{}", range.start, range.end - 1);
            put_content_range(&mut response, &range, size);
            response
        }
        ContentSelection::Unsatisfiable => {
            let problem = Problem::new(
                ProblemKind::RangeNotSatisfiable,
                format!("range start out of bounds (value size {size} bytes)."),
            );
            let mut response = problem.with("size", size).into_response();
            put_content_range(&mut response, "*", size);
            return Ok(response);
        }
    };
    let out = response.headers_mut();
    if operation == Operation::Get {
        out.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    }
    if matches!(
        selection,
        ContentSelection::NotModified(_) | ContentSelection::Partial(_)
    ) {
        // The whole value may be sent compressed.
        out.insert(VARY, HeaderValue::from_static("accept-encoding"));
    }
    let tag = match selection {
        ContentSelection::NotModified(tag) => tag,
        _ => &tag,
    };
    // An entity tag contains only characters that a header may have.
    if let Ok(tag) = HeaderValue::from_str(tag) {
        out.insert(ETAG, tag);
    }
    put_expires(out, found.expires_ms);
    Ok(response)
}

/// A response with these bytes of a value.
fn bytes_of(value: &Value, data: Bytes) -> HttpResponse {
    let mut response = HttpResponse::new(Body::empty());
    let out = response.headers_mut();
    describe_value(value, out);
    out.insert(CONTENT_LENGTH, data.len().into());
    *response.body_mut() = Body::from(data);
    response
}

fn put_content_range(response: &mut HttpResponse, range: &str, size: usize) {
    // Digits and punctuation are a valid header value.
    if let Ok(range) = HeaderValue::try_from(format!("bytes {range}/{size}")) {
        response.headers_mut().insert(CONTENT_RANGE, range);
    }
}

/// Adds the time at which a value expires, if it does.
pub(crate) fn put_expires(headers: &mut HeaderMap, expires_ms: Option<u64>) {
    // The text has only digits, letters and punctuation.
    let text = expires_ms.map(|ms| HeaderValue::from_str(&timestamp_text(ms)));
    if let Some(Ok(text)) = text {
        headers.insert(EXPIRES, text);
    }
}

/// The response for several siblings.
fn several(status: StatusCode, count: usize, document: SegmentedBody) -> HttpResponse {
    let mut response = empty(status);
    let out = response.headers_mut();
    out.insert(SIBLINGS, count.into());
    out.insert(VARY, HeaderValue::from_static("accept"));
    out.insert(CONTENT_TYPE, document.media_type.clone());
    out.insert(CONTENT_LENGTH, document.length().into());
    *response.body_mut() = document.into_body();
    response
}

/// Writes content type and metadata as headers. [`MISSING_META`] counts the entries that no header
/// can hold.
pub(crate) fn describe_value(value: &Value, headers: &mut HeaderMap) {
    let content_type = value.content_type.as_deref().map(HeaderValue::from_str);
    headers.insert(
        CONTENT_TYPE,
        match content_type {
            Some(Ok(given)) => given,
            Some(Err(_)) | None => OCTET_STREAM,
        },
    );
    let mut missing = 0u64;
    for (name, text) in &value.meta {
        let name = HeaderName::from_bytes(format!("{META_PREFIX}{name}").as_bytes());
        // As UTF-8, which is also what requests contain.
        match (name, HeaderValue::from_bytes(text.as_bytes())) {
            (Ok(name), Ok(text)) => {
                headers.append(name, text);
            }
            _ => missing += 1,
        }
    }
    if missing > 0 {
        headers.insert(MISSING_META, missing.into());
    }
}

/// A strong entity tag. A dot identifies one write, and so exactly one value. A response with
/// siblings has no tag, because it has no single dot.
pub(crate) fn entity_tag(dot: &str) -> String {
    let is_plain = !dot.is_empty()
        && dot
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b":.@/_-".contains(&byte));
    if is_plain {
        format!("\"{dot}\"")
    } else {
        format!("\"={}\"", URL_SAFE_NO_PAD.encode(dot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags() {
        assert_eq!(entity_tag("0a1b2c3d:17"), "\"0a1b2c3d:17\"");
        assert_eq!(entity_tag(""), "\"=\"");
        assert_eq!(entity_tag("ü\"\n"), "\"=w7wiCg\"");
    }
}
