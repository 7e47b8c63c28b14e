//! Finds the other nodes, and keeps connections to them.

pub(crate) mod gossip;
pub(crate) mod links;
