//! The Merkle trees of the vnodes, and the sizes that their scrub measures.

pub(crate) mod hashes;
pub(crate) mod roots;
mod scrub;
pub(crate) mod sizes;
pub(crate) mod trees;
