//! Builds responses from the responses of the store. `crdt` also reads the operations to which
//! its responses belong.

pub(crate) mod compression;
pub(crate) mod crdt;
pub(crate) mod degraded;
pub(crate) mod explain;
pub(crate) mod exposition;
pub(crate) mod fencing;
pub(crate) mod memory;
pub(crate) mod render;
pub(crate) mod siblings;
