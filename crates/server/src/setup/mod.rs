//! Cluster setup: generates the files of nodes and clients. Nothing here runs a node.

mod addresses;
pub(crate) mod container;
pub(crate) mod enroll;
pub(crate) mod files;
pub(crate) mod first_token;
pub(crate) mod founding;
pub(crate) mod grow;
mod inherit;
pub(crate) mod init;
pub(crate) mod members;
