//! Peer discovery and connection management.

pub(crate) mod clients;
pub(crate) mod gossip;
pub(crate) mod links;
