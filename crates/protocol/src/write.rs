//! Mutations: one request type for puts, deletes, CRDT operations, TTL changes and atomic batches.
//!
//! A write has one or more keys, and an [`Action`] for each. A put is a write with one key.
//! Operations on counters, sets and maps are opaque bytes encoded by `quorate_crdt`, so code that
//! only forwards requests does not depend on the data types.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[cfg(test)]
use crate::arbitrary::*;
use crate::expiry::ExpirySpec;
use crate::lock::LockOperation;
use crate::options::Options;
use crate::value::Value;

/// The maximum number of keys in one write.
pub const WRITE_KEYS_MAX: usize = 1_000;
/// The maximum number of values in one [`Action::Put`]. A response contains more siblings of a key
/// only with [`Options::allow_oversized`].
pub const PUT_VALUES_MAX: usize = 1024;

/// An all-or-nothing write to one key, or to several keys of one group. Each replica stores it
/// atomically.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Write {
    /// From one to [`WRITE_KEYS_MAX`] keys, all different.
    #[cfg_attr(test, proptest(strategy = "few()"))]
    pub keys: Vec<KeyWrite>,
    /// The quorums and other options for all keys.
    pub options: Options,
}

/// The part of a [`Write`] for one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct KeyWrite {
    /// The bucket's name.
    pub bucket: String,
    /// The key.
    pub key: String,
    /// The action.
    pub action: Action,
    /// The unmodified context of an earlier response for this key. The write then removes only the
    /// values in that response. An empty context means that the client has seen no value.
    ///
    /// Without a context, a put replaces the values that its coordinator has. In a session, it
    /// instead replaces the values that the session has seen. Any other write without a context
    /// removes what a quorum read returns (rule R17).
    #[cfg_attr(test, proptest(strategy = "maybe(bytes())"))]
    pub context: Option<Bytes>,
    /// A condition that must hold for the whole write to succeed. Only [`Condition::Unchanged`]
    /// needs a context, against which it compares the key.
    pub condition: Option<Condition>,
}

/// The action of a [`KeyWrite`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Action {
    /// Replaces the whole value. Several new values become siblings, as when a key is restored from
    /// a backup. The bucket's limit on siblings does not apply to them, because a merge of
    /// concurrent writes may have left more siblings than a put may create.
    Put(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<NewValue>),
    /// Removes the value.
    Delete,
    /// Changes a counter, set or map.
    Change(Change),
    /// Changes only the expiry time of the value. The coordinator first reads the value from a
    /// quorum. If there is none, the response is
    /// [`KeyResponse::Absent`](crate::KeyResponse::Absent).
    Expire(ExpirySpec),
    /// Operates on a lock. The write must have no other key, no context, no condition and no
    /// session. The response is [`Response::Lock`](crate::Response::Lock).
    Lock(LockOperation),
}

/// A value to be stored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct NewValue {
    /// The data to store.
    pub value: Value,
    /// The value's TTL. `None` uses the bucket's default.
    pub lifetime: Option<ExpirySpec>,
}

/// Operations on a counter, set or map.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub struct Change {
    /// The encoded `quorate_crdt::Operation`s. They are applied together, so they must not
    /// contradict each other.
    #[cfg_attr(test, proptest(strategy = "few_of(bytes())"))]
    pub operations: Vec<Bytes>,
    /// The idempotency key, by which a counter recognises a retried increment.
    pub op_id: Option<String>,
    /// Whether this is a retry, so that the operations may already have been applied.
    pub retry: bool,
    /// The new TTL of the whole value. `None` uses the bucket's default, which applies only if the
    /// change creates the value.
    pub lifetime: Option<ExpirySpec>,
}

/// The condition of a conditional write.
///
/// The coordinator checks the condition with a quorum read, and again on its own replica,
/// atomically with the write. Nodes route all conditional writes of a key to one coordinator, so
/// only one of two concurrent writes can succeed. Writes with [`Present`](Condition::Present) are
/// exempt from this routing, because they can all succeed. If nodes disagree about the coordinator,
/// two writes may succeed and leave siblings, unless the bucket is linearizable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(Arbitrary))]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has exactly one value, and its dot is in this list, formatted as in responses. The
    /// write replaces the value.
    Dots(#[cfg_attr(test, proptest(strategy = "few()"))] Vec<String>),
    /// The key has at least one value. The write replaces the values that the read found.
    Present,
    /// The key has no value besides those in the request's context. A counter, set or map must also
    /// still contain everything in that context. In a multi-value bucket, the coordinator checks
    /// only its own replica, because a value that it lacks survives as a sibling.
    Unchanged,
}

impl Write {
    /// A write of one key, with default options.
    #[must_use]
    pub fn one(key: KeyWrite) -> Write {
        Write {
            keys: vec![key],
            options: Options::default(),
        }
    }

    /// A short name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match &self.keys[..] {
            [only] => only.action.name(),
            _ => "batch",
        }
    }

    /// The size of all values and operations, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.keys.iter().map(|key| key.action.bytes()).sum()
    }
}

impl KeyWrite {
    /// A write without a context and without a condition.
    #[must_use]
    pub fn new(bucket: impl Into<String>, key: impl Into<String>, action: Action) -> KeyWrite {
        KeyWrite {
            bucket: bucket.into(),
            key: key.into(),
            action,
            context: None,
            condition: None,
        }
    }

    /// Whether the write always begins with a read, and therefore uses `r` and `pr`.
    ///
    /// `needs_read` is called with each encoded operation and with whether the write has a context.
    /// See `quorate_crdt::Operation::needs_read`.
    #[must_use]
    pub fn begins_with_read(&self, needs_read: fn(&Bytes, bool) -> bool) -> bool {
        if self.condition.is_some() {
            return true;
        }
        match &self.action {
            Action::Put(values) => values
                .iter()
                .any(|new| matches!(new.lifetime, Some(ExpirySpec::MsIfNew(_)))),
            Action::Delete => self.context.as_ref().is_none_or(Bytes::is_empty),
            Action::Change(change) => change
                .operations
                .iter()
                .any(|operation| needs_read(operation, self.context.is_some())),
            Action::Expire(_) | Action::Lock(_) => true,
        }
    }

    /// Whether the condition lets the write remove values that its context does not cover. The
    /// HTTP API and the client reject such a write.
    #[must_use]
    pub fn overrides_context(&self) -> bool {
        self.context.is_some()
            && self.condition == Some(Condition::Present)
            && matches!(self.action, Action::Put(_) | Action::Delete)
    }
}

impl Action {
    /// Stores one value, with the bucket's default TTL.
    #[must_use]
    pub fn put(value: Value) -> Action {
        Action::Put(vec![NewValue {
            value,
            lifetime: None,
        }])
    }

    /// Applies one operation, an encoded `quorate_crdt::Operation`.
    #[must_use]
    pub fn change(operation: Bytes) -> Action {
        Action::Change(Change {
            operations: vec![operation],
            ..Change::default()
        })
    }

    /// A short name for logs and metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Action::Put(_) => "put",
            Action::Delete => "delete",
            Action::Change(_) => "change",
            Action::Expire(_) => "expire",
            Action::Lock(_) => "lock",
        }
    }

    /// The size of the values or operations, in bytes. The metadata of values does not count.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Action::Put(values) => values.iter().map(|new| new.value.data.len()).sum(),
            Action::Change(change) => change.operations.iter().map(Bytes::len).sum(),
            Action::Delete | Action::Expire(_) | Action::Lock(_) => 0,
        }
    }
}
