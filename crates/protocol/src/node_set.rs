//! Grow-only sets (G-Set CRDTs) of nodes.

use crdts::GSet;
use quorate_ring::NodeId;

/// A grow-only set of nodes. It has no way to remove a node, and a merge is the union.
pub type NodeSet = GSet<NodeId>;

/// Collects these nodes into a [`NodeSet`].
pub fn node_set(nodes: impl IntoIterator<Item = NodeId>) -> NodeSet {
    let mut set = NodeSet::new();
    for node in nodes {
        set.insert(node);
    }
    set
}
