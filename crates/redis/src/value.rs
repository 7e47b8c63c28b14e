//! The value of a key, as Redis clients see it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// The value of a key. Everything in it is bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RedisValue {
    /// A string. Numbers are strings, too.
    String(Bytes),
    /// A hash: fields, each with a string. It has at least one.
    Hash(BTreeMap<Bytes, Bytes>),
    /// A set of elements. It has at least one.
    Set(BTreeSet<Bytes>),
}

impl RedisValue {
    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            RedisValue::String(_) => "string",
            RedisValue::Hash(_) => "hash",
            RedisValue::Set(_) => "set",
        }
    }

    /// The number of its fields or elements, or 1 for a string.
    #[must_use]
    pub fn items(&self) -> usize {
        match self {
            RedisValue::String(_) => 1,
            RedisValue::Hash(fields) => fields.len(),
            RedisValue::Set(elements) => elements.len(),
        }
    }

    /// Its size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            RedisValue::String(text) => text.len(),
            RedisValue::Hash(fields) => fields.iter().map(|(f, text)| f.len() + text.len()).sum(),
            RedisValue::Set(elements) => elements.iter().map(Bytes::len).sum(),
        }
    }
}
