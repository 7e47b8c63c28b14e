//! Coordinates the reads of single keys.
//!
//! - `get` has the quorum read from beginning to end, and `state` counts its replies.
//! - `hedging` asks one more replica if one is overdue. It does the same for forwarded reads.
//! - `reconnect` lets a read wait for a moment if it has lost its replicas.
//! - `read_repair` updates the replicas that a read has found to be behind.

pub(crate) mod get;
pub(crate) mod hedging;
pub(crate) mod read_repair;
pub(crate) mod reconnect;
pub(crate) mod state;
