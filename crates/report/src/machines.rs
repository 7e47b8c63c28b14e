//! Groups nodes by machine, so that reports stay short in a large cluster.

use std::collections::BTreeMap;

use quorate_ring::NodeSpec;

/// Maps node names to machine names.
#[derive(Clone, Debug, Default)]
pub struct MachineMap {
    by_node: BTreeMap<String, String>,
    /// The number of nodes on each machine.
    sizes: BTreeMap<String, usize>,
}

impl MachineMap {
    /// Builds the map from `(node, machine)` pairs. If a node occurs twice, the last pair wins.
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

    /// Builds the map from node specs.
    pub fn from_specs<'a>(nodes: impl IntoIterator<Item = &'a NodeSpec>) -> MachineMap {
        MachineMap::new(nodes.into_iter().map(|n| (&*n.name, n.machine_name())))
    }

    /// Whether some machine has several nodes.
    #[must_use]
    pub fn has_multi_node_machine(&self) -> bool {
        self.sizes.len() < self.by_node.len()
    }

    /// Returns a node's machine. An unknown node counts as its own machine.
    #[must_use]
    pub fn machine<'a>(&'a self, node: &'a str) -> &'a str {
        self.by_node.get(node).map_or(node, String::as_str)
    }

    /// Returns display names for `nodes`. If all nodes of a machine are present, they are collapsed
    /// into one entry, such as `db1 (16 nodes)`.
    #[must_use]
    pub fn names(&self, nodes: &[&str]) -> Vec<String> {
        let mut names = Vec::new();
        for group in group_in_order(nodes.iter().copied(), |node| self.machine(node)) {
            let machine = self.machine(group[0]);
            let count = group.len();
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
        let index = *positions.entry(key(&item)).or_insert(groups.len());
        match groups.get_mut(index) {
            Some(group) => group.push(item),
            None => groups.push(vec![item]),
        }
    }
    groups
}
