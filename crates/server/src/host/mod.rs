//! A node's host environment: addresses, memory, files and colocated nodes.

pub(crate) mod addresses;
pub(crate) mod experiments;
pub(crate) mod open_files;
pub(crate) mod permissions;
pub(crate) mod resources;
pub(crate) mod same_host;
pub(crate) mod start_marker;
