//! Computes which replicas of a keyspace a layout change moves, and their size.

use std::collections::BTreeSet;

use quorate_protocol::{ClusterStatus, LiveLayouts};
use quorate_ring::{Keyspace, Layout, NodeId, Partition};

/// The replicas of a keyspace, as pairs of a primary and its partition.
pub(crate) type ReplicaAssignments = BTreeSet<(NodeId, Partition)>;

/// The difference between a keyspace's replicas in the latest layout and in the next one.
#[derive(Clone, Debug)]
pub struct KeyspaceDiff {
    pub(crate) before: ReplicaAssignments,
    pub(crate) after: ReplicaAssignments,
    pub(crate) gained: ReplicaAssignments,
    pub(crate) lost: ReplicaAssignments,
    /// The total size of the keyspace on the nodes that responded, in bytes.
    sample_bytes: u64,
    /// The number of the keyspace's replicas on the nodes that responded.
    sample_copies: usize,
}

impl KeyspaceDiff {
    /// Computes the difference. The average replica size is estimated from `status`.
    #[must_use]
    pub fn new(
        keyspace: &Keyspace,
        live: &LiveLayouts,
        next: &Layout,
        status: &ClusterStatus,
    ) -> KeyspaceDiff {
        let before = replica_assignments(live.newest(), keyspace);
        let after = replica_assignments(next, keyspace);
        // Sample replica sizes from the oldest live layout, because during a layout change only its
        // nodes are guaranteed to have their data.
        let id = keyspace.id();
        let stored = replica_assignments(&live.current, keyspace);
        let mut sample_bytes = 0;
        let mut sample_copies = 0;
        for report in &status.nodes {
            let held = assigned_partitions(&stored, NodeId(report.id)).count();
            if held > 0 {
                sample_bytes += report
                    .keyspaces
                    .iter()
                    .filter(|usage| usage.keyspace == id)
                    .map(|usage| usage.bytes)
                    .sum::<u64>();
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

    /// Returns the estimated number of bytes that all nodes must copy.
    #[must_use]
    pub fn bytes_copied(&self) -> u64 {
        self.estimate_bytes(self.gained.len())
    }

    /// Returns the estimated number of bytes that all nodes release.
    #[must_use]
    pub fn bytes_freed(&self) -> u64 {
        self.estimate_bytes(self.lost.len())
    }

    /// Returns the estimated number of bytes that one node must copy.
    #[must_use]
    pub fn bytes_gained_by(&self, node: NodeId) -> u64 {
        self.estimate_bytes(assigned_partitions(&self.gained, node).count())
    }

    fn estimate_bytes(&self, replicas: usize) -> u64 {
        let bytes = u128::from(self.sample_bytes) * replicas as u128;
        u64::try_from(bytes / self.sample_copies.max(1) as u128).unwrap_or(u64::MAX)
    }
}

fn replica_assignments(layout: &Layout, keyspace: &Keyspace) -> ReplicaAssignments {
    let mut replicas = ReplicaAssignments::new();
    for partition in (0..layout.partitions()).map(Partition) {
        let primaries = layout.primaries(partition, keyspace).into_iter();
        replicas.extend(primaries.map(|node| (node, partition)));
    }
    replicas
}

/// Returns the partitions assigned to `node`.
pub(crate) fn assigned_partitions(
    replicas: &ReplicaAssignments,
    node: NodeId,
) -> impl Iterator<Item = Partition> {
    let of_node = replicas.range((node, Partition(0))..=(node, Partition(u16::MAX)));
    of_node.map(|(_, partition)| *partition)
}
