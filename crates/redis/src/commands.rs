//! The commands, with a file for each type. Each file has its rows of the table, and a function for
//! each row.

pub(crate) mod hashes;
pub(crate) mod keys;
pub(crate) mod server;
pub(crate) mod sets;
pub(crate) mod strings;
