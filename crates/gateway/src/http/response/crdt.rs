//! Counters, sets and maps. Operations arrive as JSON, and values are returned as JSON.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, ETAG, HeaderValue, VARY};
use axum::http::request::Parts;
use axum::response::Response as HttpResponse;
use bytes::Bytes;
use quorate_crdt::Value;
use quorate_crdt::json::Request as Document;
use quorate_protocol::{Change, ExpirySpec, Explanation, TypedValue, format_timestamp};
use serde_json::{Value as Json, json};

use super::{explain, value_headers};
use crate::http::problem::{Problem, ProblemKind};
use crate::http::request::params::Operation;
use crate::http::request::{headers, selection};

/// The maximum length of an entity tag, which grows with the number of elements. By default, nginx
/// limits all response headers together to 4 KiB. A longer tag is omitted, and the client can use
/// the context in the body instead.
const TAG_BYTES_MAX: usize = 2 * 1024;

/// Converts JSON into a CRDT operation and its causal context. `expiry` is the new time to live of
/// the whole value.
pub(crate) fn change_from_json(
    json: &Json,
    expiry: Option<ExpirySpec>,
) -> Result<(Change, Option<Bytes>), Problem> {
    let document = Document::from_json(json).map_err(|error| {
        Problem::malformed(format!("invalid operation: {error}.")).with_member("at", error.at)
    })?;
    let context = document
        .context
        .as_deref()
        .map(headers::decode_context_field);
    let change = Change {
        operations: vec![document.operation.encode()],
        op_id: document.op_id,
        retry: document.retry,
        lifetime: expiry,
    };
    Ok((change, context.transpose()?))
}

/// Builds the response for a CRDT value, whose entity tag is its causal context. A get has no body
/// if the client has already cached the value.
pub(crate) fn respond(
    operation: Operation,
    parts: &Parts,
    crdt: &TypedValue,
    explanation: Option<&Explanation>,
) -> Result<HttpResponse, Problem> {
    let tag = format!("\"{}\"", headers::encode_context(&crdt.context));
    let cached_tag = match operation {
        Operation::Get => selection::check_conditions(&parts.headers, &tag)?,
        _ => None,
    };
    let mut response = HttpResponse::default();
    let response_headers = response.headers_mut();
    // Base64url is always a valid header value.
    if tag.len() <= TAG_BYTES_MAX
        && let Ok(tag) = HeaderValue::from_str(cached_tag.unwrap_or(&tag))
    {
        response_headers.insert(ETAG, tag);
    }
    value_headers::insert_expires(response_headers, crdt.expires_ms);
    if cached_tag.is_some() {
        // The response varies by `Accept-Encoding`, because the document may be sent compressed.
        response_headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        return Ok(response);
    }
    response_headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let mut document = to_document(crdt)?;
    if let Some(explanation) = explanation {
        document["explain"] = explain::to_json(explanation);
    }
    *response.body_mut() = Body::from(document.to_string());
    Ok(response)
}

/// Converts a CRDT value into a JSON document.
pub(crate) fn to_document(crdt: &TypedValue) -> Result<Json, Problem> {
    let value = Value::decode(&crdt.value).map_err(|error| {
        tracing::error!(%error, "failed to decode CRDT");
        Problem::new(
            ProblemKind::Internal,
            "internal error: failed to decode value.",
        )
    })?;
    let mut document = json!({
        "type": crdt.kind.name(),
        "value": null,
        "context": headers::encode_context(&crdt.context),
    });
    // `json!` would copy the value.
    document["value"] = value.to_json();
    if let Some(expires_ms) = crdt.expires_ms {
        document["expires"] = format_timestamp(expires_ms).into();
    }
    Ok(document)
}
