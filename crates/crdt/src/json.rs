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
    /// The place in the body, such as `update.hits_counter.increment`.
    pub at: String,
    /// The error message.
    pub problem: String,
}

/// The body of a request for a CRDT.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request {
    /// The operations to apply.
    pub operation: Operation,
    /// The context as the client sent it, still sealed.
    pub context: Option<String>,
    /// The text of an [`OpId`], by which a retry of the operation is recognised.
    pub op_id: Option<String>,
    /// Whether this is a retry, so that the operation may have been done before.
    pub retry: bool,
}

/// Whether a body has so many commas outside of strings that it names more than [`NAMED_MAX`]
/// elements and fields. Check this before the body is parsed: an element may take only three bytes
/// in the body, but takes 32 or more when it is parsed.
///
/// Each element and field except the first follows a comma. At most one more comma per field
/// separates `add` or `update` from `remove`.
#[must_use]
pub fn exceeds_item_limit(body: &[u8]) -> bool {
    let (mut commas, mut in_string, mut escaped) = (0, false, false);
    for byte in body {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_string,
            b'"' => in_string = !in_string,
            b',' if !in_string => commas += 1,
            _ => {}
        }
    }
    // Allow a few more for `context` and the other keys.
    commas > 2 * (NAMED_MAX + 8)
}

impl Request {
    /// Reads a body: `{"increment": 5}`, `{"add": ["a"], "remove": ["b"]}` or `{"update": {…},
    /// "remove": ["old_set"]}`. A change of a set or map may also have `context`. An operation with
    /// an increment may have `op_id` and `retry`.
    ///
    /// # Errors
    /// The error and its location.
    pub fn from_json(body: &Json) -> Result<Self, JsonError> {
        let Json::Object(body) = body else {
            return Err(expected(
                "body",
                "an object such as {\"increment\": 1}",
                body,
            ));
        };
        let mut body = body.clone();
        let mut word = |key: &str| match body.remove(key) {
            None => Ok(None),
            Some(Json::String(text)) => Ok(Some(text)),
            Some(other) => Err(expected(key, "a string", &other)),
        };
        let (context, op_id) = (word("context")?, word("op_id")?);
        let id = op_id.as_deref().map(OpId::of).transpose();
        id.map_err(|e| wrong("op_id", e.to_string()))?;
        let retry = match body.remove("retry") {
            None => false,
            Some(Json::Bool(retry)) => retry,
            Some(other) => return Err(expected("retry", "true or false", &other)),
        };
        let operation = operation(&body, "", 0)?;
        if operation.named() > NAMED_MAX {
            return Err(wrong("body", NAMES_TOO_MANY.to_owned()));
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
                op_id.is_some() && !operation.counts(),
                "op_id applies only to increments",
            ),
            (
                "retry",
                retry && op_id.is_none(),
                "a retry requires an op_id",
            ),
        ];
        if let Some((at, _, why)) = unused.into_iter().find(|(_, is_unused, _)| *is_unused) {
            return Err(wrong(at, format!("not applicable: {why}")));
        }
        Ok(Request {
            operation,
            context,
            op_id,
            retry,
        })
    }
}

fn operation(object: &Map<String, Json>, at: &str, depth: usize) -> Result<Operation, JsonError> {
    if depth > DEPTH_MAX {
        return Err(wrong(
            at,
            format!("map nesting too deep (limit {DEPTH_MAX})"),
        ));
    }
    let within = |key: &str| match at {
        "" => key.to_owned(),
        at => format!("{at}.{key}"),
    };
    const KNOWN: [&str; 6] = ["increment", "min", "max", "add", "remove", "update"];
    if let Some(key) = object.keys().find(|key| !KNOWN.contains(&key.as_str())) {
        let known = "unknown operation; use increment, add, remove or update";
        return Err(wrong(&within(key), known.to_owned()));
    }
    let texts = |key: &str| -> Result<Vec<String>, JsonError> {
        match object.get(key) {
            None => Ok(Vec::new()),
            Some(Json::Array(texts)) => {
                let texts = texts.iter().enumerate();
                let texts = texts.map(|(i, text)| match text {
                    Json::String(text) => Ok(text.clone()),
                    other => Err(expected(
                        &format!("{}[{i}]", within(key)),
                        "a string",
                        other,
                    )),
                });
                texts.collect()
            }
            Some(other) => Err(expected(&within(key), "an array of strings", other)),
        }
    };
    let has = |key: &str| object.contains_key(key);
    let bound = ["min", "max"].into_iter().find(|name| has(name));
    if let Some(bound) = bound.filter(|_| !has("increment")) {
        let problem = "requires an increment, such as {\"increment\": -1, \"min\": 0}";
        return Err(wrong(&within(bound), problem.to_owned()));
    }
    if has("min") && has("max") {
        let problem = "min and max are mutually exclusive";
        return Err(wrong(&within("max"), problem.to_owned()));
    }
    match (has("increment"), has("add"), has("update"), has("remove")) {
        (true, false, false, false) => {
            let number = |key: &str| {
                let number = &object[key];
                number.as_i64().ok_or_else(|| {
                    let whole = "a signed 64-bit integer";
                    expected(&within(key), whole, number)
                })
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
            let at = within("update");
            let Json::Object(fields) = &object["update"] else {
                return Err(expected(&at, "an object of fields", &object["update"]));
            };
            let mut update = BTreeMap::new();
            for (word, change) in fields {
                let at = format!("{at}.{word}");
                let field = field(word, &at)?;
                let change = field_operation(field.kind(), change, &at, depth)?;
                update.insert(field, change);
            }
            let at = within("remove");
            let removed = texts("remove")?;
            let remove = removed.iter().map(|word| field(word, &at));
            Ok(Operation::Update {
                update,
                remove: remove.collect::<Result<_, _>>()?,
            })
        }
        (false, false, false, false) => Err(wrong(
            if at.is_empty() { "body" } else { at },
            "missing operation; use increment, add, remove or update".to_owned(),
        )),
        _ => Err(wrong(
            if at.is_empty() { "body" } else { at },
            "mixed operation kinds: increment applies to counters, add to sets, update to maps"
                .to_owned(),
        )),
    }
}

fn field_operation(
    kind: Kind,
    change: &Json,
    at: &str,
    depth: usize,
) -> Result<Operation, JsonError> {
    match (kind, change) {
        (Kind::Register, Json::String(text)) => Ok(Operation::Assign(text.clone())),
        (Kind::Register, other) => Err(expected(at, "a string", other)),
        (Kind::Flag, Json::Bool(is_set)) => Ok(Operation::Flag(*is_set)),
        (Kind::Flag, Json::String(word)) if word == "enable" => Ok(Operation::Flag(true)),
        (Kind::Flag, Json::String(word)) if word == "disable" => Ok(Operation::Flag(false)),
        (Kind::Flag, other) => Err(expected(at, "true or false", other)),
        (_, Json::Object(object)) => operation(object, at, depth + 1),
        (Kind::Counter, other) => Err(expected(at, "an object such as {\"increment\": 1}", other)),
        (Kind::Set, other) => Err(expected(at, "an object such as {\"add\": [\"a\"]}", other)),
        (Kind::Map, other) => Err(expected(at, "an object such as {\"update\": {…}}", other)),
    }
}

fn field(word: &str, at: &str) -> Result<Field, JsonError> {
    word.parse()
        .map_err(|e: FieldError| wrong(at, e.to_string()))
}

fn wrong(at: &str, problem: String) -> JsonError {
    let at = at.to_owned();
    JsonError { at, problem }
}

fn expected(at: &str, what: &str, found: &Json) -> JsonError {
    let mut found = found.to_string();
    if found.len() > 60 {
        let end = (0..=60).rev().find(|end| found.is_char_boundary(*end));
        found.truncate(end.unwrap_or(0));
        found.push('…');
    }
    wrong(at, format!("expected {what}, found {found}"))
}

impl Value {
    /// The value as the HTTP interface shows it: a number, a sorted array, an object by field,
    /// `true`, or a string. A number beyond 64 bits is a string of its digits, because most JSON
    /// parsers would round it. For the same reason, and for `inf`, a score is a string.
    #[must_use]
    pub fn to_json(&self) -> Json {
        match self {
            Value::Counter(total) => match i64::try_from(*total) {
                Ok(total) => Json::Number(Number::from(total)),
                Err(_) => Json::String(total.to_string()),
            },
            Value::Set(elements) => elements.iter().cloned().map(Json::String).collect(),
            Value::Map(fields) => {
                let fields = fields.iter();
                let fields = fields.map(|(field, value)| (field.to_string(), value.to_json()));
                Json::Object(fields.collect())
            }
            Value::Flag => Json::Bool(true),
            Value::Register(text) => Json::String(text.clone()),
            Value::Redis(value) => {
                let content = match value {
                    RedisValue::String(text) => Json::String(to_text(text)),
                    RedisValue::Set(elements) => elements.iter().map(|e| to_text(e)).collect(),
                    RedisValue::List(elements) => elements.iter().map(|e| to_text(e)).collect(),
                    RedisValue::SortedSet(members) => {
                        let members = members.iter();
                        members
                            .map(|(name, score)| (to_text(name), score.to_string()))
                            .collect()
                    }
                    RedisValue::Hash(fields) => {
                        let fields = fields.iter();
                        let fields =
                            fields.map(|(name, text)| (to_text(name), to_text(text).into()));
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

    /// Reads the output of [`Value::to_json`] for a value of this kind.
    ///
    /// # Errors
    /// The error and its location.
    pub fn from_json(kind: Kind, json: &Json) -> Result<Self, JsonError> {
        value(kind, json, "value", 0)
    }

    /// Reads the output of [`Value::to_json`] for the value of a Redis client.
    ///
    /// # Errors
    /// The error and its location.
    pub fn redis_from_json(json: &Json) -> Result<Self, JsonError> {
        redis_value(json, "value").map(Value::Redis)
    }
}

fn value(kind: Kind, json: &Json, at: &str, depth: usize) -> Result<Value, JsonError> {
    match (kind, json) {
        (Kind::Counter, Json::Number(number)) => match number.as_i64() {
            Some(total) => Ok(Value::Counter(total.into())),
            None => Err(expected(at, "a 64-bit integer", json)),
        },
        (Kind::Counter, Json::String(digits)) => match digits.parse() {
            Ok(total) => Ok(Value::Counter(total)),
            Err(_) => Err(expected(at, "an integer", json)),
        },
        (Kind::Counter, _) => Err(expected(at, "a number", json)),
        (Kind::Set, Json::Array(elements)) if !elements.is_empty() => {
            let text = |element: &Json| match element {
                Json::String(text) => Ok(text.clone()),
                other => Err(expected(at, "an array of strings", other)),
            };
            let elements = elements.iter().map(text);
            Ok(Value::Set(elements.collect::<Result<_, _>>()?))
        }
        (Kind::Set, _) => Err(expected(at, "a non-empty array of strings", json)),
        (Kind::Map, _) if depth > DEPTH_MAX => Err(wrong(
            at,
            format!("map nesting too deep (limit {DEPTH_MAX})"),
        )),
        (Kind::Map, Json::Object(fields)) if !fields.is_empty() => {
            let fields = fields.iter().map(|(word, inner)| {
                let field = field(word, at)?;
                let inner = value(field.kind(), inner, &format!("{at}.{word}"), depth + 1)?;
                Ok((field, inner))
            });
            Ok(Value::Map(fields.collect::<Result<_, _>>()?))
        }
        (Kind::Map, _) => Err(expected(at, "a non-empty object", json)),
        (Kind::Flag, Json::Bool(true)) => Ok(Value::Flag),
        (Kind::Flag, _) => Err(expected(at, "true (or omit the field)", json)),
        (Kind::Register, Json::String(text)) => Ok(Value::Register(text.clone())),
        (Kind::Register, _) => Err(expected(at, "a string", json)),
    }
}

fn redis_value(json: &Json, at: &str) -> Result<RedisValue, JsonError> {
    let parts = json.as_object().filter(|parts| parts.len() == 1);
    let part = parts.and_then(|parts| parts.iter().next());
    let text = |json: &Json| match json {
        Json::String(text) => Ok(from_text(text)),
        other => Err(expected(at, "a string", other)),
    };
    let score = |json: &Json| {
        let score = Score::parse(&text(json)?);
        score.ok_or_else(|| expected(at, "a score, such as \"1.5\" or \"inf\"", json))
    };
    Ok(match part {
        Some((name, json)) if name == "string" => RedisValue::String(text(json)?),
        Some((name, Json::Object(fields))) if name == "hash" && !fields.is_empty() => {
            let fields = fields.iter();
            let fields = fields.map(|(name, json)| Ok((from_text(name), text(json)?)));
            RedisValue::Hash(fields.collect::<Result<_, _>>()?)
        }
        Some((name, Json::Array(elements))) if name == "set" && !elements.is_empty() => {
            RedisValue::Set(elements.iter().map(text).collect::<Result<_, _>>()?)
        }
        Some((name, Json::Object(members))) if name == "zset" && !members.is_empty() => {
            let members = members.iter();
            let members = members.map(|(name, json)| Ok((from_text(name), score(json)?)));
            RedisValue::SortedSet(members.collect::<Result<_, _>>()?)
        }
        Some((name, Json::Array(elements))) if name == "list" && !elements.is_empty() => {
            RedisValue::List(elements.iter().map(text).collect::<Result<_, _>>()?)
        }
        _ => {
            let what = "an object with one of \"string\", \"hash\", \"set\", \"zset\" and \"list\"";
            return Err(expected(at, what, json));
        }
    })
}
