//! What clients' writes do to the record of a key, and what clients see of a record, for every kind
//! of value.
//!
//! All values are stored as a [`Record`](quorate_causal::Record): live values under dots, and
//! tombstones. The code that merges records therefore handles all kinds alike. A [`ValueKind`]
//! knows the rest:
//!
//! - *Whole values*. If they are concurrent, they stay as siblings (`register`), or the last writer
//!   wins ([`lww`]).
//! - *Values of Redis clients* ([`redis`]): strings, hashes and sets, which clients change by Redis
//!   commands.
//! - *Typed values* (CRDTs): counters, sets and maps. Each live value of such a record is a small
//!   *item*: an element of a set, a flag, the text of a register in a map, or the sum that one
//!   actor has added to a counter.
//!
//! ```
//! use quorate_causal::{Actor, Dot, DotRange, DotSet, Record};
//! use quorate_crdt::{
//!     Action, Content, Kind, Known, Limits, Operation, Operations, Value, ValueKind, Write,
//! };
//!
//! let (kind, now_ms) = (ValueKind::Typed(Kind::Set), 1_800_000_000_000);
//! let mut last_counter = 0;
//! let mut next_dot = || {
//!     last_counter += 1;
//!     DotRange::single(Dot { actor: Actor(7), counter: last_counter })
//! };
//!
//! let mut here = Record::new();
//! for element in ["milk", "eggs"] {
//!     let add = Operation::Change { add: vec![element.to_owned()], remove: vec![] };
//!     let operations = Operations { operations: vec![add], ..Operations::default() };
//!     let write = Write { action: Action::Change(operations), seen: None };
//!     let known = Known {
//!         own: &here,
//!         read: &Record::new(),
//!         was_read: false,
//!         is_conditional: false,
//!         clock: &DotSet::new(),
//!         is_fallback: false,
//!         marks_absent: false,
//!         now_ms,
//!         random: 0,
//!         not_before_ms: 0,
//!         limits: Limits::default(),
//!     };
//!     // The replica merges this change and sends it to the other replicas.
//!     let change = kind.change(&write, known, &mut next_dot).unwrap();
//!     assert_eq!(change.record.live().len(), 1);
//!     here.merge(&change.record);
//! }
//!
//! let shown = kind.show(&here, now_ms).unwrap().unwrap();
//! let both = Value::Set(["eggs", "milk"].map(String::from).into());
//! assert_eq!(shown.content, Content::Typed(both, None));
//! ```
//!
//! # How a node uses this crate
//!
//! *Writes.* The vnode that creates the dots executes a [`Write`]: [`ValueKind::change`] takes what
//! that vnode holds, and returns a record. The vnode merges this record and sends it to the other
//! replicas. `change` calls the closure `next_dot` once for each new live value, after all checks
//! that could refuse the write.
//!
//! If [`Write::needs_read`], the coordinator first reads the whole records of a read quorum and
//! passes them in [`Known::read`]. The change then includes the tombstones of these records.
//! Otherwise a removal could be acknowledged although only one replica has it. An empty change
//! means that the write had no effect. The context of a client never removes anything by itself
//! (rule R7), so `change` takes it as [`Seen`].
//!
//! *Reads.* The coordinator merges whole records, and then asks [`ValueKind::show`] what the client
//! sees. The context of the answer is sealed by `ContextKey::seal`.
//!
//! *Merges, hints, read repair, anti-entropy, tombstone garbage collection and missing-value
//! checks* are the same for all kinds. They must not depend on how many live values a record has.
//!
//! *Maintenance.* Where a record may contain items that are no longer needed
//! ([`ValueKind::dispensable`]), the node regularly asks all primaries. If all of them hold the
//! same record, the node removes these items.
//!
//! *Actor ids.* An actor continues from its own total. A vnode may get back a value that it wrote
//! under its current actor id, by `restore` or by the repair of a corrupt record. That value may
//! contain an earlier total than the actor's last one. The vnode must therefore create its next
//! dots under a new actor id.
//!
//! *Deadlines.* A whole value has its own deadline. A typed value has one for all its items: a
//! sibling without a payload.
//!
//! The crate is pure: it uses no clock, no randomness, and no input or output. Decision 23 explains
//! why values are stored in this way.

mod base;
mod bucket;
#[cfg(feature = "json")]
pub mod json;
pub mod lww;
pub mod redis;
mod register;
mod typed;

pub use base::deadline::{DeadlineRule, NewDeadline};
pub use base::difference::TooFar;
pub use base::field::{Field, FieldError, Kind, NAME_BYTES_MAX};
pub use base::op_id::{
    OP_ID_BYTES_MAX, OpId, OpIdError, REMEMBERED_AGAIN_MS, REMEMBERED_MS, RETRY_MS,
};
pub use base::operation::{Bound, DEPTH_MAX, NAMED_MAX, Operation};
pub use base::seen::Seen;
pub use base::stamp::{DRIFT_MAX_MS, Stamp};
pub use base::value::Value;
pub use base::write::{
    Action, Change, Known, Limits, NewValue, NextDot, Operations, Refusal, Write,
};
pub use bucket::{Content, Shown, ValueKind, WholeValue, adds_value, has_nothing_to_do};
pub use register::SIBLINGS_SHOWN_MAX;
pub use typed::item::{compared_digest, hides_others, is_removal, lacks_data, without_data};
pub use typed::obsolete::{DEFERRED_KEPT_MS, obsolete};
