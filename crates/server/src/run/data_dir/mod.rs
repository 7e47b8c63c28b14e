//! Opens a node's data directory, and checks whose it is and what it has lost.

mod identity;
pub(crate) mod opening;
pub(crate) mod reopening;
pub(crate) mod shutdown_marker;
