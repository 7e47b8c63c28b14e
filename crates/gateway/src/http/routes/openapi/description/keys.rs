//! Keys and values.

use std::collections::BTreeMap;

use quorate_protocol::Explanation;
use utoipa::ToSchema;

use super::parameters::{self, BucketPath, ContextHeader, KeyPath, SessionHeader};
use super::parameters::{ReadConditions, ValueRange, WriteConditions};
use super::{problems, typed};
use crate::http::routes::prefixes::KeyCount;
use crate::http::routes::ttl::RemainingTtl;

/// The bytes of a value.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
struct ValueBytes(Vec<u8>);

/// Concurrently written values of a key.
#[derive(ToSchema)]
struct Siblings {
    /// Causal context covering all siblings. A put with this context replaces them.
    context: String,
    /// At least two values.
    siblings: Vec<Sibling>,
    /// Execution trace, if requested.
    #[schema(required = false)]
    explain: Explanation,
}

/// A sibling value.
#[derive(ToSchema)]
pub(super) struct Sibling {
    /// The value, if it is text.
    #[schema(required = false)]
    value: String,
    /// The value in base64, if it is not text.
    #[schema(required = false, content_encoding = "base64")]
    value_base64: String,
    /// Stored content type.
    content_type: Option<String>,
    /// User metadata.
    meta: BTreeMap<String, String>,
    /// Id of the write that created this value.
    dot: String,
    /// Expiry time in UTC. Absent without a TTL.
    #[schema(required = false, format = DateTime)]
    expires: String,
}

/// Get a key
///
/// Returns `200` for a single value and `300` for siblings. With `Accept: text/event-stream` and no
/// parameters, watches the key and streams `value`, `absent`, `ready` and `problem` events.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(BucketPath, KeyPath, parameters::Get, ReadConditions, ValueRange, SessionHeader),
    responses(
        (
            status = 200,
            description = "The value with its stored content type. Metadata is returned in \
                 `Quorate-Meta-NAME` headers.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Causal context of this value."),
                ("ETag", description = "Entity tag for conditional requests."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
                ("Quorate-Missing-Meta", description = "Number of omitted metadata entries."),
            ),
            links(("replace" = (
                operation_id = "put_key",
                description = "Causal context for overwriting the value.",
                parameters(
                    ("bucket" = "$request.path.bucket"),
                    ("key" = "$request.path.key"),
                    ("Quorate-Context" = "$response.header.Quorate-Context"),
                ),
            ))),
        ),
        (
            status = 206,
            description = "The requested byte range.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Causal context of this value."),
                ("Content-Range", description = "Returned byte range and total value size."),
                ("ETag", description = "Entity tag of the value."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
            ),
        ),
        (
            status = 300,
            description = "The siblings, as JSON or as `multipart/mixed`.",
            content((Siblings = "application/json"), ("multipart/mixed")),
            headers(
                ("Quorate-Context", description = "Causal context covering all siblings."),
                ("Quorate-Siblings", description = "Number of siblings."),
            ),
            links(("replace" = (
                operation_id = "put_key",
                description = "Causal context for overwriting the value.",
                parameters(
                    ("bucket" = "$request.path.bucket"),
                    ("key" = "$request.path.key"),
                    ("Quorate-Context" = "$response.header.Quorate-Context"),
                ),
            ))),
        ),
        (
            status = 304,
            description = "Not modified.",
            headers(
                ("Quorate-Context", description = "Causal context of this value."),
                ("ETag", description = "Entity tag of the value."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
            ),
        ),
        problems::GetKey,
    ),
)]
pub(super) fn get_key() {}

/// Put a value
///
/// Replaces the values covered by the context or, without a context, the values on the coordinating
/// replica. The content type and all `Quorate-Meta-NAME` headers are stored with the value. A
/// context cannot be combined with `If-Match: *`.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(
        BucketPath, KeyPath, parameters::Put, ContextHeader, WriteConditions, SessionHeader,
    ),
    request_body(
        description = "The value. Any `Content-Type` is accepted and stored with it.",
        // `text/plain` has no schema, so that generated TypeScript clients accept any body.
        content((inline(ValueBytes) = "application/octet-stream"), ("text/plain")),
    ),
    responses(
        (
            status = 204,
            description = "Value stored.",
            headers(("Quorate-Context", description = "Causal context covering only this write.")),
        ),
        (
            status = 200,
            description = "Value stored (`return_body=true`). Returns the current value or \
                siblings in the same format as a get.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Causal context covering all siblings."),
                ("Quorate-Siblings", description = "Number of siblings, if any."),
                ("ETag", description = "Entity tag, if the key has a single value."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
                ("Quorate-Missing-Meta", description = "Number of omitted metadata entries."),
            ),
        ),
        problems::PutKey,
    ),
)]
pub(super) fn put_key() {}

/// Delete a key
///
/// Deletes the values covered by the context. Without a context, reads the key and deletes the
/// values found.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(
        BucketPath, KeyPath, parameters::Delete, ContextHeader, WriteConditions, SessionHeader,
    ),
    responses(
        (status = 204, description = "The values were deleted, or the key did not exist."),
        problems::DeleteKey,
    ),
)]
pub(super) fn delete_key() {}

/// Set a TTL
///
/// Updates the expiry time without modifying the value, in any bucket kind. `ttl` is required.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/ttl/{key}",
    params(BucketPath, KeyPath, parameters::Expire, SessionHeader),
    responses(
        (status = 204, description = "TTL updated."),
        problems::SetTtl,
    ),
)]
pub(super) fn set_ttl() {}

/// Get a TTL
///
/// Returns how long a key has left, in any bucket kind.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/ttl/{key}",
    params(BucketPath, KeyPath, parameters::GetTtl),
    responses(
        (status = 200, description = "The key exists.", body = RemainingTtl),
        problems::GetTtl,
    ),
)]
pub(super) fn get_ttl() {}

/// A page of keys.
#[derive(ToSchema)]
struct KeyPage {
    /// The keys, in order. Absent with `values=true`.
    #[schema(required = false)]
    keys: Vec<String>,
    /// Keys and their values, with `values=true`.
    #[schema(required = false)]
    items: Vec<Item>,
    /// Cursor to pass as `after` for the next page. `null` on the last page.
    #[schema(required = true)]
    next: Option<String>,
}

/// A key and its values.
#[derive(ToSchema)]
struct Item {
    /// The key.
    key: String,
    /// Causal context for overwriting or deleting the returned values.
    context: String,
    /// The values. Absent for a counter, set or map.
    #[schema(required = false)]
    siblings: Vec<Sibling>,
    /// CRDT type (counter, set or map).
    #[schema(required = false)]
    r#type: quorate_protocol::BucketKind,
    /// CRDT value.
    #[schema(required = false, schema_with = typed::any_value_schema)]
    value: (),
    /// CRDT expiry time in UTC. Absent without a TTL.
    #[schema(required = false, format = DateTime)]
    expires: String,
}

/// List keys
///
/// Returns keys in byte order, with their values if `values=true`. With `Accept:
/// application/x-ndjson`, streams one line per key: `{"key": "…"}` or an item. A final `{"error":
/// …}` line means that the listing is incomplete. With `Accept: text/event-stream`, watches up to
/// 10,000 keys, with the same events as a get. Watches accept only `prefix`.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/keys",
    params(BucketPath, parameters::List),
    responses(
        (
            status = 200,
            description = "A page of keys.",
            body = KeyPage,
        ),
        problems::ListKeys,
    ),
)]
pub(super) fn list_keys() {}

/// Count keys
///
/// Reads all selected keys, but not their values. `timeout` applies to each page of 10,000 keys.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/count",
    params(BucketPath, parameters::Count),
    responses(
        (status = 200, description = "The number of keys.", body = KeyCount),
        problems::ListKeys,
    ),
)]
pub(super) fn count_keys() {}

/// Delete a prefix
///
/// Deletes all keys with `prefix`, which must not be empty, in any bucket kind. This is not atomic:
/// after an error, repeat the request. `timeout` applies to each delete. Requires the `read` and
/// `write` roles.
#[utoipa::path(
    post,
    path = "/v1/buckets/{bucket}/delete-prefix",
    params(BucketPath, parameters::DeletePrefix),
    responses(
        (status = 200, description = "The number of deleted keys.", body = KeyCount),
        problems::DeletePrefix,
    ),
)]
pub(super) fn delete_prefix() {}
