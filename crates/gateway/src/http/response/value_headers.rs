//! The response headers that describe a stored value: content type, user metadata and expiry time.

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use quorate_protocol::{Value, format_timestamp};

use crate::http::request::headers::META_PREFIX;

/// When the value expires, in UTC as in RFC 3339. Absent if the value does not expire.
const EXPIRES: HeaderName = HeaderName::from_static("quorate-expires");
/// The number of metadata entries that cannot be represented as headers. Values that were not
/// stored over HTTP may have such entries.
const MISSING_META: HeaderName = HeaderName::from_static("quorate-missing-meta");

const OCTET_STREAM: HeaderValue = HeaderValue::from_static("application/octet-stream");

/// Adds a value's content type and user metadata. [`MISSING_META`] counts the omitted entries.
pub(super) fn insert_metadata(value: &Value, headers: &mut HeaderMap) {
    // `HeaderValue::from_str` rejects non-ASCII characters.
    let content_type = value
        .content_type
        .as_deref()
        .map(|text| HeaderValue::from_bytes(text.as_bytes()));
    headers.insert(
        CONTENT_TYPE,
        match content_type {
            Some(Ok(content_type)) => content_type,
            Some(Err(_)) | None => OCTET_STREAM,
        },
    );
    let mut missing = 0u64;
    for (name, text) in &value.meta {
        let name = HeaderName::from_bytes(format!("{META_PREFIX}{name}").as_bytes());
        // Recipients strip the whitespace around a header value, or reject it.
        let is_trimmed = text.trim_matches([' ', '\t']) == text;
        // Metadata values are sent as UTF-8, as in requests.
        match (name, HeaderValue::from_bytes(text.as_bytes())) {
            (Ok(name), Ok(text)) if is_trimmed => {
                headers.append(name, text);
            }
            _ => missing += 1,
        }
    }
    if missing > 0 {
        headers.insert(MISSING_META, missing.into());
    }
}

/// Adds a value's expiry time, if it has one.
pub(super) fn insert_expires(headers: &mut HeaderMap, expires_ms: Option<u64>) {
    // A timestamp is always a valid header value.
    let text = expires_ms.map(|ms| HeaderValue::from_str(&format_timestamp(ms)));
    if let Some(Ok(text)) = text {
        headers.insert(EXPIRES, text);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_content_type_with_non_ascii_characters_is_sent_unchanged() {
        let content_type = "text/plain; name=\"é\"";
        let value = Value {
            data: Bytes::new(),
            content_type: Some(content_type.to_owned()),
            meta: Vec::new(),
        };
        let mut headers = HeaderMap::new();
        insert_metadata(&value, &mut headers);
        assert_eq!(headers[CONTENT_TYPE].as_bytes(), content_type.as_bytes());
    }
}
