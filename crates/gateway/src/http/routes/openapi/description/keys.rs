//! Keys and values.

use std::collections::BTreeMap;

use quorate_protocol::Explanation;
use utoipa::ToSchema;

use super::parameters::{self, BucketPath, ContextHeader, KeyPath, SessionHeader};
use super::parameters::{ReadConditions, ValueRange, WriteConditions};
use super::{problems, typed};

/// The bytes of a value.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
struct ValueBytes(Vec<u8>);

/// The values of a key that were written without knowing of each other.
#[derive(ToSchema)]
struct Siblings {
    /// Covers exactly these values. A put with it replaces all of them.
    context: String,
    /// At least two values.
    siblings: Vec<Sibling>,
    /// How the request was handled, if the client asked for it.
    #[schema(required = false)]
    explain: Explanation,
}

/// One of several values.
#[derive(ToSchema)]
pub(super) struct Sibling {
    /// The value, if it is text.
    #[schema(required = false)]
    value: String,
    /// The value in base64, if it is not text.
    #[schema(required = false, content_encoding = "base64")]
    value_base64: String,
    /// The content type with which it was stored.
    content_type: Option<String>,
    /// The metadata with which it was stored.
    meta: BTreeMap<String, String>,
    /// The id of the write that stored it.
    dot: String,
    /// When it expires, in UTC. Absent if it does not.
    #[schema(required = false, format = DateTime)]
    expires: String,
}

/// Get a key
///
/// The response has status `200` if the key has one value, and `300` if it has siblings. With
/// `Accept: text/event-stream` and without parameters, the response is a watch: a stream of the
/// events `value`, `absent`, `ready` and `problem`.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(BucketPath, KeyPath, parameters::Get, ReadConditions, ValueRange, SessionHeader),
    responses(
        (
            status = 200,
            description = "The value, with its content type. Its metadata is in headers \
                           `Quorate-Meta-NAME`.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Covers exactly this value."),
                ("ETag", description = "Identifies this value, for conditions."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
                ("Quorate-Missing-Meta", description = "How many metadata entries are left out."),
            ),
            links(("replace" = (
                operation_id = "put_key",
                description = "Replaces what was read.",
                parameters(
                    ("bucket" = "$request.path.bucket"),
                    ("key" = "$request.path.key"),
                    ("Quorate-Context" = "$response.header.Quorate-Context"),
                ),
            ))),
        ),
        (
            status = 206,
            description = "The part of the value that `Range` asks for.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Covers exactly this value."),
                ("Content-Range", description = "Which part this is, and the size of the value."),
                ("ETag", description = "Identifies this value."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
            ),
        ),
        (
            status = 300,
            description = "The siblings, as JSON or as `multipart/mixed`.",
            content((Siblings = "application/json"), ("multipart/mixed")),
            headers(
                ("Quorate-Context", description = "Covers exactly these values."),
                ("Quorate-Siblings", description = "How many values there are."),
            ),
            links(("replace" = (
                operation_id = "put_key",
                description = "Replaces what was read.",
                parameters(
                    ("bucket" = "$request.path.bucket"),
                    ("key" = "$request.path.key"),
                    ("Quorate-Context" = "$response.header.Quorate-Context"),
                ),
            ))),
        ),
        (
            status = 304,
            description = "The client has the only value already.",
            headers(
                ("Quorate-Context", description = "Covers exactly this value."),
                ("ETag", description = "Identifies this value."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
            ),
        ),
        problems::GetKey,
    ),
)]
pub(super) fn get_key() {}

/// Put a value
///
/// With a context, the value replaces exactly what the context covers. Without one, it replaces the
/// values that the coordinating replica has. Its content type and all headers `Quorate-Meta-NAME`
/// are stored with it. A context cannot be combined with `If-Match: *`.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(
        BucketPath, KeyPath, parameters::Put, ContextHeader, WriteConditions, SessionHeader,
    ),
    request_body(
        description = "The value. Any other `Content-Type` is accepted too, and is stored with the \
                       value.",
        // The second type has no schema. So generated clients in TypeScript accept any body.
        content((inline(ValueBytes) = "application/octet-stream"), ("text/plain")),
    ),
    responses(
        (
            status = 204,
            description = "The value is stored.",
            headers(("Quorate-Context", description = "Covers only this write.")),
        ),
        (
            status = 200,
            description = "With `return_body=true`: the value is stored, and this is what the key \
                           has now. Several values are returned as by a get.",
            content((inline(ValueBytes) = "application/octet-stream"), ("*/*")),
            headers(
                ("Quorate-Context", description = "Covers exactly these values."),
                ("Quorate-Siblings", description = "How many values there are, if several."),
                ("ETag", description = "Identifies the value, if there is one."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
                ("Quorate-Missing-Meta", description = "How many metadata entries are left out."),
            ),
        ),
        problems::PutKey,
    ),
)]
pub(super) fn put_key() {}

/// Delete a key
///
/// With a context, this deletes the values that the context covers. Without one, it deletes what a
/// read returns.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/keys/{key}",
    params(
        BucketPath, KeyPath, parameters::Delete, ContextHeader, WriteConditions, SessionHeader,
    ),
    responses(
        (status = 204, description = "The values are deleted, or there were none."),
        problems::DeleteKey,
    ),
)]
pub(super) fn delete_key() {}

/// Set the time to live of a value
///
/// This changes when a value of any kind expires, and leaves the value as it is. `ttl` is required.
#[utoipa::path(
    put,
    path = "/v1/buckets/{bucket}/ttl/{key}",
    params(BucketPath, KeyPath, parameters::Expire, SessionHeader),
    responses(
        (status = 204, description = "The time to live is set."),
        problems::SetTtl,
    ),
)]
pub(super) fn set_ttl() {}

/// A page of keys.
#[derive(ToSchema)]
struct KeyPage {
    /// The keys, in order. Absent with `values=true`.
    #[schema(required = false)]
    keys: Vec<String>,
    /// With `values=true`: the keys, and what they hold.
    #[schema(required = false)]
    items: Vec<Item>,
    /// The `after` of the next page. `null` on the last page.
    #[schema(required = true)]
    next: Option<String>,
}

/// A key, and what it holds.
#[derive(ToSchema)]
struct Item {
    /// The key.
    key: String,
    /// Covers exactly what was read. A put or delete with it replaces that.
    context: String,
    /// The values. Absent for a counter, set or map.
    #[schema(required = false)]
    siblings: Vec<Sibling>,
    /// For a counter, set or map: its kind.
    #[schema(required = false)]
    r#type: quorate_protocol::BucketKind,
    /// For a counter, set or map: its value.
    #[schema(required = false, schema_with = typed::any_value)]
    value: (),
    /// For a counter, set or map: when it expires, in UTC. Absent if it does not.
    #[schema(required = false, format = DateTime)]
    expires: String,
}

/// List the keys of a bucket
///
/// The keys are sorted by their bytes. With `values=true`, the response has their values, too. With
/// `Accept: application/x-ndjson`, the response is a stream with a line for each key:
/// `{"key": "…"}`, or an item. If its last line is `{"error": …}`, keys are missing. With
/// `Accept: text/event-stream`, the response is a watch of up to 10,000 keys, as for a get. A watch
/// has only the parameter `prefix`.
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
