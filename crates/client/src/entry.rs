//! Read results for any bucket kind, and their conversion to application types.

use std::fmt;

use quorate_crdt::Value as TypedValue;
use quorate_protocol::{KeyContent, last_expiry};
use serde::de::DeserializeOwned;

use crate::context::Context;
use crate::crdt_serde::from_crdt;
use crate::error::Error;
use crate::value::{Object, Sibling, Value};

/// A key and its value in a bucket of any kind, as returned by ranges, watches and
/// [`Bucket::get_entry`](crate::Bucket::get_entry).
///
/// For siblings and expiry times, convert it to an [`Object`] or a [`CrdtValue`] with `try_from`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The causal context. A write with this context replaces only the versions that were read.
    pub context: Context,
    pub(crate) content: Content,
}

/// The value of an [`Entry`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// One or more siblings.
    Values(Vec<Sibling>),
    /// A counter, set or map.
    Crdt {
        /// The value.
        value: TypedValue,
        /// The expiry time in milliseconds since the Unix epoch, if there is one.
        expires_ms: Option<u64>,
    },
}

impl Entry {
    pub(crate) fn new(key: String, content: KeyContent) -> Result<Self, Error> {
        let (content, context) = match content {
            KeyContent::Values { siblings, context } => {
                let siblings = siblings
                    .into_iter()
                    .map(|stored| Sibling::new(&key, stored));
                (Content::Values(siblings.collect()), context)
            }
            KeyContent::Crdt(crdt) => {
                let value = TypedValue::decode(&crdt.value).map_err(|e| decode_error(&key, e))?;
                let expires_ms = crdt.expires_ms;
                (Content::Crdt { value, expires_ms }, crdt.context)
            }
        };
        Ok(Entry {
            key,
            content,
            context: context.into(),
        })
    }

    /// Returns the only value. Identical siblings count as one.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the siblings differ, or [`Error::Decode`] for a counter, set or map.
    pub fn one(&self) -> Result<&Value, Error> {
        let Content::Values(siblings) = &self.content else {
            return Err(decode_error(
                &self.key,
                "type mismatch: value is a counter, set or map; use `json`",
            ));
        };
        match only_value(siblings) {
            Some(value) => Ok(value),
            None => Err(Error::Siblings(self.clone().try_into()?)),
        }
    }

    /// Returns the only value as a string.
    ///
    /// # Errors
    ///
    /// Those of [`one`](Self::one), and [`Error::Decode`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        self.one()?.text()
    }

    /// Deserializes the value, like [`Object::json`] or [`CrdtValue::json`].
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the siblings differ, or [`Error::Decode`] if the value is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        match &self.content {
            Content::Values(_) => self.one()?.json(),
            Content::Crdt { value, .. } => from_crdt(value).map_err(|e| decode_error(&self.key, e)),
        }
    }

    /// Like [`json`](Self::json), but calls `merge` if the siblings differ. Nothing is stored.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if a value is not a `T`.
    pub fn resolve<T: DeserializeOwned>(
        &self,
        merge: impl FnOnce(Vec<T>) -> T,
    ) -> Result<T, Error> {
        match self.json() {
            Err(Error::Siblings(object)) => object.resolve(merge),
            result => result,
        }
    }

    /// Returns when the key expires with all its siblings, in milliseconds since the Unix epoch.
    /// `None` if any of them does not expire.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        match &self.content {
            Content::Values(siblings) => last_expiry(siblings.iter().map(|s| s.expires_ms)),
            Content::Crdt { expires_ms, .. } => *expires_ms,
        }
    }
}

impl Object {
    /// Returns the only value. Identical siblings count as one.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the siblings differ.
    #[doc(alias("value", "bytes"))]
    pub fn one(&self) -> Result<&Value, Error> {
        only_value(&self.siblings).ok_or_else(|| Error::Siblings(self.clone()))
    }

    /// Returns the only value as a string.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the siblings differ, or [`Error::Decode`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        self.one()?.text()
    }

    /// Deserializes the only value from JSON.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] if the siblings differ, or [`Error::Decode`] if the value is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.one()?.json()
    }

    /// Like [`json`](Self::json), but calls `merge` if the siblings differ. Nothing is stored.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if a sibling is not a `T`.
    pub fn resolve<T: DeserializeOwned>(
        &self,
        merge: impl FnOnce(Vec<T>) -> T,
    ) -> Result<T, Error> {
        match only_value(&self.siblings) {
            Some(value) => value.json(),
            None => self.decode_siblings().map(merge),
        }
    }

    pub(crate) fn decode_siblings<T: DeserializeOwned>(&self) -> Result<Vec<T>, Error> {
        self.siblings.iter().map(Sibling::json).collect()
    }
}

fn only_value(siblings: &[Sibling]) -> Option<&Value> {
    let (first, others) = siblings.split_first()?;
    let are_identical = others.iter().all(|other| other.value == first.value);
    are_identical.then_some(&first.value)
}

impl Sibling {
    /// Returns the value as a string.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if it is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        self.value.text()
    }

    /// Deserializes the value from JSON.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if it is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.value.json()
    }
}

impl Value {
    /// Returns the data as a string.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if it is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        std::str::from_utf8(&self.data).map_err(|error| decode_error(&self.key, error))
    }

    /// Deserializes the data from JSON, regardless of its content type.
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if it is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.data).map_err(|error| decode_error(&self.key, error))
    }
}

impl TryFrom<Entry> for Object {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        match entry.content {
            Content::Values(siblings) => Ok(Object {
                key: entry.key,
                siblings,
                context: entry.context,
            }),
            Content::Crdt { .. } => Err(decode_error(&entry.key, FOUND_CRDT)),
        }
    }
}

/// A counter, set or map with its causal context, as returned by
/// [`Bucket::get_crdt`](crate::Bucket::get_crdt).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CrdtValue {
    /// The key.
    pub key: String,
    pub(crate) value: TypedValue,
    /// The causal context. A removal with this context affects only what was read.
    pub context: Context,
    /// The expiry time in milliseconds since the Unix epoch, if there is one.
    pub expires_ms: Option<u64>,
}

impl CrdtValue {
    /// Deserializes the value: a counter as an integer, a set as a sequence of strings, and a map
    /// as described for [`Map::get`](crate::Map::get).
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if the value is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        from_crdt(&self.value).map_err(|error| decode_error(&self.key, error))
    }
}

impl TryFrom<Entry> for CrdtValue {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        match entry.content {
            Content::Crdt { value, expires_ms } => Ok(CrdtValue {
                key: entry.key,
                value,
                context: entry.context,
                expires_ms,
            }),
            Content::Values(_) => Err(decode_error(&entry.key, FOUND_OBJECT)),
        }
    }
}

/// The error message for a read that expected bytes, but found a CRDT.
pub(crate) const FOUND_CRDT: &str =
    "type mismatch: value is a counter, set or map; use `get_crdt` or a typed handle";
pub(crate) const FOUND_OBJECT: &str =
    "type mismatch: value is not a counter, set or map; use `get`";

pub(crate) fn decode_error(key: &str, reason: impl fmt::Display) -> Error {
    Error::Decode {
        key: key.to_owned(),
        reason: reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_siblings_count_as_one_value() {
        let sum = |siblings: Vec<u32>| siblings.iter().sum();
        let identical = Object::with_values("k", &["1", "1"]);
        assert_eq!(identical.text().unwrap(), "1");
        assert_eq!(identical.resolve(sum).unwrap(), 1);
        let conflicting = Object::with_values("k", &["1", "2"]);
        assert!(matches!(conflicting.json::<u32>(), Err(Error::Siblings(_))));
        assert_eq!(conflicting.resolve(sum).unwrap(), 3);
    }

    #[test]
    fn the_decode_error_of_a_sibling_names_its_key() {
        let result = Object::with_values("k", &["a"]).siblings[0].json::<u32>();
        assert!(matches!(result, Err(Error::Decode { key, .. }) if key == "k"));
    }
}
