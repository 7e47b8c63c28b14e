//! Conditional writes: `If-Match` and `If-None-Match` (RFC 9110, section 13).

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::Condition;

use super::headers;
use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::strip_compressed_suffix;

/// Parses a write's condition from its headers.
///
/// `If-None-Match: *` requires that the key has no value, and `If-Match: *` that it has at least
/// one. `If-Match` with entity tags requires that the key has exactly one value, with one of these
/// tags.
///
/// Unlike in the standard, weak tags also match. Nodes issue only strong tags, but a compressing
/// proxy such as nginx marks them as weak, and the tag still identifies the value.
pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    to_write_condition(
        EntityTagMatch::parse(headers, &IF_MATCH)?,
        EntityTagMatch::parse(headers, &IF_NONE_MATCH)?,
    )
}

/// Validates the syntax of a get's conditional headers. The `selection` module evaluates them.
pub(crate) fn check_syntax(headers: &HeaderMap) -> Result<(), Problem> {
    EntityTagMatch::parse(headers, &IF_MATCH)?;
    EntityTagMatch::parse(headers, &IF_NONE_MATCH).map(drop)
}

/// Parses the condition fields of a batch write, each of which is `*`, an entity tag, a dot or a
/// context. Returns the write's condition and context.
pub(crate) fn from_batch_fields(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    context: Option<Bytes>,
) -> Result<(Option<Condition>, Option<Bytes>), Problem> {
    let condition = to_write_condition(
        if_match.map(EntityTagMatch::from_batch_field),
        if_none_match.map(EntityTagMatch::from_batch_field),
    )?;
    resolve_context_etag(condition, context)
}

/// Returns a write's condition and causal context. The entity tag of a counter, set or map is a
/// causal context, so `If-Match` with such a tag requires that the value is unchanged since that
/// context. A tag that contains a colon is not a context, but a dot reported by a failed write.
pub(crate) fn resolve_context_etag(
    condition: Option<Condition>,
    context: Option<Bytes>,
) -> Result<(Option<Condition>, Option<Bytes>), Problem> {
    let tags = match condition {
        Some(Condition::Dots(tags)) if !tags.iter().any(|tag| tag.contains(':')) => tags,
        condition => return Ok((condition, context)),
    };
    match (&tags[..], context) {
        ([tag], None) => {
            let context = headers::decode_context("ETag in 'if-match'", tag.as_bytes())?;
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

fn to_write_condition(
    if_match: Option<EntityTagMatch>,
    if_none_match: Option<EntityTagMatch>,
) -> Result<Option<Condition>, Problem> {
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::new(
            ProblemKind::InvalidArgument,
            "'if-match' and 'if-none-match' are mutually exclusive on writes.",
        )),
        (Some(EntityTagMatch::Any), None) => Ok(Some(Condition::Present)),
        (Some(EntityTagMatch::List(tags)), None) => {
            let dots = tags.iter().map(|tag| decode_dot(&tag.text)).collect();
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

/// Decodes an entity tag into the dot that it identifies. A tag that begins with `=` contains the
/// dot in base64url; any other tag is the dot itself. A tag that no node has issued matches no
/// value.
fn decode_dot(tag: &str) -> String {
    let tag = strip_compressed_suffix(tag);
    tag.strip_prefix('=')
        .and_then(|encoded| URL_SAFE_NO_PAD.decode(encoded).ok())
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_else(|| tag.to_owned())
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
    fn from_batch_field(field: &str) -> EntityTagMatch {
        if field == "*" {
            return EntityTagMatch::Any;
        }
        let tag = field.strip_prefix("W/").unwrap_or(field);
        EntityTagMatch::List(vec![EntityTag {
            text: tag.trim_matches('"').to_owned(),
        }])
    }

    /// Parses the tags from all occurrences of the header.
    fn parse(headers: &HeaderMap, name: &HeaderName) -> Result<Option<EntityTagMatch>, Problem> {
        let mut lines = headers.get_all(name).iter().peekable();
        if lines.peek().is_none() {
            return Ok(None);
        }
        let malformed = |reason: &str| {
            Problem::malformed(format!(
                "invalid header '{name}': {reason}; expected '*' or a comma-separated list of \
                 quoted ETags."
            ))
        };
        let mut has_wildcard = false;
        let mut tags = Vec::new();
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
                    has_wildcard = true;
                    rest = after;
                } else {
                    let (tag, after) =
                        EntityTag::parse(rest).ok_or_else(|| malformed("unquoted ETag"))?;
                    tags.push(tag);
                    rest = after;
                }
                if !rest.is_empty() && !rest.starts_with([' ', '\t', ',']) {
                    return Err(malformed("missing comma between ETags"));
                }
            }
        }
        match (has_wildcard, tags.is_empty()) {
            (true, true) => Ok(Some(EntityTagMatch::Any)),
            (true, false) => Err(malformed("'*' cannot be combined with ETags")),
            (false, true) => Err(malformed("empty value")),
            (false, false) => Ok(Some(EntityTagMatch::List(tags))),
        }
    }
}

impl EntityTag {
    /// Parses the tag at the start of `text`, and returns it with the remaining text. A tag cannot
    /// contain a quotation mark.
    fn parse(text: &str) -> Option<(EntityTag, &str)> {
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
    use crate::http::tags::entity_tag;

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
            // Only the first of these three tags is an encoding that the gateway produces.
            (&[("if-match", b"\"=w7wiCg\"")], Some(dots(&["\u{fc}\"\n"]))),
            (&[("if-match", b"\"=!\"")], Some(dots(&["=!"]))),
            (&[("if-match", b"\"=_w\"")], Some(dots(&["=_w"]))),
        ] {
            assert_eq!(from_headers(&headers(pairs)), Ok(condition), "{pairs:?}");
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
            let problem = from_headers(&headers(pairs)).unwrap_err();
            assert_eq!(problem.kind(), kind, "{pairs:?}: {problem:?}");
        }
    }

    #[test]
    fn an_entity_tag_decodes_to_its_dot() {
        for dot in ["0a1b2c3d:17", "", "=", "\u{fc}\"\n", "a b", "a,b", "*"] {
            let tag = entity_tag(dot);
            let value = HeaderValue::from_str(&tag).unwrap();
            let mut headers = HeaderMap::new();
            headers.insert(IF_MATCH, value);
            assert_eq!(from_headers(&headers), Ok(Some(dots(&[dot]))), "{tag}");
        }
    }
}
