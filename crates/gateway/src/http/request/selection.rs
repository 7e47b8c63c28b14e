//! Conditional reads and range requests (RFC 9110, sections 13 and 14).

use std::ops::Range;

use axum::http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};

use super::conditions;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::strip_compressed_suffix;

/// The part of a value that a get returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ContentSelection<'a> {
    /// No content: the client has already cached the value under this entity tag.
    NotModified(&'a str),
    /// All bytes.
    Whole,
    /// A non-empty byte range.
    Partial(Range<usize>),
    /// No content: the range begins after the last byte.
    Unsatisfiable,
}

impl<'a> ContentSelection<'a> {
    /// Evaluates a request's conditions and range against a value's entity tag and size in bytes.
    pub(crate) fn new(parts: &'a Parts, tag: &'a str, size: usize) -> Result<Self, Problem> {
        Ok(match check_conditions(&parts.headers, tag)? {
            Some(cached_tag) => ContentSelection::NotModified(cached_tag),
            None => select_range(parts, tag, size).unwrap_or(ContentSelection::Whole),
        })
    }
}

/// Validates the conditional and range headers of a get before it is sent to the backend.
pub(crate) fn check_syntax(headers: &HeaderMap) -> Result<(), Problem> {
    conditions::check_syntax(headers)?;
    let range = headers.get(RANGE).map(|range| range.to_str().unwrap_or(""));
    if range.is_some_and(|range| !is_unsupported_range(range))
        && ByteRange::parse(headers).is_none()
    {
        return Err(Problem::malformed(
            "invalid header 'range': expected a byte range such as bytes=0-99.",
        ));
    }
    Ok(())
}

/// Whether a `Range` header uses a unit other than bytes, or several ranges. The response is then
/// the whole value with status 200 (RFC 9110, section 14.2).
fn is_unsupported_range(range: &str) -> bool {
    let parts = range.split_once('=');
    parts.is_some_and(|(unit, ranges)| !unit.eq_ignore_ascii_case("bytes") || ranges.contains(','))
}

/// Evaluates `If-Match` for a key with siblings. They have no entity tag, so only `*` matches.
pub(crate) fn check_siblings(headers: &HeaderMap) -> Result<(), Problem> {
    if entity_tags(headers, IF_MATCH).any(|tag| tag != "*") {
        return Err(Problem::new(
            ProblemKind::ConditionFailed,
            "precondition 'if-match' failed: key has siblings.",
        ));
    }
    Ok(())
}

/// Evaluates a get's conditions against the value's entity tag. If the client has already cached
/// the value, returns the matching tag.
///
/// # Errors
/// Fails if `If-Match` does not match the value.
pub(crate) fn check_conditions<'a>(
    headers: &'a HeaderMap,
    tag: &'a str,
) -> Result<Option<&'a str>, Problem> {
    let mut required = entity_tags(headers, IF_MATCH);
    if headers.contains_key(IF_MATCH) && !required.any(|candidate| tag_matches(candidate, tag)) {
        return Err(Problem::new(
            ProblemKind::ConditionFailed,
            format!("precondition 'if-match' failed: current ETag is {tag}."),
        ));
    }
    // `If-None-Match` uses weak comparison, which ignores the `W/` prefix of a tag.
    let cached = entity_tags(headers, IF_NONE_MATCH)
        .map(|candidate| candidate.strip_prefix("W/").unwrap_or(candidate))
        .find(|candidate| tag_matches(candidate, tag));
    Ok(match cached {
        Some("*") => Some(tag),
        cached => cached,
    })
}

/// Returns the entity tags from all occurrences of a header. Splitting at commas is sufficient,
/// because the gateway's tags contain none.
fn entity_tags(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers
        .get_all(name)
        .into_iter()
        .filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Whether a client's entity tag identifies the value with `tag`, in compressed or original form.
fn tag_matches(candidate: &str, tag: &str) -> bool {
    let text = candidate.strip_suffix('"').map(strip_compressed_suffix);
    candidate == "*" || (text.is_some() && text == tag.strip_suffix('"'))
}

/// The positions in a `Range` header.
enum ByteRange {
    From { first: usize, last: Option<usize> },
    Suffix { length: usize },
}

impl ByteRange {
    /// Parses the `Range` header. Returns `None` unless it contains exactly one valid range.
    fn parse(headers: &HeaderMap) -> Option<ByteRange> {
        let (unit, range) = headers.get(RANGE)?.to_str().ok()?.split_once('=')?;
        let (first, last) = range.trim().split_once('-')?;
        let range = match (parse_bound(first)?, parse_bound(last)?) {
            (Some(first), Some(last)) if last < first => return None,
            (Some(first), last) => ByteRange::From { first, last },
            (None, length) => ByteRange::Suffix { length: length? },
        };
        unit.eq_ignore_ascii_case("bytes").then_some(range)
    }
}

/// Applies the `Range` header. Returns `None` if the response is the whole value.
fn select_range<'a>(parts: &Parts, tag: &str, size: usize) -> Option<ContentSelection<'a>> {
    // Ranges are defined only for GET (RFC 9110, section 14.2).
    if parts.method != Method::GET {
        return None;
    }
    let range = ByteRange::parse(&parts.headers)?;
    // A range refers to the uncompressed bytes and cannot resume a compressed download, so only the
    // uncompressed value's tag matches.
    let condition = parts.headers.get(IF_RANGE);
    let has_original = !parts.headers.contains_key(IF_MATCH)
        || entity_tags(&parts.headers, IF_MATCH)
            .any(|candidate| candidate == "*" || candidate == tag);
    let applies =
        has_original && condition.is_none_or(|condition| condition.as_bytes() == tag.as_bytes());
    match range {
        _ if !applies => None,
        ByteRange::From { first, .. } if first >= size => Some(ContentSelection::Unsatisfiable),
        ByteRange::From { first, last } => {
            let end = last.map_or(size, |last| last.saturating_add(1).min(size));
            Some(ContentSelection::Partial(first..end))
        }
        ByteRange::Suffix { length: 0 } => Some(ContentSelection::Unsatisfiable),
        ByteRange::Suffix { .. } if size == 0 => None,
        ByteRange::Suffix { length } => {
            Some(ContentSelection::Partial(size.saturating_sub(length)..size))
        }
    }
}

/// Parses one bound of a range. Returns `Some(None)` if it is omitted, and `None` if it is
/// malformed. A number too large for `usize` is valid, and saturates.
fn parse_bound(text: &str) -> Option<Option<usize>> {
    if text.is_empty() {
        return Some(None);
    }
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(Some(text.parse().unwrap_or(usize::MAX)))
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    fn request_parts(method: Method, headers: &[(HeaderName, &str)]) -> Parts {
        let mut request = Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn byte_ranges_are_parsed_and_clamped() {
        use ContentSelection::{Partial, Unsatisfiable, Whole};
        for (range, size, expected) in [
            ("bytes=0-4", 10, Partial(0..5)),
            ("bytes=0-0", 10, Partial(0..1)),
            ("Bytes= 5-", 10, Partial(5..10)),
            ("bytes=-3", 10, Partial(7..10)),
            ("bytes=-30", 10, Partial(0..10)),
            ("bytes=9-99999999999999999999999999", 10, Partial(9..10)),
            ("bytes=10-", 10, Unsatisfiable),
            ("bytes=99999999999999999999999999-", 10, Unsatisfiable),
            ("bytes=-0", 10, Unsatisfiable),
            ("bytes=0-", 0, Unsatisfiable),
            ("bytes=-1", 0, Whole),
        ] {
            let get = request_parts(Method::GET, &[(RANGE, range)]);
            let selected = ContentSelection::new(&get, "\"a:1\"", size);
            assert_eq!(selected, Ok(expected), "{range}");
        }
        for range in [
            "bytes=5-4",
            "bytes=-",
            "bytes=",
            "bytes=a-b",
            "bytes=--1",
            "0-4",
        ] {
            let get = request_parts(Method::GET, &[(RANGE, range)]);
            assert!(check_syntax(&get.headers).is_err(), "{range}");
        }
    }

    #[test]
    fn conditional_headers_select_the_content() {
        use ContentSelection::{NotModified, Partial, Whole};
        let tag = "\"a:1\"";
        let date = "Thu, 01 Jan 1970 00:00:00 GMT";
        for (name, value, expected) in [
            (IF_NONE_MATCH, "\"a:1\"", Some(NotModified(tag))),
            (IF_NONE_MATCH, "*", Some(NotModified(tag))),
            (IF_NONE_MATCH, "W/\"a:1\"", Some(NotModified(tag))),
            (
                IF_NONE_MATCH,
                "\"b:1\", \"a:1;z\"",
                Some(NotModified("\"a:1;z\"")),
            ),
            (IF_NONE_MATCH, "\"b:1\"", Some(Partial(2..3))),
            (IF_MATCH, "*", Some(Partial(2..3))),
            (IF_MATCH, "\"b:1\", \"a:1\"", Some(Partial(2..3))),
            (IF_MATCH, "\"a:1;z\"", Some(Whole)),
            (IF_MATCH, "W/\"a:1\"", None),
            (IF_MATCH, "\"b:1\"", None),
            (IF_MATCH, "a:1", None),
            (IF_RANGE, "\"a:1\"", Some(Partial(2..3))),
            (IF_RANGE, "\"a:1;z\"", Some(Whole)),
            (IF_RANGE, "W/\"a:1\"", Some(Whole)),
            (IF_RANGE, date, Some(Whole)),
        ] {
            let get = request_parts(Method::GET, &[(name.clone(), value), (RANGE, "bytes=2-2")]);
            let selected = ContentSelection::new(&get, tag, 10);
            assert_eq!(selected.ok(), expected, "{name}: {value}");
        }
    }
}
