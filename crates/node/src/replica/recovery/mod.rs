//! Detects lost or corrupt state, and restores it with the data of other replicas.

pub(crate) mod corruption;
mod discard;
pub(crate) mod healing;
pub(crate) mod rebuild;
pub(crate) mod stream;
