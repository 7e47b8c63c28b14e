//! Counters, sets and maps. Operations arrive as JSON, and values are returned as JSON.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, ETAG, HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_crdt::Value;
use quorate_crdt::json::Request as Document;
use quorate_protocol::{Change, ExpirySpec, Explanation, TypedValue, timestamp_text};
use serde_json::{Value as Json, json};

use super::{explain, render};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::Operation;
use crate::http::request::{headers, json_body, selection};

/// The maximum length of an entity tag, which grows with the number of elements. By default, nginx
/// accepts 4 KiB for all headers of a response together. The body always has the context, and a
/// client can send it as a tag.
const TAG_BYTES_MAX: usize = 2 * 1024;

/// Parses the operation in a body. Also returns the context in it.
pub(crate) fn parse(
    document: &[u8],
    lifetime: Option<ExpirySpec>,
) -> Result<(Change, Option<Bytes>), Problem> {
    let json = json_body::object(document, r#"{"increment": 1}"#)?;
    change(&json, lifetime)
}

/// Reads an operation. `lifetime` is the new time to live of the whole value. Also returns the
/// context that the client sent with it.
pub(crate) fn change(
    json: &Json,
    lifetime: Option<ExpirySpec>,
) -> Result<(Change, Option<Bytes>), Problem> {
    let document = Document::from_json(json).map_err(|error| {
        Problem::malformed(format!("invalid operation: {error}.")).with("at", error.at)
    })?;
    let context = document.context.as_deref().map(headers::decode_context);
    let change = Change {
        operations: vec![document.operation.encode()],
        op_id: document.op_id,
        retry: document.retry,
        lifetime,
    };
    Ok((change, context.transpose()?))
}

/// The response with a value. Its entity tag is its context. A get has no body if the client has
/// the value already.
pub(crate) fn respond(
    operation: Operation,
    parts: &Parts,
    crdt: &TypedValue,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let tag = format!("\"{}\"", headers::encode_context(&crdt.context));
    let known = match operation {
        Operation::Get => selection::known(&parts.headers, &tag)?,
        _ => None,
    };
    let mut response = HttpResponse::default();
    let out = response.headers_mut();
    // Base64url is always a valid header value.
    if tag.len() <= TAG_BYTES_MAX
        && let Ok(tag) = HeaderValue::from_str(known.unwrap_or(&tag))
    {
        out.insert(ETAG, tag);
    }
    render::put_expires(out, crdt.expires_ms);
    if known.is_some() {
        // The document may be sent compressed.
        out.insert(VARY, HeaderValue::from_static("accept-encoding"));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    out.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let mut document = show(crdt)?;
    if let Some(explanation) = explanation {
        document["explain"] = explain::member(explanation);
    }
    *response.body_mut() = Body::from(document.to_string());
    Ok(response)
}

/// A value as a JSON document.
pub(crate) fn show(crdt: &TypedValue) -> Result<Json, Problem> {
    let value = Value::decode(&crdt.value).map_err(|error| {
        tracing::error!(%error, "failed to decode CRDT");
        Problem::new(
            ProblemKind::Internal,
            "internal error: failed to decode value.",
        )
    })?;
    let mut document = json!({
        "type": crdt.kind.name(),
        "value": value.to_json(),
        "context": headers::encode_context(&crdt.context),
    });
    if let Some(expires_ms) = crdt.expires_ms {
        document["expires"] = timestamp_text(expires_ms).into();
    }
    Ok(document)
}
