//! Parses the headers that describe a value: content type, user metadata and causal context.

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::{META_BYTES_MAX, Rejection};

use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::{CONTEXT, NO_VALUE};

/// The name prefix of user metadata headers.
pub(crate) const META_PREFIX: &str = "quorate-meta-";

/// The content type and metadata of a value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ValueMetadata {
    pub(crate) content_type: Option<String>,
    pub(crate) meta: Vec<(String, String)>,
}

/// Parses the content type and user metadata of a put.
pub(crate) fn parse_metadata(headers: &HeaderMap) -> Result<ValueMetadata, Problem> {
    let mut metadata = ValueMetadata::default();
    if let Some(value) = headers.get(CONTENT_TYPE) {
        let text = require_printable_ascii(&CONTENT_TYPE, value)?;
        if !text.is_empty() {
            metadata.content_type = Some(text.to_owned());
        }
    }
    let mut size = metadata.content_type.as_ref().map_or(0, String::len);
    for (name, value) in headers {
        // Header names are already in lower case here.
        let Some(meta) = name.as_str().strip_prefix(META_PREFIX) else {
            continue;
        };
        if meta.is_empty() {
            return Err(Problem::malformed(format!(
                "invalid header '{name}': empty metadata name."
            )));
        }
        let text = std::str::from_utf8(value.as_bytes()).map_err(|_| {
            Problem::malformed(format!(
                "invalid header '{name}': not UTF-8; encode binary data, for example as base64."
            ))
        })?;
        size += meta.len() + text.len();
        metadata.meta.push((meta.to_owned(), text.to_owned()));
    }
    if size > META_BYTES_MAX {
        let rejection = Rejection::TooLarge {
            size: size as u64,
            limit: META_BYTES_MAX as u64,
        };
        return Err(Problem::new(
            ProblemKind::TooLarge,
            format!("invalid content type or metadata: {rejection}."),
        )
        .with_member("size", size)
        .with_member("limit", META_BYTES_MAX));
    }
    Ok(metadata)
}

/// Parses the causal context in the `Quorate-Context` header.
pub(crate) fn context_from_header(headers: &HeaderMap) -> Result<Option<Bytes>, Problem> {
    headers
        .get(CONTEXT)
        .map(|value| decode_context("header 'quorate-context'", value.as_bytes()))
        .transpose()
}

/// Decodes the `context` field of a JSON document.
pub(crate) fn decode_context_field(text: &str) -> Result<Bytes, Problem> {
    decode_context("field 'context'", text.as_bytes())
}

/// Decodes a causal context. `source` names the header or field, for error messages.
pub(crate) fn decode_context(source: &str, text: &[u8]) -> Result<Bytes, Problem> {
    // Reject an empty context, which usually comes from an unset variable in the client.
    if text.is_empty() {
        return Err(Problem::new(
            ProblemKind::BadContext,
            format!(
                "{source} is empty; expected a causal context or 'none' (omit for a blind write)."
            ),
        ));
    }
    if text == NO_VALUE.as_bytes() {
        return Ok(Bytes::new());
    }
    decode_token(source, text)
}

/// Decodes a base64url causal context or session token that a node issued earlier. `source` names
/// the header or field, for error messages.
pub(crate) fn decode_token(source: &str, text: &[u8]) -> Result<Bytes, Problem> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map(Bytes::from)
        .map_err(|error| {
            Problem::new(
                ProblemKind::BadContext,
                format!(
                    "invalid {source}: expected unpadded base64url ({error}); pass the value from \
                     a previous response unchanged."
                ),
            )
        })
}

/// Encodes a causal context for a header or a JSON document.
pub(crate) fn encode_context(context: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(context)
}

fn require_printable_ascii<'a>(
    name: &HeaderName,
    value: &'a HeaderValue,
) -> Result<&'a str, Problem> {
    value.to_str().map_err(|_| {
        Problem::malformed(format!(
            "invalid header '{name}': expected printable ASCII; use percent-encoding or base64."
        ))
    })
}

/// Checks that a body is declared as JSON. A web page cannot send such a body to another site
/// without a CORS preflight.
pub(crate) fn require_json(headers: &HeaderMap) -> Result<(), Problem> {
    let declared = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let media_type = declared
        .unwrap_or_default()
        .split(|b| *b == b';')
        .next()
        .unwrap_or_default()
        .trim_ascii();
    if media_type.eq_ignore_ascii_case(b"application/json") {
        return Ok(());
    }
    Err(Problem::new(
        ProblemKind::UnsupportedMediaType,
        "unsupported content type: expected 'Content-Type: application/json'.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &[u8])]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(
                HeaderName::from_bytes(name.as_bytes()).unwrap(),
                HeaderValue::from_bytes(value).unwrap(),
            );
        }
        headers
    }

    #[test]
    fn content_type_and_metadata_are_kept_in_order() {
        let metadata = parse_metadata(&headers(&[
            ("content-type", b"text/plain; charset=utf-8"),
            ("Quorate-Meta-Zeta", b"1"),
            ("x-other", b"no"),
            ("quorate-meta-alpha", "Zoë".as_bytes()),
        ]))
        .unwrap();
        assert_eq!(
            metadata,
            ValueMetadata {
                content_type: Some("text/plain; charset=utf-8".to_owned()),
                meta: vec![
                    ("zeta".to_owned(), "1".to_owned()),
                    ("alpha".to_owned(), "Zoë".to_owned())
                ],
            }
        );
    }

    #[test]
    fn invalid_metadata_is_rejected() {
        for (pairs, kind) in [
            (&[("quorate-meta-", &b"x"[..])][..], ProblemKind::Malformed),
            (&[("quorate-meta-a", b"\xff")], ProblemKind::Malformed),
            (&[("content-type", b"text/\xfc")], ProblemKind::Malformed),
            (
                &[("quorate-meta-a", &[b'x'; META_BYTES_MAX])],
                ProblemKind::TooLarge,
            ),
        ] {
            let problem = parse_metadata(&headers(pairs)).unwrap_err();
            assert_eq!(problem.kind(), kind, "{problem:?}");
        }
        assert!(
            parse_metadata(&headers(&[("quorate-meta-a", &[b'x'; META_BYTES_MAX - 1])])).is_ok()
        );
    }

    #[test]
    fn contexts_round_trip() {
        let bytes = [0u8, 255, 254, 3, 62];
        let text = encode_context(&bytes);
        let read = context_from_header(&headers(&[("quorate-context", text.as_bytes())])).unwrap();
        assert_eq!(read.as_deref(), Some(&bytes[..]));
        assert_eq!(context_from_header(&HeaderMap::new()).unwrap(), None);
        let none = context_from_header(&headers(&[("quorate-context", b"none")])).unwrap();
        assert_eq!(none, Some(Bytes::new()));
        assert_eq!(decode_context_field("none").unwrap(), Bytes::new());
    }

    #[test]
    fn malformed_contexts_are_rejected() {
        for bad in [&b""[..], b"AA==", b"a+b/", b"A", b"not base64!", b"\xff"] {
            let problem = context_from_header(&headers(&[("quorate-context", bad)])).unwrap_err();
            assert_eq!(problem.kind(), ProblemKind::BadContext, "{bad:?}");
        }
    }
}
