//! The rebalance plan: the replicas that move between two ring layouts.

use crate::error::LayoutError;
use crate::ids::{NodeId, Partition};
use crate::layout::Layout;
use std::collections::BTreeSet;

/// The replicas that differ between two layouts of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diff {
    /// The partitions whose replicas differ, in ring order.
    pub moves: Vec<PartitionMove>,
}

/// The nodes that gain or lose a replica of one partition, over all regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionMove {
    /// The partition.
    pub partition: Partition,
    /// The nodes that must bootstrap the partition, sorted by id.
    pub gains: Vec<NodeId>,
    /// The nodes that may drop the partition once the change is complete, sorted by id. Their
    /// number differs from that of `gains` if a region's replication factor changes.
    pub losses: Vec<NodeId>,
}

impl Diff {
    /// The number of replicas that must be copied: the cost of the change.
    pub fn replicas_moved(&self) -> usize {
        self.moves.iter().map(|change| change.gains.len()).sum()
    }
}

/// Compares the replicas of two layouts, for buckets that have the layout's replication factor in
/// every region. The order within a list is not compared.
///
/// # Errors
///
/// [`LayoutError::Unrelated`] if the layouts belong to different clusters or have different numbers
/// of partitions.
pub fn diff(old: &Layout, new: &Layout) -> Result<Diff, LayoutError> {
    if old.cluster() != new.cluster() || old.partitions() != new.partitions() {
        return Err(LayoutError::Unrelated {
            old: old.cluster(),
            old_partitions: old.partitions(),
            new: new.cluster(),
            new_partitions: new.partitions(),
        });
    }
    let mut moves = Vec::new();
    for partition in (0..old.partitions()).map(Partition) {
        let before = replica_nodes(old, partition);
        let after = replica_nodes(new, partition);
        if before != after {
            moves.push(PartitionMove {
                partition,
                gains: after.difference(&before).copied().collect(),
                losses: before.difference(&after).copied().collect(),
            });
        }
    }
    Ok(Diff { moves })
}

/// Returns the nodes in all regions that have a replica of `partition`.
fn replica_nodes(layout: &Layout, partition: Partition) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for region in layout.regions() {
        nodes.extend(layout.replicas_of(partition, region));
    }
    nodes
}
