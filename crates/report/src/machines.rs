//! Groups nodes by machine, so that reports stay short in a large cluster.

use std::collections::BTreeMap;

use quorate_ring::NodeSpec;

/// The machine of each node, by their names.
#[derive(Clone, Debug, Default)]
pub struct MachineMap {
    by_node: BTreeMap<String, String>,
    /// The number of nodes on each machine.
    sizes: BTreeMap<String, usize>,
}

impl MachineMap {
    /// Takes the names of nodes, each with its machine. The last entry of a node counts.
    pub fn new<'a>(nodes: impl IntoIterator<Item = (&'a str, &'a str)>) -> MachineMap {
        let mut machines = MachineMap::default();
        for (node, machine) in nodes {
            machines.by_node.insert(node.to_owned(), machine.to_owned());
        }
        for machine in machines.by_node.values() {
            *machines.sizes.entry(machine.clone()).or_default() += 1;
        }
        machines
    }

    /// The machines of these nodes.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a NodeSpec>) -> MachineMap {
        MachineMap::new(nodes.into_iter().map(|n| (&*n.name, n.machine_name())))
    }

    /// Whether some machine has several nodes.
    #[must_use]
    pub fn are_shared(&self) -> bool {
        self.sizes.len() < self.by_node.len()
    }

    /// The machine of a node. An unknown node is a machine of its own.
    #[must_use]
    pub fn machine<'a>(&'a self, node: &'a str) -> &'a str {
        self.by_node.get(node).map_or(node, String::as_str)
    }

    /// Replaces all nodes of a machine by one name, such as `db1 (16 nodes)`.
    #[must_use]
    pub fn names(&self, nodes: &[&str]) -> Vec<String> {
        let mut names = Vec::new();
        for group in group_in_order(nodes.iter().copied(), |node| self.machine(node)) {
            let (machine, count) = (self.machine(group[0]), group.len());
            if count > 1 && self.sizes.get(machine) == Some(&count) {
                names.push(format!("{machine} ({count} nodes)"));
            } else {
                names.extend(group.into_iter().map(str::to_owned));
            }
        }
        names
    }
}

/// Groups items with equal keys. The groups are in the order of their first items.
pub fn group_in_order<T, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(&T) -> K,
) -> Vec<Vec<T>> {
    let mut positions = BTreeMap::new();
    let mut groups: Vec<Vec<T>> = Vec::new();
    for item in items {
        let at = *positions.entry(key(&item)).or_insert(groups.len());
        match groups.get_mut(at) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}
