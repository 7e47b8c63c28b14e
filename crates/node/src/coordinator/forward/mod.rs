//! Forwards requests that another node should coordinate.
//!
//! - `candidates` chooses the node that coordinates a request.
//! - `state` has the state of one forwarded request, and `steps` sends it.
//! - `stopping` lets a node stop without losing the answers to forwarded writes.

pub(crate) mod candidates;
pub(crate) mod state;
pub(crate) mod steps;
pub(crate) mod stopping;
