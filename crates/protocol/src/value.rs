//! Whole values, as clients write and read them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;

/// A value with its content type and metadata. It is also the payload of a sibling in a multi-value
/// key's record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Value {
    /// The bytes, exactly as the client sent them.
    #[cfg_attr(test, proptest(strategy = "bytes()"))]
    pub data: Bytes,
    /// The media type that the client sent, if any.
    pub content_type: Option<String>,
    /// The client's own metadata (`Quorate-Meta-*` over HTTP): names and values, in the order that
    /// the client sent.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub meta: Vec<(String, String)>,
}

impl Value {
    /// A value without content type and metadata.
    #[must_use]
    pub fn new(data: impl Into<Bytes>) -> Self {
        Value {
            data: data.into(),
            content_type: None,
            meta: Vec::new(),
        }
    }

    /// Returns the value as text, or `None` if JSON documents must encode it in base64.
    ///
    /// That is the case if it is not UTF-8, or if it has control characters other than line breaks
    /// and tabs. Each of these would take six bytes in JSON, and most tools display them badly.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        let text = std::str::from_utf8(&self.data).ok()?;
        // Without an early exit, the compiler tests many bytes at once.
        let has_controls = text.bytes().fold(false, |found, byte| {
            let is_space = (byte == b'\n') | (byte == b'\r') | (byte == b'\t');
            found | (byte.is_ascii_control() & !is_space)
        });
        (!has_controls).then_some(text)
    }
}

/// One live value in a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct LiveValue {
    /// The dot of the write that stored the value, as text.
    pub dot: String,
    /// The value.
    pub value: Value,
    /// The value's expiry time in milliseconds since the Unix epoch. `None` if it never expires.
    pub expires_ms: Option<u64>,
}
