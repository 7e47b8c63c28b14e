//! Parses one operation of a batch. Its fields have the same names as in standalone requests and
//! responses.

use std::collections::BTreeMap;

use base64::Engine as _;
use bytes::Bytes;
use quorate_protocol::{
    Action, ExpirySpec, Get, KeyWrite, NewValue, Options, Request, Value, Write,
};
use serde::Deserialize;
use serde_json::{Map, Value as Json};

use crate::http::problem::Problem;
use crate::http::request::params::{self, Operation, ParamError};
use crate::http::request::strict_json::{Members, StrictJson, members_deserializer};
use crate::http::request::{conditions, headers, inputs, json_body, key_path};
use crate::http::response::crdt;
use crate::http::simd_base64::BASE64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGet {
    bucket: String,
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPut<'a> {
    bucket: String,
    key: String,
    value: Option<String>,
    value_base64: Option<&'a str>,
    content_type: Option<String>,
    #[serde(default)]
    meta: BTreeMap<String, String>,
    context: Option<String>,
    ttl: Option<Json>,
    ttl_if_new: Option<Json>,
    if_match: Option<String>,
    if_none_match: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawDelete {
    bucket: String,
    key: String,
    context: Option<String>,
    if_match: Option<String>,
}

#[derive(Deserialize)]
struct RawChange {
    bucket: String,
    key: String,
    ttl: Option<Json>,
    ttl_if_new: Option<Json>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    /// The CRDT operation, with the same fields as the body of `POST /v1/buckets/B/crdt/K`.
    #[serde(flatten)]
    change: Map<String, Json>,
}

/// Parses an operation, and validates everything that does not require the backend.
pub(crate) fn parse_operation(
    json: StrictJson<'_>,
    options: Options,
) -> Result<(Operation, Request), Problem> {
    let StrictJson::Object(mut members) = json else {
        return Err(Problem::malformed(
            "invalid operation: expected a JSON object.",
        ));
    };
    let op = members.remove("op");
    let name = match &op {
        Some(StrictJson::Text(name)) => name,
        _ => "",
    };
    let (operation, write) = match name {
        "get" => {
            let RawGet { bucket, key } = deserialize_fields(&members)?;
            key_path::check_lengths(&bucket, &key)?;
            let get = Get::new(bucket, key, options);
            return Ok((Operation::Get, Request::Get(get)));
        }
        "put" => (Operation::Put, build_put(deserialize_fields(&members)?)?),
        "delete" => (
            Operation::Delete,
            build_delete(deserialize_fields(&members)?)?,
        ),
        "change" => (
            Operation::Change,
            build_change(deserialize_fields(&members)?)?,
        ),
        _ => {
            let op = op.map(Json::from).unwrap_or_default();
            return Err(Problem::malformed(format!(
                "invalid 'op' {}: expected get, put, delete or change.",
                params::truncate_for_error(&op.to_string())
            )));
        }
    };
    key_path::check_lengths(&write.bucket, &write.key)?;
    inputs::check_context(&write)?;
    let write = Write {
        keys: vec![write],
        options,
    };
    Ok((operation, Request::Write(write)))
}

/// Rejects a parameter that no operation in the batch uses. An empty batch accepts all parameters.
pub(crate) fn check_options(
    operations: &[(Operation, Request)],
    options: &Options,
) -> Result<(), ParamError> {
    if operations.is_empty() {
        return Ok(());
    }
    let contains_any = |wanted: &[Operation]| operations.iter().any(|(op, _)| wanted.contains(op));
    let has_values = contains_any(&[Operation::Put, Operation::Change]);
    let has_writes = has_values || contains_any(&[Operation::Delete]);
    for (name, is_unused) in [
        ("w", options.w.is_some() && !has_writes),
        ("pw", options.pw.is_some() && !has_writes),
        ("dw", options.dw.is_some() && !has_writes),
        ("return_body", options.return_body && !has_values),
    ] {
        if is_unused {
            let reason = "not used by any operation in this batch";
            return Err(ParamError::NoEffect { name, why: reason });
        }
    }
    inputs::check_read_quorums(options, || {
        operations.iter().any(|(_, request)| match request {
            Request::Write(write) => write.keys.iter().any(inputs::begins_with_read),
            _ => true,
        })
    })
}

fn build_put(raw: RawPut<'_>) -> Result<KeyWrite, Problem> {
    let new = NewValue {
        value: Value {
            data: decode_value(raw.value, raw.value_base64)?,
            content_type: raw.content_type,
            meta: raw.meta.into_iter().collect(),
        },
        lifetime: parse_expiry(raw.ttl, raw.ttl_if_new)?,
    };
    let write = KeyWrite {
        context: decode_optional_context(raw.context)?,
        ..KeyWrite::new(raw.bucket, raw.key, Action::Put(vec![new]))
    };
    with_condition(write, raw.if_match, raw.if_none_match)
}

fn build_delete(raw: RawDelete) -> Result<KeyWrite, Problem> {
    let write = KeyWrite {
        context: decode_optional_context(raw.context)?,
        ..KeyWrite::new(raw.bucket, raw.key, Action::Delete)
    };
    with_condition(write, raw.if_match, None)
}

fn build_change(raw: RawChange) -> Result<KeyWrite, Problem> {
    let expiry = parse_expiry(raw.ttl, raw.ttl_if_new)?;
    let (change, context) = crdt::change_from_json(&Json::Object(raw.change), expiry)?;
    let write = KeyWrite {
        context,
        ..KeyWrite::new(raw.bucket, raw.key, Action::Change(change))
    };
    with_condition(write, raw.if_match, raw.if_none_match)
}

/// Adds the condition to a write.
fn with_condition(
    write: KeyWrite,
    if_match: Option<String>,
    if_none_match: Option<String>,
) -> Result<KeyWrite, Problem> {
    let if_match = if_match.as_deref();
    let if_none_match = if_none_match.as_deref();
    let (condition, context) =
        conditions::from_batch_fields(if_match, if_none_match, write.context)?;
    Ok(KeyWrite {
        context,
        condition,
        ..write
    })
}

fn decode_optional_context(raw: Option<String>) -> Result<Option<Bytes>, Problem> {
    raw.as_deref()
        .map(headers::decode_context_field)
        .transpose()
}

/// Deserialises an operation's fields. On failure, the problem names the invalid field.
fn deserialize_fields<'a, T: Deserialize<'a>>(members: &'a Members<'a>) -> Result<T, Problem> {
    T::deserialize(members_deserializer(members)).map_err(|error| {
        let path = json_body::error_path::<T>(members_deserializer(members));
        let location = match path.to_string() {
            // No field path is needed: the error message already names the unknown or missing
            // member.
            path if path == "." => String::new(),
            path => format!("{path}: "),
        };
        Problem::malformed(format!("{location}{error}."))
    })
}

/// Parses a time to live, given as a duration string (as in a query) or a number of seconds.
fn parse_expiry(
    ttl: Option<Json>,
    ttl_if_new: Option<Json>,
) -> Result<Option<ExpirySpec>, ParamError> {
    let text = |raw: Json| match raw {
        Json::String(text) => text,
        other => other.to_string(),
    };
    let ttl = ttl.map(text);
    let ttl_if_new = ttl_if_new.map(text);
    params::parse_expiry(ttl.as_deref(), ttl_if_new.as_deref())
}

fn decode_value(value: Option<String>, value_base64: Option<&str>) -> Result<Bytes, Problem> {
    match (value, value_base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(text)) => match BASE64.decode(text) {
            Ok(data) => Ok(data.into()),
            Err(error) => Err(Problem::malformed(format!(
                "invalid 'value_base64': {error}."
            ))),
        },
        _ => Err(Problem::malformed(
            "put requires either 'value' (text) or 'value_base64'.",
        )),
    }
}
