//! Coordinates writes: puts, deletes, changes and new expiry times.
//!
//! - `plan` decides what a write does to each of its keys.
//! - `pre_read` reads the keys first, if the write depends on their values.
//! - `state` has the state of one write.
//! - `put` passes a write to the local replica.
//! - `sloppy` finds fallbacks for unreachable primaries. Reads use it, too.
//! - `relay` sends a write only once to each other region.

pub(crate) mod plan;
pub(crate) mod pre_read;
pub(crate) mod put;
pub(crate) mod relay;
pub(crate) mod retry;
pub(crate) mod sloppy;
pub(crate) mod state;
