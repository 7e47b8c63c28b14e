//! Coordinates single-key reads.
//!
//! - `get` runs the quorum read from start to finish, and `state` counts its replies.
//! - `hedging` queries one more replica or coordinator if one is overdue.
//! - `reconnect` gives a read a grace period after it loses its replicas.
//! - `read_repair` updates the stale replicas that a read finds.

pub(crate) mod get;
pub(crate) mod hedging;
pub(crate) mod read_repair;
pub(crate) mod reconnect;
pub(crate) mod state;
