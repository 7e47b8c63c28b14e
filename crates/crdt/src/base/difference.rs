//! The diff of two CRDT values: the operation that turns one into the other.

use std::collections::{BTreeMap, BTreeSet};

use quorate_redis::KeyCommand;
use thiserror::Error;

use crate::base::operation::Operation;
use crate::base::value::Value;

/// The difference between a counter's old and new totals does not fit into one increment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("counter overflow: a delta of {0} exceeds 64 bits")]
pub struct DeltaOverflow(pub i128);

impl Value {
    /// The operation that turns `before` into this value. `None` if both are equal. Without
    /// `before`, the operation creates the whole value.
    ///
    /// Removals only affect observed items, so send the operation with the context that was
    /// returned with `before`.
    ///
    /// # Errors
    /// If a counter's delta exceeds 64 bits.
    pub fn change_from(&self, before: Option<&Value>) -> Result<Option<Operation>, DeltaOverflow> {
        if before == Some(self) {
            return Ok(None);
        }
        Ok(Some(match (self, before) {
            (Value::Counter(total), before) => {
                let previous = match before {
                    Some(Value::Counter(previous)) => *previous,
                    _ => 0,
                };
                let by = total.saturating_sub(previous);
                Operation::Increment(i64::try_from(by).map_err(|_| DeltaOverflow(by))?)
            }
            (Value::Set(elements), before) => {
                let empty = BTreeSet::new();
                let existing = match before {
                    Some(Value::Set(existing)) => existing,
                    _ => &empty,
                };
                Operation::Change {
                    add: elements.difference(existing).cloned().collect(),
                    remove: existing.difference(elements).cloned().collect(),
                }
            }
            (Value::Map(fields), before) => {
                let empty = BTreeMap::new();
                let existing = match before {
                    Some(Value::Map(existing)) => existing,
                    _ => &empty,
                };
                let mut update = BTreeMap::new();
                for (field, value) in fields {
                    if let Some(change) = value.change_from(existing.get(field))? {
                        update.insert(field.clone(), change);
                    }
                }
                let remove = existing
                    .keys()
                    .filter(|field| !fields.contains_key(*field))
                    .cloned()
                    .collect();
                Operation::Update { update, remove }
            }
            (Value::Flag, _) => Operation::Flag(true),
            (Value::Register(text), _) => Operation::Assign(text.clone()),
            (Value::Redis(value), _) => Operation::Redis(KeyCommand::restore(value)),
        }))
    }
}
