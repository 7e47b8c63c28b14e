//! Conversions between the public types and the protocol types.

use quorate_crdt::Value as TypedValue;
use quorate_protocol as protocol;

use crate::bucket_properties::BucketDescription;
use crate::entry::{Content, CrdtValue, Entry};
use crate::explain::Explanation;
use crate::ttl::Ttl;
use crate::value::{Sibling, Value};

#[doc(hidden)]
impl From<BucketDescription> for protocol::BucketDescription {
    fn from(description: BucketDescription) -> Self {
        description.0
    }
}

#[doc(hidden)]
impl From<Explanation> for protocol::Explanation {
    fn from(explanation: Explanation) -> Self {
        explanation.0
    }
}

#[doc(hidden)]
impl From<protocol::ExpirySpec> for Ttl {
    fn from(expiry: protocol::ExpirySpec) -> Self {
        Ttl(expiry)
    }
}

#[doc(hidden)]
impl From<Value> for protocol::Value {
    fn from(value: Value) -> Self {
        let Value {
            data,
            content_type,
            meta,
            ..
        } = value;
        protocol::Value {
            data,
            content_type,
            meta,
        }
    }
}

#[doc(hidden)]
impl From<Sibling> for protocol::LiveValue {
    fn from(sibling: Sibling) -> Self {
        protocol::LiveValue {
            value: sibling.value.into(),
            dot: sibling.dot,
            expires_ms: sibling.expires_ms,
        }
    }
}

#[doc(hidden)]
impl From<Entry> for Content {
    fn from(entry: Entry) -> Self {
        entry.content
    }
}

#[doc(hidden)]
impl CrdtValue {
    /// Returns the counter, set or map as a typed CRDT value.
    #[must_use]
    pub fn typed(&self) -> &TypedValue {
        &self.value
    }
}
