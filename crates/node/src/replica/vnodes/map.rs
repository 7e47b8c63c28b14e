//! The table of this node's vnodes, indexed by partition.

use quorate_protocol::VnodeId;

use crate::replica::vnodes::vnode::Vnode;

/// Vnodes in ascending order of their ids. A write looks its vnode up a dozen times, so a lookup
/// indexes by partition, and searches only the keyspaces of that partition.
#[derive(Default)]
pub(super) struct VnodeMap {
    /// The vnodes of each partition, sorted by id.
    partitions: Vec<Vec<(VnodeId, Vnode)>>,
}

impl VnodeMap {
    pub(super) fn get(&self, id: &VnodeId) -> Option<&Vnode> {
        let vnodes = self.partitions.get(usize::from(id.partition.0))?;
        Some(&vnodes[search(vnodes, id).ok()?].1)
    }

    pub(super) fn get_mut(&mut self, id: &VnodeId) -> Option<&mut Vnode> {
        let vnodes = self.partitions.get_mut(usize::from(id.partition.0))?;
        let index = search(vnodes, id).ok()?;
        Some(&mut vnodes[index].1)
    }

    pub(super) fn contains_key(&self, id: &VnodeId) -> bool {
        self.get(id).is_some()
    }

    /// Returns a vnode, which has the default state if it is new.
    pub(super) fn get_or_insert(&mut self, id: VnodeId) -> &mut Vnode {
        let partition = usize::from(id.partition.0);
        if partition >= self.partitions.len() {
            self.partitions.resize_with(partition + 1, Vec::new);
        }
        let vnodes = &mut self.partitions[partition];
        let index = search(vnodes, &id).unwrap_or_else(|index| {
            // Vnodes are large, and most partitions have only one or two.
            vnodes.reserve_exact(1);
            vnodes.insert(index, (id, Vnode::default()));
            index
        });
        &mut vnodes[index].1
    }

    pub(super) fn remove(&mut self, id: &VnodeId) {
        if let Some(vnodes) = self.partitions.get_mut(usize::from(id.partition.0)) {
            vnodes.retain(|(other, _)| other != id);
            vnodes.shrink_to_fit();
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&VnodeId, &Vnode)> + Clone {
        let entries = self.partitions.iter().flatten();
        entries.map(|(id, vnode)| (id, vnode))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Vnode> {
        self.iter().map(|(_, vnode)| vnode)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Vnode> {
        self.partitions.iter_mut().flatten().map(|(_, vnode)| vnode)
    }
}

fn search(vnodes: &[(VnodeId, Vnode)], id: &VnodeId) -> Result<usize, usize> {
    vnodes.binary_search_by_key(&id.keyspace, |(id, _)| id.keyspace)
}

#[cfg(test)]
mod tests {
    use quorate_ring::{KeyspaceId, Partition};

    use super::*;

    #[test]
    fn vnodes_are_found_by_id_and_listed_in_order() {
        let id = |(partition, keyspace)| VnodeId {
            partition: Partition(partition),
            keyspace: KeyspaceId(keyspace),
        };
        let mut map = VnodeMap::default();
        for vnode in [(7, 9), (7, 2), (0, 5), (7, 4), (7, 2)].map(id) {
            map.get_or_insert(vnode).is_incomplete = vnode == id((7, 4));
        }
        map.remove(&id((7, 9)));
        map.remove(&id((99, 9)));

        let ids: Vec<VnodeId> = map.iter().map(|(id, _)| *id).collect();
        assert_eq!(ids, [(0, 5), (7, 2), (7, 4)].map(id));
        assert!(map.get(&id((7, 4))).unwrap().is_incomplete);
        assert!(!map.get_mut(&id((7, 2))).unwrap().is_incomplete);
        for absent in [(7, 9), (3, 2), (99, 2)].map(id) {
            assert!(!map.contains_key(&absent));
        }
    }
}
