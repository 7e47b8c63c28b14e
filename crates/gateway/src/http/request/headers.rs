//! Reads the headers that describe a value.

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_protocol::{META_BYTES_MAX, Rejection};

use crate::http::problem::{Problem, ProblemKind};
use crate::http::tags::{CONTEXT, NO_VALUE};

/// The prefix of headers with metadata.
pub(crate) const META_PREFIX: &str = "quorate-meta-";

/// The content type and metadata of a value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ValueMetadata {
    pub(crate) content_type: Option<String>,
    pub(crate) meta: Vec<(String, String)>,
}

/// Reads the content type and metadata of a put.
pub(crate) fn metadata(headers: &HeaderMap) -> Result<ValueMetadata, Problem> {
    let mut metadata = ValueMetadata::default();
    if let Some(value) = headers.get(CONTENT_TYPE) {
        let text = printable(&CONTENT_TYPE, value)?;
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
        .with("size", size)
        .with("limit", META_BYTES_MAX));
    }
    Ok(metadata)
}

/// Reads the context that a client sends back.
pub(crate) fn context(headers: &HeaderMap) -> Result<Option<Bytes>, Problem> {
    let open = |value: &HeaderValue| open_context("header 'quorate-context'", value.as_bytes());
    headers.get(CONTEXT).map(open).transpose()
}

/// Reads the context in a JSON document.
pub(crate) fn decode_context(text: &str) -> Result<Bytes, Problem> {
    open_context("field 'context'", text.as_bytes())
}

/// Decodes a context. `what` names its place in the request.
pub(crate) fn open_context(what: &str, text: &[u8]) -> Result<Bytes, Problem> {
    // An empty text is usually a variable that was not set.
    if text.is_empty() {
        return Err(Problem::new(
            ProblemKind::BadContext,
            format!(
                "{what} is empty; expected a causal context or 'none' (omit for a blind write)."
            ),
        ));
    }
    if text == NO_VALUE.as_bytes() {
        return Ok(Bytes::new());
    }
    decode(what, text)
}

/// Decodes a token that nodes have created and clients send back. `what` names its place in the
/// request.
pub(crate) fn decode(what: &str, text: &[u8]) -> Result<Bytes, Problem> {
    URL_SAFE_NO_PAD
        .decode(text)
        .map(Bytes::from)
        .map_err(|error| {
            Problem::new(
                ProblemKind::BadContext,
                format!(
                    "invalid {what}: expected unpadded base64url ({error}); pass the value from \
                     a previous response unchanged."
                ),
            )
        })
}

/// Encodes a context for headers and documents.
pub(crate) fn encode_context(context: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(context)
}

fn printable<'a>(name: &HeaderName, value: &'a HeaderValue) -> Result<&'a str, Problem> {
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
    let media_type = declared.unwrap_or_default().split(|b| *b == b';').next();
    let media_type = media_type.unwrap_or_default().trim_ascii();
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
        let metadata = metadata(&headers(&[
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
            let problem = metadata(&headers(pairs)).unwrap_err();
            assert_eq!(problem.kind(), kind, "{problem:?}");
        }
        assert!(metadata(&headers(&[("quorate-meta-a", &[b'x'; META_BYTES_MAX - 1])])).is_ok());
    }

    #[test]
    fn contexts_round_trip() {
        let bytes = [0u8, 255, 254, 3, 62];
        let text = encode_context(&bytes);
        let read = context(&headers(&[("quorate-context", text.as_bytes())])).unwrap();
        assert_eq!(read.as_deref(), Some(&bytes[..]));
        assert_eq!(context(&HeaderMap::new()).unwrap(), None);
        let none = context(&headers(&[("quorate-context", b"none")])).unwrap();
        assert_eq!(none, Some(Bytes::new()));
        assert_eq!(decode_context("none").unwrap(), Bytes::new());
    }

    #[test]
    fn malformed_contexts_are_rejected() {
        for bad in [&b""[..], b"AA==", b"a+b/", b"A", b"not base64!", b"\xff"] {
            let problem = context(&headers(&[("quorate-context", bad)])).unwrap_err();
            assert_eq!(problem.kind(), ProblemKind::BadContext, "{bad:?}");
        }
    }
}
