//! The values of a key: its siblings, and the context of their read.

use bytes::Bytes;

/// The current values of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    key: String,
    /// One value, or several concurrent ones.
    pub siblings: Vec<Sibling>,
    /// The context of the read. A put or delete with this context replaces exactly these values.
    pub context: Bytes,
}

/// A value with its content type and metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Value {
    /// The bytes, exactly as a client has stored them.
    pub data: Bytes,
    /// The media type, if the value has one.
    pub content_type: Option<String>,
    /// The metadata: names and texts.
    pub meta: Vec<(String, String)>,
}

/// One of a key's current values.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Sibling {
    /// The value with its content type and metadata.
    pub value: Value,
    /// The id of the write that stored it, for display and for
    /// [`if_match`](crate::PutRequest::if_match).
    pub dot: String,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl Object {
    /// The values of a key.
    pub(crate) fn new(key: &str, siblings: Vec<Sibling>, context: Bytes) -> Self {
        Object {
            key: key.to_owned(),
            siblings,
            context,
        }
    }

    /// A key with these values, for tests.
    #[cfg(test)]
    pub(crate) fn of(key: &str, values: &[&'static str]) -> Self {
        let sibling = |text: &&'static str| Sibling {
            value: quorate_protocol::Value::new(*text).into(),
            dot: String::new(),
            expires_ms: None,
        };
        Object {
            key: key.to_owned(),
            siblings: values.iter().map(sibling).collect(),
            context: Bytes::new(),
        }
    }

    /// The key that was read.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }
}
