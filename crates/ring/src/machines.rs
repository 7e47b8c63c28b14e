//! Host anti-affinity: assigns the replicas of one region to nodes, of which several may share a
//! machine.
//!
//! Two replicas of a partition must never share a machine. Replicas are therefore first assigned to
//! machines, each of which counts as one node with the total weight of its nodes. Then each
//! machine's partitions are divided among its nodes (`divide`).
//!
//! A machine that loses partitions takes them evenly from its nodes. Otherwise partitions would
//! also move between these nodes, and a nearly full disk has no room for that.

use crate::assign::Region;
use crate::balance::Member;
use crate::divide::divide;
use crate::ids::NodeId;
use crate::spec::NodeSpec;
use std::collections::{BTreeMap, BTreeSet};

/// The nodes of one region, grouped by machine. Nodes are given as their index among the layout's
/// nodes. They are sorted by id, and machines are sorted by their first node.
pub(crate) type Machines = Vec<Vec<u16>>;

/// Groups the nodes by region, and by machine within each region. `u16` suffices, because
/// [`MAX_NODES`](crate::MAX_NODES) fits into it.
pub(crate) fn group_by_region(nodes: &[NodeSpec]) -> BTreeMap<&str, Machines> {
    let mut regions: BTreeMap<&str, BTreeMap<&str, Vec<u16>>> = BTreeMap::new();
    for (index, node) in (0..).zip(nodes) {
        let machines = regions.entry(&node.region).or_default();
        machines.entry(node.machine_name()).or_default().push(index);
    }
    let mut sorted = BTreeMap::new();
    for (region, by_name) in regions {
        let mut machines: Machines = by_name.into_values().collect();
        machines.sort_unstable();
        sorted.insert(region, machines);
    }
    sorted
}

/// Returns the preference list of each partition in one region. `previous` holds the preference
/// lists of the previous layout, and is empty if there is none. `has_changed` tells whether the
/// region's nodes differ from those of that layout.
pub(crate) fn assign(
    nodes: &[NodeSpec],
    machines: &Machines,
    partitions: usize,
    replicas: usize,
    previous: &[Vec<NodeId>],
    has_changed: bool,
) -> Vec<Vec<u16>> {
    let spec = |node: u16| &nodes[usize::from(node)];
    let zones: BTreeSet<&str> = machines.iter().map(|m| spec(m[0]).zone.as_str()).collect();
    let zones: Vec<&str> = zones.into_iter().collect();
    let members = machines
        .iter()
        .map(|machine| Member {
            id: spec(machine[0]).id.0,
            weight: machine.iter().map(|&n| u64::from(spec(n).weight)).sum(),
            zone: zones
                .binary_search(&spec(machine[0]).zone.as_str())
                .expect("every machine's zone was listed"),
        })
        .collect();
    let mut machine_of: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (machine_index, machine) in machines.iter().enumerate() {
        machine_of.extend(machine.iter().map(|&node| (spec(node).id, machine_index)));
    }
    let replica_count = replicas.min(machines.len());
    let region = Region {
        partitions,
        replica_count,
        members,
        previous: previous
            .iter()
            .map(|list| to_machine_indexes(list, &machine_of))
            .collect(),
    };
    let mut by_machine = region.assign();
    // The position within `machine` of the node that held `partition` in the previous layout.
    let previous_holder = |machine: &[u16], partition: usize| {
        previous
            .get(partition)?
            .iter()
            .find_map(|id| machine.iter().position(|&node| spec(node).id == *id))
    };
    let empty_tally = |machine: &[u16]| ReplicaRankCounts {
        weights: machine.iter().map(|&n| spec(n).weight.into()).collect(),
        counts: vec![vec![0; replica_count]; machine.len()],
    };
    let shared_machines = machines.iter().enumerate().filter(|(_, m)| m.len() > 1);
    for (machine_index, machine) in shared_machines {
        balance_released_partitions(
            &region,
            &mut by_machine,
            machine_index,
            empty_tally(machine),
            |partition| previous_holder(machine, partition),
        );
    }
    divide(nodes, machines, &by_machine, has_changed, previous_holder)
}

/// Maps a list of nodes to the indexes of their machines. An entry is `None` if the node has left
/// the region, or if an earlier replica is now on the same machine.
fn to_machine_indexes(list: &[NodeId], machine_of: &BTreeMap<NodeId, usize>) -> Vec<Option<usize>> {
    let mut seen = BTreeSet::new();
    list.iter()
        .map(|id| machine_of.get(id).copied().filter(|m| seen.insert(*m)))
        .collect()
}

/// The number of replicas that each node of a machine has at each preference list position.
struct ReplicaRankCounts {
    weights: Vec<u64>,
    counts: Vec<Vec<u64>>,
}

impl ReplicaRankCounts {
    /// Returns a node's replicas per weight after adding `more`, at this list position and in
    /// total, as fixed-point numbers.
    fn load(&self, node: usize, position: usize, more: u64) -> [u64; 2] {
        let counts = &self.counts[node];
        [counts[position], counts.iter().sum()]
            .map(|count| ((count + more) << 48) / self.weights[node])
    }
}

/// Chooses which partitions a machine gives up, so that its nodes keep fair shares. `holder`
/// returns the machine's node that previously held a partition.
///
/// This is a local search. In each swap, the machine keeps a partition that it would have lost, and
/// gives up another one at the same preference list position instead. A swap changes neither the
/// machines' shares nor the number of moves. Each swap lowers a marginal load, so the search
/// terminates.
fn balance_released_partitions(
    region: &Region,
    lists: &mut [Vec<usize>],
    machine: usize,
    mut tally: ReplicaRankCounts,
    holder: impl Fn(usize) -> Option<usize>,
) {
    let had = |partition: usize, member| region.previous[partition].contains(&Some(member));
    // `kept` has one entry per list position, with pairs of a partition and the node that holds it.
    let mut kept = vec![Vec::new(); region.replica_count];
    let mut lost = Vec::new();
    for (partition, list) in lists.iter().enumerate() {
        let Some(node) = holder(partition) else {
            continue;
        };
        let previous_position = region.previous[partition]
            .iter()
            .position(|member| *member == Some(machine));
        if let Some(position) = list.iter().position(|&member| member == machine) {
            tally.counts[node][position] += 1;
            kept[position].push((partition, node));
        } else if let Some(position) = previous_position
            && list.get(position).is_some_and(|&new| !had(partition, new))
        {
            lost.push((position, (partition, node)));
        }
    }
    let zone = |member: usize| region.members[member].zone;
    // To preserve the zone spread, a member may take a preference list position only if it is in
    // the same zone as the current holder, or in a zone that the list lacks.
    let fits = |list: &[usize], position: usize, member: usize| {
        let is_new_zone = list.iter().all(|&other| zone(other) != zone(member));
        is_new_zone || zone(list[position]) == zone(member) && !list.contains(&member)
    };
    let mut has_swapped = true;
    while has_swapped {
        has_swapped = false;
        for (position, loss) in &mut lost {
            let position = *position;
            let (partition, node) = *loss;
            if !fits(&lists[partition], position, machine) {
                continue;
            }
            let successor = lists[partition][position];
            let load = tally.load(node, position, 1);
            let candidates = kept[position].iter_mut().filter(|(other, other_node)| {
                load < tally.load(*other_node, position, 0)
                    && !had(*other, successor)
                    && fits(&lists[*other], position, successor)
            });
            let best = candidates.min_by_key(|(other, _)| {
                lists[*other]
                    .iter()
                    .filter(|&&member| !had(*other, member))
                    .count()
            });
            if let Some(substitute) = best {
                lists[partition][position] = machine;
                lists[substitute.0][position] = successor;
                tally.counts[node][position] += 1;
                tally.counts[substitute.1][position] -= 1;
                std::mem::swap(loss, substitute);
                has_swapped = true;
            }
        }
    }
}
