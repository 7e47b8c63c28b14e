//! Coordinates writes: puts, deletes, changes and new expiry times.
//!
//! - `plan` decides what a write does to each of its keys.
//! - `prepare` reads the keys first, if the write depends on their values.
//! - `state` has the state of one write.
//! - `begin` passes a write to the local replica.
//! - `sloppy` finds fallbacks for unreachable primaries. Reads use it, too.
//! - `relay` sends a write only once to each other region.

pub(crate) mod begin;
pub(crate) mod plan;
pub(crate) mod prepare;
pub(crate) mod relay;
pub(crate) mod sloppy;
pub(crate) mod state;
