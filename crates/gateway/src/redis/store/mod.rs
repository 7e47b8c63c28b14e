//! Store client of the Redis frontend.
//!
//! A `caller` acquires a permit from the shared `context` to obtain a `client`. `buckets`, `keys`
//! and `commands` implement the client's operations. The other modules do no I/O.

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
