//! The diff of two CRDT values: the operation that turns one into the other.

use std::collections::{BTreeMap, BTreeSet};

use quorate_redis::KeyCommand;
use thiserror::Error;

use crate::base::field::Field;
use crate::base::operation::Operation;
use crate::base::value::Value;

/// The difference between a counter and its new total does not fit into one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("counter overflow: a delta of {0} exceeds 64 bits")]
pub struct DeltaOverflow(pub i128);

impl Value {
    /// The operation that turns `before` into this value. `None` if both are equal. Without
    /// `before`, the operation creates the whole value.
    ///
    /// Removals in the operation apply only to what was read, so send it with the context that came
    /// with `before`.
    ///
    /// # Errors
    /// If a counter is too far from its new total.
    pub fn change_from(&self, before: Option<&Value>) -> Result<Option<Operation>, DeltaOverflow> {
        if before == Some(self) {
            return Ok(None);
        }
        Ok(Some(match (self, before) {
            (Value::Counter(total), before) => {
                let counted = match before {
                    Some(Value::Counter(counted)) => *counted,
                    _ => 0,
                };
                let by = total.saturating_sub(counted);
                Operation::Increment(i64::try_from(by).map_err(|_| DeltaOverflow(by))?)
            }
            (Value::Set(elements), before) => {
                let nothing = BTreeSet::new();
                let there = match before {
                    Some(Value::Set(there)) => there,
                    _ => &nothing,
                };
                Operation::Change {
                    add: elements.difference(there).cloned().collect(),
                    remove: there.difference(elements).cloned().collect(),
                }
            }
            (Value::Map(fields), before) => {
                let nothing = BTreeMap::new();
                let there = match before {
                    Some(Value::Map(there)) => there,
                    _ => &nothing,
                };
                let mut update = BTreeMap::new();
                for (field, value) in fields {
                    if let Some(change) = value.change_from(there.get(field))? {
                        update.insert(field.clone(), change);
                    }
                }
                let is_gone = |field: &&Field| !fields.contains_key(field);
                let remove = there.keys().filter(is_gone).cloned().collect();
                Operation::Update { update, remove }
            }
            (Value::Flag, _) => Operation::Flag(true),
            (Value::Register(text), _) => Operation::Assign(text.clone()),
            (Value::Redis(value), _) => Operation::Redis(KeyCommand::restore(value)),
        }))
    }
}
