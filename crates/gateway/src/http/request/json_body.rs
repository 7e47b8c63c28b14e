//! Strict parsing of JSON request bodies.
//!
//! The API allows neither `null` nor duplicate members. A lenient parser would silently drop such a
//! member, which may be a write condition.

use std::fmt;

use bytes::Bytes;
use quorate_crdt::NAMED_MAX;
use quorate_crdt::json::exceeds_item_limit;
use quorate_protocol::decode_text;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value as Json};
use serde_path_to_error::Segment;

use super::params::truncate_for_error;
use crate::http::problem::{Problem, ProblemKind};

/// The largest body, in bytes, that is parsed on the thread that serves this node. Parsing it takes
/// up to a millisecond.
const INLINE_PARSE_BYTES_MAX: usize = 64 << 10;

/// Parses a body. A large one is parsed on another thread, because this thread serves the whole
/// node.
pub(crate) async fn parse<T: Send + 'static>(
    document: Bytes,
    parse: impl FnOnce(&[u8]) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let is_small = document.len() <= INLINE_PARSE_BYTES_MAX;
    let parse = move || {
        if exceeds_item_limit(&document) {
            Err(too_many_items_problem())
        } else {
            parse(&document)
        }
    };
    if is_small {
        return parse();
    }
    tokio::task::spawn_blocking(parse)
        .await
        .unwrap_or_else(|error| {
            tracing::error!(%error, "body parsing task failed");
            Err(Problem::new(
                ProblemKind::Internal,
                "internal error: failed to parse request body; the request was not applied.",
            ))
        })
}

/// Parses a body as a JSON object. `example` is a valid body to show in error messages.
///
/// # Errors
/// Fails if the body is not a JSON object, or contains a `null` or a duplicate member at any depth.
pub(crate) fn parse_object(document: &[u8], example: &str) -> Result<Json, Problem> {
    let body_is_not = |expected: &str| {
        Problem::malformed(format!(
            "request body is not {expected}; expected an object such as {example}."
        ))
    };
    let document = decode_text(document).map_err(|error| body_is_not(&format!("JSON: {error}")))?;
    let mut parser = serde_json::Deserializer::from_str(&document);
    let json = match serde_path_to_error::deserialize(&mut parser) {
        Ok(StrictJson(json)) => json,
        Err(error) if error.inner().is_data() => {
            let location = match error.path().to_string() {
                path if path == "." => "body".to_owned(),
                path => truncate_for_error(&path),
            };
            let problem = Problem::malformed(format!("{location}: {}.", error.inner()))
                .with_member("at", location);
            return Err(match error.path().iter().take(2).collect::<Vec<_>>()[..] {
                [Segment::Map { key }, Segment::Seq { index }] if key == "ops" => {
                    problem.with_member("index", *index)
                }
                _ => problem,
            });
        }
        Err(error) => return Err(body_is_not(&format!("JSON: {}", error.inner()))),
    };
    match parser.end() {
        Err(error) => Err(body_is_not(&format!("JSON: {error}"))),
        Ok(()) if json.is_object() => Ok(json),
        Ok(()) => Err(body_is_not("an object")),
    }
}

/// A JSON value without `null` or duplicate members.
struct StrictJson(Json);

impl<'de> Deserialize<'de> for StrictJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StrictVisitor).map(StrictJson)
    }
}

struct StrictVisitor;

macro_rules! scalars {
    ($($visit:ident: $type:ty),*) => {$(
        fn $visit<E: de::Error>(self, value: $type) -> Result<Json, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for StrictVisitor {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    scalars!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_unit<E: de::Error>(self) -> Result<Json, E> {
        Err(E::custom(
            "null is not allowed; set a value or omit the field",
        ))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(StrictJson(item)) = seq.next_element()? {
            items.push(item);
        }
        Ok(Json::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Json, A::Error> {
        let mut members = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            if members.contains_key(&name) {
                let message = format!(
                    "field '{}' specified more than once",
                    truncate_for_error(&name)
                );
                return Err(de::Error::custom(message));
            }
            members.insert(name, map.next_value::<StrictJson>()?.0);
        }
        Ok(Json::Object(members))
    }
}

fn too_many_items_problem() -> Problem {
    Problem::malformed(format!(
        "too many elements and fields in request body (limit {NAMED_MAX}); split the request."
    ))
    .with_member("limit", NAMED_MAX)
}
