//! Grow-only sets (G-Set CRDTs) of nodes. A message encodes such a set as a list.

use crdts::GSet;
use quorate_ring::NodeId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A grow-only set of nodes. It has no way to remove a node, and a merge is the union.
pub type NodeSet = GSet<NodeId>;

/// The set of these nodes.
pub fn node_set(nodes: impl IntoIterator<Item = NodeId>) -> NodeSet {
    let mut set = NodeSet::new();
    nodes.into_iter().for_each(|node| set.insert(node));
    set
}

pub(crate) fn serialize<S: Serializer>(set: &NodeSet, to: S) -> Result<S::Ok, S::Error> {
    set.read().serialize(to)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeSet, D::Error> {
    Vec::deserialize(from).map(node_set)
}
