//! The opaque causal context that links a write to an earlier read.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The text form of the empty context.
const EMPTY: &str = "none";

/// An opaque causal context (vector clock) that identifies the versions of one key.
///
/// Reads and puts return a context. Pass it to [`context`](crate::PutRequest::context) to replace
/// only those versions, or to [`if_unchanged`](crate::PutRequest::if_unchanged) for a
/// compare-and-set. It is valid only for the key that it came from. The default context is empty
/// and stands for an absent key.
///
/// `Display`, `FromStr` and serde use the text form of the `Quorate-Context` HTTP header and the
/// CLI. Cloning is cheap.
#[doc(alias("vclock", "version", "etag"))]
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Context(Bytes);

impl From<Bytes> for Context {
    fn from(bytes: Bytes) -> Self {
        Context(bytes)
    }
}

impl From<Context> for Bytes {
    fn from(context: Context) -> Self {
        context.0
    }
}

impl From<&Context> for Option<Context> {
    fn from(context: &Context) -> Self {
        Some(context.clone())
    }
}

impl AsRef<[u8]> for Context {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            f.pad(EMPTY)
        } else {
            f.pad(&URL_SAFE_NO_PAD.encode(&self.0))
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Context({self})")
    }
}

/// The error returned when a string is not a valid [`Context`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid causal context: expected unpadded base64url or 'none'")]
#[non_exhaustive]
pub struct ParseContextError;

impl FromStr for Context {
    type Err = ParseContextError;

    fn from_str(text: &str) -> Result<Self, ParseContextError> {
        if text == EMPTY {
            return Ok(Context::default());
        }
        match URL_SAFE_NO_PAD.decode(text) {
            Ok(bytes) if !bytes.is_empty() => Ok(Context(bytes.into())),
            _ => Err(ParseContextError),
        }
    }
}

impl Serialize for Context {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Context {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_through_the_http_text_form() {
        for (bytes, text) in [(vec![0, 0xff, 0xfe, 62], "AP_-Pg"), (Vec::new(), "none")] {
            let context = Context(bytes.into());
            let json = serde_json::to_value(&context).unwrap();
            assert_eq!(json, text);
            assert_eq!(serde_json::from_value::<Context>(json).unwrap(), context);
        }
        for invalid in ["", "AA==", "not base64!"] {
            assert!(invalid.parse::<Context>().is_err(), "{invalid}");
        }
    }
}
