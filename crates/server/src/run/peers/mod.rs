//! Peer discovery and connection management.

pub(crate) mod gossip;
pub(crate) mod links;
