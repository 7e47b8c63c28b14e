//! Counters, sets and maps.
//!
//! The name of this module is the OpenAPI tag of the CRDT routes. Generated clients depend on it.

use quorate_protocol::Explanation;
use utoipa::ToSchema;
use utoipa::openapi::schema::{
    AdditionalProperties, ArrayBuilder, ObjectBuilder, OneOfBuilder, Type,
};

use super::parameters::{self, BucketPath, ContextHeader, KeyPath, SessionHeader};
use super::parameters::{ReadConditions, WriteConditions};
use super::problems;

/// A counter, set or map, or the value of a Redis client. Its `type` says which.
#[derive(ToSchema)]
#[serde(untagged)]
enum TypedValue {
    Counter(CounterValue),
    Set(SetValue),
    Map(MapValue),
    Redis(RedisValue),
}

/// Declares the response for each kind of value.
macro_rules! values {
    ($($(#[$doc:meta])* $name:ident $kind:ident::$variant:ident $value:ident)*) => {$(
        /// The kind of its bucket.
        #[derive(ToSchema)]
        #[schema(rename_all = "lowercase")]
        enum $kind {
            $variant,
        }

        $(#[$doc])*
        #[derive(ToSchema)]
        struct $name {
            #[schema(inline)]
            r#type: $kind,
            #[schema(schema_with = $value)]
            value: (),
            /// Covers exactly this value, for an operation that removes something.
            context: String,
            /// When it expires, in UTC. Absent if it does not.
            #[schema(required = false, format = DateTime)]
            expires: String,
            /// How the request was handled, if the client asked for it.
            #[schema(required = false)]
            explain: Explanation,
        }
    )*};
}

values! {
    /// A counter.
    CounterValue CounterKind::Counter number
    /// A set.
    SetValue SetKind::Set elements
    /// A map.
    MapValue MapKind::Map fields
    /// The value of a Redis client. Only Redis clients can change it.
    RedisValue RedisKind::Redis redis
}

fn number() -> OneOfBuilder {
    OneOfBuilder::new()
        .description(Some(
            "The number, or a string of its digits if it exceeds 64 bits.",
        ))
        .item(ObjectBuilder::new().schema_type(Type::Integer))
        .item(ObjectBuilder::new().schema_type(Type::String))
}

fn elements() -> ArrayBuilder {
    ArrayBuilder::new()
        .description(Some("The elements, sorted."))
        .items(ObjectBuilder::new().schema_type(Type::String))
}

/// An object with any members.
pub(super) fn fields() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::Object)
        .description(Some(
            "The fields. The name of each ends with its kind, such as `visits_counter`.",
        ))
        .additional_properties(Some(AdditionalProperties::FreeForm(true)))
}

fn redis() -> ObjectBuilder {
    let text = || ObjectBuilder::new().schema_type(Type::String);
    let texts = || ArrayBuilder::new().items(text());
    let by_name = || ObjectBuilder::new().additional_properties(Some(text()));
    ObjectBuilder::new()
        .description(Some(
            "One of `string`, `hash`, `set`, `list` and `zset`. A `zset` has a text with the score \
             of each member, such as `1.5` or `inf`. Bytes that are not UTF-8, are empty or begin \
             with `\\x` are written as `\\x` and hexadecimal digits.",
        ))
        .property("string", text())
        .property("hash", by_name())
        .property("set", texts())
        .property("list", texts())
        .property("zset", by_name())
}

/// The value of a counter, set or map.
pub(super) fn any_value() -> OneOfBuilder {
    number()
        .description(Some(
            "For a counter, set or map, or a key of Redis clients: its value.",
        ))
        .item(elements())
        .item(fields())
}

/// A change of a value. It must fit the kind of the bucket.
#[derive(ToSchema)]
#[serde(untagged)]
enum TypedOperation {
    Counter(CounterOperation),
    Set(SetOperation),
    Map(MapOperation),
}

/// A change of a counter.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct CounterOperation {
    /// The number to add.
    increment: i64,
    /// If the result would be less than this number, the response is `412`, and nothing changes.
    #[schema(required = false)]
    min: i64,
    /// The same, if the result would be more than this number. Only one of the two can be given.
    #[schema(required = false)]
    max: i64,
    /// An id for retries, such as a UUID of version 7.
    #[schema(required = false, min_length = 1, max_length = 128)]
    op_id: String,
    /// Whether this is a retry. With the same `op_id`, an increment counts once.
    #[schema(required = false)]
    retry: bool,
}

/// A change of a set. It has `add`, `remove` or both.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct SetOperation {
    /// The elements to add.
    #[schema(required = false)]
    add: Vec<String>,
    /// The elements to remove.
    #[schema(required = false)]
    remove: Vec<String>,
    /// The context of an earlier response. Only elements that this response had are removed.
    #[schema(required = false)]
    context: String,
}

/// A change of a map.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "update": {"visits_counter": {"increment": 1}, "name_register": "Ada", "admin_flag": true},
    "remove": ["old_set"],
})))]
struct MapOperation {
    /// The change of each field. The name of a field ends with its kind: `_counter`, `_set`,
    /// `_map`, `_flag` or `_register`.
    #[schema(schema_with = fields)]
    update: (),
    /// The names of the fields to remove.
    #[schema(required = false)]
    remove: Vec<String>,
    /// The context of an earlier response. Only what this response had is removed.
    #[schema(required = false)]
    context: String,
    /// If the update has an increment: an id for retries, such as a UUID of version 7.
    #[schema(required = false, min_length = 1, max_length = 128)]
    op_id: String,
    /// Whether this is a retry. With the same `op_id`, an increment counts once.
    #[schema(required = false)]
    retry: bool,
}

/// Get a counter, set or map
///
/// With `Accept: text/event-stream`, the response is a watch, as for other keys.
#[utoipa::path(
    get,
    path = "/v1/buckets/{bucket}/crdt/{key}",
    params(BucketPath, KeyPath, parameters::Get, ReadConditions, SessionHeader),
    responses(
        (
            status = 200,
            description = "The value.",
            body = TypedValue,
            headers(
                ("ETag", description = "The context of this value, for conditions. It is left out \
                                        if it has more than 2 KiB."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
            ),
        ),
        (
            status = 304,
            description = "The client has the value already.",
            headers(
                ("ETag", description = "The context of this value."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
            ),
        ),
        problems::GetTypedValue,
    ),
)]
pub(super) fn get_typed_value() {}

/// Change a counter, set or map
#[utoipa::path(
    post,
    path = "/v1/buckets/{bucket}/crdt/{key}",
    params(BucketPath, KeyPath, parameters::Change, WriteConditions, SessionHeader),
    request_body = TypedOperation,
    responses(
        (status = 204, description = "The operation is done."),
        (
            status = 200,
            description = "With `return_body=true`: the operation is done, and this is the value.",
            body = TypedValue,
            headers(
                ("ETag", description = "The context of this value, if it has at most 2 KiB."),
                ("Quorate-Expires", description = "When the value expires, if it does."),
            ),
        ),
        problems::ChangeTypedValue,
    ),
)]
pub(super) fn change_typed_value() {}

/// Delete a counter, set or map
///
/// This deletes what the context covers. Without a context, it deletes what a read returns.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/crdt/{key}",
    params(
        BucketPath, KeyPath, parameters::Delete, ContextHeader, WriteConditions, SessionHeader,
    ),
    responses(
        (status = 204, description = "The value is deleted, or there was none."),
        problems::DeleteTypedValue,
    ),
)]
pub(super) fn delete_typed_value() {}
