//! Splits values that concurrent writes have grown beyond the size of one request.

use std::collections::btree_map::Entry;

use quorate_crdt::redis::RedisValue;
use quorate_crdt::{Budget, Field, NAMED_MAX, Value};

/// The maximum number of bytes per part of a split value. A part fits into one request regardless
/// of `value_bytes_max`.
pub(crate) const PART_BYTES: usize = 960 << 10;

/// The maximum number of siblings per request. Even with full metadata, the request stays below
/// `REQUEST_VALUES_MAX`.
pub(crate) const PART_SIBLINGS_MAX: usize = 128;

/// The maximum number of Redis collection items per request. This many items use half of the
/// request's work budget.
pub(crate) const PART_REDIS_ITEMS_MAX: usize = Budget::STEPS / Budget::STEPS_PER_ITEM / 2;

/// An upper bound on the encoding overhead (length prefixes and tags) per item, in bytes.
const ITEM_OVERHEAD: usize = 16;

/// Returns up to `count` items of a collection, from index `start`. A string is not split.
pub(crate) fn slice_redis(value: &RedisValue, start: usize, count: usize) -> RedisValue {
    fn slice<C: IntoIterator + FromIterator<C::Item>>(items: C, start: usize, count: usize) -> C {
        items.into_iter().skip(start).take(count).collect()
    }
    match value.clone() {
        RedisValue::String(text) => RedisValue::String(text),
        RedisValue::Hash(fields) => RedisValue::Hash(slice(fields, start, count)),
        RedisValue::Set(elements) => RedisValue::Set(slice(elements, start, count)),
        RedisValue::SortedSet(members) => RedisValue::SortedSet(slice(members, start, count)),
        RedisValue::List(elements) => RedisValue::List(slice(elements, start, count)),
    }
}

/// Splits a counter, set or map into parts that each fit into one operation. Merging all parts
/// yields the original value.
///
/// The result must depend only on the value, because a repeated increment reuses its operation id.
pub(crate) fn split_crdt(value: &Value) -> Vec<Value> {
    let mut splitter = Splitter::default();
    splitter.visit(value);
    splitter.finish_part();
    splitter.finished
}

#[derive(Default)]
struct Splitter<'a> {
    /// The path of map fields to the value being visited.
    path: Vec<&'a Field>,
    finished: Vec<Value>,
    current: Option<Value>,
    /// An upper bound on the number of map field names and set elements in `current`.
    names: usize,
    /// An upper bound on the size of `current`, in bytes.
    bytes: usize,
}

impl<'a> Splitter<'a> {
    fn visit(&mut self, value: &'a Value) {
        match value {
            Value::Map(fields) => {
                for (field, value) in fields {
                    self.path.push(field);
                    self.visit(value);
                    self.path.pop();
                }
            }
            Value::Set(elements) => {
                for element in elements {
                    self.push(Value::Set([element.clone()].into()), element.len());
                }
            }
            Value::Counter(total) => {
                let mut remaining = *total;
                while i64::try_from(remaining).is_err() {
                    let increment = remaining.clamp(i64::MIN.into(), i64::MAX.into());
                    self.push(Value::Counter(increment), 0);
                    self.finish_part();
                    remaining -= increment;
                }
                self.push(Value::Counter(remaining), 0);
            }
            Value::Register(text) => self.push(value.clone(), text.len()),
            Value::Flag | Value::Redis(_) => self.push(value.clone(), 0),
        }
    }

    /// Adds an item with `bytes` of data at the current path.
    fn push(&mut self, mut item: Value, mut bytes: usize) {
        let names = self.path.len() + usize::from(matches!(item, Value::Set(_)));
        bytes += names * ITEM_OVERHEAD;
        for &field in self.path.iter().rev() {
            bytes += field.name().len();
            item = Value::Map([(field.clone(), item)].into());
        }
        if self.names + names > NAMED_MAX || self.bytes + bytes > PART_BYTES {
            self.finish_part();
        }
        self.names += names;
        self.bytes += bytes;
        match &mut self.current {
            Some(part) => insert_item(part, item),
            None => self.current = Some(item),
        }
    }

    fn finish_part(&mut self) {
        self.finished.extend(self.current.take());
        self.names = 0;
        self.bytes = 0;
    }
}

fn insert_item(part: &mut Value, item: Value) {
    match (part, item) {
        (Value::Set(elements), Value::Set(new)) => elements.extend(new),
        (Value::Map(fields), Value::Map(new)) => {
            for (field, value) in new {
                match fields.entry(field) {
                    Entry::Occupied(entry) => insert_item(entry.into_mut(), value),
                    Entry::Vacant(entry) => {
                        entry.insert(value);
                    }
                }
            }
        }
        _ => unreachable!("a part has each counter, register and flag at most once"),
    }
}
