//! Preference lists: the nodes that serve a partition, in order.

use crate::ids::{NodeId, Partition};
use crate::keyspace::Keyspace;
use crate::layout::Layout;
use crate::replication::Replication;
use crate::ring::Ring;

/// The nodes for the keys of a partition and a keyspace. Together the two lists contain every
/// node of the layout exactly once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreferenceList {
    /// The nodes that own the data. The home region comes first, then the other regions, oldest
    /// first. Each region of the keyspace has `n` primaries on different machines, or one per
    /// machine if it has fewer machines.
    pub primaries: Vec<NodeId>,
    /// All other nodes, in the order in which they replace a primary that is down. The nodes in the
    /// keyspace's regions come first, then those in other regions. Within each of these two parts,
    /// the regions are interleaved, and a region's nodes follow clockwise from the partition.
    /// Within a region, nodes that share a machine with an earlier node of the list come last.
    pub fallbacks: Vec<NodeId>,
}

impl Layout {
    /// Only the primaries of [`Layout::preference`]. The cost does not grow with the cluster.
    ///
    /// # Panics
    ///
    /// If the layout does not have that partition.
    pub fn primaries(&self, partition: Partition, keyspace: &Keyspace) -> Vec<NodeId> {
        let partition = self.index(partition);
        let replication = self.replication(keyspace);
        let n = usize::from(replication.n);
        self.replica_rings(&replication)
            .flat_map(|ring| &ring.order(partition)[..ring.machines.min(n)])
            .map(|&index| self.node_id(index))
            .collect()
    }

    /// Returns the rings of the regions with replicas: the home region, then the others, oldest
    /// first.
    fn replica_rings<'a>(&'a self, replication: &'a Replication) -> impl Iterator<Item = &'a Ring> {
        let home = replication.home.as_ref();
        let others = self
            .regions_by_age()
            .iter()
            .filter(move |region| Some(*region) != home && replication.covers(region));
        home.into_iter()
            .chain(others)
            .filter_map(|region| self.ring(region))
    }

    /// The preference list of a partition for buckets with this keyspace.
    ///
    /// If `n` is at most the length of the lists, the primaries of a region are the first `n` nodes
    /// of the partition's list. If it is greater, the list is extended. First come the nodes on the
    /// lists of the following partitions, clockwise, and last the nodes without a replica, by id.
    /// The extension has distinct machines, but is neither spread over zones nor balanced. A region
    /// that the layout lacks contributes nothing, so there may be no primaries at all.
    ///
    /// The node orders are precomputed with the layout, so this only copies them.
    ///
    /// # Panics
    ///
    /// If the layout does not have that partition.
    pub fn preference(&self, partition: Partition, keyspace: &Keyspace) -> PreferenceList {
        let primaries = self.primaries(partition, keyspace);
        let partition = self.index(partition);
        let replication = self.replication(keyspace);
        let n = usize::from(replication.n);
        let rest: Vec<_> = self
            .replica_rings(&replication)
            .map(|ring| &ring.order(partition)[ring.machines.min(n)..])
            .collect();
        let outside = self
            .rings()
            .iter()
            .filter(|r| !replication.covers(&r.region))
            .map(|ring| ring.order(partition))
            .collect();

        let mut fallbacks = Vec::with_capacity(self.nodes().len() - primaries.len());
        for orders in [rest, outside] {
            let longest = orders.iter().map(|order| order.len()).max().unwrap_or(0);
            for rank in 0..longest {
                let nodes = orders.iter().filter_map(|order| order.get(rank));
                fallbacks.extend(nodes.map(|&index| self.node_id(index)));
            }
        }
        PreferenceList {
            primaries,
            fallbacks,
        }
    }
}
