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
    /// The bucket's name: 1 to 128 bytes of UTF-8.
    #[param(min_length = 1, max_length = 128)]
    bucket: String,
}

/// The key in a path.
#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(super) struct KeyPath {
    /// The key: 1 to 1,024 bytes of UTF-8. It may contain slashes, encoded as `%2F` or not.
    #[param(min_length = 1, max_length = 1024)]
    key: String,
}

/// The header of a request in a session.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct SessionHeader {
    /// Begins a session with `new`, or continues it with the token of an earlier response for the
    /// same key. Separate several tokens with commas.
    #[param(rename = "Quorate-Session", required = false, example = "new")]
    session: String,
}

/// The header with a context.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ContextHeader {
    /// The context of an earlier response for the same key. The write replaces or deletes exactly
    /// the values that this response had. With `none`, it replaces nothing.
    #[param(rename = "Quorate-Context", required = false)]
    context: String,
}

/// The conditions of a get.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ReadConditions {
    /// The `ETag` of a value that the client has. If it is still the only value, the response is
    /// `304`.
    #[param(rename = "If-None-Match", required = false)]
    if_none_match: String,
    /// Return the value only if it has this `ETag`, or with `*`, if there is one. Otherwise the
    /// response is `412`.
    #[param(rename = "If-Match", required = false)]
    if_match: String,
}

/// The part of a value that a get returns.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct ValueRange {
    /// The part of the value to return, such as `bytes=0-99`.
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
    /// Write only if the key has exactly the value with this `ETag`, or with `*`, if it has any.
    #[param(rename = "If-Match", required = false, example = "*")]
    if_match: String,
    /// Write only if the key does not exist. The value is `*`.
    #[param(rename = "If-None-Match", required = false, example = "*")]
    if_none_match: String,
}

/// The conditions of a change of a bucket.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct BucketConditions {
    /// Change the bucket only if it exists. The value is `*`.
    #[param(rename = "If-Match", required = false, example = "*")]
    if_match: String,
    /// Create the bucket only if it is new. The value is `*`.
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

queries!(Get Put Delete List Change Expire Batch Acquire Renew Release);

/// The parameters that the gateway accepts in the query of an operation.
fn query(operation: Operation) -> Vec<Parameter> {
    let describe = |(name, text): (ParamName, &str)| {
        let (schema, description) = describe(name);
        ParameterBuilder::new()
            .name(text)
            .parameter_in(ParameterIn::Query)
            .required(match name {
                ParamName::LockId => Required::True,
                _ => Required::False,
            })
            .description(Some(description))
            .schema(Some(schema))
            .build()
    };
    params::accepted(operation).map(describe).collect()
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
                "How long a value lives: a number of seconds, a duration such as `12h`, or `none`.",
            ))
            .item(seconds)
            .item(text)
            .into()
    }
}

impl ToSchema for Ttl {}

fn describe(name: ParamName) -> (RefOr<Schema>, &'static str) {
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
            "How many replicas must respond to a read. A write takes it only if it begins with a \
             read: if it has a condition or a bound, removes something without a context, only \
             sets a time to live, or is a put with `ttl_if_new`.",
        ),
        ParamName::W => (quorum(), "How many replicas must have stored the write."),
        ParamName::Pr => (
            optional_quorum(),
            "How many of the replicas for `r` must be primaries.",
        ),
        ParamName::Pw => (
            optional_quorum(),
            "How many of the replicas for `w` must be primaries.",
        ),
        ParamName::Dw => (
            optional_quorum(),
            "How many nodes must have synced the write to disk.",
        ),
        ParamName::Timeout => (
            text(r"^([1-9][0-9]*|([1-9][0-9]*(s|m|ms))+)$"),
            "How long the request may take: a number of seconds, or a duration such as `250ms`. \
             Default `5s`, at most `5m`.",
        ),
        ParamName::Sloppy => (
            boolean(),
            "Whether other nodes may replace unreachable primaries. A listing takes only `false`.",
        ),
        ParamName::ReturnBody => (
            boolean(),
            "Whether to return what the key has after the write.",
        ),
        ParamName::Explain => (boolean(), "Whether to explain how the request was handled."),
        ParamName::Degraded => (
            text("^one$"),
            "With `one`, a single replica is enough if the quorum cannot be had. A linearizable \
             bucket raises this and weaker quorums to a majority.",
        ),
        ParamName::Ttl => (
            text(r"^(none|[1-9][0-9]*|([1-9][0-9]*(s|m|h|d))+)$"),
            "How long the value lives from now on: a number of seconds, a duration such as `12h`, \
             or `none`. It is from `1s` to `3650d`.",
        ),
        ParamName::TtlIfNew => (
            ttl(),
            "Like `ttl`, but only if the request creates the value. A value that exists keeps its \
             expiry time.",
        ),
        ParamName::Touch => (
            ttl(),
            "Also keep the value for at least this time from now on. This needs the role `write`, \
             and excludes `If-Match` and `Range`.",
        ),
        ParamName::Reservation => (
            of_type(Type::Integer)
                .minimum(Some(0))
                .maximum(Some(i32::MAX))
                .into(),
            "A random number, the same for a get and the conditional write after it. Other \
             conditional writes of the key wait briefly between the two. Send it after a `412`. \
             This needs the role `write`.",
        ),
        ParamName::ExtendOnly => (
            boolean(),
            "Whether to change nothing if the value would expire earlier than before.",
        ),
        ParamName::Prefix => (part_of_key(), "List only keys that begin with this text."),
        ParamName::Start => (part_of_key(), "List only this key and greater ones."),
        ParamName::End => (part_of_key(), "List only keys less than this one."),
        ParamName::Reverse => (boolean(), "Whether to begin with the greatest key."),
        ParamName::Values => (boolean(), "Whether to return what the keys hold."),
        ParamName::MaxBytes => (
            of_type(Type::Integer)
                .minimum(Some(1))
                .maximum(Some(4_194_304))
                .into(),
            "With `values=true`: the size at which a page ends, in bytes. A page has at least one \
             key.",
        ),
        ParamName::After => (
            of_type(Type::String).into(),
            "List only keys after this one: the `next` of the previous page, or any key.",
        ),
        ParamName::LockId => (
            text("^.{1,128}$"),
            "A random id of up to 128 bytes. Use a new one for each acquisition, and keep it for \
             retries, renewals and the release.",
        ),
        ParamName::Holder => (
            text("^.{1,128}$"),
            "The name that other clients see as `holder`, of up to 128 bytes. Default: the `id`.",
        ),
        ParamName::Lease => (
            text(r"^([1-9][0-9]*|([1-9][0-9]*(ms|s|m|h|d))+)$"),
            "How long the client keeps the lock without a renewal: `1s` to `1d`. Default `15s`.",
        ),
        ParamName::Wait => (
            text(r"^([0-9]+|([0-9]+(ms|s|m|h|d))+)$"),
            "The maximum wait in the queue. One request waits for at most `5s` and a third of the \
             lease, and `timeout` applies to the attempts before and after. The default `0` is a \
             try-lock, which does not join the queue.",
        ),
        ParamName::Limit => (
            of_type(Type::Integer).minimum(Some(1)).into(),
            "The maximum number of keys. A page has at most 10,000.",
        ),
    }
}
