//! Store client of the Redis frontend.
//!
//! A `caller` takes a permit from the shared `context`, and gets a `client`. `buckets`, `keys` and
//! `commands` have the operations of this client. The other modules do no I/O.

mod buckets;
pub(super) mod caller;
pub(super) mod client;
pub(super) mod commands;
pub(super) mod context;
pub(super) mod databases;
pub(super) mod encoding;
pub(super) mod errors;
pub(super) mod keys;
mod response_memory;
pub(super) mod watched;

pub use response_memory::pop_reply_bytes_max;
