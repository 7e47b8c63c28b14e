//! Host anti-affinity: assigns the replicas of one region to nodes, of which several may share a
//! machine.
//!
//! Two copies of a partition must never share a machine. So replicas are first assigned to
//! machines. A machine counts as one node with the weight of all its nodes. Then the partitions of
//! each machine are divided among its nodes.
//!
//! A machine that loses partitions takes them evenly from its nodes. Otherwise partitions would
//! also move between these nodes, and a nearly full disk has no room for that.

use crate::assign::Region;
use crate::balance::Member;
use crate::ids::NodeId;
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
    partitions: usize,
    replicas: usize,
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
    let region = Region {
        partitions,
        copies,
        members: machines.iter().map(member).collect(),
        previous: previous.iter().map(holders).collect(),
    };
    let mut by_machine = region.assign();
    let holder = |machine: &[u16], partition: usize| {
        let on_machine = |id: &NodeId| machine.iter().position(|&node| spec(node).id == *id);
        previous.get(partition)?.iter().find_map(on_machine)
    };
    let tally = |machine: &[u16]| ReplicaRankCounts {
        weights: machine.iter().map(|&n| spec(n).weight.into()).collect(),
        counts: vec![vec![0; copies]; machine.len()],
    };
    let shared = || machines.iter().enumerate().filter(|(_, m)| m.len() > 1);
    for (at, machine) in shared() {
        let holder = |partition| holder(machine, partition);
        spread_losses(&region, &mut by_machine, at, tally(machine), holder);
    }

    let first = |machine: &usize| machines[*machine][0];
    let lists = by_machine
        .iter()
        .map(|list| list.iter().map(first).collect());
    let mut lists: Vec<Vec<u16>> = lists.collect();
    // Divide the partitions of a machine among its nodes, like those of a region with one copy.
    // Each place of the lists is divided separately, because the first node of a list gets most
    // requests.
    for (at, machine) in shared() {
        let member = |&node: &u16| Member {
            id: spec(node).id.0,
            weight: spec(node).weight.into(),
            zone: 0,
        };
        let before = |partition| holder(machine, partition);
        let held_at =
            |place: usize| Vec::from_iter((0..partitions).filter(|&p| by_machine[p][place] == at));
        let mut tally = tally(machine);
        for place in 0..copies {
            for node in held_at(place).into_iter().filter_map(before) {
                tally.counts[node][place] += 1;
            }
        }
        for (place, held) in (0..copies).map(held_at).enumerate() {
            // New partitions are dealt first, so that the places do not round in favour of the same
            // nodes.
            let draft = |&p: &usize| vec![before(p).or_else(|| tally.deal(place))];
            let by_node = Region {
                partitions: held.len(),
                copies: 1,
                members: machine.iter().map(member).collect(),
                previous: held.iter().map(draft).collect(),
            }
            .assign();
            for (partition, list) in held.into_iter().zip(by_node) {
                lists[partition][place] = machine[list[0]];
            }
        }
    }
    lists
}

/// The number of replicas that each node of a machine has at each place of the lists.
struct ReplicaRankCounts {
    weights: Vec<u64>,
    counts: Vec<Vec<u64>>,
}

impl ReplicaRankCounts {
    /// The replicas per weight of a node after it got `more`: at this place, and in total. They are
    /// fixed-point numbers.
    fn load(&self, node: usize, place: usize, more: u64) -> [u64; 2] {
        let counts = &self.counts[node];
        [counts[place], counts.iter().sum()]
            .map(|count| ((count + more) << 48) / self.weights[node])
    }

    /// Gives a replica to the node that then has the lowest load.
    fn deal(&mut self, place: usize) -> Option<usize> {
        let node = (0..self.weights.len()).min_by_key(|&node| self.load(node, place, 1))?;
        self.counts[node][place] += 1;
        Some(node)
    }
}

/// Chooses which partitions a machine gives up, so that its nodes keep fair shares. `holder` is its
/// node that held a partition before.
///
/// This is a local search by swaps: the machine keeps one partition after all, and its successor
/// takes another one at the same place. A swap changes neither the shares of machines nor the
/// number of moves. Each swap replaces a marginal load by a lower one, so the search ends.
fn spread_losses(
    region: &Region,
    lists: &mut [Vec<usize>],
    machine: usize,
    mut tally: ReplicaRankCounts,
    holder: impl Fn(usize) -> Option<usize>,
) {
    let had = |partition: usize, member| region.previous[partition].contains(&Some(member));
    // Pairs of a partition and its node. `kept` has a list for each place.
    let (mut kept, mut lost) = (vec![Vec::new(); region.copies], Vec::new());
    for (partition, list) in lists.iter().enumerate() {
        let Some(node) = holder(partition) else {
            continue;
        };
        let was_at = region.previous[partition]
            .iter()
            .position(|was| *was == Some(machine));
        let is_taken = |place: &usize| list.get(*place).is_some_and(|&new| !had(partition, new));
        if let Some(place) = list.iter().position(|&member| member == machine) {
            tally.counts[node][place] += 1;
            kept[place].push((partition, node));
        } else if let Some(place) = was_at.filter(is_taken) {
            lost.push((place, (partition, node)));
        }
    }
    let zone = |member: usize| region.members[member].zone;
    // The zone rule still holds if the place stays in its zone, or gets a zone that the list lacks.
    let fits = |list: &[usize], place: usize, member: usize| {
        let is_new_zone = list.iter().all(|&other| zone(other) != zone(member));
        is_new_zone || zone(list[place]) == zone(member) && !list.contains(&member)
    };
    let mut has_swapped = true;
    while std::mem::take(&mut has_swapped) {
        for (place, loss) in &mut lost {
            let (place, (partition, node)) = (*place, *loss);
            if !fits(&lists[partition], place, machine) {
                continue;
            }
            let (successor, load) = (lists[partition][place], tally.load(node, place, 1));
            let candidates = kept[place].iter_mut().filter(|(other, its_node)| {
                load < tally.load(*its_node, place, 0)
                    && !had(*other, successor)
                    && fits(&lists[*other], place, successor)
            });
            let changes = |p: usize| lists[p].iter().filter(|&&member| !had(p, member)).count();
            if let Some(instead) = candidates.min_by_key(|(other, _)| changes(*other)) {
                (lists[partition][place], lists[instead.0][place]) = (machine, successor);
                tally.counts[node][place] += 1;
                tally.counts[instead.1][place] -= 1;
                std::mem::swap(loss, instead);
                has_swapped = true;
            }
        }
    }
}
