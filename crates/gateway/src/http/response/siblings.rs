//! Streams the siblings (concurrent versions) of a key as one document.
//!
//! By default, the siblings of a key may take 32 MiB, and a third more in base64. So a document is
//! a list of pieces, which refer to the bytes of the response instead of copying them. A piece is
//! encoded for JSON only when it is sent. The total length is known in advance, so `HEAD` can
//! return it and `GET` needs no chunks.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream;
use quorate_protocol::{Explanation, LiveValue, Value, timestamp_text};
use serde::ser::{Serialize, SerializeMap, Serializer};

use super::render::{describe_value, put_expires};
use crate::http::request::accept::SiblingFormat;
use crate::http::request::headers::encode_context;
use crate::http::request::request_id::random;

/// How many bytes of a value are encoded at a time. A multiple of three, so that only the last
/// piece in base64 may have padding.
const ENCODED_PIECE: usize = 48 * 1024;

/// A response body in pieces.
#[derive(Debug)]
pub(crate) struct SegmentedBody {
    /// Its media type.
    pub(crate) media_type: HeaderValue,
    pieces: Vec<BodyChunk>,
}

#[derive(Clone, Debug)]
enum BodyChunk {
    Raw(Bytes),
    /// A part of a text, in a JSON string.
    Text(Bytes),
    Base64(Bytes),
}

impl BodyChunk {
    fn length(&self) -> u64 {
        match self {
            BodyChunk::Raw(bytes) => bytes.len() as u64,
            BodyChunk::Text(bytes) => {
                let escaped = bytes.iter().filter(|byte| escape(**byte).is_some());
                (bytes.len() + escaped.count()) as u64
            }
            BodyChunk::Base64(bytes) => bytes.len().div_ceil(3) as u64 * 4,
        }
    }

    fn bytes(self) -> Bytes {
        match self {
            BodyChunk::Raw(bytes) => bytes,
            BodyChunk::Text(bytes) => {
                let mut text = Vec::with_capacity(bytes.len() + bytes.len() / 8);
                for byte in bytes {
                    match escape(byte) {
                        Some(letter) => text.extend([b'\\', letter]),
                        None => text.push(byte),
                    }
                }
                text.into()
            }
            BodyChunk::Base64(bytes) => STANDARD.encode(bytes).into(),
        }
    }
}

/// The letter that stands for this byte after a backslash, in a JSON string. [`Value::text`] has no
/// other bytes that must be escaped.
fn escape(byte: u8) -> Option<u8> {
    match byte {
        b'"' | b'\\' => Some(byte),
        b'\n' => Some(b'n'),
        b'\r' => Some(b'r'),
        b'\t' => Some(b't'),
        _ => None,
    }
}

impl SegmentedBody {
    /// Creates the document for the siblings and their context, in the requested format.
    pub(crate) fn new(
        format: SiblingFormat,
        siblings: Vec<LiveValue>,
        context: &[u8],
        explanation: Option<&Explanation>,
    ) -> Self {
        match format {
            SiblingFormat::Json => json("{", siblings, context, explanation),
            SiblingFormat::Multipart => {
                let boundary = format!("quorate-{:016x}{:016x}", random(), random());
                multipart(siblings, &boundary)
            }
        }
    }

    /// Its length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.pieces.iter().map(BodyChunk::length).sum()
    }

    /// Its bytes, each piece when it is needed.
    pub(crate) fn into_bytes(self) -> impl Iterator<Item = Bytes> {
        self.pieces.into_iter().map(BodyChunk::bytes)
    }

    pub(crate) fn into_body(self) -> Body {
        Body::from_stream(stream::iter(self.into_bytes().map(Ok::<_, Infallible>)))
    }

    /// A JSON document that needs no pieces.
    pub(crate) fn of_json(text: String) -> Self {
        SegmentedBody {
            media_type: HeaderValue::from_static("application/json"),
            pieces: vec![BodyChunk::Raw(text.into())],
        }
    }
}

/// The JSON document: `{"context", "siblings": [{"value", "content_type", "meta", "dot",
/// "expires"}]}`. It begins with `opening`, which may contain other members.
///
/// The context is in base64url without padding, as in the header. If a value is not text
/// ([`Value::text`]), `value_base64` takes the place of `value`. It has padding. `expires` is
/// present only if the value expires. If the client asked for an explanation, it is the last
/// member, `explain`.
pub(crate) fn json(
    opening: &str,
    siblings: Vec<LiveValue>,
    context: &[u8],
    explanation: Option<&Explanation>,
) -> SegmentedBody {
    let mut pieces = Vec::with_capacity(siblings.len() * 2 + 1);
    let mut text = format!(
        r#"{opening}"context":"{}","siblings":["#,
        encode_context(context)
    );
    for (at, shown) in siblings.into_iter().enumerate() {
        let LiveValue {
            dot,
            value,
            expires_ms,
        } = shown;
        if at > 0 {
            text.push(',');
        }
        let (name, piece): (_, fn(Bytes) -> BodyChunk) = match value.text() {
            Some(_) => ("value", BodyChunk::Text),
            None => ("value_base64", BodyChunk::Base64),
        };
        text.push_str(&format!(r#"{{"{name}":""#));
        pieces.push(BodyChunk::Raw(std::mem::take(&mut text).into()));
        let mut rest = value.data.clone();
        while !rest.is_empty() {
            pieces.push(piece(rest.split_to(rest.len().min(ENCODED_PIECE))));
        }
        text.push_str(r#"","content_type":"#);
        text.push_str(&to_json(&value.content_type));
        text.push_str(r#","meta":"#);
        text.push_str(&to_json(&MetadataJson(&value)));
        text.push_str(r#","dot":"#);
        text.push_str(&to_json(&dot));
        if let Some(ms) = expires_ms {
            text.push_str(r#","expires":"#);
            text.push_str(&to_json(&timestamp_text(ms)));
        }
        text.push('}');
    }
    text.push(']');
    if let Some(explanation) = explanation {
        text.push_str(r#","explain":"#);
        text.push_str(&to_json(explanation));
    }
    text.push('}');
    pieces.push(BodyChunk::Raw(text.into()));
    SegmentedBody {
        media_type: HeaderValue::from_static("application/json"),
        pieces,
    }
}

/// Strings, and maps of strings, always serialise.
fn to_json<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}

/// Metadata as a JSON object, in its original order.
struct MetadataJson<'a>(&'a Value);

impl Serialize for MetadataJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.meta.len()))?;
        for (name, value) in &self.0.meta {
            map.serialize_entry(name, value)?;
        }
        map.end()
    }
}

/// The `multipart/mixed` document (RFC 2046). Each part has the sibling's content type, metadata
/// and dot as headers. The boundary has 128 random bits, which are chosen after the values were
/// stored. So no stored value contains the boundary.
fn multipart(siblings: Vec<LiveValue>, boundary: &str) -> SegmentedBody {
    let mut pieces = Vec::with_capacity(siblings.len() * 2 + 1);
    let mut before = format!("--{boundary}\r\n");
    for shown in siblings {
        let mut headers = HeaderMap::new();
        describe_value(&shown.value, &mut headers);
        headers.insert("content-length", shown.value.data.len().into());
        if let Ok(dot) = HeaderValue::from_str(&shown.dot) {
            headers.insert("quorate-dot", dot);
        }
        put_expires(&mut headers, shown.expires_ms);
        for (name, value) in &headers {
            // All values were made from text above, so they can be read as text. `HeaderValue` does
            // not accept characters that could end the line.
            if let Ok(value) = value.to_str() {
                before.push_str(&format!("{name}: {value}\r\n"));
            }
        }
        before.push_str("\r\n");
        pieces.push(BodyChunk::Raw(std::mem::take(&mut before).into()));
        pieces.push(BodyChunk::Raw(shown.value.data));
        before = format!("\r\n--{boundary}\r\n");
    }
    // The last boundary ends the document instead of starting a part.
    before.truncate(before.len() - 2);
    before.push_str("--\r\n");
    pieces.push(BodyChunk::Raw(before.into()));
    SegmentedBody {
        media_type: HeaderValue::from_str(&format!("multipart/mixed; boundary={boundary}"))
            .unwrap_or(HeaderValue::from_static("multipart/mixed")),
        pieces,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(dot: &str, data: impl Into<Bytes>, content_type: Option<&str>) -> LiveValue {
        LiveValue {
            dot: dot.to_owned(),
            value: Value {
                data: data.into(),
                content_type: content_type.map(str::to_owned),
                meta: vec![
                    ("b".to_owned(), "2".to_owned()),
                    ("a".to_owned(), "\"1\"".to_owned()),
                ],
            },
            expires_ms: None,
        }
    }

    fn text(document: SegmentedBody) -> String {
        let length = document.length();
        let all: Vec<u8> = document
            .pieces
            .into_iter()
            .flat_map(|piece| piece.bytes().to_vec())
            .collect();
        assert_eq!(all.len() as u64, length);
        String::from_utf8(all).unwrap()
    }

    #[test]
    fn as_json() {
        let siblings = vec![
            shown("a:1", "one", Some("text/plain")),
            shown("b:2", "\0", None),
        ];
        assert_eq!(
            text(json("{", siblings, &[255, 254], None)),
            concat!(
                r#"{"context":"__4","siblings":["#,
                "{\"value\":\"one\",\"content_type\":\"text/plain\",\
                 \"meta\":{\"b\":\"2\",\"a\":\"\\\"1\\\"\"},\"dot\":\"a:1\"},",
                "{\"value_base64\":\"AA==\",\"content_type\":null,\
                 \"meta\":{\"b\":\"2\",\"a\":\"\\\"1\\\"\"},\"dot\":\"b:2\"}]}"
            )
        );
    }

    #[test]
    fn a_sibling_has_its_expiry_time() {
        let ending = || LiveValue {
            expires_ms: Some(1_900_000_000_000),
            ..shown("a:1", "one", None)
        };
        let document = text(json(
            "{",
            vec![ending(), shown("b:2", "", None)],
            b"c",
            None,
        ));
        let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
        assert_eq!(parsed["siblings"][0]["expires"], "2030-03-17T17:46:40.000Z");
        assert_eq!(parsed["siblings"][1].get("expires"), None);
        let document = text(multipart(vec![ending()], "xyz"));
        assert!(document.contains("quorate-expires: 2030-03-17T17:46:40.000Z\r\n"));
    }

    #[test]
    fn a_text_is_a_json_string() {
        let text = "\"ü\\\n\r\t\u{2028}\u{85}".repeat(ENCODED_PIECE / 4);
        let document = self::text(json(
            "{",
            vec![shown("a:1", text.clone(), None)],
            b"c",
            None,
        ));
        let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
        assert_eq!(parsed["siblings"][0]["value"], text);
    }

    #[test]
    fn base64_of_the_pieces_equals_base64_of_the_whole() {
        for length in [
            1,
            2,
            3,
            ENCODED_PIECE - 1,
            ENCODED_PIECE,
            ENCODED_PIECE + 1,
            3 * ENCODED_PIECE + 2,
        ] {
            let data: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            let document = text(json(
                "{",
                vec![shown("a:1", data.clone(), None)],
                b"c",
                None,
            ));
            let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
            let value = parsed["siblings"][0]["value_base64"].as_str().unwrap();
            assert_eq!(STANDARD.decode(value).unwrap(), data);
        }
    }

    #[test]
    fn as_multipart() {
        let siblings = vec![
            shown("a:1", "one\r\n", Some("text/plain")),
            shown("b:2", "", None),
        ];
        assert_eq!(
            text(multipart(siblings, "xyz")),
            "--xyz\r\ncontent-type: text/plain\r\n\
             quorate-meta-b: 2\r\nquorate-meta-a: \"1\"\r\ncontent-length: 5\r\n\
             quorate-dot: a:1\r\n\r\none\r\n\r\n\
             --xyz\r\ncontent-type: application/octet-stream\r\n\
             quorate-meta-b: 2\r\nquorate-meta-a: \"1\"\r\ncontent-length: 0\r\n\
             quorate-dot: b:2\r\n\r\n\r\n--xyz--\r\n"
        );
    }

    #[test]
    fn a_stored_value_cannot_inject_headers() {
        let mut evil = shown("a:1", "x", Some("text/plain\r\nquorate-dot: forged"));
        evil.value.meta = vec![
            ("name\r\nforged".to_owned(), "x".to_owned()),
            ("fine".to_owned(), "x\r\nforged: y".to_owned()),
        ];
        let document = text(multipart(vec![evil], "xyz"));
        assert!(!document.contains("forged"), "{document}");
        assert!(
            document.contains("quorate-missing-meta: 2\r\n"),
            "{document}"
        );
    }
}
