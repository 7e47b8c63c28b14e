//! Conditional writes: `If-Match` and `If-None-Match` (RFC 9110, section 13).

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::Condition;

use super::headers;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::uncompressed;

/// Reads the condition of a write from its headers.
///
/// `If-None-Match: *` requires that the key has no value, and `If-Match: *` that it has any.
/// `If-Match` with entity tags requires that the key has exactly one value, with one of these tags.
///
/// Unlike in the standard, a weak tag matches too. Nodes issue only strong tags, but a proxy that
/// compresses a response, such as nginx, marks its tag as weak. The tag still identifies the value.
pub(crate) fn of(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    combine(
        EntityTagMatch::read(headers, &IF_MATCH)?,
        EntityTagMatch::read(headers, &IF_NONE_MATCH)?,
    )
}

/// Checks the syntax of the conditions of a get. `selection` evaluates them.
pub(crate) fn check_syntax(headers: &HeaderMap) -> Result<(), Problem> {
    EntityTagMatch::read(headers, &IF_MATCH)?;
    EntityTagMatch::read(headers, &IF_NONE_MATCH).map(drop)
}

/// Reads the condition of a write in a batch. Each text is `*`, an entity tag, a dot or a context.
/// Returns the context of the write, too.
pub(crate) fn of_members(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    context: Option<Bytes>,
) -> Result<(Option<Condition>, Option<Bytes>), Problem> {
    let tags = |given: &str| match given {
        "*" => EntityTagMatch::Any,
        given => {
            let tag = given.strip_prefix("W/").unwrap_or(given);
            EntityTagMatch::List(vec![EntityTag {
                text: tag.trim_matches('"').to_owned(),
            }])
        }
    };
    let condition = combine(if_match.map(tags), if_none_match.map(tags))?;
    of_context(condition, context)
}

/// The condition of a write if its entity tag is a context, as for counters, sets and maps. The
/// value must then be exactly what this context names. The entity tag may also be a dot, which a
/// failed write has named. Only dots have colons. Returns the context of the write, too.
pub(crate) fn of_context(
    condition: Option<Condition>,
    context: Option<Bytes>,
) -> Result<(Option<Condition>, Option<Bytes>), Problem> {
    let tags = match condition {
        Some(Condition::Dots(tags)) if !tags.iter().any(|tag| tag.contains(':')) => tags,
        condition => return Ok((condition, context)),
    };
    match (&tags[..], context) {
        ([tag], None) => {
            let context = headers::open_context("ETag in 'if-match'", tag.as_bytes())?;
            Ok((Some(Condition::Unchanged), Some(context)))
        }
        ([_], Some(_)) => Err(Problem::new(
            ProblemKind::InvalidArgument,
            "causal context specified twice; send either an explicit context or 'if-match'.",
        )),
        _ => Err(Problem::new(
            ProblemKind::NotSupported,
            "unsupported 'if-match' for a counter, set or map: expected '*' or a single ETag.",
        )),
    }
}

fn combine(
    matching: Option<EntityTagMatch>,
    none: Option<EntityTagMatch>,
) -> Result<Option<Condition>, Problem> {
    match (matching, none) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::new(
            ProblemKind::InvalidArgument,
            "'if-match' and 'if-none-match' are mutually exclusive on writes.",
        )),
        (Some(EntityTagMatch::Any), None) => Ok(Some(Condition::Present)),
        (Some(EntityTagMatch::List(tags)), None) => {
            let dots = tags.iter().map(|tag| dot(&tag.text)).collect();
            Ok(Some(Condition::Dots(dots)))
        }
        (None, Some(EntityTagMatch::Any)) => Ok(Some(Condition::Absent)),
        (None, Some(EntityTagMatch::List(_))) => Err(Problem::new(
            ProblemKind::NotSupported,
            "'if-none-match' with ETags is supported only for GET and HEAD; for writes, use \
             'if-none-match: *' or 'if-match' with the current ETag.",
        )),
    }
}

/// The dot that an entity tag stands for. If the tag begins with an equals sign, the dot is the
/// decoded base64url text after it. Otherwise the dot is the tag itself. A tag that no node has
/// issued matches no value.
fn dot(tag: &str) -> String {
    let tag = uncompressed(tag);
    let coded = tag.strip_prefix('=');
    let decoded = coded.and_then(|coded| URL_SAFE_NO_PAD.decode(coded).ok());
    let text = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    text.unwrap_or_else(|| tag.to_owned())
}

#[derive(Debug, PartialEq, Eq)]
enum EntityTagMatch {
    Any,
    List(Vec<EntityTag>),
}

#[derive(Debug, PartialEq, Eq)]
struct EntityTag {
    /// The text between the quotation marks.
    text: String,
}

impl EntityTagMatch {
    /// Reads the tags from all lines of the header.
    fn read(headers: &HeaderMap, name: &HeaderName) -> Result<Option<EntityTagMatch>, Problem> {
        let mut lines = headers.get_all(name).iter().peekable();
        if lines.peek().is_none() {
            return Ok(None);
        }
        let malformed = |why: &str| {
            Problem::malformed(format!(
                "invalid header '{name}': {why}; expected '*' or a comma-separated list of \
                 quoted ETags."
            ))
        };
        let (mut any, mut tags) = (false, Vec::new());
        for line in lines {
            let text = line
                .to_str()
                .map_err(|_| malformed("contains non-printable or non-ASCII bytes"))?;
            let mut rest = text;
            loop {
                rest = rest.trim_start_matches([' ', '\t', ',']);
                if rest.is_empty() {
                    break;
                }
                if let Some(after) = rest.strip_prefix('*') {
                    any = true;
                    rest = after;
                } else {
                    let (tag, after) =
                        EntityTag::read(rest).ok_or_else(|| malformed("unquoted ETag"))?;
                    tags.push(tag);
                    rest = after;
                }
                if !rest.is_empty() && !rest.starts_with([' ', '\t', ',']) {
                    return Err(malformed("missing comma between ETags"));
                }
            }
        }
        match (any, tags.is_empty()) {
            (true, true) => Ok(Some(EntityTagMatch::Any)),
            (true, false) => Err(malformed("'*' cannot be combined with ETags")),
            (false, true) => Err(malformed("empty value")),
            (false, false) => Ok(Some(EntityTagMatch::List(tags))),
        }
    }
}

impl EntityTag {
    /// Reads the tag at the start of `text`. Returns it with the remaining text. A tag cannot
    /// contain a quotation mark.
    fn read(text: &str) -> Option<(EntityTag, &str)> {
        let quoted = text.strip_prefix("W/").unwrap_or(text);
        let (inside, after) = quoted.strip_prefix('"')?.split_once('"')?;
        let allowed = inside.bytes().all(|byte| (0x21..=0x7e).contains(&byte));
        allowed.then(|| {
            let text = inside.to_owned();
            (EntityTag { text }, after)
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;
    use crate::http::response::render::entity_tag;

    fn headers(pairs: &[(&'static str, &'static [u8])]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value).unwrap());
        }
        headers
    }

    fn dots(dots: &[&str]) -> Condition {
        Condition::Dots(dots.iter().map(|d| (*d).to_owned()).collect())
    }

    #[test]
    fn well_formed_conditions_are_read() {
        for (pairs, condition) in [
            (&[][..], None),
            (&[("if-none-match", &b"*"[..])], Some(Condition::Absent)),
            (&[("if-match", b" * ")], Some(Condition::Present)),
            (&[("if-match", b"\"a:1\"")], Some(dots(&["a:1"]))),
            (
                &[("if-match", b"\"a,b\",\t\"c\" ,, \"\"")],
                Some(dots(&["a,b", "c", ""])),
            ),
            (
                &[("if-match", b"\"a\""), ("if-match", b"\"b\"")],
                Some(dots(&["a", "b"])),
            ),
            // The tag of a compressed response.
            (&[("if-match", b"\"a:1;z\"")], Some(dots(&["a:1"]))),
            // A proxy has weakened the tag.
            (&[("if-match", b"W/\"a:1\"")], Some(dots(&["a:1"]))),
            (
                &[("if-match", b"W/\"a:1\", \"b:2\"")],
                Some(dots(&["a:1", "b:2"])),
            ),
            // The first was encoded by this gateway, the others were not.
            (&[("if-match", b"\"=w7wiCg\"")], Some(dots(&["\u{fc}\"\n"]))),
            (&[("if-match", b"\"=!\"")], Some(dots(&["=!"]))),
            (&[("if-match", b"\"=_w\"")], Some(dots(&["=_w"]))),
        ] {
            assert_eq!(of(&headers(pairs)), Ok(condition), "{pairs:?}");
        }
    }

    #[test]
    fn malformed_conditions_are_rejected() {
        for (pairs, kind) in [
            (&[("if-match", &b""[..])][..], ProblemKind::Malformed),
            (&[("if-match", b",")], ProblemKind::Malformed),
            (&[("if-match", b"a:1")], ProblemKind::Malformed),
            (&[("if-match", b"\"a:1")], ProblemKind::Malformed),
            (&[("if-match", b"\"a\"\"b\"")], ProblemKind::Malformed),
            (&[("if-match", b"\"a\" b")], ProblemKind::Malformed),
            (&[("if-match", b"\"a b\"")], ProblemKind::Malformed),
            (&[("if-match", b"w/\"a\"")], ProblemKind::Malformed),
            (&[("if-match", b"*, \"a\"")], ProblemKind::Malformed),
            (&[("if-match", b"**")], ProblemKind::Malformed),
            (&[("if-match", b"\"\xff\"")], ProblemKind::Malformed),
            (&[("if-none-match", b"nothing")], ProblemKind::Malformed),
            (&[("if-none-match", b"\"a:1\"")], ProblemKind::NotSupported),
            (
                &[("if-none-match", b"*"), ("if-match", b"\"a\"")],
                ProblemKind::InvalidArgument,
            ),
        ] {
            let problem = of(&headers(pairs)).unwrap_err();
            assert_eq!(problem.kind(), kind, "{pairs:?}: {problem:?}");
        }
    }

    #[test]
    fn an_entity_tag_decodes_to_its_dot() {
        for shown in ["0a1b2c3d:17", "", "=", "\u{fc}\"\n", "a b", "a,b", "*"] {
            let tag = entity_tag(shown);
            let value = HeaderValue::from_str(&tag).unwrap();
            let mut headers = HeaderMap::new();
            headers.insert(IF_MATCH, value);
            assert_eq!(of(&headers), Ok(Some(dots(&[shown]))), "{tag}");
        }
    }
}
