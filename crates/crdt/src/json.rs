//! The JSON encoding of CRDT operations and values, for the HTTP API.

use std::collections::BTreeMap;

use serde_json::{Map, Number, Value as Json};
use thiserror::Error;

use crate::base::field::{Field, FieldError, Kind};
use crate::base::op_id::OpId;
use crate::base::operation::{Bound, DEPTH_MAX, NAMED_MAX, NAMES_TOO_MANY, Operation};
use crate::base::value::Value;
use crate::redis::{RedisValue, Score, from_text, to_text};

/// An error in an operation's JSON, with its location and a hint.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{at}: {problem}")]
pub struct JsonError {
    /// The JSON path of the error, such as `update.hits_counter.increment`.
    pub at: String,
    /// The error message.
    pub problem: String,
}

/// The body of a CRDT update request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// The operations to apply.
    pub operation: Operation,
    /// The causal context, as the opaque token that the client sent.
    pub context: Option<String>,
    /// The idempotency key; see [`OpId`].
    pub op_id: Option<String>,
    /// Whether this is a retry, so the operation may already have been applied.
    pub retry: bool,
}

/// Detects a body with more than [`NAMED_MAX`] elements and fields by counting the commas outside
/// strings. Call this before parsing: an element can take only three bytes in the body, but 32 or
/// more once parsed.
///
/// A valid body has at most two commas per element or field: one before it, and one between `add`
/// or `update` and `remove`.
#[must_use]
pub fn exceeds_item_limit(body: &[u8]) -> bool {
    let mut commas = 0;
    let mut in_string = false;
    let mut escaped = false;
    for byte in body {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            b',' if !in_string => commas += 1,
            _ => {}
        }
    }
    // Allow a few extra commas for `context` and the other top-level keys.
    commas > 2 * (NAMED_MAX + 8)
}

impl Request {
    /// Parses a request body: `{"increment": 5}`, `{"add": ["a"], "remove": ["b"]}` or `{"update":
    /// {…}, "remove": ["old_set"]}`. A set or map update may also have `context`, and an increment
    /// may have `op_id` and `retry`.
    ///
    /// # Errors
    /// If the body is not a valid operation. The error includes the JSON path.
    pub fn from_json(body: &Json) -> Result<Self, JsonError> {
        let Json::Object(body) = body else {
            return Err(type_error(
                "body",
                "an object such as {\"increment\": 1}",
                body,
            ));
        };
        let mut body = body.clone();
        let mut take_string = |key: &str| match body.remove(key) {
            None => Ok(None),
            Some(Json::String(text)) => Ok(Some(text)),
            Some(other) => Err(type_error(key, "a string", &other)),
        };
        let context = take_string("context")?;
        let op_id = take_string("op_id")?;
        let id = op_id.as_deref().map(OpId::parse).transpose();
        id.map_err(|e| json_error("op_id", e.to_string()))?;
        let retry = match body.remove("retry") {
            None => false,
            Some(Json::Bool(retry)) => retry,
            Some(other) => return Err(type_error("retry", "true or false", &other)),
        };
        let operation = parse_operation(&body, "", 0)?;
        if operation.item_count() > NAMED_MAX {
            return Err(json_error("body", NAMES_TOO_MANY.to_owned()));
        }
        let is_increment = body.contains_key("increment");
        let unused = [
            (
                "context",
                context.is_some() && is_increment,
                "increments do not accept a causal context",
            ),
            (
                "op_id",
                op_id.is_some() && !operation.increments_counter(),
                "op_id applies only to increments",
            ),
            (
                "retry",
                retry && op_id.is_none(),
                "a retry requires an op_id",
            ),
        ];
        if let Some((key, _, reason)) = unused.into_iter().find(|(_, is_unused, _)| *is_unused) {
            return Err(json_error(key, format!("not applicable: {reason}")));
        }
        Ok(Request {
            operation,
            context,
            op_id,
            retry,
        })
    }
}

fn parse_operation(
    object: &Map<String, Json>,
    path: &str,
    depth: usize,
) -> Result<Operation, JsonError> {
    if depth > DEPTH_MAX {
        return Err(json_error(
            path,
            format!("map nesting too deep (limit {DEPTH_MAX})"),
        ));
    }
    let child_path = |key: &str| match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    };
    const KNOWN: [&str; 6] = ["increment", "min", "max", "add", "remove", "update"];
    if let Some(key) = object.keys().find(|key| !KNOWN.contains(&key.as_str())) {
        let problem = "unknown operation; use increment, add, remove or update";
        return Err(json_error(&child_path(key), problem.to_owned()));
    }
    let texts = |key: &str| -> Result<Vec<String>, JsonError> {
        match object.get(key) {
            None => Ok(Vec::new()),
            Some(Json::Array(texts)) => {
                let texts = texts.iter().enumerate().map(|(i, text)| match text {
                    Json::String(text) => Ok(text.clone()),
                    other => Err(type_error(
                        &format!("{}[{i}]", child_path(key)),
                        "a string",
                        other,
                    )),
                });
                texts.collect()
            }
            Some(other) => Err(type_error(&child_path(key), "an array of strings", other)),
        }
    };
    let has = |key: &str| object.contains_key(key);
    let bound = ["min", "max"].into_iter().find(|name| has(name));
    if let Some(bound) = bound
        && !has("increment")
    {
        let problem = "requires an increment, such as {\"increment\": -1, \"min\": 0}";
        return Err(json_error(&child_path(bound), problem.to_owned()));
    }
    if has("min") && has("max") {
        let problem = "min and max are mutually exclusive";
        return Err(json_error(&child_path("max"), problem.to_owned()));
    }
    match (has("increment"), has("add"), has("update"), has("remove")) {
        (true, false, false, false) => {
            let number = |key: &str| {
                let number = &object[key];
                number
                    .as_i64()
                    .ok_or_else(|| type_error(&child_path(key), "a signed 64-bit integer", number))
            };
            let by = number("increment")?;
            let bound = match bound {
                None => return Ok(Operation::Increment(by)),
                Some(name @ "min") => Bound::Min(number(name)?),
                Some(name) => Bound::Max(number(name)?),
            };
            Ok(Operation::BoundedIncrement { by, bound })
        }
        (false, _, false, true) | (false, true, false, false) => Ok(Operation::Change {
            add: texts("add")?,
            remove: texts("remove")?,
        }),
        (false, false, true, _) => {
            let path = child_path("update");
            let Json::Object(fields) = &object["update"] else {
                return Err(type_error(&path, "an object of fields", &object["update"]));
            };
            let mut update = BTreeMap::new();
            for (name, change) in fields {
                let path = format!("{path}.{name}");
                let field = parse_field(name, &path)?;
                let change = parse_field_operation(field.kind(), change, &path, depth)?;
                update.insert(field, change);
            }
            let path = child_path("remove");
            let removed = texts("remove")?;
            let remove = removed.iter().map(|name| parse_field(name, &path));
            Ok(Operation::Update {
                update,
                remove: remove.collect::<Result<_, _>>()?,
            })
        }
        (false, false, false, false) => Err(json_error(
            if path.is_empty() { "body" } else { path },
            "missing operation; use increment, add, remove or update".to_owned(),
        )),
        _ => Err(json_error(
            if path.is_empty() { "body" } else { path },
            "mixed operation kinds: increment applies to counters, add to sets, update to maps"
                .to_owned(),
        )),
    }
}

fn parse_field_operation(
    kind: Kind,
    change: &Json,
    path: &str,
    depth: usize,
) -> Result<Operation, JsonError> {
    match (kind, change) {
        (Kind::Register, Json::String(text)) => Ok(Operation::Assign(text.clone())),
        (Kind::Register, other) => Err(type_error(path, "a string", other)),
        (Kind::Flag, Json::Bool(is_set)) => Ok(Operation::Flag(*is_set)),
        (Kind::Flag, Json::String(name)) if name == "enable" => Ok(Operation::Flag(true)),
        (Kind::Flag, Json::String(name)) if name == "disable" => Ok(Operation::Flag(false)),
        (Kind::Flag, other) => Err(type_error(path, "true or false", other)),
        (_, Json::Object(object)) => parse_operation(object, path, depth + 1),
        (Kind::Counter, other) => Err(type_error(
            path,
            "an object such as {\"increment\": 1}",
            other,
        )),
        (Kind::Set, other) => Err(type_error(
            path,
            "an object such as {\"add\": [\"a\"]}",
            other,
        )),
        (Kind::Map, other) => Err(type_error(
            path,
            "an object such as {\"update\": {…}}",
            other,
        )),
    }
}

fn parse_field(name: &str, path: &str) -> Result<Field, JsonError> {
    name.parse()
        .map_err(|e: FieldError| json_error(path, e.to_string()))
}

fn json_error(path: &str, problem: String) -> JsonError {
    JsonError {
        at: path.to_owned(),
        problem,
    }
}

fn type_error(path: &str, expectation: &str, found: &Json) -> JsonError {
    let mut found = found.to_string();
    if found.len() > 60 {
        let end = (0..=60).rev().find(|end| found.is_char_boundary(*end));
        found.truncate(end.unwrap_or(0));
        found.push('…');
    }
    json_error(path, format!("expected {expectation}, found {found}"))
}

impl Value {
    /// Converts the value to its HTTP API form: a number, a sorted array, an object, `true`, or a
    /// string. A number beyond 64 bits becomes a decimal string, because most JSON parsers would
    /// round it. Scores are strings for the same reason, and to represent `inf`.
    #[must_use]
    pub fn to_json(&self) -> Json {
        match self {
            Value::Counter(total) => match i64::try_from(*total) {
                Ok(total) => Json::Number(Number::from(total)),
                Err(_) => Json::String(total.to_string()),
            },
            Value::Set(elements) => elements.iter().cloned().map(Json::String).collect(),
            Value::Map(fields) => {
                let fields = fields
                    .iter()
                    .map(|(field, value)| (field.to_string(), value.to_json()));
                Json::Object(fields.collect())
            }
            Value::Flag => Json::Bool(true),
            Value::Register(text) => Json::String(text.clone()),
            Value::Redis(value) => {
                let content = match value {
                    RedisValue::String(text) => Json::String(to_text(text)),
                    RedisValue::Set(elements) => elements.iter().map(|e| to_text(e)).collect(),
                    RedisValue::List(elements) => elements.iter().map(|e| to_text(e)).collect(),
                    RedisValue::SortedSet(members) => members
                        .iter()
                        .map(|(name, score)| (to_text(name), score.to_string()))
                        .collect(),
                    RedisValue::Hash(fields) => {
                        let fields = fields
                            .iter()
                            .map(|(name, text)| (to_text(name), to_text(text).into()));
                        Json::Object(fields.collect())
                    }
                };
                Json::Object(
                    [(value.type_name().to_owned(), content)]
                        .into_iter()
                        .collect(),
                )
            }
        }
    }

    /// Parses the output of [`Value::to_json`] for a value of this kind.
    ///
    /// # Errors
    /// If the JSON is not a valid value of this kind. The error includes the JSON path.
    pub fn from_json(kind: Kind, json: &Json) -> Result<Self, JsonError> {
        parse_value(kind, json, "value", 0)
    }

    /// Parses the output of [`Value::to_json`] for a Redis value.
    ///
    /// # Errors
    /// If the JSON is not a valid Redis value. The error includes the JSON path.
    pub fn redis_from_json(json: &Json) -> Result<Self, JsonError> {
        parse_redis_value(json, "value").map(Value::Redis)
    }
}

fn parse_value(kind: Kind, json: &Json, path: &str, depth: usize) -> Result<Value, JsonError> {
    match (kind, json) {
        (Kind::Counter, Json::Number(number)) => match number.as_i64() {
            Some(total) => Ok(Value::Counter(total.into())),
            None => Err(type_error(path, "a 64-bit integer", json)),
        },
        (Kind::Counter, Json::String(digits)) => match digits.parse() {
            Ok(total) => Ok(Value::Counter(total)),
            Err(_) => Err(type_error(path, "an integer", json)),
        },
        (Kind::Counter, _) => Err(type_error(path, "a number", json)),
        (Kind::Set, Json::Array(elements)) if !elements.is_empty() => {
            let elements = elements.iter().map(|element| match element {
                Json::String(text) => Ok(text.clone()),
                other => Err(type_error(path, "an array of strings", other)),
            });
            Ok(Value::Set(elements.collect::<Result<_, _>>()?))
        }
        (Kind::Set, _) => Err(type_error(path, "a non-empty array of strings", json)),
        (Kind::Map, _) if depth > DEPTH_MAX => Err(json_error(
            path,
            format!("map nesting too deep (limit {DEPTH_MAX})"),
        )),
        (Kind::Map, Json::Object(fields)) if !fields.is_empty() => {
            let fields = fields.iter().map(|(name, inner)| {
                let field = parse_field(name, path)?;
                let inner = parse_value(field.kind(), inner, &format!("{path}.{name}"), depth + 1)?;
                Ok((field, inner))
            });
            Ok(Value::Map(fields.collect::<Result<_, _>>()?))
        }
        (Kind::Map, _) => Err(type_error(path, "a non-empty object", json)),
        (Kind::Flag, Json::Bool(true)) => Ok(Value::Flag),
        (Kind::Flag, _) => Err(type_error(path, "true (or omit the field)", json)),
        (Kind::Register, Json::String(text)) => Ok(Value::Register(text.clone())),
        (Kind::Register, _) => Err(type_error(path, "a string", json)),
    }
}

fn parse_redis_value(json: &Json, path: &str) -> Result<RedisValue, JsonError> {
    let parts = json.as_object().filter(|parts| parts.len() == 1);
    let part = parts.and_then(|parts| parts.iter().next());
    let text = |json: &Json| match json {
        Json::String(text) => Ok(from_text(text)),
        other => Err(type_error(path, "a string", other)),
    };
    let score = |json: &Json| {
        let score = Score::parse(&text(json)?);
        score.ok_or_else(|| type_error(path, "a score, such as \"1.5\" or \"inf\"", json))
    };
    Ok(match part {
        Some((name, json)) if name == "string" => RedisValue::String(text(json)?),
        Some((name, Json::Object(fields))) if name == "hash" && !fields.is_empty() => {
            let fields = fields
                .iter()
                .map(|(name, json)| Ok((from_text(name), text(json)?)));
            RedisValue::Hash(fields.collect::<Result<_, _>>()?)
        }
        Some((name, Json::Array(elements))) if name == "set" && !elements.is_empty() => {
            RedisValue::Set(elements.iter().map(text).collect::<Result<_, _>>()?)
        }
        Some((name, Json::Object(members))) if name == "zset" && !members.is_empty() => {
            let members = members
                .iter()
                .map(|(name, json)| Ok((from_text(name), score(json)?)));
            RedisValue::SortedSet(members.collect::<Result<_, _>>()?)
        }
        Some((name, Json::Array(elements))) if name == "list" && !elements.is_empty() => {
            RedisValue::List(elements.iter().map(text).collect::<Result<_, _>>()?)
        }
        _ => {
            let expectation =
                "an object with one of \"string\", \"hash\", \"set\", \"zset\" and \"list\"";
            return Err(type_error(path, expectation, json));
        }
    })
}
