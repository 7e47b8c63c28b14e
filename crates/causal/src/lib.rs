//! Vector clocks, as a variant of dotted version vectors (Preguiça et al., 2010).
//!
//! They track causality among the writes to a key, as in section 4.4 of the Dynamo paper. A classic
//! vector clock has one counter for each actor. Here each actor has intervals of counters, because
//! replicas receive writes out of order. So a causal context is an exact set of writes.
//!
//! A *dot* identifies one write. A [`Record`] is the state that a replica holds for one key: its
//! live values, each with its dot, and the dots of removed values (its tombstones). A client reads
//! the values together with a [`Context`], which lists exactly the dots that it saw. The client's
//! next put removes these dots and adds a new one. If two clients read the same values and both
//! write, the key has two concurrent values (siblings), and neither write is lost:
//!
//! ```
//! use quorate_causal::{Actor, Context, Dot, DotRange, Expiry, Record, Sibling};
//!
//! let vnode = Actor(7);
//! let mut record = Record::new();
//! let mut counter = 0;
//! let mut put = |record: &mut Record, context: &Context, value: &'static str| {
//!     counter += 1;
//!     let range = DotRange::single(Dot { actor: vnode, counter });
//!     let written = Sibling { range, payload: value.into(), expiry: Expiry::default() };
//!     record.merge(&Record::from_write(context, Some(written)));
//! };
//!
//! put(&mut record, &Context::default(), "milk");
//! let read = record.context(); // both clients read this
//! put(&mut record, &read, "milk, eggs");
//! put(&mut record, &read, "milk, flour");
//! assert_eq!(record.live().len(), 2); // siblings
//!
//! let both = record.context();
//! put(&mut record, &both, "milk, eggs, flour");
//! assert_eq!(record.live().len(), 1); // resolved
//! ```
//!
//! The crate is pure: it uses no clock, no randomness and no I/O.

mod actor_map;
mod context;
mod digest;
mod dot;
mod dot_cache;
mod dots;
mod encoding;
mod expiry;
mod pages;
mod record;
mod view;

pub use context::{Context, ContextError, ContextKey};
pub use digest::Digest;
pub use dot::{Actor, Dot, DotRange};
pub use dot_cache::DotCache;
pub use dots::{DotSet, IntervalSet};
pub use encoding::{DecodeError, Reader, put_dots, put_expiry_time, put_varint};
pub use expiry::{Expiry, ExpiryTime};
pub use pages::{PAGE_BYTES_MAX, PageId, PagedDotSet};
pub use record::{MergeOutcome, NO_DATA, Record, RecordDiff, Sibling};
pub use view::{DotView, Union};
