//! Strict parsing of JSON request bodies.
//!
//! The API allows neither `null` nor duplicate members. A lenient parser would silently drop such a
//! member, which may be a write condition.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_crdt::NAMED_MAX;
use quorate_crdt::json::exceeds_item_limit;
use quorate_protocol::decode_text;
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;
use serde_path_to_error::{Path, Segment, Track};

use super::params::truncate_for_error;
use super::strict_json::{Members, StrictJson};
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
        // Counting all commas is much faster than the exact check, which skips those in strings.
        let commas = memchr::memchr_iter(b',', &document).count();
        if commas > NAMED_MAX && exceeds_item_limit(&document) {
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
    let text = decode(document, example)?;
    let members = parse_members(&text, example)?;
    Ok(StrictJson::Object(members).into())
}

/// Returns the text of a body, without its byte order mark.
pub(crate) fn decode<'a>(document: &'a [u8], example: &str) -> Result<Cow<'a, str>, Problem> {
    match str::from_utf8(document) {
        Ok(text) => Ok(text.strip_prefix('\u{feff}').unwrap_or(text).into()),
        Err(_) => decode_text(document)
            .map(Cow::Owned)
            .map_err(|error| body_is_not(&format!("JSON: {error}"), example)),
    }
}

/// Like [`parse_object`], but borrows strings from the [decoded](decode) text.
pub(crate) fn parse_members<'a>(text: &'a str, example: &str) -> Result<Members<'a>, Problem> {
    match serde_json::from_str(text) {
        Ok(StrictJson::Object(members)) => Ok(members),
        Ok(_) => Err(body_is_not("an object", example)),
        Err(error) if error.is_data() => {
            let path = error_path::<StrictJson<'_>>(&mut serde_json::Deserializer::from_str(text));
            Err(invalid_member_problem(&path, &error))
        }
        Err(error) => Err(body_is_not(&format!("JSON: {error}"), example)),
    }
}

/// Repeats a deserialisation that has failed, and returns the path of its error. Tracking the path
/// allocates for every member, so the first attempt does without.
pub(crate) fn error_path<'de, T: Deserialize<'de>>(deserializer: impl Deserializer<'de>) -> Path {
    let mut track = Track::new();
    let _ = T::deserialize(serde_path_to_error::Deserializer::new(
        deserializer,
        &mut track,
    ));
    track.path()
}

fn invalid_member_problem(path: &Path, error: &serde_json::Error) -> Problem {
    let location = match path.to_string() {
        path if path == "." => "body".to_owned(),
        path => truncate_for_error(&path),
    };
    let problem = Problem::malformed(format!("{location}: {error}.")).with_member("at", location);
    match path.iter().take(2).collect::<Vec<_>>()[..] {
        [Segment::Map { key }, Segment::Seq { index }] if key == "ops" => {
            problem.with_member("index", *index)
        }
        _ => problem,
    }
}

fn body_is_not(expected: &str, example: &str) -> Problem {
    Problem::malformed(format!(
        "request body is not {expected}; expected an object such as {example}."
    ))
}

fn too_many_items_problem() -> Problem {
    Problem::malformed(format!(
        "too many elements and fields in request body (limit {NAMED_MAX}); split the request."
    ))
    .with_member("limit", NAMED_MAX)
}
