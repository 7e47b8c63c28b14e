//! The connections of Redis clients.
//!
//! `serve` accepts a connection, `inbox` parses its commands, and `dispatch` routes each of them.
//! `session` and `multi` hold per-connection state, and `frontend` holds the shared state.

mod atomicity;
mod dispatch;
pub(super) mod frontend;
mod inbox;
mod info;
mod multi;
pub(super) mod serve;
mod session;
