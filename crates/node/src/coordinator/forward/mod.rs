//! Forwards requests that another node should coordinate.
//!
//! - `state` tracks one forwarded request, and `failover` sends it.
//! - `shutdown` lets a node stop without losing the responses to forwarded writes.

pub(crate) mod failover;
pub(crate) mod shutdown;
pub(crate) mod state;
