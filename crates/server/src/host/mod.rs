//! The machine and the process around a node: addresses, memory, files and other nodes.

pub(crate) mod addresses;
pub(crate) mod colocated_nodes;
pub(crate) mod experiments;
pub(crate) mod machine;
pub(crate) mod open_files;
pub(crate) mod permissions;
pub(crate) mod start_marker;
