//! The vnodes' Merkle trees, and the partition sizes that the scrub measures.

pub(crate) mod hashes;
pub(crate) mod roots;
mod scrub;
pub(crate) mod sizes;
pub(crate) mod trees;
