//! Opens a node's data directory, verifies its identity, and detects data loss.

mod identity;
pub(crate) mod opening;
pub(crate) mod reopening;
pub(crate) mod shutdown_marker;
