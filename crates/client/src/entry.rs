//! What a key of any kind holds, and its conversion into the types of a program.

use bytes::Bytes;
use quorate_crdt::Value as TypedValue;
use quorate_protocol::KeyContent;
use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::value::{Object, Sibling, Value};

/// A key, with what it holds. [`Entry::one`] and [`Entry::json`] return a single value.
/// [`Object`] and [`CrdtValue`] can be made from it with `try_from`, and have everything.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The context of the read. A put or delete with this context replaces exactly what was read.
    pub context: Bytes,
    pub(crate) content: Content,
}

/// What a key holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// One value, or several concurrent ones.
    Values(Vec<Sibling>),
    /// A counter, set or map.
    Crdt {
        /// The value.
        value: TypedValue,
        /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
        expires_ms: Option<u64>,
    },
}

impl Entry {
    pub(crate) fn new(key: String, content: KeyContent) -> Result<Self, Error> {
        let (content, context) = match content {
            KeyContent::Values { siblings, context } => {
                let siblings = siblings.into_iter().map(Sibling::from);
                (Content::Values(siblings.collect()), context)
            }
            KeyContent::Crdt(crdt) => match TypedValue::decode(&crdt.value) {
                Ok(value) => {
                    let expires_ms = crdt.expires_ms;
                    (Content::Crdt { value, expires_ms }, crdt.context)
                }
                Err(error) => {
                    let reason = error.to_string();
                    return Err(Error::Decode { key, reason });
                }
            },
        };
        Ok(Entry {
            key,
            content,
            context,
        })
    }

    /// The value, if there is only one. Equal siblings count as one value.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] with all values, if they differ. [`Error::Decode`] for a counter,
    /// set or map.
    pub fn one(&self) -> Result<Value, Error> {
        match &self.content {
            Content::Values(siblings) => {
                let found = Object::new(&self.key, siblings.clone(), self.context.clone());
                found.one().cloned()
            }
            Content::Crdt { .. } => Err(Error::Decode {
                key: self.key.clone(),
                reason: "it is a counter, a set or a map: read it with `json`".to_owned(),
            }),
        }
    }

    /// What the key holds, as a type of the program. The type is read as JSON. For a counter, it is
    /// a number. For a set, it is a list of texts. For a map, it is a type as for
    /// [`Map::get`](crate::Map::get).
    ///
    /// # Errors
    ///
    /// As [`Entry::one`]. [`Error::Decode`] if the type cannot hold the content.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        match &self.content {
            Content::Values(_) => parse(&self.key, &self.one()?),
            Content::Crdt { value, .. } => crdt_as_json(&self.key, value),
        }
    }
}

impl Object {
    /// The value, if there is only one. Equal siblings count as one value.
    ///
    /// # Errors
    ///
    /// [`Error::Siblings`] with all values, if they differ.
    pub fn one(&self) -> Result<&Value, Error> {
        match &self.siblings[..] {
            [first, others @ ..] if others.iter().all(|other| other.value == first.value) => {
                Ok(&first.value)
            }
            _ => Err(Error::Siblings(self.clone())),
        }
    }
}

impl TryFrom<Entry> for Object {
    type Error = Error;

    fn try_from(entry: Entry) -> Result<Self, Error> {
        match entry.content {
            Content::Values(siblings) => Ok(Object::new(&entry.key, siblings, entry.context)),
            Content::Crdt { .. } => Err(wrong_kind(entry.key, true)),
        }
    }
}

/// The result of reading a counter, set or map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CrdtValue {
    key: String,
    pub(crate) value: TypedValue,
    /// The context of the read. An operation with this context removes only what was read.
    pub context: Bytes,
    /// When it expires, in milliseconds since the Unix epoch. `None` if it does not expire.
    pub expires_ms: Option<u64>,
}

impl CrdtValue {
    /// The value as a type of the program. The type is read as JSON. For a counter, it is a number.
    /// For a set, it is a list of texts. For a map, it is a type as for
    /// [`Map::get`](crate::Map::get).
    ///
    /// # Errors
    ///
    /// [`Error::Decode`] if the type cannot hold the value.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        crdt_as_json(&self.key, &self.value)
    }
}

/// Converts a counter, set or map into a type of the program.
fn crdt_as_json<T: DeserializeOwned>(key: &str, value: &TypedValue) -> Result<T, Error> {
    serde_json::from_value(value.to_json()).map_err(|error| Error::Decode {
        key: key.to_owned(),
        reason: error.to_string(),
    })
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
            Content::Values(_) => Err(wrong_kind(entry.key, false)),
        }
    }
}

/// The error for a read with the method for another kind of value.
pub(crate) fn wrong_kind(key: String, is_crdt: bool) -> Error {
    let reason = if is_crdt {
        "it is a counter, a set or a map: read it with `get_crdt`, or with `get` of the handles \
         `counter`, `set` and `map`"
    } else {
        "it is not a counter, set or map: read it with `get`"
    };
    let reason = reason.to_owned();
    Error::Decode { key, reason }
}

/// Converts a JSON value into a type of the program.
pub(crate) fn parse<T: DeserializeOwned>(key: &str, value: &Value) -> Result<T, Error> {
    serde_json::from_slice(&value.data).map_err(|error| Error::Decode {
        key: key.to_owned(),
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_siblings_count_as_one_value() {
        assert_eq!(Object::of("k", &["a", "a"]).one().unwrap().data, "a");
        let error = Object::of("k", &["a", "b"]).one().unwrap_err();
        assert!(
            matches!(&error, Error::Siblings(found) if found.siblings.len() == 2),
            "{error}"
        );
    }
}
