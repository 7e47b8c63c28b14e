//! Peer discovery and connection management.

pub(crate) mod address_book;
pub(crate) mod clients;
pub(crate) mod dialback;
pub(crate) mod gossip;
mod links;
mod own_address;
pub(crate) mod table;
pub(crate) mod tasks;
