//! Delta-state CRDTs (Almeida, Shoker and Baquero, 2018): registers, counters, sets, maps and the
//! data types of Redis.
//!
//! All values are stored as a [`Record`]: live values, each with the id of its write (a *dot*), and
//! tombstones. The code that merges records therefore handles all kinds alike. The
//! [`ValueSemantics`] of a [`ValueKind`] know the rest. Each kind has its own module, and imports
//! only from `base`:
//!
//! - `multi_value`: multi-value registers. Concurrent values stay as siblings.
//! - [`lww`]: last-writer-wins registers.
//! - [`datatypes`]: PN-counters, and observed-remove sets and maps.
//! - [`redis`]: strings, hashes, sets, sorted sets and lists, which Redis commands change.
//!
//! ```
//! use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
//! use quorate_crdt::{
//!     Action, CrdtExpiry, Limits, Operation, OperationBatch, VisibleValue, Value, ValueKind,
//!     Write,
//!     WriteContext,
//! };
//!
//! let (rules, now_ms) = (ValueKind::Set.rules(), 1_800_000_000_000);
//! let mut last_counter = 0;
//! let mut next_dot = || {
//!     last_counter += 1;
//!     DotRange::single(Dot { actor: Actor(7), counter: last_counter })
//! };
//!
//! let mut here = Record::new();
//! for element in ["milk", "eggs"] {
//!     let add = Operation::Change { add: vec![element.to_owned()], remove: vec![] };
//!     let operations = OperationBatch { operations: vec![add], ..OperationBatch::default() };
//!     let write = Write { action: Action::Change(operations), context: None };
//!     let inputs = WriteContext {
//!         own: &here,
//!         read: &Record::new(),
//!         must_carry_read: false,
//!         is_conditional: false,
//!         clock: &DotSet::new(),
//!         is_fallback: false,
//!         marks_absent: false,
//!         sync_state: quorate_crdt::SyncState::All,
//!         now_ms,
//!         random: 0,
//!         not_before_ms: 0,
//!         limits: Limits::default(),
//!     };
//!     // The replica merges this change and sends it to the other replicas.
//!     let change = rules.change(&write, inputs, &mut next_dot).unwrap();
//!     assert_eq!(change.record.live().len(), 1);
//!     here.merge(&change.record);
//! }
//!
//! let shown = rules.show(&here, now_ms).unwrap().unwrap();
//! let both = Value::Set(["eggs", "milk"].map(String::from).into());
//! assert_eq!(shown.content, VisibleValue::Crdt(both, CrdtExpiry::default()));
//! ```
//!
//! # How a node uses this crate
//!
//! *Writes.* The vnode that creates the dots executes a [`Write`]: [`ValueSemantics::change`] takes
//! what that vnode holds, and returns a delta. The vnode merges this delta and sends it to the
//! other replicas. `change` calls the closure `next_dot` once for each new live value, after all
//! checks that could reject the write.
//!
//! If [`Write::needs_read`], the coordinator first reads the whole records of a read quorum and
//! passes them in [`WriteContext::read`]. The change then includes the tombstones of these records.
//! Otherwise a removal could be acknowledged although only one replica has it. An empty change
//! means that the write had no effect. The context of a client never removes anything by itself
//! (rule R7), so `change` takes it as a [`CausalContext`].
//!
//! *Reads.* The coordinator merges whole records, and then asks [`ValueSemantics::show`] what the
//! client sees. The context of the response is authenticated by `ContextKey::seal`.
//!
//! *Merges, hints, read repair, anti-entropy, tombstone garbage collection and missing-value
//! checks* are the same for all kinds. They must not depend on how many live values a record has.
//!
//! *Maintenance.* Where a record may contain items that are no longer needed
//! ([`ValueSemantics::dispensable`]), the node regularly asks all primaries. If all of them hold
//! the same record, the node removes these items.
//!
//! *Actor ids.* An actor continues from its own total. A vnode may get back a value that it wrote
//! under its current actor id, by `restore` or by the repair of a corrupt record. That value may
//! contain an earlier total than the actor's last one. The vnode must therefore create its next
//! dots under a new actor id.
//!
//! *Expiry times.* Each sibling has its own. A counter, set or map has one for all its
//! items: a sibling without a payload.
//!
//! The crate is pure: it uses no clock, no randomness, and no input or output. Decision 23 explains
//! why values are stored in this way.

mod base;
pub mod datatypes;
mod grouping;
#[cfg(feature = "json")]
pub mod json;
pub mod lww;
mod multi_value;
pub mod redis;

use bytes::Bytes;
use quorate_causal::{Digest, DotSet, Record, Sibling};

pub use base::context::CausalContext;
pub use base::difference::DeltaOverflow;
use base::expiry::is_over;
pub use base::expiry::{CrdtExpiry, ExpiryRule, ExpiryUpdate};
pub use base::field::{Field, FieldError, Kind, NAME_BYTES_MAX};
use base::format::Format;
pub use base::index::CollectionIndex;
pub use base::lazy_index::LazyIndex;
pub use base::op_id::{
    OP_ID_BYTES_MAX, OpId, OpIdError, REMEMBERED_MS, RETRIED_OP_ID_RETENTION_MS, RETRY_MS,
};
pub use base::operation::{Bound, DEPTH_MAX, NAMED_MAX, Operation};
pub use base::properties::KindProperties;
pub use base::retention::DEFERRED_RETENTION_MS;
pub use base::rules::{OpaqueValue, RecordView, ValueSemantics, VisibleValue};
pub use base::timestamp::{DRIFT_MAX_MS, Timestamp};
pub use base::totals::TOTALS_BYTES_MAX;
pub use base::value::Value;
pub use base::write::{
    Action, Change, Limits, NewValue, NextDot, Omission, OperationBatch, SyncState, Write,
    WriteContext, WriteError,
};
pub use grouping::KeyGrouping;
pub use multi_value::SIBLINGS_SHOWN_MAX;
pub use quorate_redis::{Budget, KeyCommand, Reply};

/// The kind of the values in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ValueKind {
    /// Whole values. Concurrent ones stay as siblings.
    MultiValue,
    /// Whole values, of which the last writer wins.
    Lww,
    /// Numbers that clients add to.
    Counter,
    /// Sets of texts.
    Set,
    /// Maps of fields, each with a value of its own kind.
    Map,
    /// Strings, hashes, sets, sorted sets and lists, which clients change by Redis commands.
    Redis,
}

impl ValueKind {
    /// How values of this kind behave.
    #[must_use]
    pub fn rules(self) -> &'static dyn ValueSemantics {
        match self {
            ValueKind::MultiValue => &multi_value::MultiValue,
            ValueKind::Lww => &lww::Lww,
            ValueKind::Counter => &datatypes::DataType(Kind::Counter),
            ValueKind::Set => &datatypes::DataType(Kind::Set),
            ValueKind::Map => &datatypes::DataType(Kind::Map),
            ValueKind::Redis => &redis::Redis,
        }
    }
}

/// The format of a payload, which its first bytes name. A replica cannot ask the bucket instead,
/// because it also stores and compares the records of buckets that it does not know yet.
fn format_of(payload: &[u8]) -> &'static dyn Format {
    match payload {
        // This prefix begins with the format of CRDT items, so it must come first.
        _ if payload.starts_with(&lww::PREFIX) => &lww::Lww,
        [datatypes::FORMAT, ..] => &datatypes::ItemFormat,
        [redis::FORMAT, ..] => &redis::Redis,
        _ => &multi_value::MultiValue,
    }
}

/// The format of the payloads in a record. An expiry time has no payload.
fn format_in(record: &Record) -> &'static dyn Format {
    let first = record.live().iter().find(|s| !s.is_expiry());
    format_of(first.map_or(&[], |first| &first.payload))
}

/// Whether a payload only removes other values. Always false for payloads of registers.
#[must_use]
pub fn is_removal(payload: &[u8]) -> bool {
    format_of(payload).is_removal(payload)
}

/// The number of operation ids in a payload. 0 unless it is an id chunk of a counter.
#[must_use]
pub fn operation_ids(payload: &[u8]) -> usize {
    format_of(payload).operation_ids(payload)
}

/// The size of the counter totals among these items, as it counts toward [`TOTALS_BYTES_MAX`].
#[must_use]
pub fn totals_bytes(items: &[Sibling]) -> usize {
    items
        .iter()
        .filter(|item| format_of(&item.payload).is_total(&item.payload))
        .map(base::totals::metadata_bytes)
        .sum()
}

/// The only value of a record, if it is a whole value with its data: the value of a register, of a
/// put of kind `lww`, or a Redis string. The record may also have an expiry time.
#[must_use]
pub fn sole_value(record: &Record) -> Option<&Sibling> {
    let value = match record.live() {
        [value] => value,
        [value, expiry] | [expiry, value] if expiry.is_expiry() => value,
        _ => return None,
    };
    let header_bytes = format_of(&value.payload).header_bytes(&value.payload);
    header_bytes.map(|_| value)
}

/// The record without the data of its [sole value](sole_value). It still has the dots, tombstones,
/// timestamps and expiry times. So a write that replaces the value makes the same change to both.
/// No client and no other replica may get it. `None` if the record has no sole value.
#[must_use]
pub fn header_of(record: &Record) -> Option<Record> {
    let value = sole_value(record)?;
    let header_bytes = format_of(&value.payload).header_bytes(&value.payload)?;
    Some(record.truncated(value.range.dot, header_bytes))
}

/// Whether a change adds a value to a record. An item that only records a removal does not count.
#[must_use]
pub fn adds_value(record: &Record, change: &Record) -> bool {
    let mut live = change.live().iter();
    live.any(|s| record.find(s.range.dot).is_none() && !is_removal(&s.payload))
}

/// The payload of an expired value without its data. It still hides what the value has replaced.
/// `None` if it has no data, or if other replicas must confirm the expiry first.
#[must_use]
pub fn without_data(payload: &[u8]) -> Option<Bytes> {
    format_of(payload).without_data(payload)
}

/// Whether a replica may delete expired data of this record without asking other replicas.
#[must_use]
pub fn may_delete_data_alone(record: &Record) -> bool {
    let mut values = record.live().iter().filter(|value| !value.is_expiry());
    values.any(|value| without_data(&value.payload).is_some())
}

/// The record without the data of the `expired` items, for a kind whose replicas
/// [confirm expiry](KindProperties::confirms_expiry). `None` for other kinds, or if this saves
/// fewer than `saved_min` bytes.
#[must_use]
pub fn without_confirmed_data(
    record: &Record,
    expired: &DotSet,
    saved_min: usize,
) -> Option<Record> {
    format_in(record).without_confirmed_data(record, expired, saved_min)
}

/// Whether the data of a value in this record was deleted, because the value had expired.
#[must_use]
pub fn is_missing_data(record: &Record) -> bool {
    record.live().iter().any(value_lacks_data)
}

fn value_lacks_data(value: &Sibling) -> bool {
    format_of(&value.payload).is_missing_data(value)
}

/// The digest by which replicas compare a record. It extends [`Record::digest`] by the dots of the
/// values that lack their data. So a copy without the data differs from a complete one.
#[must_use]
pub fn compared_digest(record: &Record) -> Digest {
    let lacking = record.live().iter().filter(|value| value_lacks_data(value));
    let dots: DotSet = lacking.map(|value| value.range.dot).collect();
    record.digest().lacking(&dots)
}

/// Deletes the data from `merged` that `copy` lacks. `copy` is one of the records that were merged.
/// A value keeps its data if it has not expired at time `at_ms`, or if it has a later expiry time
/// than at the deletion.
pub fn repeat_deletion(merged: &mut Record, copy: &Record, at_ms: u64) {
    let mut live = Vec::with_capacity(merged.live().len());
    for (value, end_ms) in merged.ends() {
        let mut value = value.clone();
        if let Some(rest) = copy.find(value.range.dot)
            && value_lacks_data(rest)
            && let Some(deleted_ms) = format_of(&rest.payload).expiry_at_deletion_ms(rest)
            && is_over(end_ms, at_ms.min(deleted_ms))
        {
            value.payload = rest.payload.clone();
        }
        live.push(value);
    }
    *merged = Record::from_parts(live, merged.tombstones().clone());
}

/// Whether an expired value in this record must stay, because it hides others. The others are
/// [dispensable](Rules::dispensable).
#[must_use]
pub fn hides_others(record: &Record) -> bool {
    format_in(record).hides_others(record)
}
