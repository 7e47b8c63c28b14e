//! Host anti-affinity: assigns the replicas of one region to nodes, of which several may share a
//! machine.
//!
//! Two copies of a partition must never share a machine. So replicas are first assigned to
//! machines. A machine counts as one node with the weight of all its nodes. Then the partitions of
//! each machine are divided among its nodes.

use crate::assign::Region;
use crate::ids::NodeId;
use crate::shares::Member;
use crate::spec::NodeSpec;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes of one region, grouped by machine. Nodes are given as their index among the layout's
/// nodes. They are sorted by id, and machines are sorted by their first node.
pub(crate) type Machines = Vec<Vec<u16>>;

/// Groups the nodes by region, and by machine within each region. `u16` suffices, because
/// [`MAX_NODES`](crate::MAX_NODES) fits into it.
pub(crate) fn by_region(nodes: &[NodeSpec]) -> BTreeMap<&str, Machines> {
    let mut regions: BTreeMap<&str, BTreeMap<&str, Vec<u16>>> = BTreeMap::new();
    for (at, node) in (0..).zip(nodes) {
        let machines = regions.entry(&node.region).or_default();
        machines.entry(node.machine_name()).or_default().push(at);
    }
    let sorted = |machines: BTreeMap<&str, Vec<u16>>| {
        let mut machines: Machines = machines.into_values().collect();
        machines.sort_unstable();
        machines
    };
    let regions = regions.into_iter();
    regions.map(|(name, all)| (name, sorted(all))).collect()
}

/// The ordered replicas of each partition in one region. `previous` has the lists of the previous
/// layout, and is empty if there is none.
pub(crate) fn assign(
    nodes: &[NodeSpec],
    machines: &Machines,
    (partitions, replicas): (usize, usize),
    previous: &[Vec<NodeId>],
) -> Vec<Vec<u16>> {
    let spec = |node: u16| &nodes[usize::from(node)];
    let zones: BTreeSet<&str> = machines.iter().map(|m| spec(m[0]).zone.as_str()).collect();
    let zones: Vec<&str> = zones.into_iter().collect();
    let member = |machine: &Vec<u16>| Member {
        id: spec(machine[0]).id.0,
        weight: machine.iter().map(|&n| u64::from(spec(n).weight)).sum(),
        zone: zones
            .binary_search(&spec(machine[0]).zone.as_str())
            .expect("every machine's zone was listed"),
    };
    let mut machine_of: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (at, machine) in machines.iter().enumerate() {
        machine_of.extend(machine.iter().map(|&node| (spec(node).id, at)));
    }
    // The machines that hold a partition. `None` if the node has left the region, or if another
    // replica is on the same machine by now.
    let holders = |list: &Vec<NodeId>| -> Vec<Option<usize>> {
        let mut seen = BTreeSet::new();
        let machines = list.iter().map(|id| machine_of.get(id).copied());
        machines.map(|m| m.filter(|m| seen.insert(*m))).collect()
    };
    let copies = replicas.min(machines.len());
    let by_machine = Region {
        partitions,
        copies,
        members: machines.iter().map(member).collect(),
        previous: previous.iter().map(holders).collect(),
    }
    .assign();

    let first = |machine: &usize| machines[*machine][0];
    let lists = by_machine
        .iter()
        .map(|list| list.iter().map(first).collect());
    let mut lists: Vec<Vec<u16>> = lists.collect();
    // Divide the partitions of a machine among its nodes, like those of a region with one copy.
    // Each place of the lists is divided separately, because the first node of a list gets most
    // requests.
    for (at, machine) in machines.iter().enumerate().filter(|(_, m)| m.len() > 1) {
        let member = |&node: &u16| Member {
            id: spec(node).id.0,
            weight: spec(node).weight.into(),
            zone: 0,
        };
        let on_machine = |id: &NodeId| machine.iter().position(|&node| spec(node).id == *id);
        for place in 0..copies {
            let held = (0..partitions).filter(|&partition| by_machine[partition][place] == at);
            let held: Vec<usize> = held.collect();
            let before = held.iter().filter_map(|&partition| previous.get(partition));
            let by_node = Region {
                partitions: held.len(),
                copies: 1,
                members: machine.iter().map(member).collect(),
                previous: before
                    .map(|list| vec![list.iter().find_map(on_machine)])
                    .collect(),
            }
            .assign();
            for (partition, list) in held.into_iter().zip(by_node) {
                lists[partition][place] = machine[list[0]];
            }
        }
    }
    lists
}
