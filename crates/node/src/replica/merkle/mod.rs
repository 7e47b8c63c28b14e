//! The jobs that read the vnodes' Merkle trees for anti-entropy. `vnodes::hashes` maintains the
//! trees.

pub(crate) mod roots;
pub(crate) mod trees;
