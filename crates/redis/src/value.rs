//! The value of a key, as Redis clients see it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::Score;

/// The value of a key. Everything in it is bytes, except scores.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RedisValue {
    /// A string. Numbers are strings, too.
    String(Bytes),
    /// A hash: fields, each with a string. It has at least one.
    Hash(BTreeMap<Bytes, Bytes>),
    /// A set of elements. It has at least one.
    Set(BTreeSet<Bytes>),
    /// A sorted set: members, each with a score. It has at least one.
    SortedSet(BTreeMap<Bytes, Score>),
    /// A list of elements, from left to right. It has at least one.
    List(VecDeque<Bytes>),
}

impl RedisValue {
    /// Commands let a list grow to this size, in bytes. Each push and pop reads all of it.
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

    /// The number of its fields, members or elements, or 1 for a string.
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

    /// Its size in bytes.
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
