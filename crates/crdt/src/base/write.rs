//! The inputs and outputs of delta mutators: a client's write, and the delta that it produces.
//!
//! A delta ([`Change`]) is itself a record, with the new values and tombstones for the values that
//! they replace. One replica computes it, and all replicas merge it regardless of the data type.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_causal::{Actor, DecodeError, Dot, DotRange, DotSet, DotView, Expiry, Record, Sibling};
use quorate_redis::{KeyCommand, Reply};
use thiserror::Error;

use crate::base::context::CausalContext;
use crate::base::expiry::ExpiryUpdate;
use crate::base::field::{FieldError, Kind};
use crate::base::op_id::{OpId, RETRY_MS};
use crate::base::operation::{Bound, DEPTH_MAX, Operation};
use crate::base::sync::SyncState;
use crate::base::totals::{HISTORY_SHARE_DIVISOR, TOTALS_BYTES_MAX};

/// A client's write to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// The change to apply.
    pub action: Action,
    /// The client's causal context, if any. The write removes only the values that the context
    /// covers. Without a context, a put replaces the vnode's local values, and any other write
    /// removes what a quorum read returns (rule R17).
    pub context: Option<CausalContext>,
}

/// The action of a [`Write`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Replaces an opaque value. Multiple new values become siblings.
    Put(Vec<NewValue>),
    /// Removes the value.
    Delete,
    /// Changes a counter, set or map.
    Change(OperationBatch),
    /// Changes only the expiry time.
    Expire(ExpiryUpdate),
}

/// An opaque value that has not been assigned a dot yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewValue {
    /// The value, as encoded by the caller.
    pub payload: Bytes,
    /// The value's expiry time.
    pub expiry: ExpiryUpdate,
}

/// Operations on a counter, set or map that are applied together.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OperationBatch {
    /// The operations to apply. They must not conflict.
    pub operations: Vec<Operation>,
    /// The idempotency key. Only counters need one: other operations are idempotent, unless another
    /// client reverts them between two attempts.
    pub id: Option<OpId>,
    /// Whether this is a retry, so the operations may already have been applied.
    pub retry: bool,
    /// The new expiry time of the whole value, if any.
    pub expiry: Option<ExpiryUpdate>,
}

/// The writing vnode's view of the key.
#[derive(Clone, Copy, Debug)]
pub struct WriteContext<'a> {
    /// The record of the vnode that creates the dots.
    pub own: &'a Record,
    /// The merged result of the quorum read before the write (the pre-read). Empty if there was
    /// none.
    pub read: &'a Record,
    /// Whether the delta must include the removals that the pre-read found, because the client's
    /// response depends on them.
    pub must_carry_read: bool,
    /// Whether the write is conditional. The caller has already checked the condition against `own`
    /// and `read`.
    pub is_conditional: bool,
    /// The dot clock: every dot that this vnode has seen on any key, including dots adopted from
    /// other replicas' clocks. Empty on a fallback.
    pub clock: &'a dyn DotView,
    /// Whether a Redis `DEL` stores its delete marker even if the key has no local value. An older
    /// value from another region may still be in flight.
    pub marks_absent: bool,
    /// Decides which operation ids, removals and expired values the write may drop.
    pub sync_state: SyncState,
    /// Whether new items store their [write time](Expiry::written_ms), which orders them against
    /// concurrent deletes and deadlines. False at feature level 1, and if writes are never
    /// concurrent.
    pub stores_write_times: bool,
    /// The actor id of the vnode's next dot, if it has chosen one.
    pub actor: Option<Actor>,
    /// The wall-clock time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// A random number for value kinds that run commands. It distinguishes values that different
    /// nodes create in the same millisecond.
    pub random: u16,
    /// The lower bound of a new timestamp, in milliseconds since the Unix epoch, so that the
    /// timestamp is later than everything the client has seen. 0 for no bound.
    pub not_before_ms: u64,
    /// The size limits of the value.
    pub limits: Limits,
}

impl<'a> WriteContext<'a> {
    /// The write time of new items. 0 if they store none.
    pub(crate) fn written_ms(self) -> u64 {
        if self.stores_write_times {
            self.now_ms
        } else {
            0
        }
    }

    /// The expiry metadata of a new item without a TTL.
    pub(crate) fn item_expiry(self) -> Expiry {
        Expiry::default().written_at(self.written_ms())
    }

    /// Returns the vnode's record merged with the result of the pre-read.
    pub(crate) fn merged(self) -> Cow<'a, Record> {
        let mut all = Cow::Borrowed(self.own);
        if !self.read.is_empty() && self.read != self.own {
            all.to_mut().merge(self.read);
        }
        all
    }

    /// Merges a delta with the vnode's record and the pre-read result. A replica that receives an
    /// item's tombstone must also receive the item that replaced it.
    pub(crate) fn merge_with_known(self, change: &Record) -> Record {
        // Omit the expired values that the pre-read returned. Otherwise, a replica that has deleted
        // one of them would have to run a missing-value check before storing this record.
        let mut all = self.read.clone();
        all.hide_expired(self.now_ms);
        all.merge(self.own);
        all.merge(change);
        all
    }
}

/// Limits for the value of one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of siblings after a put.
    pub siblings_max: usize,
    /// Maximum total size of the siblings after a put, in bytes.
    pub siblings_bytes_max: usize,
    /// Maximum number of visible elements and fields in a collection. Some operations, such as
    /// removals, scan all of them.
    pub items_max: usize,
    /// Maximum size of a collection's visible items and their field paths, in bytes.
    pub bytes_max: usize,
    /// Maximum size of a key's per-actor counter totals, their resets, and the ids of the
    /// duplicated operations that they include, in bytes. Above it, increments are rejected.
    pub totals_bytes_max: usize,
    /// The size of a key's totals and their earlier versions, in bytes, up to which an outage adds
    /// more versions. Above it, a total gets only the version from before the outage.
    pub history_bytes_max: usize,
    /// Maximum size of a key's other unexpired ids, in bytes. Above it, new ids are rejected. See
    /// also [`OpId::budget`].
    pub id_bytes_max: usize,
    /// The number of operation ids that are stored together in one chunk, at least 1. With larger
    /// chunks, an increment replicates more bytes. With smaller chunks, it scans more items.
    pub chunk_ids_max: usize,
    /// Maximum size of an opaque value in bytes. It also applies to Redis values instead of
    /// `bytes_max`, because a Redis string may be as large as an opaque value.
    pub value_bytes_max: usize,
    /// Minimum time until a tombstone is purged, in milliseconds. It limits the age of a `WATCH`.
    pub tombstones_kept_ms: u64,
    /// Whether a counter may exceed 64 bits, as it can after concurrent increments.
    pub allows_overflow: bool,
}

impl Limits {
    /// Returns these limits, relaxed for restoring an oversized value. The caller must bound the
    /// size of the record.
    #[must_use]
    pub fn for_oversized_restore(self) -> Limits {
        Limits {
            siblings_max: usize::MAX,
            siblings_bytes_max: usize::MAX,
            items_max: usize::MAX,
            bytes_max: usize::MAX,
            totals_bytes_max: usize::MAX,
            id_bytes_max: usize::MAX,
            value_bytes_max: usize::MAX,
            allows_overflow: true,
            ..self
        }
    }
}

impl Default for Limits {
    /// Limits a collection to 10,000 items and 1 MiB in total. At that size, adding an element
    /// takes a few milliseconds. Siblings are unlimited.
    fn default() -> Self {
        Limits {
            siblings_max: usize::MAX,
            siblings_bytes_max: usize::MAX,
            items_max: 10_000,
            bytes_max: 1 << 20,
            totals_bytes_max: TOTALS_BYTES_MAX,
            history_bytes_max: TOTALS_BYTES_MAX / HISTORY_SHARE_DIVISOR,
            id_bytes_max: 4 << 20,
            chunk_ids_max: 64,
            value_bytes_max: 1 << 20,
            tombstones_kept_ms: u64::MAX,
            allows_overflow: false,
        }
    }
}

/// The result of a write: its delta, and the replies to its commands.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Change {
    /// The delta that all replicas merge.
    pub record: Record,
    /// The items that the caller has [trimmed](crate::ValueSemantics::trim) from `record`.
    pub omission: Omission,
    /// The values that the write replaces although the client's context did not cover them.
    pub overwritten: Vec<Dot>,
    /// The replies to the Redis commands of the write, if it has any.
    pub replies: Vec<Reply>,
    /// The CPU work that the Redis commands [consumed](quorate_redis::Budget::steps_spent), in
    /// budget steps.
    pub steps: usize,
}

impl From<Record> for Change {
    fn from(record: Record) -> Self {
        Change {
            record,
            ..Change::default()
        }
    }
}

/// The items that [`ValueSemantics::trim`](crate::ValueSemantics::trim) has removed from a delta.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Omission {
    /// The items that were omitted from the delta.
    pub items: Vec<Sibling>,
    /// A replica may merge the trimmed delta only if these dots are live in its record. This is the
    /// causal delta-merging condition of Almeida, Shoker and Baquero (2018).
    pub dependencies: DotSet,
}

impl Omission {
    /// Adds the omitted items back to a trimmed delta. Skips items whose dots are in `present`,
    /// because the receiver has them.
    pub fn restore(&self, delta: &mut Record, present: &DotSet) {
        let missing = self
            .items
            .iter()
            .filter(|item| !present.contains(item.range.dot))
            .cloned()
            .collect();
        delta.merge(&Record::from_parts(missing, DotSet::new()));
    }
}

/// Creates the next dot of a vnode for one key. It is called once for each new live value. If the
/// write fails, the caller takes the dots back.
pub type NextDot<'a> = &'a mut dyn FnMut() -> DotRange;

/// Why a write was rejected. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum WriteError {
    /// The operation does not match the value's type.
    #[error("type mismatch: {0} has type {1}")]
    Kind(String, Kind),
    /// A field name lacks a type suffix, or is too long.
    #[error(transparent)]
    Field(#[from] FieldError),
    /// The write both adds and removes the same element or field.
    #[error("conflicting operations: '{0}' is both changed and removed; send them separately")]
    Contradiction(String),
    /// Maps are nested more than [`DEPTH_MAX`] deep.
    #[error("map nesting too deep (limit {DEPTH_MAX})")]
    TooDeep,
    /// The field paths of the removed items are far larger than any value.
    #[error("removal too large: over {limit} bytes of field paths; split the request")]
    RemovalTooLarge {
        /// The maximum size of the field paths, in bytes.
        limit: usize,
    },
    /// A put to a last-writer-wins bucket does not have exactly one value.
    #[error("invalid value count: an lww key takes exactly one value, got {0}")]
    NotOneValue(usize),
    /// The key would have more than [`Limits::siblings_max`] siblings.
    #[error("too many siblings: {count} (limit {limit})")]
    TooManySiblings {
        /// The resulting number of siblings.
        count: usize,
        /// The maximum number of siblings.
        limit: usize,
    },
    /// The siblings would have more than [`Limits::siblings_bytes_max`] bytes.
    #[error("siblings too large: {size} bytes in total (limit {limit})")]
    SiblingsTooLarge {
        /// The resulting total size, in bytes.
        size: usize,
        /// The maximum total size, in bytes.
        limit: usize,
    },
    /// The value would have more than [`Limits::items_max`] items.
    #[error("value too large: {count} items (limit {limit}); split it across several keys")]
    TooMany {
        /// The resulting number of items.
        count: usize,
        /// The maximum number of items.
        limit: usize,
    },
    /// The value would have more than [`Limits::bytes_max`] bytes.
    #[error("value too large: {size} bytes (limit {limit}); split it across several keys")]
    TooLarge {
        /// The resulting size, in bytes.
        size: usize,
        /// The maximum size, in bytes.
        limit: usize,
    },
    /// The unexpired operation ids exceed [`Limits::id_bytes_max`].
    #[error(
        "too many recent operation ids: {size} bytes (limit {limit}); use UUIDv7 ids, which are \
         kept for two minutes instead of a day, and mark only repeats as retries"
    )]
    TooManyIds {
        /// The size of the ids, in bytes.
        size: usize,
        /// The maximum size of the ids, in bytes.
        limit: usize,
    },
    /// The per-actor totals and the ids of duplicates exceed [`Limits::totals_bytes_max`].
    #[error("too much counter metadata: {size} bytes (limit {limit}); compact the key")]
    TooManyTotals {
        /// The size of the totals, in bytes.
        size: usize,
        /// The maximum size of the totals, in bytes.
        limit: usize,
    },
    /// The counter's value would not fit into 64 bits.
    #[error("counter overflow: the result exceeds 64 bits (current value {total})")]
    Overflow {
        /// The counter's current value.
        total: i128,
    },
    /// A bounded increment would violate its bound.
    #[error(
        "counter out of bounds: current value is {total}, result would be {}",
        describe_violation(*.bound)
    )]
    OutOfBounds {
        /// The counter's current value.
        total: i128,
        /// The bound that the increment would violate.
        bound: Bound,
    },
    /// The operation id is older than the retry window, so a duplicate could go undetected.
    ///
    /// Released clients parse the message up to "s old" to correct their clocks.
    #[error(
        "op_id expired: client timestamp is {age_s} s old (retry window {} s), so the client's \
         clock is behind or the retry is too late; an earlier attempt may still take effect",
        RETRY_MS / 1000
    )]
    TooOld {
        /// The age of the id in seconds.
        age_s: u64,
    },
    /// A command in a conditional write failed, or a transaction exceeded a limit.
    #[error("{0}")]
    Command(quorate_redis::Error),
    /// The key may have been written since a `WATCH` read its version.
    #[error("WATCH conflict: key may have changed")]
    VersionChanged,
    /// The stored record is invalid.
    #[error("the stored value is {0}")]
    Corrupt(#[from] DecodeError),
}

fn describe_violation(bound: Bound) -> String {
    match bound {
        Bound::Min(min) => format!("less than {min}"),
        Bound::Max(max) => format!("more than {max}"),
    }
}

impl Write {
    /// Whether the coordinator must perform a quorum read before this write.
    #[must_use]
    pub fn needs_read(&self) -> bool {
        match &self.action {
            Action::Put(values) => values.iter().any(|new| new.expiry.needs_current_expiry()),
            // Read first if the context is missing or empty. An empty context deletes nothing, but
            // only a read can tell whether the delete is a no-op.
            Action::Delete => self.context.as_ref().is_none_or(CausalContext::is_empty),
            Action::Change(change) => change
                .operations
                .iter()
                .any(|operation| operation.needs_read(self.context.is_some())),
            Action::Expire(_) => true,
        }
    }

    /// Whether the write has a bounded increment and removes nothing, so that its pre-read serves
    /// only to check the bound.
    #[must_use]
    pub fn reads_only_for_bounds(&self) -> bool {
        let Action::Change(OperationBatch { operations, .. }) = &self.action else {
            return false;
        };
        operations.iter().any(Operation::is_bounded) && !operations.iter().any(Operation::removes)
    }

    /// Whether the write is only correct if its coordinator knows the current value. Puts,
    /// increments and additions are not affected, because they merge with the value later.
    #[must_use]
    pub fn needs_value(&self) -> bool {
        match &self.action {
            Action::Put(_) => false,
            Action::Delete => self.context.is_none(),
            Action::Change(change) => {
                let commands = change
                    .operations
                    .iter()
                    .filter_map(|operation| match operation {
                        Operation::Redis(command) => Some(command),
                        _ => None,
                    });
                self.needs_read() || KeyCommand::any_needs_value(commands)
            }
            Action::Expire(_) => true,
        }
    }

    /// Returns the write's idempotency key, if any.
    #[must_use]
    pub fn id(&self) -> Option<OpId> {
        match &self.action {
            Action::Change(change) => change.id,
            _ => None,
        }
    }

    /// Whether the write sets an expiry time or assigns a timestamped register.
    pub(crate) fn has_time_field(&self) -> bool {
        match &self.action {
            Action::Put(values) => values.iter().any(|new| new.expiry.at_ms.is_some()),
            Action::Delete => false,
            Action::Change(change) => {
                change.expiry.is_some() || change.operations.iter().any(Operation::assigns_register)
            }
            Action::Expire(_) => true,
        }
    }

    /// Whether the write adds data.
    #[must_use]
    pub fn adds(&self) -> bool {
        match &self.action {
            Action::Put(_) => true,
            Action::Delete | Action::Expire(_) => false,
            Action::Change(change) => change.operations.iter().any(Operation::adds),
        }
    }

    /// Whether the write is a delete, or removes anything from a counter, set or map. `false` for
    /// Redis commands.
    #[must_use]
    pub fn removes(&self) -> bool {
        match &self.action {
            Action::Delete => true,
            Action::Change(change) => change.operations.iter().any(Operation::removes),
            Action::Put(_) | Action::Expire(_) => false,
        }
    }

    /// Whether the write consists only of read-only commands.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        let Action::Change(OperationBatch { operations, .. }) = &self.action else {
            return false;
        };
        !operations.is_empty()
            && operations.iter().all(
                |operation| matches!(operation, Operation::Redis(command) if command.only_reads()),
            )
    }

    /// Whether the write increments a counter.
    #[must_use]
    pub fn increments_counter(&self) -> bool {
        match &self.action {
            Action::Change(change) => change.operations.iter().any(Operation::increments_counter),
            _ => false,
        }
    }
}
