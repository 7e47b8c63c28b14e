//! Opaque values: objects, their siblings, and conversions to bytes.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_protocol::LiveValue;

use crate::context::Context;

/// A key with its current values and causal context, as returned by
/// [`Bucket::get`](crate::Bucket::get).
///
/// An object usually has one value: read it with [`text`](Self::text), [`json`](Self::json) or
/// [`one`](Self::one). Concurrent writes leave several, which [`resolve`](Self::resolve) merges.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Object {
    /// The key.
    pub key: String,
    /// The concurrent versions. There is at least one.
    pub siblings: Vec<Sibling>,
    /// The causal context. A put or delete with this context replaces exactly these siblings.
    pub context: Context,
}

/// One version of an [`Object`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Sibling {
    /// The value with its content type and metadata.
    pub value: Value,
    /// The version id, for [`if_match`](crate::PutRequest::if_match).
    pub dot: String,
    /// The expiry time in milliseconds since the Unix epoch, if there is one.
    pub expires_ms: Option<u64>,
}

/// Stored bytes with their content type and metadata.
#[derive(Clone, Eq, Debug)]
pub struct Value {
    /// The stored bytes.
    pub data: Bytes,
    /// The media type, if one was set.
    pub content_type: Option<String>,
    /// User metadata as name-value pairs.
    pub meta: Vec<(String, String)>,
    /// The key, used only in error messages.
    pub(crate) key: Arc<str>,
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.data == other.data
            && self.content_type == other.content_type
            && self.meta == other.meta
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Sibling {
    pub(crate) fn new(key: &str, stored: LiveValue) -> Self {
        Sibling {
            value: Value {
                data: stored.value.data,
                content_type: stored.value.content_type,
                meta: stored.value.meta,
                key: key.into(),
            },
            dot: stored.dot,
            expires_ms: stored.expires_ms,
        }
    }
}

#[cfg(test)]
impl Object {
    pub(crate) fn with_values(key: &str, values: &[&'static str]) -> Self {
        let stored = values.iter().map(|text| LiveValue {
            value: quorate_protocol::Value::new(*text),
            dot: String::new(),
            expires_ms: None,
        });
        Object {
            key: key.to_owned(),
            siblings: stored.map(|stored| Sibling::new(key, stored)).collect(),
            context: Context::default(),
        }
    }
}

/// A string or byte buffer that [`Bucket::put`](crate::Bucket::put) can store.
///
/// Owned buffers are moved, and borrowed ones are copied.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a string or byte buffer",
    note = "use `put_json` to store a serializable value"
)]
pub trait IntoBytes {
    /// Converts the value to the bytes to store.
    fn into_bytes(self) -> Bytes;
}

impl<T: AsRef<[u8]> + ?Sized> IntoBytes for &T {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

impl<T: ToOwned<Owned: IntoBytes> + ?Sized> IntoBytes for Cow<'_, T> {
    fn into_bytes(self) -> Bytes {
        self.into_owned().into_bytes()
    }
}

macro_rules! impl_into_bytes {
    ($($owned:ty),*) => {$(
        impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        }
    )*};
}

impl_into_bytes!(Bytes, BytesMut, String, Vec<u8>, Box<[u8]>);
