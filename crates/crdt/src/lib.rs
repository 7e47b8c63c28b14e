//! Delta-state CRDTs (Almeida, Shoker and Baquero, 2018): registers, counters, sets, maps and the
//! data types of Redis.
//!
//! All values are stored as a [`Record`]: live values, each with the id of its write (a *dot*), and
//! tombstones. One merge algorithm therefore handles all kinds, and the [`ValueSemantics`] of each
//! [`ValueKind`] provide the type-specific behaviour. Each kind has its own module, which imports
//! only from `base`:
//!
//! - `multi_value`: multi-value registers, which keep concurrent values as siblings.
//! - [`lww`]: last-writer-wins registers.
//! - [`datatypes`]: PN-counters, and observed-remove sets and maps.
//! - [`redis`]: strings, hashes, sets, sorted sets and lists, which Redis commands change.
//!
//! ```
//! use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
//! use quorate_crdt::{
//!     Action, CrdtExpiry, Limits, Operation, OperationBatch, Value, ValueKind, VisibleValue,
//!     Write, WriteContext,
//! };
//!
//! let rules = ValueKind::Set.rules();
//! let now_ms = 1_800_000_000_000;
//! let mut last_counter = 0;
//! let mut next_dot = || {
//!     last_counter += 1;
//!     DotRange::single(Dot { actor: Actor(7), counter: last_counter })
//! };
//!
//! let mut record = Record::new();
//! for element in ["milk", "eggs"] {
//!     let add = Operation::Change { add: vec![element.to_owned()], remove: vec![] };
//!     let operations = OperationBatch { operations: vec![add], ..OperationBatch::default() };
//!     let write = Write { action: Action::Change(operations), context: None };
//!     let inputs = WriteContext {
//!         own: &record,
//!         read: &Record::new(),
//!         must_carry_read: false,
//!         is_conditional: false,
//!         clock: &DotSet::new(),
//!         marks_absent: false,
//!         sync_state: quorate_crdt::SyncState::SYNCED,
//!         stores_write_times: true,
//!         actor: Some(Actor(7)),
//!         now_ms,
//!         random: 0,
//!         not_before_ms: 0,
//!         limits: Limits::default(),
//!     };
//!     // The replica merges this change and sends it to the other replicas.
//!     let change = rules.change(&write, inputs, &mut next_dot).unwrap();
//!     assert_eq!(change.record.live().len(), 1);
//!     record.merge(&change.record);
//! }
//!
//! let view = rules.show(&record, now_ms).unwrap().unwrap();
//! let expected = Value::Set(["eggs", "milk"].map(String::from).into());
//! assert_eq!(view.content, VisibleValue::Crdt(expected, CrdtExpiry::default()));
//! ```
//!
//! # How a node uses this crate
//!
//! *Writes.* The vnode that creates the dots executes a [`Write`]: [`ValueSemantics::change`] takes
//! that vnode's record and returns a delta. The vnode merges this delta and sends it to the
//! other replicas. `change` calls the closure `next_dot` once for each new live value. If it fails,
//! the vnode takes these dots back.
//!
//! If [`Write::needs_read`], the coordinator first reads the whole records of a read quorum and
//! passes them in [`WriteContext::read`]. The change then includes the tombstones of these records.
//! Otherwise a removal could be acknowledged although only one replica has it. An empty change
//! means that the write had no effect. The context of a client never removes anything by itself
//! (rule R7), so `change` takes it as a [`CausalContext`].
//!
//! *Reads.* The coordinator merges whole records, and then calls [`ValueSemantics::show`] to get
//! the client-visible value. `ContextKey::seal` authenticates the response's causal context.
//!
//! *Merges, hints, read repair, anti-entropy, tombstone garbage collection and missing-value
//! checks* are the same for all kinds. They must not depend on how many live values a record has.
//!
//! *Maintenance.* If a record may contain obsolete items ([`ValueSemantics::pruning_delta`]), the
//! node periodically queries all primaries, and prunes the items once they all hold the same
//! record.
//!
//! *Actor ids.* An actor continues from its own total. A vnode may get back a value that it wrote
//! under its current actor id, by `restore` or by the repair of a corrupt record. That value may
//! contain an earlier total than the actor's last one. The vnode must therefore create its next
//! dots under a new actor id.
//!
//! *Expiry times.* Each sibling has its own. A counter, set or map has one for all its
//! items: a sibling without a payload.
//!
//! The crate is pure: it uses no clock, randomness or I/O. `docs/design/rationale.md` explains why
//! values are stored as records of small items.

mod base;
pub mod datatypes;
mod grouping;
#[cfg(feature = "json")]
pub mod json;
pub mod lww;
mod multi_value;
pub mod redis;

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_causal::{Digest, DotSet, Record, Sibling};

pub use base::context::CausalContext;
pub use base::difference::DeltaOverflow;
use base::expiry::has_expired;
pub use base::expiry::{CrdtExpiry, ExpiryRule, ExpiryUpdate};
pub use base::field::{Field, FieldError, Kind, NAME_BYTES_MAX};
use base::format::Format;
pub use base::index::CollectionIndex;
pub use base::lazy_index::LazyIndex;
pub use base::op_id::{
    LONG_RETENTION_MS, OP_ID_BYTES_MAX, OpId, OpIdError, REMEMBERED_MS, RETRY_MS,
};
pub use base::operation::{Bound, DEPTH_MAX, NAMED_MAX, Operation};
pub use base::properties::KindProperties;
pub use base::retention::DEFERRED_RETENTION_MS;
pub use base::rules::{OpaqueValue, RecordView, ValueSemantics, VisibleValue};
pub use base::sync::SyncState;
pub use base::timestamp::{DRIFT_MAX_MS, Timestamp};
pub use base::totals::{HISTORY_SHARE_DIVISOR, TOTALS_BYTES_MAX};
pub use base::value::Value;
pub use base::write::{
    Action, Change, Limits, NewValue, NextDot, Omission, OperationBatch, Write, WriteContext,
    WriteError,
};
pub use datatypes::{duplicate_bytes, has_ttl};
pub use grouping::KeyGrouping;
pub use multi_value::SIBLINGS_SHOWN_MAX;
pub use quorate_redis::{Budget, KeyCommand, Reply};

/// The kind of the values in a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ValueKind {
    /// Opaque values. Concurrent writes are kept as siblings.
    MultiValue,
    /// Opaque values. The last writer wins.
    Lww,
    /// PN-counters.
    Counter,
    /// Observed-remove sets of strings.
    Set,
    /// Observed-remove maps of typed fields.
    Map,
    /// Strings, hashes, sets, sorted sets and lists, which clients change by Redis commands.
    Redis,
}

impl ValueKind {
    /// Returns the read and write semantics of this kind.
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

/// Detects a payload's format from its first bytes. The bucket's kind cannot be used, because a
/// replica also stores and compares records of buckets that it does not know yet.
fn detect_format(payload: &[u8]) -> &'static dyn Format {
    match payload {
        // The LWW prefix starts with `datatypes::FORMAT`, so it must be tested first.
        _ if payload.starts_with(&lww::PREFIX) => &lww::Lww,
        [datatypes::FORMAT, ..] => &datatypes::ItemFormat,
        [redis::FORMAT, ..] => &redis::Redis,
        _ => &multi_value::MultiValue,
    }
}

/// Detects the payload format of a record, skipping expiry entries, which have no payload.
fn record_format(record: &Record) -> &'static dyn Format {
    let first = record.live().iter().find(|s| !s.is_expiry());
    detect_format(first.map_or(&[], |first| &first.payload))
}

/// Whether a payload has no data of its own and only removes other values. Always false for
/// payloads of registers.
#[must_use]
pub fn is_removal(payload: &[u8]) -> bool {
    detect_format(payload).is_removal(payload)
}

/// The number of operation ids in a payload. 0 unless it is an id chunk of a counter.
#[must_use]
pub fn operation_ids(payload: &[u8]) -> usize {
    detect_format(payload).operation_ids(payload)
}

/// The size of the counter totals among these items, as it counts toward [`TOTALS_BYTES_MAX`]. It
/// includes deferred removals, but not the [ids of duplicates](duplicate_bytes).
#[must_use]
pub fn totals_bytes(items: &[Sibling]) -> usize {
    items
        .iter()
        .filter(|item| detect_format(&item.payload).counts_toward_totals(&item.payload))
        .map(base::totals::metadata_bytes)
        .sum()
}

/// The size of the id chunks among these items, which bounds [`duplicate_bytes`].
#[must_use]
pub fn id_bytes(items: &[Sibling]) -> usize {
    items
        .iter()
        .filter(|item| operation_ids(&item.payload) > 0)
        .map(base::totals::metadata_bytes)
        .sum()
}

/// Returns the record's value if it has exactly one, apart from an optional expiry entry. The value
/// must be a multi-value put, an `lww` put or a Redis string, and must still have its data.
#[must_use]
pub fn sole_value(record: &Record) -> Option<&Sibling> {
    let value = match record.live() {
        [value] => value,
        [value, expiry] | [expiry, value] if expiry.is_expiry() => value,
        _ => return None,
    };
    let header_bytes = detect_format(&value.payload).header_bytes(&value.payload);
    header_bytes.map(|_| value)
}

/// Returns the record without the data of its [sole value](sole_value), or `None` if it has no sole
/// value. The header keeps all dots, tombstones, timestamps and expiry times, so an overwrite
/// computes the same delta from it. Never send it to a client or another replica.
#[must_use]
pub fn record_header(record: &Record) -> Option<Record> {
    let value = sole_value(record)?;
    let header_bytes = detect_format(&value.payload).header_bytes(&value.payload)?;
    Some(record.truncated(value.range.dot, header_bytes))
}

/// Returns `prefix`, followed by the encoded [`record_header`], without copying the record.
#[must_use]
pub fn encode_record_header(prefix: &[u8], record: &Record) -> Option<Bytes> {
    let value = sole_value(record)?;
    let header_bytes = detect_format(&value.payload).header_bytes(&value.payload)?;
    // The only other sibling can be an expiry entry, which has no payload to truncate.
    Some(record.encode_truncated(prefix, header_bytes))
}

/// Whether a change adds a value to a record. An item that only records a removal does not count.
#[must_use]
pub fn adds_value(record: &Record, change: &Record) -> bool {
    change
        .live()
        .iter()
        .any(|s| record.find(s.range.dot).is_none() && !is_removal(&s.payload))
}

/// Strips the data from an expired value's payload. The result still shadows the values that it
/// replaced. `None` if there is no data, or if other replicas must confirm the expiry first.
#[must_use]
pub fn without_data(payload: &[u8]) -> Option<Bytes> {
    detect_format(payload).without_data(payload)
}

/// Whether a replica may delete this record's expired data without confirmation from other
/// replicas.
#[must_use]
pub fn may_strip_without_confirmation(record: &Record) -> bool {
    let mut values = record.live().iter().filter(|value| !value.is_expiry());
    values.any(|value| without_data(&value.payload).is_some())
}

/// Returns the record with the data of the `expired` items stripped. Returns `None` if the value
/// kind does not [confirm expiry](KindProperties::confirms_expiry), or if stripping saves fewer
/// than `saved_min` bytes.
#[must_use]
pub fn strip_confirmed_expired_data(
    record: &Record,
    expired: &DotSet,
    saved_min: usize,
) -> Option<Record> {
    record_format(record).strip_confirmed_expired_data(record, expired, saved_min)
}

/// Whether the data of a value in this record was deleted, because the value had expired.
#[must_use]
pub fn is_missing_data(record: &Record) -> bool {
    record.live().iter().any(is_stripped)
}

fn is_stripped(value: &Sibling) -> bool {
    detect_format(&value.payload).is_missing_data(value)
}

/// Returns the digest that replicas compare. It extends [`Record::digest`] with the dots of values
/// whose data was deleted, so that a stripped record differs from a complete one.
#[must_use]
pub fn compared_digest(record: &Record) -> Digest {
    let lacking = record.live().iter().filter(|value| is_stripped(value));
    let dots: DotSet = lacking.map(|value| value.range.dot).collect();
    record.digest().without_payloads(&dots)
}

/// Strips expired data from `merged` again, if the merge restored data that its input `copy` had
/// deleted. A value keeps its data if it is unexpired at `at_ms`, or if its TTL was extended after
/// the deletion.
pub fn reapply_data_deletion(merged: &mut Record, copy: &Record, at_ms: u64) {
    let mut live = Vec::with_capacity(merged.live().len());
    for (value, end_ms) in merged.live_with_deadlines() {
        let mut value = value.clone();
        if let Some(stripped) = copy.find(value.range.dot)
            && is_stripped(stripped)
            && let Some(deleted_ms) =
                detect_format(&stripped.payload).expiry_at_deletion_ms(stripped)
            && has_expired(end_ms, at_ms.min(deleted_ms))
        {
            value.payload = stripped.payload.clone();
        }
        live.push(value);
    }
    *merged = Record::from_parts(live, merged.tombstones().clone());
}

/// Whether an expired value in this record must be retained because it shadows other values, which
/// are [prunable](ValueSemantics::pruning_delta).
#[must_use]
pub fn hides_others(record: &Record) -> bool {
    record_format(record).hides_others(record)
}

/// Returns the dots of the values that have expired at `at_ms`, and that no read needs any more.
/// That excludes the baselines that are subtracted from counter totals, and their expiry times.
#[must_use]
pub fn deletable_dots(record: &Record, at_ms: u64) -> DotSet {
    let mut expired: DotSet = record.expired(at_ms).map(|range| range.dot).collect();
    if expired.is_empty() {
        return expired;
    }
    let baselines = record_format(record).baseline_dots(record, at_ms);
    if baselines.is_empty() {
        return expired;
    }
    let deadlines: BTreeSet<Option<u64>> = record
        .live_with_deadlines()
        .filter(|(sibling, _)| baselines.contains(sibling.range.dot))
        .map(|(_, end_ms)| end_ms)
        .collect();
    let expiries = record
        .live_with_deadlines()
        .filter(|(sibling, end_ms)| sibling.is_expiry() && deadlines.contains(end_ms));
    expired.subtract(&expiries.map(|(sibling, _)| sibling.range.dot).collect());
    expired.subtract(&baselines);
    expired
}
