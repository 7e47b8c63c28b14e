//! Grow-only sets (G-Set CRDTs) of nodes.

use crdts::GSet;
use quorate_ring::NodeId;

/// A grow-only set of nodes. It has no way to remove a node, and a merge is the union.
pub type NodeSet = GSet<NodeId>;

/// The set of these nodes.
pub fn node_set(nodes: impl IntoIterator<Item = NodeId>) -> NodeSet {
    let mut set = NodeSet::new();
    nodes.into_iter().for_each(|node| set.insert(node));
    set
}
