//! Builds HTTP responses from backend responses. `crdt` also parses CRDT operations.

pub(crate) mod compression;
pub(crate) mod crdt;
pub(crate) mod date;
pub(crate) mod degraded;
pub(crate) mod explain;
pub(crate) mod fencing;
pub(crate) mod memory;
pub(crate) mod render;
pub(crate) mod siblings;
mod value_headers;
