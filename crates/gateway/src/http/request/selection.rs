//! Conditional reads and range requests (RFC 9110, sections 13 and 14).

use std::ops::Range;

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use axum::http::request::Parts;

use super::conditions;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::uncompressed;

/// The part of a value that a get returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ContentSelection<'a> {
    /// Nothing: the client has the value already, under this entity tag.
    NotModified(&'a str),
    /// All bytes.
    Whole,
    /// These bytes, at least one.
    Partial(Range<usize>),
    /// Nothing: the range begins after the last byte.
    Unsatisfiable,
}

impl<'a> ContentSelection<'a> {
    /// The selection of a request, for a value with this entity tag and this size in bytes.
    pub(crate) fn new(parts: &'a Parts, tag: &'a str, size: usize) -> Result<Self, Problem> {
        Ok(match known(&parts.headers, tag)? {
            Some(known) => ContentSelection::NotModified(known),
            None => range(parts, tag, size).unwrap_or(ContentSelection::Whole),
        })
    }
}

/// Checks the conditions and the range of a get, before it is sent.
pub(crate) fn check(headers: &HeaderMap) -> Result<(), Problem> {
    conditions::check_syntax(headers)?;
    let range = headers.get(RANGE).map(|range| range.to_str().unwrap_or(""));
    if range.is_some_and(|range| !is_unsupported(range)) && ByteRange::of(headers).is_none() {
        return Err(Problem::malformed(
            "invalid header 'range': expected a byte range such as bytes=0-99.",
        ));
    }
    Ok(())
}

/// Whether a `Range` header has another unit than bytes, or several ranges. The response is then
/// the whole value with status 200 (RFC 9110, section 14.2).
fn is_unsupported(range: &str) -> bool {
    let parts = range.split_once('=');
    parts.is_some_and(|(unit, ranges)| !unit.eq_ignore_ascii_case("bytes") || ranges.contains(','))
}

/// Checks the conditions of a get of siblings. They have no entity tag, so only `*` matches.
pub(crate) fn check_siblings(headers: &HeaderMap) -> Result<(), Problem> {
    if given(headers, IF_MATCH).any(|given| given != "*") {
        return Err(Problem::new(
            ProblemKind::ConditionFailed,
            "precondition 'if-match' failed: key has siblings.",
        ));
    }
    Ok(())
}

/// Checks the conditions of a get of a value with this entity tag. If the client has the value
/// already, returns the tag under which it does.
///
/// # Errors
/// A problem, if the client requires another value.
pub(crate) fn known<'a>(headers: &'a HeaderMap, tag: &'a str) -> Result<Option<&'a str>, Problem> {
    let mut required = given(headers, IF_MATCH);
    if headers.contains_key(IF_MATCH) && !required.any(|given| is_tag_of(given, tag)) {
        return Err(Problem::new(
            ProblemKind::ConditionFailed,
            format!("precondition 'if-match' failed: current ETag is {tag}."),
        ));
    }
    // The weak comparison is enough here.
    let mut known = given(headers, IF_NONE_MATCH).map(|tag| tag.strip_prefix("W/").unwrap_or(tag));
    Ok(match known.find(|given| is_tag_of(given, tag)) {
        Some("*") => Some(tag),
        known => known,
    })
}

/// The entity tags in all lines of a header. Splitting at commas is enough, because the tags of
/// this gateway contain none.
fn given(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter();
    let lines = lines.filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Whether a client's entity tag stands for the value with this tag, compressed or not.
fn is_tag_of(given: &str, tag: &str) -> bool {
    let text = given.strip_suffix('"').map(uncompressed);
    given == "*" || (text.is_some() && text == tag.strip_suffix('"'))
}

/// The positions in a `Range` header.
enum ByteRange {
    From { first: usize, last: Option<usize> },
    Suffix { length: usize },
}

impl ByteRange {
    /// `None` unless the request has exactly one valid range.
    fn of(headers: &HeaderMap) -> Option<ByteRange> {
        let (unit, range) = headers.get(RANGE)?.to_str().ok()?.split_once('=')?;
        let (first, last) = range.trim().split_once('-')?;
        let range = match (position(first)?, position(last)?) {
            (Some(first), Some(last)) if last < first => return None,
            (Some(first), last) => ByteRange::From { first, last },
            (None, length) => ByteRange::Suffix { length: length? },
        };
        unit.eq_ignore_ascii_case("bytes").then_some(range)
    }
}

/// The selection of the `Range` header. `None` if the response is the whole value.
fn range<'a>(parts: &Parts, tag: &str, size: usize) -> Option<ContentSelection<'a>> {
    let range = ByteRange::of(&parts.headers)?;
    // A range is a part of the original bytes. It cannot complete a compressed value. So only the
    // tag of the original bytes matches.
    let condition = parts.headers.get(IF_RANGE);
    let has_original = !parts.headers.contains_key(IF_MATCH)
        || given(&parts.headers, IF_MATCH).any(|given| given == "*" || given == tag);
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

/// A position in a range, or `Some(None)` if it is left out. `None` if it is malformed. A number
/// that is too large for `usize` is valid, and lies beyond every value.
fn position(text: &str) -> Option<Option<usize>> {
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    let number = || text.parse().unwrap_or(usize::MAX);
    is_number.then(|| (!text.is_empty()).then(number))
}

#[cfg(test)]
mod tests {
    use axum::http::{Method, Request};

    use super::*;

    fn parts(method: Method, headers: &[(HeaderName, &str)]) -> Parts {
        let mut request = Request::builder().method(method);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn ranges() {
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
            let get = parts(Method::GET, &[(RANGE, range)]);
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
            let get = parts(Method::GET, &[(RANGE, range)]);
            assert!(check(&get.headers).is_err(), "{range}");
        }
    }

    #[test]
    fn conditions() {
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
            let get = parts(Method::GET, &[(name.clone(), value), (RANGE, "bytes=2-2")]);
            let selected = ContentSelection::new(&get, tag, 10);
            assert_eq!(selected.ok(), expected, "{name}: {value}");
        }
    }
}
