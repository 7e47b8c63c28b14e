//! Aligned placement: divides each machine's replicas among its nodes, so that a node shares its
//! partitions with about one node of each other machine. Its messages then go to few peers, and
//! fill their datagrams.
//!
//! All machines use the same order of the partitions ([`interleave`]). In a first layout, each
//! machine deals its replicas to its nodes in runs of that order. A change has three steps:
//!
//! 1. If a machine is out of balance, its fullest nodes release replicas. All others stay.
//! 2. Each node with room takes the free replicas that have most peers in common with its own.
//! 3. Nodes swap replicas to balance the prefixes of the lists, if that moves no additional data.
//!
//! Alignment only decides which replicas move, and never how many.
//!
//! Runs of consecutive partitions would put the partitions that a backup reads together on the same
//! nodes. Partition number modulo node count would give some nodes 1.7 times their share of first
//! positions. An existing cluster is not realigned, because that would move nearly all its data.
//!
//! Alignment has a price. First positions drift over many changes, and the tolerances of the list
//! positions add up, so a node can store more than 1.1 times the mean. A recovering node copies
//! from few peers, and a failed node's partners serve its reads. The test `alignment_figures`
//! prints the figures.

use crate::assign::tie_breaker;
use crate::balance::{Member, ReplicaQuotas, ZoneBounds};
use crate::machines::Machines;
use crate::spec::NodeSpec;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A node's count within a prefix of the lists may differ from its share by this many replicas,
/// plus [`TOLERANCE_PERCENT`] of the share.
const TOLERANCE_REPLICAS: u64 = 2;
const TOLERANCE_PERCENT: u64 = 5;
/// The limit of that tolerance, in percent of the share.
const TOLERANCE_PERCENT_MAX: u64 = 10;
/// The limit for prefixes of up to [`SHORT_PREFIX`] positions. With less, swaps would break up the
/// runs of three equal machines.
const SHORT_TOLERANCE_PERCENT_MAX: u64 = 20;
const SHORT_PREFIX: usize = 2;

/// Each partition's preference list, as indexes into the layout's nodes. `None` is a replica that
/// no [`Division`] has assigned, and that therefore does not count as a peer.
type Lists = Vec<Vec<Option<usize>>>;

/// Turns preference lists of machines into preference lists of nodes. `previous_holder` returns the
/// position within a machine of the node that held a partition in the previous layout.
///
/// Replicas move within a machine only if the region's set of nodes `has_changed`. Shortened lists
/// may be out of balance, but lowering one keyspace's `n` must not move the data of the others.
pub(crate) fn divide(
    nodes: &[NodeSpec],
    machines: &Machines,
    by_machine: &[Vec<usize>],
    has_changed: bool,
    previous_holder: impl Fn(&[u16], usize) -> Option<usize>,
) -> Vec<Vec<u16>> {
    let length = by_machine[0].len();
    let mut machine_of = vec![0; nodes.len()];
    let mut divisions = Vec::with_capacity(machines.len());
    for (index, machine) in machines.iter().enumerate() {
        for &node in machine {
            machine_of[usize::from(node)] = index;
        }
        divisions.push(Division::new(nodes, machine, length));
    }
    for partition in interleave((0..by_machine.len()).collect(), by_machine, 0) {
        for (position, &machine) in by_machine[partition].iter().enumerate() {
            let previous = previous_holder(&machines[machine], partition);
            divisions[machine].replicas.push(Replica {
                partition,
                position,
                previous,
                holder: previous,
                peers: Vec::new(),
            });
        }
    }
    // A machine with one node has nothing to divide, and its node is everybody's partner.
    divisions.retain(|division| division.nodes.len() > 1 && !division.replicas.is_empty());

    let mut lists: Lists = vec![vec![None; length]; by_machine.len()];
    for division in &divisions {
        division.write_to(&mut lists);
    }
    // All machines release replicas before any takes one, so that equal machines choose alike.
    if has_changed {
        for division in &mut divisions {
            division.read_peers(&lists, nodes.len());
            division.release(&machine_of);
        }
        for division in &divisions {
            division.write_to(&mut lists);
        }
    }
    for division in &mut divisions {
        division.read_peers(&lists, nodes.len());
        division.fill();
        division.balance_prefixes();
        division.write_to(&mut lists);
    }
    let mut divided = Vec::with_capacity(lists.len());
    for (list, of_machines) in lists.iter().zip(by_machine) {
        // Only the replicas of machines with one node are still unassigned.
        let holders = list
            .iter()
            .zip(of_machines)
            .map(|(node, &machine)| node.map_or(machines[machine][0], |n| n as u16));
        divided.push(holders.collect());
    }
    divided
}

/// Orders partitions so that each run has its share of every machine at every list position from
/// `position` on (systematic stratified sampling). A node that takes a run then leads its share of
/// the lists, and all machines cut their runs at about the same places.
///
/// Partitions with equal lists are ordered by a hash. Consecutive partitions therefore have
/// unrelated nodes, which spreads fallbacks, and all work that follows the ring, such as a backup.
fn interleave(mut partitions: Vec<usize>, lists: &[Vec<usize>], position: usize) -> Vec<usize> {
    if partitions.len() == 1 || position == lists[0].len() {
        partitions.sort_by_key(|&partition| tie_breaker(partition, 0));
        return partitions;
    }
    let mut strata: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for partition in partitions {
        let machine = lists[partition][position];
        strata.entry(machine).or_default().push(partition);
    }
    let mut strata: Vec<_> = strata
        .into_values()
        .map(|stratum| interleave(stratum, lists, position + 1))
        .collect();
    // The order must survive the replacement of a machine, which changes the machines' indexes.
    strata.sort_by_key(|stratum| tie_breaker(stratum[0], 0));
    // Space each stratum evenly over the unit interval, in fixed point and with a phase of its own.
    let phases = 2 * strata.len() as u64;
    let mut spaced = Vec::new();
    for (phase, stratum) in (1_u64..).step_by(2).zip(strata) {
        let steps = phases * stratum.len() as u64;
        for (rank, partition) in (0_u64..).zip(stratum) {
            spaced.push((((rank * phases + phase) << 32) / steps, partition));
        }
    }
    spaced.sort_unstable();
    spaced.into_iter().map(|(_, partition)| partition).collect()
}

/// A replica on one machine. Its holders are given as their position within the machine.
struct Replica {
    partition: usize,
    /// The position in the preference list.
    position: usize,
    previous: Option<usize>,
    holder: Option<usize>,
    /// The partition's nodes on other machines as far as they are known, as indexes into the
    /// layout's nodes.
    peers: Vec<usize>,
}

/// The division of one machine's replicas among its nodes.
struct Division<'a> {
    nodes: &'a [u16],
    members: Vec<Member>,
    /// The length of the preference lists.
    length: usize,
    /// The machine's replicas, in the order of [`interleave`].
    replicas: Vec<Replica>,
    /// For each node, the number of partitions that it shares with each node of the layout.
    shared: Vec<Vec<u32>>,
}

impl<'a> Division<'a> {
    fn new(specs: &[NodeSpec], nodes: &'a [u16], length: usize) -> Self {
        let members = nodes.iter().map(|&node| Member {
            id: specs[usize::from(node)].id.0,
            weight: specs[usize::from(node)].weight.into(),
            zone: 0,
        });
        Division {
            nodes,
            members: members.collect(),
            length,
            replicas: Vec::new(),
            shared: Vec::new(),
        }
    }

    fn write_to(&self, lists: &mut Lists) {
        for replica in &self.replicas {
            let node = replica.holder.map(|holder| self.nodes[holder].into());
            lists[replica.partition][replica.position] = node;
        }
    }

    fn read_peers(&mut self, lists: &Lists, layout_nodes: usize) {
        self.shared = vec![vec![0; layout_nodes]; self.nodes.len()];
        for index in 0..self.replicas.len() {
            let replica = &mut self.replicas[index];
            let mut others = lists[replica.partition].clone();
            others[replica.position] = None;
            replica.peers = others.into_iter().flatten().collect();
            let holder = replica.holder.take();
            self.set_holder(index, holder);
        }
    }

    fn set_holder(&mut self, index: usize, holder: Option<usize>) {
        let replica = &mut self.replicas[index];
        for &peer in &replica.peers {
            if let Some(old) = replica.holder {
                self.shared[old][peer] -= 1;
            }
            if let Some(new) = holder {
                self.shared[new][peer] += 1;
            }
        }
        replica.holder = holder;
    }

    /// Returns how many partitions a node shares with the peers of a replica.
    fn affinity(&self, node: usize, index: usize) -> u32 {
        let peers = &self.replicas[index].peers;
        peers.iter().map(|&peer| self.shared[node][peer]).sum()
    }

    /// Returns the replicas of a node, or the free ones.
    fn held_by(&self, holder: Option<usize>) -> Vec<usize> {
        (0..self.replicas.len())
            .filter(|&index| self.replicas[index].holder == holder)
            .collect()
    }

    /// Returns the number of replicas of each node.
    fn counts(&self) -> Vec<u32> {
        let mut counts = vec![0; self.nodes.len()];
        for holder in self.replicas.iter().filter_map(|replica| replica.holder) {
            counts[holder] += 1;
        }
        counts
    }

    fn quotas(&self, replicas: usize) -> ReplicaQuotas {
        let bounds = ZoneBounds::new(&self.members, 1);
        ReplicaQuotas::new(&self.members, &bounds, replicas, 1)
    }

    /// Returns replicas per weight, as a fixed-point number.
    fn load(&self, node: usize, replicas: u32) -> u64 {
        (u64::from(replicas) << 48) / self.members[node].weight
    }

    /// Returns each node's number of replicas once the free ones have gone to the least loaded
    /// nodes. Ties go to the node that has the fewest now, so that a replacement takes over all,
    /// and then to the lightest, so that machines with the same weights round alike.
    fn targets(&self, quotas: &ReplicaQuotas) -> Vec<u32> {
        let counts = self.counts();
        let mut targets = counts.clone();
        for _ in self.held_by(None) {
            let neediest = (0..targets.len()).min_by_key(|&node| {
                let target = targets[node];
                let limits = (target >= quotas.least[node], target >= quotas.most[node]);
                let weight = self.members[node].weight;
                (limits, self.load(node, target + 1), counts[node], weight)
            });
            targets[neediest.expect("a machine has nodes")] += 1;
        }
        targets
    }

    /// Whether assigning the free replicas would balance the machine, so that no other has to move.
    ///
    /// A node's total may be within its quota, or within the sum of its quotas for the single list
    /// positions, which is usually wider. 0.2.0 balanced each position separately, and so does
    /// a machine that gives up partitions. A narrower test would move replicas in such layouts.
    fn is_balanced(&self, quotas: &ReplicaQuotas) -> bool {
        let mut least = vec![0; self.nodes.len()];
        let mut most = vec![0; self.nodes.len()];
        for position in 0..self.length {
            let replicas = self.replicas.iter().filter(|r| r.position == position);
            let at_position = self.quotas(replicas.count());
            for node in 0..self.nodes.len() {
                least[node] += at_position.least[node];
                most[node] += at_position.most[node];
            }
        }
        let targets = self.targets(quotas);
        targets.iter().enumerate().all(|(node, target)| {
            let least = least[node].min(quotas.least[node]);
            let most = most[node].max(quotas.most[node]);
            (least..=most).contains(target)
        })
    }

    /// Frees the fewest replicas that bring all nodes within their quotas, unless the machine is
    /// balanced. A node first releases the replicas that it does not share with its main partners,
    /// and then its last ones.
    fn release(&mut self, machine_of: &[usize]) {
        let quotas = self.quotas(self.replicas.len());
        if self.is_balanced(&quotas) {
            return;
        }
        let mut stacks: Vec<_> = (0..self.nodes.len())
            .map(|node| self.by_misalignment(node, machine_of))
            .collect();
        let mut counts = self.counts();
        let missing: u32 = counts
            .iter()
            .zip(&quotas.least)
            .map(|(&count, &least)| least.saturating_sub(count))
            .sum();
        let mut free = self.held_by(None).len();
        loop {
            let is_overfull = |node: usize| counts[node] > quotas.most[node];
            let fullest = (0..counts.len())
                .filter(|&node| counts[node] > quotas.least[node])
                .max_by_key(|&node| {
                    let load = self.load(node, counts[node]);
                    (is_overfull(node), load, stacks[node].last())
                });
            let Some(node) = fullest else {
                return;
            };
            if !is_overfull(node) && free >= missing as usize {
                return;
            }
            let (_, index) = stacks[node].pop().expect("the node has replicas");
            self.set_holder(index, None);
            counts[node] -= 1;
            free += 1;
        }
    }

    /// Returns the misalignment and index of each replica of a node, sorted. The misalignment is
    /// the affinity that a replica lacks because its peers are not the node's main partners.
    fn by_misalignment(&self, node: usize, machine_of: &[usize]) -> Vec<(u32, usize)> {
        let mut with_partner = vec![0; machine_of.len()];
        for (&machine, &shared) in machine_of.iter().zip(&self.shared[node]) {
            with_partner[machine] = shared.max(with_partner[machine]);
        }
        let mut sorted = Vec::new();
        for index in self.held_by(Some(node)) {
            let peers = self.replicas[index].peers.iter();
            let best: u32 = peers.map(|&peer| with_partner[machine_of[peer]]).sum();
            sorted.push((best - self.affinity(node, index), index));
        }
        sorted.sort_unstable();
        sorted
    }

    /// Assigns the free replicas, by greedy graph growing: one node after another takes the
    /// replicas with the highest affinity, and among those the first. In a first round, nodes take
    /// only replicas with some affinity, so that none takes a replica that only suits another.
    fn fill(&mut self) {
        let targets = self.targets(&self.quotas(self.replicas.len()));
        let mut counts = self.counts();
        let mut free = self.held_by(None);
        // Machines with the same weights then cut their runs at the same places.
        let mut by_weight: Vec<usize> = (0..self.nodes.len()).collect();
        by_weight.sort_by_key(|&node| self.members[node].weight);
        for affinity_min in [1, 0] {
            for &node in &by_weight {
                while counts[node] < targets[node] {
                    let best = (0..free.len())
                        .min_by_key(|&at| Reverse(self.affinity(node, free[at])))
                        .expect("the targets add up to the replicas");
                    if self.affinity(node, free[best]) < affinity_min {
                        break;
                    }
                    self.set_holder(free.remove(best), Some(node));
                    counts[node] += 1;
                }
            }
        }
    }

    /// Swaps replicas between nodes while that brings the prefixes of the lists closer to their
    /// bounds. The first node of a list gets most requests, and a keyspace with a lower `n` uses
    /// only a prefix. Each swap lowers the total excess, so the search terminates.
    fn balance_prefixes(&mut self) {
        let mut prefixes = PrefixCounts::new(self);
        let mut has_swapped = true;
        while has_swapped {
            has_swapped = false;
            for node in 0..self.nodes.len() {
                while let Some((given, taken)) = self.best_swap(node, &prefixes) {
                    let other = self.replicas[taken].holder.expect("no replica is free");
                    let given_position = self.replicas[given].position;
                    let taken_position = self.replicas[taken].position;
                    prefixes.exchange(node, given_position, taken_position);
                    prefixes.exchange(other, taken_position, given_position);
                    self.set_holder(given, Some(other));
                    self.set_holder(taken, Some(node));
                    has_swapped = true;
                }
            }
        }
    }

    /// Returns a replica of `node` and one of another node whose swap lowers the excess of `node`
    /// and the total excess, and moves no additional data. It is the one that keeps most affinity.
    fn best_swap(&self, node: usize, prefixes: &PrefixCounts) -> Option<(usize, usize)> {
        let moves = |index: usize, to: usize| u8::from(self.replicas[index].previous != Some(to));
        let gain = |index: usize, from: usize, to: usize| {
            i64::from(self.affinity(to, index)) - i64::from(self.affinity(from, index))
        };
        let mut best = None;
        for given in self.held_by(Some(node)) {
            let from = self.replicas[given].position;
            let changes: Vec<i64> = (0..self.length)
                .map(|to| prefixes.excess_change(node, from, to))
                .collect();
            if changes.iter().all(|&change| change >= 0) {
                continue;
            }
            for (taken, replica) in self.replicas.iter().enumerate() {
                let other = replica.holder.expect("no replica is free");
                let change = changes[replica.position];
                if change >= 0
                    || other == node
                    || moves(given, other) + moves(taken, node)
                        > moves(given, node) + moves(taken, other)
                    || change + prefixes.excess_change(other, replica.position, from) >= 0
                {
                    continue;
                }
                let gain = gain(given, node, other) + gain(taken, other, node);
                best = best.max(Some((gain, given, taken)));
            }
        }
        best.map(|(_, given, taken)| (given, taken))
    }
}

/// How many replicas each node of a machine has within each proper prefix of the lists, and how
/// many it should have. Both are indexed by the node, and then by the prefix's last position.
struct PrefixCounts {
    counts: Vec<Vec<i64>>,
    bounds: Vec<Vec<RangeInclusive<i64>>>,
}

impl PrefixCounts {
    fn new(division: &Division<'_>) -> Self {
        let members = &division.members;
        let mut counts = vec![Vec::new(); members.len()];
        let mut bounds = vec![Vec::new(); members.len()];
        let weights: u64 = members.iter().map(|member| member.weight).sum();
        for last in 0..division.length - 1 {
            let mut in_prefix = vec![0; members.len()];
            let mut total = 0;
            for replica in division.replicas.iter().filter(|r| r.position <= last) {
                in_prefix[replica.holder.expect("no replica is free")] += 1;
                total += 1;
            }
            for (counts, count) in counts.iter_mut().zip(in_prefix) {
                counts.push(count);
            }
            let percent_max = if last < SHORT_PREFIX {
                SHORT_TOLERANCE_PERCENT_MAX
            } else {
                TOLERANCE_PERCENT_MAX
            };
            for (bounds, member) in bounds.iter_mut().zip(members) {
                // All numbers are scaled by `weights`.
                let share = total * member.weight;
                let unlimited = TOLERANCE_REPLICAS * weights + share * TOLERANCE_PERCENT / 100;
                let tolerance = unlimited.min(share * percent_max / 100);
                let least = (share - tolerance).div_ceil(weights).min(share / weights);
                let most = ((share + tolerance) / weights).max(share.div_ceil(weights));
                bounds.push(least.cast_signed()..=most.cast_signed());
            }
        }
        PrefixCounts { counts, bounds }
    }

    /// Returns how a node's squared distance from its bounds changes if it exchanges a replica at
    /// position `from` for one at position `to`.
    fn excess_change(&self, node: usize, from: usize, to: usize) -> i64 {
        let step = if to < from { 1 } else { -1 };
        let mut change = 0;
        for last in from.min(to)..from.max(to) {
            let bounds = &self.bounds[node][last];
            let excess = |count: i64| (count - count.clamp(*bounds.start(), *bounds.end())).pow(2);
            let count = self.counts[node][last];
            change += excess(count + step) - excess(count);
        }
        change
    }

    fn exchange(&mut self, node: usize, from: usize, to: usize) {
        let step = if to < from { 1 } else { -1 };
        for count in &mut self.counts[node][from.min(to)..from.max(to)] {
            *count += step;
        }
    }
}
