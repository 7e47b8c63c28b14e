//! The parameters of the operations.

use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ObjectBuilder, OneOfBuilder, Schema, Type};
use utoipa::openapi::{Ref, RefOr, Required};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::http::request::params::{self, Operation, ParamName};

/// The bucket in a path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct BucketPath {
    /// Bucket name: 1 to 128 bytes of UTF-8.
    #[param(min_length = 1, max_length = 128)]
    bucket: String,
}

/// The key in a path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct KeyPath {
    /// Key: 1 to 1,024 bytes of UTF-8. Slashes may be literal or encoded as `%2F`.
    #[param(min_length = 1, max_length = 1024)]
    key: String,
}

/// The header of a request in a session.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct SessionHeader {
    /// `new` to start a session, or the token from a previous response for the same key. Separate
    /// multiple tokens with commas.
    #[param(rename = "Quorate-Session", required = false, example = "new")]
    session: String,
}

/// The header with a context.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ContextHeader {
    /// Causal context from a previous response for the same key. The write replaces or deletes
    /// exactly the values in that response. With `none`, the write replaces nothing.
    #[param(rename = "Quorate-Context", required = false)]
    context: String,
}

/// The conditions of a get.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ReadConditions {
    /// `ETag` of a cached value. Returns `304` if the cached value is still the key's only value.
    #[param(rename = "If-None-Match", required = false)]
    if_none_match: String,
    /// Return the value only if its `ETag` matches (`*` matches any value); otherwise `412`.
    #[param(rename = "If-Match", required = false)]
    if_match: String,
}

/// The part of a value that a get returns.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ValueRange {
    /// Byte range to return, such as `bytes=0-99`.
    #[param(rename = "Range", required = false, example = "bytes=0-99")]
    range: String,
    /// Use `Range` only if the value still has this `ETag`. Otherwise the whole value is returned.
    #[param(rename = "If-Range", required = false)]
    if_range: String,
}

/// The conditions of a write.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct WriteConditions {
    /// Write only if the key's only value has this `ETag`. `*` matches any existing key.
    #[param(rename = "If-Match", required = false, example = "*")]
    if_match: String,
    /// Set to `*` to write only if the key does not exist.
    #[param(rename = "If-None-Match", required = false, example = "*")]
    if_none_match: String,
}

/// The conditions of a change of a bucket.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct BucketConditions {
    /// Set to `*` to update the bucket only if it exists.
    #[param(rename = "If-Match", required = false, example = "*")]
    if_match: String,
    /// Set to `*` to create the bucket only if it does not exist.
    #[param(rename = "If-None-Match", required = false, example = "*")]
    if_none_match: String,
}

/// Declares a type for the query of each operation.
macro_rules! queries {
    ($($name:ident)*) => {$(
        pub(super) struct $name;

        impl IntoParams for $name {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                query(Operation::$name)
            }
        }
    )*};
}

queries!(Get Put Delete List Change Expire Batch Acquire Renew Release Count DeletePrefix GetTtl);

/// The parameters that the gateway accepts in the query of an operation.
fn query(operation: Operation) -> Vec<Parameter> {
    params::accepted_parameters(operation)
        .map(|(name, text)| {
            let (schema, description) = describe_parameter(name);
            ParameterBuilder::new()
                .name(text)
                .parameter_in(ParameterIn::Query)
                .required(match name {
                    ParamName::LockId | ParamName::Confirm => Required::True,
                    ParamName::Prefix if operation == Operation::DeletePrefix => Required::True,
                    _ => Required::False,
                })
                .description(Some(description))
                .schema(Some(schema))
                .build()
        })
        .collect()
}

/// A time to live in a JSON document.
pub(super) struct Ttl;

impl PartialSchema for Ttl {
    fn schema() -> RefOr<Schema> {
        let text = ObjectBuilder::new()
            .schema_type(Type::String)
            .pattern(Some(r"^(none|([1-9][0-9]*(s|m|h|d))+)$"));
        let seconds = ObjectBuilder::new()
            .schema_type(Type::Integer)
            .minimum(Some(1));
        OneOfBuilder::new()
            .description(Some(
                "Time to live: a number of seconds, a duration such as `12h`, or `none`.",
            ))
            .item(seconds)
            .item(text)
            .into()
    }
}

impl ToSchema for Ttl {}

fn describe_parameter(name: ParamName) -> (RefOr<Schema>, &'static str) {
    let of_type = |kind| ObjectBuilder::new().schema_type(kind);
    let boolean = || of_type(Type::Boolean).into();
    let text = |pattern| of_type(Type::String).pattern(Some(pattern)).into();
    let ttl = || text(r"^([1-9][0-9]*|([1-9][0-9]*(s|m|h|d))+)$");
    let part_of_key = || of_type(Type::String).max_length(Some(1024)).into();
    let quorum = || Ref::from_schema_name("Quorum").into();
    let optional_quorum = || Ref::from_schema_name("OptionalQuorum").into();
    match name {
        ParamName::R => (
            quorum(),
            "Read quorum. Also applies to conditional writes, bounded increments, removals \
             without a causal context, TTL updates, and puts with `ttl_if_new`. Invalid for \
             other writes.",
        ),
        ParamName::W => (
            quorum(),
            "Write quorum: the number of replicas that must store the write.",
        ),
        ParamName::Pr => (
            optional_quorum(),
            "Minimum number of primaries in the read quorum.",
        ),
        ParamName::Pw => (
            optional_quorum(),
            "Minimum number of primaries in the write quorum.",
        ),
        ParamName::Dw => (
            optional_quorum(),
            "Durable write quorum: the number of nodes that must sync the write to disk.",
        ),
        ParamName::Timeout => (
            text(r"^([1-9][0-9]*|([1-9][0-9]*(s|m|ms))+)$"),
            "Request timeout: a number of seconds or a duration such as `250ms`. Default `5s`, \
             maximum `5m`.",
        ),
        ParamName::Sloppy => (
            boolean(),
            "Allow fallback nodes to replace unreachable primaries. Listings accept only `false`.",
        ),
        ParamName::ReturnBody => (boolean(), "Return the resulting value after the write."),
        ParamName::Explain => (
            boolean(),
            "Include an execution trace in the response (unstable).",
        ),
        ParamName::Degraded => (
            text("^one$"),
            "Set to `one` to fall back to a single replica if the quorum is unavailable. \
             Linearizable buckets always require a majority.",
        ),
        ParamName::Ttl => (
            text(r"^(none|[1-9][0-9]*|([1-9][0-9]*(s|m|h|d))+)$"),
            "Time to live from now: a number of seconds, a duration such as `12h`, or `none`. \
             Range: `1s` to `3650d`.",
        ),
        ParamName::TtlIfNew => (
            ttl(),
            "Like `ttl`, but applies only if the request creates the value. An existing value \
             keeps its expiry time.",
        ),
        ParamName::Touch => (
            ttl(),
            "Extend the TTL to at least this duration. Requires the `write` role. Cannot be \
             combined with `If-Match` or `Range`.",
        ),
        ParamName::Reservation => (
            of_type(Type::Integer)
                .minimum(Some(0))
                .maximum(Some(i32::MAX))
                .into(),
            "Random number that briefly reserves the key, delaying competing conditional \
             writes. When retrying after a `412`, send the same number with the read and the \
             conditional write. Requires the `write` role.",
        ),
        ParamName::ExtendOnly => (
            boolean(),
            "Update the TTL only if the new expiry time is later.",
        ),
        ParamName::Prefix => (part_of_key(), "Select only keys with this prefix."),
        ParamName::Start => (part_of_key(), "Start of the key range (inclusive)."),
        ParamName::End => (part_of_key(), "End of the key range (exclusive)."),
        ParamName::Reverse => (boolean(), "List keys in descending order."),
        ParamName::Values => (boolean(), "Include values in the response."),
        ParamName::MaxBytes => (
            of_type(Type::Integer)
                .minimum(Some(1))
                .maximum(Some(4_194_304))
                .into(),
            "Page size limit in bytes, with `values=true`. A page contains at least one key.",
        ),
        ParamName::After => (
            of_type(Type::String).into(),
            "Pagination cursor (exclusive): `next` from the previous page, or any key.",
        ),
        ParamName::Confirm => (
            of_type(Type::String).into(),
            "Bucket name, repeated to confirm deletion.",
        ),
        ParamName::LockId => (
            text("^.{1,128}$"),
            "Random id of up to 128 bytes. Generate one per acquisition and reuse it for \
             retries, renewals and release.",
        ),
        ParamName::Holder => (
            text("^.{1,128}$"),
            "Name reported to other clients as `holder`, up to 128 bytes. Defaults to `id`.",
        ),
        ParamName::Lease => (
            text(r"^([1-9][0-9]*|([1-9][0-9]*(ms|s|m|h|d))+)$"),
            "Lease duration: `1s` to `1d`. Default `15s`.",
        ),
        ParamName::Wait => (
            text(r"^([0-9]+|([0-9]+(ms|s|m|h|d))+)$"),
            "Maximum time to wait for the lock, capped per request at `5s` and one third of the \
             lease. Not counted toward `timeout`. Default `0` (try-lock).",
        ),
        ParamName::Limit => (
            of_type(Type::Integer).minimum(Some(1)).into(),
            "Maximum number of keys. A page of a listing has up to 10,000.",
        ),
    }
}
