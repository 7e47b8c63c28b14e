//! Coordinates writes: puts, deletes, changes and new expiry times.
//!
//! - `plan` decides what a write does to each of its keys.
//! - `prepare` reads the keys first, if the write depends on their values.
//! - `state` has the state of one write.
//! - `waiting` has the writes that wait for the disk or for the lead.
//! - `leads` lets one replica at a time coordinate exclusive writes.
//! - `turns` lets one client at a time read and write a busy key.
//! - `sloppy` finds fallbacks for unreachable primaries. Reads use it, too.
//! - `relay` sends a write only once to each other region.

pub(crate) mod leads;
pub(crate) mod plan;
pub(crate) mod prepare;
pub(crate) mod relay;
pub(crate) mod sloppy;
pub(crate) mod state;
pub(crate) mod turns;
pub(crate) mod waiting;
