//! The commands, with a file for each type. Each file has its rows of the table, and a function for
//! each row. `random`, `ranges` and `scan` have what several types share.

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
