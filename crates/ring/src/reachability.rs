//! Counts reachable machines, because a quorum needs replicas on different machines.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::spec::NodeSpec;

/// The fixed-point value of one fully reachable machine. Fractions are rounded down, so a tie never
/// becomes a majority.
const WHOLE_MACHINE: u64 = 1 << 32;

/// The reachable part of a set of machines.
///
/// A machine divides its partitions among its nodes, so it counts with the fraction of its nodes
/// that are reachable. If all machines have the same number of nodes, a majority of the machines is
/// therefore a majority of the nodes.
#[derive(Clone, Copy, Debug)]
pub struct MachineReachability {
    machines: usize,
    machines_with_reachable_nodes: usize,
    /// The sum of the machines' fractions, in units of [`WHOLE_MACHINE`].
    reachable: u64,
}

impl MachineReachability {
    /// Counts the machines of `nodes`.
    pub fn count<'a>(
        nodes: impl IntoIterator<Item = &'a NodeSpec>,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> MachineReachability {
        let mut machines: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for node in nodes {
            let (reachable, total) = machines.entry(node.machine_name()).or_default();
            *reachable += u64::from(is_reachable(node.id));
            *total += 1;
        }
        MachineReachability {
            machines: machines.len(),
            machines_with_reachable_nodes: machines
                .values()
                .filter(|(reachable, _)| *reachable > 0)
                .count(),
            reachable: machines
                .values()
                .map(|(reachable, total)| reachable * WHOLE_MACHINE / total)
                .sum(),
        }
    }

    /// The number of machines, reachable or not.
    #[must_use]
    pub fn machines(&self) -> usize {
        self.machines
    }

    /// The number of machines with at least one reachable node.
    #[must_use]
    pub fn machines_with_reachable_nodes(&self) -> usize {
        self.machines_with_reachable_nodes
    }

    /// Whether more than half of the machines are reachable.
    #[must_use]
    pub fn is_majority(&self) -> bool {
        2 * self.reachable > self.machines as u64 * WHOLE_MACHINE
    }

    /// Whether more machines are reachable than in `other`.
    #[must_use]
    pub fn exceeds(&self, other: &MachineReachability) -> bool {
        self.reachable > other.reachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each machine is given as its number of reachable nodes, and its number of nodes.
    fn count(machines: &[(u64, u64)]) -> MachineReachability {
        let mut nodes = Vec::new();
        let mut reachable = Vec::new();
        for (machine, (up, total)) in (0..).zip(machines) {
            for index in 0..*total {
                let id = NodeId(100 * machine + index);
                nodes.push(NodeSpec {
                    id,
                    name: format!("node-{}", id.0),
                    region: String::new(),
                    zone: String::new(),
                    weight: 1,
                    quic: String::new(),
                    http: String::new(),
                    machine: Some(format!("machine-{machine}")),
                });
                if index < *up {
                    reachable.push(id);
                }
            }
        }
        MachineReachability::count(&nodes, |node| reachable.contains(&node))
    }

    #[test]
    fn equal_machines_need_a_majority_of_the_nodes() {
        for size in [1_u64, 2, 3, 4, 7, 16] {
            for machines in 1..=6_u64 {
                for up in 0..=machines * size {
                    let packed: Vec<_> = (0..machines)
                        .map(|m| (up.saturating_sub(m * size).min(size), size))
                        .collect();
                    let spread: Vec<_> =
                        (0..machines).map(|m| ((up + m) / machines, size)).collect();
                    let expected = up > machines * size / 2;
                    assert_eq!(count(&packed).is_majority(), expected, "{packed:?}");
                    assert_eq!(count(&spread).is_majority(), expected, "{spread:?}");
                }
            }
        }
    }

    #[test]
    fn a_large_machine_counts_once() {
        let small_machines = count(&[(0, 4), (1, 1), (1, 1), (1, 1)]);
        let large_machine = count(&[(4, 4), (0, 1), (0, 1), (0, 1)]);
        assert!(small_machines.is_majority());
        assert!(!large_machine.is_majority());
        assert!(small_machines.exceeds(&large_machine));
        assert!(!count(&[(4, 4), (0, 1)]).is_majority());
    }

    /// With three machines, the fraction is the share of the keys that still have two replicas.
    #[test]
    fn a_machine_counts_with_the_fraction_of_its_reachable_nodes() {
        assert!(count(&[(3, 4), (1, 1), (0, 1)]).is_majority());
        assert!(!count(&[(2, 4), (1, 1), (0, 1)]).is_majority());
    }
}
