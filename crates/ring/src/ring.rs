//! The replicas of one region, stored for fast lookup.

use crate::machines::Machines;

/// One region's part of a layout. Nodes are given as their index among the layout's nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ring {
    pub(crate) region: String,
    /// Number of replicas of each partition: the layout's `replicas` or the number of the region's
    /// machines, whichever is smaller.
    copies: usize,
    /// Number of machines in the region, which bounds the number of replicas of a partition.
    pub(crate) machines: usize,
    /// Number of nodes in the region.
    members: usize,
    /// For each partition, all nodes of the region in the order of a clockwise walk. The
    /// partition's own replicas come first, then those of the following partitions, and last the
    /// nodes without any replica, by id. The walk first takes one node per machine, and the
    /// remaining nodes follow in the same order.
    ///
    /// This takes 2 bytes per partition and node (6 KiB for a dozen nodes with 256 partitions). It
    /// saves each request the walk, which would go round the whole ring for a node with few
    /// replicas.
    orders: Vec<u16>,
}

impl Ring {
    /// Builds the ring of a region. `lists` has one list of replicas for each partition. All lists
    /// have the same length and contain nodes of different machines of the region.
    pub(crate) fn new(region: &str, machines: &Machines, lists: &[Vec<u16>]) -> Ring {
        let copies = lists.first().map_or(0, Vec::len);
        let mut order: Vec<u16> = machines.iter().flatten().copied().collect();
        order.sort_unstable();
        let mut machine_of = vec![0; order.last().map_or(0, |last| usize::from(*last) + 1)];
        for (index, machine) in machines.iter().enumerate() {
            for node in machine {
                machine_of[usize::from(*node)] = index;
            }
        }
        let members = order.len();
        let mut orders = vec![0; lists.len() * members];
        // Compute each partition's node order from its successor's, by moving its own replicas to
        // the front. Walk the ring backwards twice, because the last partition's successor is the
        // first partition.
        for partition in (0..lists.len()).rev().chain((0..lists.len()).rev()) {
            let list = &lists[partition];
            let others = order.iter().filter(|node| !list.contains(node));
            order = list.iter().chain(others).copied().collect();
            let mut is_machine_seen = vec![false; machines.len()];
            let mut first_of_machine = Vec::with_capacity(members);
            let mut rest = Vec::new();
            for &node in &order {
                let machine = machine_of[usize::from(node)];
                if is_machine_seen[machine] {
                    rest.push(node);
                } else {
                    is_machine_seen[machine] = true;
                    first_of_machine.push(node);
                }
            }
            let slots = &mut orders[partition * members..];
            for (slot, node) in slots
                .iter_mut()
                .zip(first_of_machine.into_iter().chain(rest))
            {
                *slot = node;
            }
        }
        Ring {
            region: region.to_owned(),
            copies,
            machines: machines.len(),
            members,
            orders,
        }
    }

    /// All nodes of the region, in the order of a clockwise walk from this partition.
    pub(crate) fn order(&self, partition: usize) -> &[u16] {
        &self.orders[partition * self.members..][..self.members]
    }

    /// The partition's replicas.
    pub(crate) fn list(&self, partition: usize) -> &[u16] {
        &self.order(partition)[..self.copies]
    }

    /// The replicas of all partitions, in ring order.
    pub(crate) fn lists(&self) -> impl Iterator<Item = &[u16]> {
        self.orders
            .chunks(self.members)
            .map(|order| &order[..self.copies])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_end_with_the_nodes_without_replicas() {
        let lists = [vec![5, 3], vec![3, 5], vec![3, 9], vec![9, 5]];
        let machines = [2, 3, 4, 5, 9].map(|node| vec![node]).to_vec();
        let ring = Ring::new("eu", &machines, &lists);
        assert_eq!(ring.order(0), [5, 3, 9, 2, 4]);
        assert_eq!(ring.order(1), [3, 5, 9, 2, 4]);
        assert_eq!(ring.order(2), [3, 9, 5, 2, 4]);
        assert_eq!(ring.order(3), [9, 5, 3, 2, 4]);
        assert!(ring.lists().eq(lists.iter()));
    }

    #[test]
    fn orders_begin_with_one_node_of_each_machine() {
        let lists = [vec![1, 3], vec![2, 4], vec![5, 1]];
        let ring = Ring::new("eu", &vec![vec![1, 2], vec![3, 4], vec![5, 6]], &lists);
        assert_eq!(ring.order(0), [1, 3, 5, 2, 4, 6]);
        assert_eq!(ring.order(1), [2, 4, 5, 1, 3, 6]);
        assert_eq!(ring.order(2), [5, 1, 3, 2, 4, 6]);
        assert!(ring.lists().eq(lists.iter()));
    }
}
