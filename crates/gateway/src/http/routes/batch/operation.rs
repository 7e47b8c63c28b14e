//! Reads one operation of a batch. Each member has the same name as in single requests and their
//! responses.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_protocol::{
    Action, ExpirySpec, Get, KeyWrite, NewValue, Options, Request, Value, Write,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};

use crate::http::problem::Problem;
use crate::http::request::params::{self, Operation, ParamError};
use crate::http::request::{conditions, headers, inputs, key_path};
use crate::http::response::crdt;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGet {
    bucket: String,
    key: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawPut {
    bucket: String,
    key: String,
    value: Option<String>,
    value_base64: Option<String>,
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
    /// The same as in the body of `POST /v1/buckets/B/crdt/K`.
    #[serde(flatten)]
    change: Map<String, Json>,
}

/// Reads an operation, and checks everything that can be checked without the backend.
pub(crate) fn read(sent: Json, options: Options) -> Result<(Operation, Request), Problem> {
    let Json::Object(mut members) = sent else {
        return Err(Problem::malformed(
            "invalid operation: expected a JSON object.",
        ));
    };
    let op = members.remove("op").unwrap_or_default();
    let (operation, write) = match op.as_str().unwrap_or_default() {
        "get" => {
            let RawGet { bucket, key } = parse(members)?;
            key_path::check(&bucket, &key)?;
            let get = Get::new(bucket, key, options);
            return Ok((Operation::Get, Request::Get(get)));
        }
        "put" => (Operation::Put, put(parse(members)?)?),
        "delete" => (Operation::Delete, delete(parse(members)?)?),
        "change" => (Operation::Change, change(parse(members)?)?),
        _ => {
            return Err(Problem::malformed(format!(
                "invalid 'op' {}: expected get, put, delete or change.",
                params::shorten(&op.to_string())
            )));
        }
    };
    key_path::check(&write.bucket, &write.key)?;
    inputs::check_context(&write)?;
    let write = Write {
        keys: vec![write],
        options,
    };
    Ok((operation, Request::Write(write)))
}

/// Rejects a parameter that no operation of a batch uses. An empty batch takes all parameters.
pub(crate) fn check_options(
    operations: &[(Operation, Request)],
    options: &Options,
) -> Result<(), ParamError> {
    if operations.is_empty() {
        return Ok(());
    }
    let has = |wanted: &[Operation]| operations.iter().any(|(op, _)| wanted.contains(op));
    let has_values = has(&[Operation::Put, Operation::Change]);
    let writes = has_values || has(&[Operation::Delete]);
    for (name, is_unused) in [
        ("w", options.w.is_some() && !writes),
        ("pw", options.pw.is_some() && !writes),
        ("dw", options.dw.is_some() && !writes),
        ("return_body", options.return_body && !has_values),
    ] {
        if is_unused {
            let why = "not used by any operation in this batch";
            return Err(ParamError::NoEffect { name, why });
        }
    }
    let reads = |(_, request): &(Operation, Request)| match request {
        Request::Write(write) => write.keys.iter().any(inputs::begins_with_read),
        _ => true,
    };
    inputs::check_read_quorums(options, || operations.iter().any(reads))
}

fn put(sent: RawPut) -> Result<KeyWrite, Problem> {
    let new = NewValue {
        value: Value {
            data: data(sent.value, sent.value_base64)?,
            content_type: sent.content_type,
            meta: sent.meta.into_iter().collect(),
        },
        lifetime: lifetime(sent.ttl, sent.ttl_if_new)?,
    };
    let write = KeyWrite {
        context: context(sent.context)?,
        ..KeyWrite::new(sent.bucket, sent.key, Action::Put(vec![new]))
    };
    conditional(write, sent.if_match, sent.if_none_match)
}

fn delete(sent: RawDelete) -> Result<KeyWrite, Problem> {
    let write = KeyWrite {
        context: context(sent.context)?,
        ..KeyWrite::new(sent.bucket, sent.key, Action::Delete)
    };
    conditional(write, sent.if_match, None)
}

fn change(sent: RawChange) -> Result<KeyWrite, Problem> {
    let lifetime = lifetime(sent.ttl, sent.ttl_if_new)?;
    let (change, context) = crdt::change(&Json::Object(sent.change), lifetime)?;
    let write = KeyWrite {
        context,
        ..KeyWrite::new(sent.bucket, sent.key, Action::Change(change))
    };
    conditional(write, sent.if_match, sent.if_none_match)
}

/// Adds the condition to a write.
fn conditional(
    write: KeyWrite,
    if_match: Option<String>,
    if_none_match: Option<String>,
) -> Result<KeyWrite, Problem> {
    let (if_match, if_none_match) = (if_match.as_deref(), if_none_match.as_deref());
    let (condition, context) = conditions::of_members(if_match, if_none_match, write.context)?;
    Ok(KeyWrite {
        context,
        condition,
        ..write
    })
}

fn context(sent: Option<String>) -> Result<Option<Bytes>, Problem> {
    sent.as_deref().map(headers::decode_context).transpose()
}

/// Reads the members of an operation. The problem names the member that is wrong.
fn parse<T: DeserializeOwned>(members: Map<String, Json>) -> Result<T, Problem> {
    serde_path_to_error::deserialize(Json::Object(members)).map_err(|error| {
        let at = match error.path().to_string() {
            // The error itself names a member that is unknown or missing.
            path if path == "." => String::new(),
            path => format!("{path}: "),
        };
        Problem::malformed(format!("{at}{}.", error.inner()))
    })
}

/// Reads a time to live: a text as in a query, or a number of seconds.
fn lifetime(ttl: Option<Json>, ttl_if_new: Option<Json>) -> Result<Option<ExpirySpec>, ParamError> {
    let text = |sent: Json| match sent {
        Json::String(text) => text,
        other => other.to_string(),
    };
    let (ttl, ttl_if_new) = (ttl.map(text), ttl_if_new.map(text));
    params::lifetime(ttl.as_deref(), ttl_if_new.as_deref())
}

fn data(value: Option<String>, value_base64: Option<String>) -> Result<Bytes, Problem> {
    match (value, value_base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(text)) => match STANDARD.decode(text) {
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
