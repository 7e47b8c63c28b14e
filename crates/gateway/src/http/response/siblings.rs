//! Streams the siblings (concurrent versions) of a key as one document.
//!
//! By default, a key's siblings may total 32 MiB, and a third more in base64. A document is
//! therefore a list of chunks that reference the backend response's bytes instead of copying them,
//! and each chunk of a large value is JSON-encoded only when it is sent. The total length is known
//! in advance, so `HEAD` can return it and `GET` needs no chunked transfer encoding.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue};
use base64::Engine as _;
use bytes::Bytes;
use futures_util::stream;
use quorate_protocol::{Explanation, LiveValue, Value, format_timestamp};
use serde::ser::{Serialize, SerializeMap, Serializer};

use super::value_headers::{insert_expires, insert_metadata};
use crate::http::request::accept::SiblingFormat;
use crate::http::request::headers::encode_context;
use crate::http::request::request_id::random_u64;
use crate::http::simd_base64::BASE64;

/// How many bytes of a value are encoded at a time. It is a multiple of three, so that only the
/// last base64 chunk can have padding.
const ENCODED_PIECE: usize = 48 * 1024;

/// Values up to this size are encoded immediately, because a chunk of their own would cost more.
const INLINE_BYTES_MAX: usize = 4 * 1024;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A response body made of chunks that are encoded lazily.
#[derive(Debug)]
pub(crate) struct SegmentedBody {
    pub(crate) media_type: HeaderValue,
    pieces: Vec<BodyChunk>,
}

#[derive(Clone, Debug)]
enum BodyChunk {
    Raw(Bytes),
    /// Part of a text value, to be escaped for a JSON string.
    Text(Bytes),
    Base64(Bytes),
}

impl BodyChunk {
    fn length(&self) -> u64 {
        match self {
            BodyChunk::Raw(bytes) => bytes.len() as u64,
            BodyChunk::Text(bytes) => {
                let escaped = bytes.iter().filter(|byte| json_escape(**byte).is_some());
                (bytes.len() + escaped.count()) as u64
            }
            BodyChunk::Base64(bytes) => bytes.len().div_ceil(3) as u64 * 4,
        }
    }

    fn bytes(self) -> Bytes {
        if let BodyChunk::Raw(bytes) = self {
            return bytes;
        }
        let mut encoded = Vec::new();
        self.append_to(&mut encoded);
        encoded.into()
    }

    fn append_to(&self, output: &mut Vec<u8>) {
        match self {
            BodyChunk::Raw(bytes) => output.extend_from_slice(bytes),
            BodyChunk::Text(bytes) => append_escaped(output, bytes),
            BodyChunk::Base64(bytes) => {
                let start = output.len();
                output.resize(start + self.length() as usize, 0);
                let encoded = BASE64.encode_slice(bytes, &mut output[start..]);
                encoded.expect("the output has the encoded length");
            }
        }
    }
}

/// Appends a [text value](Value::text), escaped for a JSON string.
fn append_escaped(output: &mut Vec<u8>, text: &[u8]) {
    output.reserve(text.len() + text.len() / 8);
    for block in text.chunks(32) {
        // Without an early exit, the compiler tests a whole block at once.
        let has_escapes = block.iter().fold(false, |found, &byte| {
            found | (byte < b' ') | (byte == b'"') | (byte == b'\\')
        });
        if !has_escapes {
            output.extend_from_slice(block);
            continue;
        }
        for &byte in block {
            match json_escape(byte) {
                Some(letter) => output.extend([b'\\', letter]),
                None => output.push(byte),
            }
        }
    }
}

/// Returns the character that follows the backslash in this byte's JSON escape sequence.
/// [`Value::text`] contains no other bytes that need escaping.
fn json_escape(byte: u8) -> Option<u8> {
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
                let boundary = format!("quorate-{:016x}{:016x}", random_u64(), random_u64());
                multipart_body(siblings, &boundary)
            }
        }
    }

    /// Returns the encoded length in bytes.
    pub(crate) fn length(&self) -> u64 {
        self.pieces.iter().map(BodyChunk::length).sum()
    }

    /// Returns the chunks, encoding each one on demand.
    pub(crate) fn into_bytes(self) -> impl Iterator<Item = Bytes> {
        self.pieces.into_iter().map(BodyChunk::bytes)
    }

    /// Appends the whole encoded document.
    pub(crate) fn append_to(&self, output: &mut Vec<u8>) {
        for piece in &self.pieces {
            piece.append_to(output);
        }
    }

    pub(crate) fn into_body(self) -> Body {
        Body::from_stream(stream::iter(self.into_bytes().map(Ok::<_, Infallible>)))
    }

    /// Wraps a JSON document that is already serialised.
    pub(crate) fn from_json(text: String) -> Self {
        SegmentedBody {
            media_type: JSON,
            pieces: vec![BodyChunk::Raw(text.into())],
        }
    }
}

/// Builds the JSON document `{"context", "siblings": [{"value", "content_type", "meta", "dot",
/// "expires"}]}`. It begins with `opening`, which may contain other members.
///
/// The context is in unpadded base64url, as in the header. If a value is not text
/// ([`Value::text`]), `value_base64` (padded) replaces `value`. `expires` is present only if the
/// value expires. If the client requested an explanation, it is the last member, `explain`.
pub(crate) fn json(
    opening: &str,
    siblings: Vec<LiveValue>,
    context: &[u8],
    explanation: Option<&Explanation>,
) -> SegmentedBody {
    let mut pieces = Vec::with_capacity(1);
    let mut text = Vec::with_capacity(initial_capacity(opening, &siblings, context));
    text.extend_from_slice(opening.as_bytes());
    text.extend_from_slice(br#""context":""#);
    text.extend_from_slice(encode_context(context).as_bytes());
    text.extend_from_slice(br#"","siblings":["#);
    for (index, sibling) in siblings.iter().enumerate() {
        let value = &sibling.value;
        if index > 0 {
            text.push(b',');
        }
        let (start, piece): (&[u8], fn(Bytes) -> BodyChunk) = match value.text() {
            Some(_) => (br#"{"value":""#, BodyChunk::Text),
            None => (br#"{"value_base64":""#, BodyChunk::Base64),
        };
        text.extend_from_slice(start);
        let mut rest = value.data.clone();
        if rest.len() <= INLINE_BYTES_MAX {
            piece(rest).append_to(&mut text);
        } else {
            pieces.push(BodyChunk::Raw(std::mem::take(&mut text).into()));
            while !rest.is_empty() {
                pieces.push(piece(rest.split_to(rest.len().min(ENCODED_PIECE))));
            }
        }
        text.extend_from_slice(br#"","content_type":"#);
        append_json(&mut text, &value.content_type);
        text.extend_from_slice(br#","meta":"#);
        append_json(&mut text, &MetadataJson(value));
        text.extend_from_slice(br#","dot":"#);
        append_json(&mut text, &sibling.dot);
        if let Some(ms) = sibling.expires_ms {
            text.extend_from_slice(br#","expires":"#);
            append_json(&mut text, &format_timestamp(ms));
        }
        text.push(b'}');
    }
    text.push(b']');
    if let Some(explanation) = explanation {
        text.extend_from_slice(br#","explain":"#);
        append_json(&mut text, explanation);
    }
    text.push(b'}');
    pieces.push(BodyChunk::Raw(text.into()));
    SegmentedBody {
        media_type: JSON,
        pieces,
    }
}

/// Estimates the size of a JSON document's first chunk, so that a typical one is allocated once.
fn initial_capacity(opening: &str, siblings: &[LiveValue], context: &[u8]) -> usize {
    const MEMBERS_BYTES: usize = 192;
    let value_bytes = siblings.first().map(|first| first.value.data.len());
    let inline_bytes = value_bytes.filter(|bytes| *bytes <= INLINE_BYTES_MAX);
    opening.len() + (context.len() + inline_bytes.unwrap_or(0)) * 4 / 3 + MEMBERS_BYTES
}

fn append_json(output: &mut Vec<u8>, value: &impl Serialize) {
    serde_json::to_writer(output, value).expect("documents have only string keys");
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

/// Builds the `multipart/mixed` document (RFC 2046). Each part has the sibling's content type,
/// metadata and dot as headers. The boundary contains 128 random bits chosen after the values were
/// stored, so no stored value contains it.
fn multipart_body(siblings: Vec<LiveValue>, boundary: &str) -> SegmentedBody {
    let mut pieces = Vec::with_capacity(siblings.len() * 2 + 1);
    let mut framing = format!("--{boundary}\r\n");
    for sibling in siblings {
        let mut headers = HeaderMap::new();
        insert_metadata(&sibling.value, &mut headers);
        headers.insert("content-length", sibling.value.data.len().into());
        if let Ok(dot) = HeaderValue::from_str(&sibling.dot) {
            headers.insert("quorate-dot", dot);
        }
        insert_expires(&mut headers, sibling.expires_ms);
        for (name, value) in &headers {
            // Decode the header value as UTF-8, because metadata may be any UTF-8 and `to_str`
            // accepts only ASCII. The value cannot inject a header, because `HeaderValue` rejects
            // line breaks.
            if let Ok(value) = std::str::from_utf8(value.as_bytes()) {
                framing.push_str(&format!("{name}: {value}\r\n"));
            }
        }
        framing.push_str("\r\n");
        pieces.push(BodyChunk::Raw(std::mem::take(&mut framing).into()));
        pieces.push(BodyChunk::Raw(sibling.value.data));
        framing = format!("\r\n--{boundary}\r\n");
    }
    // The last boundary ends the document instead of starting a part.
    framing.truncate(framing.len() - 2);
    framing.push_str("--\r\n");
    pieces.push(BodyChunk::Raw(framing.into()));
    SegmentedBody {
        media_type: HeaderValue::from_str(&format!("multipart/mixed; boundary={boundary}"))
            .unwrap_or(HeaderValue::from_static("multipart/mixed")),
        pieces,
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn live_value(dot: &str, data: impl Into<Bytes>, content_type: Option<&str>) -> LiveValue {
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
    fn siblings_render_as_json() {
        let siblings = vec![
            live_value("a:1", "one", Some("text/plain")),
            live_value("b:2", "\0", None),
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
    fn multipart_keeps_non_ascii_metadata() {
        let mut sibling = live_value("a:1", "one", None);
        sibling.value.meta = vec![("author".to_owned(), "Zoë".to_owned())];
        let document = text(multipart_body(vec![sibling], "xyz"));
        assert!(document.contains("-author: Zoë\r\n"), "{document}");
    }

    #[test]
    fn a_sibling_has_its_expiry_time() {
        let expiring = || LiveValue {
            expires_ms: Some(1_900_000_000_000),
            ..live_value("a:1", "one", None)
        };
        let document = text(json(
            "{",
            vec![expiring(), live_value("b:2", "", None)],
            b"c",
            None,
        ));
        let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
        assert_eq!(parsed["siblings"][0]["expires"], "2030-03-17T17:46:40.000Z");
        assert_eq!(parsed["siblings"][1].get("expires"), None);
        let document = text(multipart_body(vec![expiring()], "xyz"));
        assert!(document.contains("quorate-expires: 2030-03-17T17:46:40.000Z\r\n"));
    }

    #[test]
    fn text_values_are_escaped_as_json_strings() {
        let padding = "x".repeat(70);
        for count in [1, 10, ENCODED_PIECE / 40] {
            let text = format!("\"ü\\{padding}\n\r\t\u{2028}\u{85}").repeat(count);
            let siblings = vec![live_value("a:1", text.clone(), None)];
            let document = self::text(json("{", siblings, b"c", None));
            let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
            assert_eq!(parsed["siblings"][0]["value"], text);
        }
    }

    #[test]
    fn base64_of_the_pieces_equals_base64_of_the_whole() {
        for length in [
            1,
            2,
            3,
            INLINE_BYTES_MAX,
            INLINE_BYTES_MAX + 1,
            ENCODED_PIECE - 1,
            ENCODED_PIECE,
            ENCODED_PIECE + 1,
            3 * ENCODED_PIECE + 2,
        ] {
            let data: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            let document = text(json(
                "{",
                vec![live_value("a:1", data.clone(), None)],
                b"c",
                None,
            ));
            let parsed: serde_json::Value = serde_json::from_str(&document).unwrap();
            let value = parsed["siblings"][0]["value_base64"].as_str().unwrap();
            assert_eq!(STANDARD.decode(value).unwrap(), data);
        }
    }

    #[test]
    fn siblings_render_as_multipart() {
        let siblings = vec![
            live_value("a:1", "one\r\n", Some("text/plain")),
            live_value("b:2", "", None),
        ];
        assert_eq!(
            text(multipart_body(siblings, "xyz")),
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
        let mut evil = live_value("a:1", "x", Some("text/plain\r\nquorate-dot: forged"));
        evil.value.meta = vec![
            ("name\r\nforged".to_owned(), "x".to_owned()),
            ("fine".to_owned(), "x\r\nforged: y".to_owned()),
        ];
        let document = text(multipart_body(vec![evil], "xyz"));
        assert!(!document.contains("forged"), "{document}");
        assert!(
            document.contains("quorate-missing-meta: 2\r\n"),
            "{document}"
        );
    }
}
