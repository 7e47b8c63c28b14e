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
    /// The nodes that own the data. The home region comes first, and the others follow by age.
    /// Each region of the set has `n` primaries on different machines, or one on each machine.
    pub primaries: Vec<NodeId>,
    /// All other nodes, in the order in which they replace a primary that is down. The nodes of the
    /// set's regions come first, then those of other regions. In each of these two parts the
    /// regions take turns, and a region's nodes follow clockwise from the partition. A region's
    /// nodes that share a machine with an earlier node of the list come last.
    pub fallbacks: Vec<NodeId>,
}

impl Layout {
    /// Only the primaries of [`Layout::preference`]. The cost does not grow with the cluster.
    ///
    /// # Panics
    ///
    /// If the layout does not have that partition.
    pub fn primaries(&self, partition: Partition, set: &Keyspace) -> Vec<NodeId> {
        let (partition, present) = (self.index(partition), self.replication(set));
        let n = usize::from(present.n);
        let inside = self.rings_of(&present);
        let first = inside.flat_map(|ring| &ring.order(partition)[..ring.machines.min(n)]);
        first.map(|at| self.nodes()[usize::from(*at)].id).collect()
    }

    /// The rings of the regions with copies: that of the home region, and then the others by age.
    fn rings_of<'a>(&'a self, present: &'a Replication) -> impl Iterator<Item = &'a Ring> {
        let home = present.home.as_ref();
        let others = self.regions_by_age().iter();
        let others = others.filter(move |region| Some(*region) != home && present.covers(region));
        let regions = home.into_iter().chain(others);
        regions.filter_map(|region| self.ring(region))
    }

    /// The preference list of a partition for buckets with this keyspace.
    ///
    /// If `n` is at most the length of the lists, the primaries of a region are the first `n` nodes
    /// of the partition's list. If it is greater, the list is extended. First come the nodes on the
    /// lists of the following partitions, clockwise, and last the nodes without a replica, by id.
    /// The extension has distinct machines, but is neither spread over zones nor balanced. A region
    /// that the layout lacks contributes nothing, so there may be no primaries at all.
    ///
    /// The orders are computed with the layout, so this only copies them.
    ///
    /// # Panics
    ///
    /// If the layout does not have that partition.
    pub fn preference(&self, partition: Partition, set: &Keyspace) -> PreferenceList {
        let primaries = self.primaries(partition, set);
        let (partition, present) = (self.index(partition), self.replication(set));
        let n = usize::from(present.n);
        let id = |at: &u16| self.nodes()[usize::from(*at)].id;
        let rest = self.rings_of(&present);
        let rest = Vec::from_iter(rest.map(|ring| &ring.order(partition)[ring.machines.min(n)..]));
        let outside = self.rings().iter().filter(|r| !present.covers(&r.region));
        let outside = outside.map(|ring| ring.order(partition)).collect();

        let mut fallbacks = Vec::with_capacity(self.nodes().len() - primaries.len());
        for orders in [rest, outside] {
            let longest = orders.iter().map(|order| order.len()).max().unwrap_or(0);
            for turn in 0..longest {
                fallbacks.extend(orders.iter().filter_map(|order| order.get(turn)).map(id));
            }
        }
        PreferenceList {
            primaries,
            fallbacks,
        }
    }
}
