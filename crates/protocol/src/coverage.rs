//! Whether the live layouts cover a bucket's regions, and the operator message if they do not.

use quorate_ring::{Keyspace, Layout};

use crate::layouts::LiveLayouts;

/// Whether a keyspace has nodes in the live layouts. Only a set that names its regions can lack
/// them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyspaceCoverage {
    /// The latest layout has a node in one of its regions.
    Covered,
    /// Only older layouts have such nodes, and some of these are not dead. The data would be lost
    /// with these layouts, so they do not retire. The set is read-only.
    LastRegionRetiring,
    /// No such node is left. The set has no replicas.
    NoReplicas,
}

impl LiveLayouts {
    /// Whether these layouts have nodes in the regions of a keyspace.
    #[must_use]
    pub fn coverage(&self, set: &Keyspace) -> KeyspaceCoverage {
        let has_node = |layout: &Layout| {
            let (mut nodes, present) = (layout.nodes().iter(), layout.replication(set));
            nodes.any(|node| present.covers(&node.region) && !self.is_dead(node.id))
        };
        if has_node(self.newest()) {
            KeyspaceCoverage::Covered
        } else if self.all().any(has_node) {
            KeyspaceCoverage::LastRegionRetiring
        } else {
            KeyspaceCoverage::NoReplicas
        }
    }
}

/// Says that a layout would take the last region of these buckets, and names the remedies. The text
/// is a part of a sentence.
#[must_use]
pub fn last_region_text(buckets: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted = buckets.into_iter().map(|b| format!("'{}'", b.as_ref()));
    format!(
        "the new layout has no node in the regions of {}: add a node, alter the keyspaces, or \
         export and drop the buckets",
        Vec::from_iter(quoted).join(", ")
    )
}
