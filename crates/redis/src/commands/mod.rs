//! Command implementations, one module per data type. Each module has its rows of the command table
//! and their handlers. `random`, `ranges` and `scan` hold code shared between types.

pub(crate) mod hashes;
pub(crate) mod keys;
pub(crate) mod lists;
pub(crate) mod multi_key;
mod random;
mod ranges;
mod scan;
pub(crate) mod server;
pub(crate) mod sets;
pub(crate) mod sorted_sets;
pub(crate) mod strings;
