//! The value of a key, as Redis clients see it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::Score;

/// A Redis value. Everything except scores is a binary-safe string.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RedisValue {
    /// A string. Numbers are strings, too.
    String(Bytes),
    /// A non-empty map from field names to strings.
    Hash(BTreeMap<Bytes, Bytes>),
    /// A non-empty set.
    Set(BTreeSet<Bytes>),
    /// A non-empty sorted set, as a map from members to scores.
    SortedSet(BTreeMap<Bytes, Score>),
    /// A non-empty list, from left to right.
    List(VecDeque<Bytes>),
}

impl RedisValue {
    /// The size limit of a list, in bytes. Each push and pop reads the entire list.
    pub const LIST_BYTES_MAX: usize = 1 << 20;

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            RedisValue::String(_) => "string",
            RedisValue::Hash(_) => "hash",
            RedisValue::Set(_) => "set",
            RedisValue::SortedSet(_) => "zset",
            RedisValue::List(_) => "list",
        }
    }

    /// Returns the number of fields, members or elements, or 1 for a string.
    #[must_use]
    pub fn items(&self) -> usize {
        match self {
            RedisValue::String(_) => 1,
            RedisValue::Hash(fields) => fields.len(),
            RedisValue::Set(elements) => elements.len(),
            RedisValue::SortedSet(members) => members.len(),
            RedisValue::List(elements) => elements.len(),
        }
    }

    /// Removes a field, member or set element. Returns its size in bytes, or 0 if it is absent.
    pub fn remove_item(&mut self, name: &Bytes) -> usize {
        let bytes = match self {
            RedisValue::Hash(fields) => fields.remove(name).map(|text| name.len() + text.len()),
            RedisValue::Set(elements) => elements.remove(name).then_some(name.len()),
            RedisValue::SortedSet(members) => members.remove(name).map(|_| member_bytes(name)),
            RedisValue::String(_) | RedisValue::List(_) => None,
        };
        bytes.unwrap_or(0)
    }

    /// Inserts the items of another value. A list appends them.
    ///
    /// # Panics
    /// Unless both are collections of the same type.
    pub fn insert_items(&mut self, other: RedisValue) {
        match (self, other) {
            (RedisValue::Hash(fields), RedisValue::Hash(new)) => fields.extend(new),
            (RedisValue::Set(elements), RedisValue::Set(new)) => elements.extend(new),
            (RedisValue::SortedSet(members), RedisValue::SortedSet(new)) => members.extend(new),
            (RedisValue::List(elements), RedisValue::List(new)) => elements.extend(new),
            (value, other) => panic!(
                "cannot insert a {} into a {}",
                other.type_name(),
                value.type_name()
            ),
        }
    }

    /// Returns the size of the value in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            RedisValue::String(text) => text.len(),
            RedisValue::Hash(fields) => fields.iter().map(|(f, text)| f.len() + text.len()).sum(),
            RedisValue::Set(elements) => elements.iter().map(Bytes::len).sum(),
            RedisValue::SortedSet(members) => members.keys().map(member_bytes).sum(),
            RedisValue::List(elements) => elements.iter().map(Bytes::len).sum(),
        }
    }
}

/// The size of a member of a sorted set with its score, in bytes.
pub(crate) fn member_bytes(member: &Bytes) -> usize {
    member.len() + size_of::<Score>()
}
