//! The copies of one keyspace that a layout change moves, and their size.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, LiveLayouts};
use quorate_ring::{Keyspace, Layout, NodeId, Partition};

/// The copies of a keyspace: each node with each partition for which it is a primary.
pub(crate) type ReplicaAssignments = BTreeSet<(NodeId, Partition)>;

/// Compares the copies of a keyspace in the latest layout with those in the next one.
#[derive(Clone, Debug)]
pub struct KeyspaceDiff {
    pub(crate) before: ReplicaAssignments,
    pub(crate) after: ReplicaAssignments,
    pub(crate) gained: ReplicaAssignments,
    pub(crate) lost: ReplicaAssignments,
    /// The keyspace size and replica count on the nodes that responded.
    sample_bytes: u64,
    sample_copies: usize,
}

impl KeyspaceDiff {
    /// Computes the moves. The status gives the average size of a copy.
    #[must_use]
    pub fn new(
        set: &Keyspace,
        live: &LiveLayouts,
        next: &Layout,
        status: &ClusterStatus,
    ) -> KeyspaceDiff {
        let (before, after) = (copies(live.newest(), set), copies(next, set));
        // During a change, only the nodes of the oldest live layout are sure to have their data.
        let (id, stored) = (set.id(), copies(&live.current, set));
        let (mut sample_bytes, mut sample_copies) = (0, 0);
        for report in &status.nodes {
            let held = partitions_of(&stored, NodeId(report.id)).count();
            if held > 0 {
                let of_set = report.keyspaces.iter().filter(|one| one.keyspace == id);
                sample_bytes += of_set.map(|one| one.bytes).sum::<u64>();
                sample_copies += held;
            }
        }
        KeyspaceDiff {
            gained: &after - &before,
            lost: &before - &after,
            before,
            after,
            sample_bytes,
            sample_copies,
        }
    }

    /// The approximate size of all that nodes have to copy, in bytes.
    #[must_use]
    pub fn bytes_copied(&self) -> u64 {
        self.bytes_of(self.gained.len())
    }

    /// The approximate size of all that nodes no longer hold, in bytes.
    #[must_use]
    pub fn bytes_freed(&self) -> u64 {
        self.bytes_of(self.lost.len())
    }

    /// The approximate size of what one node has to copy, in bytes.
    #[must_use]
    pub fn bytes_gained_by(&self, node: NodeId) -> u64 {
        self.bytes_of(partitions_of(&self.gained, node).count())
    }

    fn bytes_of(&self, copies: usize) -> u64 {
        let bytes = u128::from(self.sample_bytes) * copies as u128;
        u64::try_from(bytes / self.sample_copies.max(1) as u128).unwrap_or(u64::MAX)
    }
}

fn copies(layout: &Layout, set: &Keyspace) -> ReplicaAssignments {
    let mut copies = ReplicaAssignments::new();
    for partition in (0..layout.partitions()).map(Partition) {
        let primaries = layout.primaries(partition, set).into_iter();
        copies.extend(primaries.map(|node| (node, partition)));
    }
    copies
}

/// The partitions of one node.
pub(crate) fn partitions_of(
    copies: &ReplicaAssignments,
    node: NodeId,
) -> impl Iterator<Item = Partition> {
    let of_node = copies.range((node, Partition(0))..=(node, Partition(u16::MAX)));
    of_node.map(|(_, partition)| *partition)
}
