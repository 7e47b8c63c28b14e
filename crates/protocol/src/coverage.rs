//! Whether the live layouts cover a bucket's regions, and the operator message if they do not.

use quorate_ring::{Keyspace, Layout};

use crate::layouts::LiveLayouts;

/// Whether a keyspace has nodes in the live layouts. Only a keyspace that is restricted to certain
/// regions can lack them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyspaceCoverage {
    /// The latest layout has a node in one of its regions.
    Covered,
    /// Only older layouts have such nodes, and at least one of them is not dead. Retiring these
    /// layouts would lose the data, so they remain live. The keyspace is read-only.
    LastRegionRetiring,
    /// No such node is left, so the keyspace has no replicas.
    NoReplicas,
}

impl LiveLayouts {
    /// Whether these layouts have nodes in the regions of a keyspace.
    #[must_use]
    pub fn coverage(&self, keyspace: &Keyspace) -> KeyspaceCoverage {
        let has_node = |layout: &Layout| {
            let replication = layout.replication(keyspace);
            layout
                .nodes()
                .iter()
                .any(|node| replication.covers(&node.region) && !self.is_dead(node.id))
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

/// Returns the message fragment for a layout that would remove the last region of these buckets,
/// including the remedies.
#[must_use]
pub fn last_region_message(buckets: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let quoted: Vec<String> = buckets
        .into_iter()
        .map(|b| format!("'{}'", b.as_ref()))
        .collect();
    format!(
        "the new layout has no node in the regions of {}: add a node, alter the keyspaces, or \
         export and drop the buckets",
        quoted.join(", ")
    )
}
