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

/// A counter, set, map or Redis value, discriminated by `type`.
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
        /// Bucket kind.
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
            /// Causal context of this value, for use in removals.
            context: String,
            /// Expiry time in UTC. Absent without a TTL.
            #[schema(required = false, format = DateTime)]
            expires: String,
            /// Execution trace, if requested.
            #[schema(required = false)]
            explain: Explanation,
        }
    )*};
}

values! {
    /// A counter.
    CounterValue CounterKind::Counter counter_schema
    /// A set.
    SetValue SetKind::Set set_schema
    /// A map.
    MapValue MapKind::Map map_schema
    /// A Redis value.
    RedisValue RedisKind::Redis redis_schema
}

fn counter_schema() -> OneOfBuilder {
    OneOfBuilder::new()
        .description(Some(
            "Counter value, encoded as a decimal string if it exceeds 64 bits.",
        ))
        .item(ObjectBuilder::new().schema_type(Type::Integer))
        .item(ObjectBuilder::new().schema_type(Type::String))
}

fn set_schema() -> ArrayBuilder {
    ArrayBuilder::new()
        .description(Some("Set elements, sorted."))
        .items(ObjectBuilder::new().schema_type(Type::String))
}

/// An arbitrary JSON object.
pub(super) fn map_schema() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::Object)
        .description(Some(
            "Map fields. Each name has a type suffix, as in `visits_counter`.",
        ))
        .additional_properties(Some(AdditionalProperties::FreeForm(true)))
}

fn redis_schema() -> ObjectBuilder {
    let text = || ObjectBuilder::new().schema_type(Type::String);
    let texts = || ArrayBuilder::new().items(text());
    let by_name = || ObjectBuilder::new().additional_properties(Some(text()));
    ObjectBuilder::new()
        .description(Some(
            "One of `string`, `hash`, `set`, `list` or `zset`. `zset` scores are strings such \
             as `1.5` or `inf`. Byte strings that are empty, are not UTF-8 or start with `\\x` \
             are hex-encoded with a `\\x` prefix.",
        ))
        .property("string", text())
        .property("hash", by_name())
        .property("set", texts())
        .property("list", texts())
        .property("zset", by_name())
}

/// The value of a counter, set or map.
pub(super) fn any_value_schema() -> OneOfBuilder {
    counter_schema()
        .description(Some("Value of a counter, set, map or Redis key."))
        .item(set_schema())
        .item(map_schema())
}

/// A CRDT operation. Must match the bucket kind.
#[derive(ToSchema)]
#[serde(untagged)]
enum TypedOperation {
    Counter(CounterOperation),
    Set(SetOperation),
    Map(MapOperation),
    Redis(RedisOperation),
}

/// A counter operation.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct CounterOperation {
    /// The number to add.
    increment: i64,
    /// Lower bound. If the result would be below this bound, the request fails with `412` and is
    /// not applied.
    #[schema(required = false)]
    min: i64,
    /// Upper bound, enforced like `min`. The two bounds are mutually exclusive.
    #[schema(required = false)]
    max: i64,
    /// Operation id for deduplicating retries, such as a UUIDv7.
    #[schema(required = false, min_length = 1, max_length = 128)]
    op_id: String,
    /// Whether this is a retry. With the same `op_id`, an increment counts once.
    #[schema(required = false)]
    retry: bool,
}

/// A set operation. Requires `add`, `remove` or both.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
struct SetOperation {
    /// The elements to add.
    #[schema(required = false)]
    add: Vec<String>,
    /// The elements to remove.
    #[schema(required = false)]
    remove: Vec<String>,
    /// Causal context from a previous response. Only elements observed in that response are
    /// removed.
    #[schema(required = false)]
    context: String,
}

/// A map operation.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "update": {"visits_counter": {"increment": 1}, "name_register": "Ada", "admin_flag": true},
    "remove": ["old_set"],
})))]
struct MapOperation {
    /// Updates by field name. Each name has a type suffix: `_counter`, `_set`, `_map`, `_flag` or
    /// `_register`.
    #[schema(schema_with = map_schema)]
    update: (),
    /// The names of the fields to remove.
    #[schema(required = false)]
    remove: Vec<String>,
    /// Causal context from a previous response. Only data observed in that response is removed.
    #[schema(required = false)]
    context: String,
    /// Operation id for deduplicating retried increments, such as a UUIDv7.
    #[schema(required = false, min_length = 1, max_length = 128)]
    op_id: String,
    /// Whether this is a retry. With the same `op_id`, an increment counts once.
    #[schema(required = false)]
    retry: bool,
}

/// A command on a Redis value. An error reply, such as `WRONGTYPE`, is returned as status `409`.
/// Other replies are discarded, so options such as `NX` are rejected: use `If-Match` or
/// `If-None-Match`. Not supported in batches, or with `ttl`, `ttl_if_new` or `return_body`.
#[derive(ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"redis": ["HSET", "name", "Ada"]})))]
struct RedisOperation {
    /// The command name and its arguments, without the key: `SET`, `HSET`, `HDEL`, `SADD`, `SREM`,
    /// `LPUSH`, `RPUSH`, `LREM`, `ZADD` or `ZREM`. An argument with a `\x` prefix is hex-encoded.
    /// `SET` keeps the TTL only with `KEEPTTL`.
    #[schema(min_items = 2)]
    redis: Vec<String>,
}

/// Get a counter, set or map
///
/// With `Accept: text/event-stream`, watches the key.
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
                ("ETag", description = "Causal context for conditional requests. Omitted if larger \
                    than 2 KiB."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
            ),
        ),
        (
            status = 304,
            description = "Not modified.",
            headers(
                ("ETag", description = "Causal context of this value."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
            ),
        ),
        problems::GetTypedValue,
    ),
)]
pub(super) fn get_typed_value() {}

/// Update a counter, set or map
///
/// In a Redis database, runs a command on the key.
#[utoipa::path(
    post,
    path = "/v1/buckets/{bucket}/crdt/{key}",
    params(BucketPath, KeyPath, parameters::Change, WriteConditions, SessionHeader),
    request_body = TypedOperation,
    responses(
        (status = 204, description = "Operation applied."),
        (
            status = 200,
            description = "Operation applied (`return_body=true`). Returns the resulting value.",
            body = TypedValue,
            headers(
                ("ETag", description = "Causal context of this value. Omitted if larger than 2 \
                    KiB."),
                ("Quorate-Expires", description = "Expiry time, if the value has a TTL."),
            ),
        ),
        problems::ChangeTypedValue,
    ),
)]
pub(super) fn change_typed_value() {}

/// Delete a counter, set or map
///
/// Deletes the data covered by the context. Without a context, reads the key and deletes the data
/// found.
#[utoipa::path(
    delete,
    path = "/v1/buckets/{bucket}/crdt/{key}",
    params(
        BucketPath, KeyPath, parameters::Delete, ContextHeader, WriteConditions, SessionHeader,
    ),
    responses(
        (status = 204, description = "The value was deleted, or the key did not exist."),
        problems::DeleteTypedValue,
    ),
)]
pub(super) fn delete_typed_value() {}
