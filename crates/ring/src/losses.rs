//! Computes the data loss after permanent node failures.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::{Keyspace, Layout, NodeId, Partition};

/// The number of partitions that have too few replicas left.
///
/// A write is acknowledged by a majority of a key's replicas, or by a majority of those in one
/// region if there are several regions. As long as no such majority is lost completely, every
/// acknowledged write is still on a remaining replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PartitionLossCounts {
    /// Partitions that have no replica left. Their data is lost.
    pub gone: u32,
    /// Other partitions that may have lost a complete majority. Some of their acknowledged writes
    /// may be lost.
    pub uncertain: u32,
}

impl PartitionLossCounts {
    /// Whether every acknowledged write is still on some replica.
    #[must_use]
    pub fn is_none(self) -> bool {
        self == PartitionLossCounts::default()
    }
}

impl fmt::Display for PartitionLossCounts {
    /// Example: `all replicas are lost for 2 partitions, and a majority for 5 more`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.gone, self.uncertain) {
            (0, 0) => write!(f, "no acknowledged writes are lost"),
            (0, some) => write!(f, "a majority of replicas is lost for {some} partitions"),
            (all, 0) => write!(f, "all replicas are lost for {all} partitions"),
            (all, some) => write!(
                f,
                "all replicas are lost for {all} partitions, and a majority for {some} more"
            ),
        }
    }
}

impl Layout {
    /// Computes the data loss in `keyspace` if the `dead` nodes never return.
    #[must_use]
    pub fn losses(&self, keyspace: &Keyspace, dead: &BTreeSet<NodeId>) -> PartitionLossCounts {
        let mut losses = PartitionLossCounts::default();
        for partition in (0..self.partitions()).map(Partition) {
            let primaries = self.preference(partition, keyspace).primaries;
            let lost = primaries.iter().filter(|n| dead.contains(n)).count();
            if lost == 0 {
                continue;
            }
            let mut regions: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
            for node in &primaries {
                let region = self.node(*node).map_or("", |spec| spec.region.as_str());
                let (lost, total) = regions.entry(region).or_default();
                *lost += usize::from(dead.contains(node));
                *total += 1;
            }
            let is_majority = |(lost, total): (usize, usize)| lost > total / 2;
            if lost == primaries.len() {
                losses.gone += 1;
            } else if is_majority((lost, primaries.len())) || regions.into_values().any(is_majority)
            {
                losses.uncertain += 1;
            }
        }
        losses
    }
}
