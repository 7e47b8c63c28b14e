//! The monitoring topology: the few peers that continuously receive a node's commit reports and
//! keep-alives. All other peers are *idle*. Every node computes the same topology from the layouts,
//! as in Rapid (Suresh et al., 2018). If every node monitored all others, the cost of an idle node
//! would grow with its cluster.
//!
//! The machines of each region form a ring. A node has one *witness* on each of four nearby
//! machines, and on three machines of each other region. It *monitors* its witnesses in all live
//! layouts, and the nodes of its region whose witness it is.
//!
//! # Limits
//!
//! - The first request to a dead idle peer waits for the connection's timeout, unless a probe has
//!   found the peer before. A forwarded write then has an unknown outcome.
//! - A node that starts serves no quorum reads while most of its witnesses are down.
//! - The nodes of a small machine or region are witnesses of many nodes of a large one.
//! - A NAT or firewall may forget an idle connection, so it must let each node reach the others'
//!   ports.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{Layout, NodeId};

use crate::cluster::layouts::LayoutView;

/// The number of witnesses in a node's own region. A quorum is two of the four, so it tolerates one
/// machine that is down and another that has missed reports.
const NEAR: usize = 4;
/// The number of witnesses in each remote region.
pub(crate) const FAR: usize = 3;
/// The number of nearby machines considered as witnesses, so that no zone holds a majority of them.
const CANDIDATES: usize = 16;

/// This node's part of the monitoring topology. It contains no dead nodes.
#[derive(Debug, Default)]
pub(crate) struct HeartbeatTopology {
    /// This node's witnesses in the oldest live layout that contains it.
    witnesses: BTreeSet<NodeId>,
    monitored: BTreeSet<NodeId>,
    /// Per node, how many nodes in its own region monitor it.
    observers: BTreeMap<NodeId, usize>,
    /// Per node, how many nodes in other regions monitor it.
    remote_observers: BTreeMap<NodeId, usize>,
}

impl HeartbeatTopology {
    pub(crate) fn new(layouts: &LayoutView, me: NodeId) -> Self {
        let mut topology = HeartbeatTopology::default();
        let others = layouts.nodes().into_iter().filter(|node| *node != me);
        if layouts.node(me).is_none() {
            topology.monitored.extend(others.take(NEAR));
        }
        let is_alive = |node: &NodeId| *node == me || !layouts.is_dead(*node);
        let mut near_pairs = BTreeSet::new();
        let mut far_pairs = BTreeSet::new();
        for layout in layouts.live_layouts().rev() {
            let rings: Vec<_> = layout
                .regions()
                .map(|name| MachineRing::new(layout, name))
                .collect();
            for ring in &rings {
                for (node, position) in ring.positions().filter(|(node, _)| is_alive(node)) {
                    let near: Vec<_> = ring.witnesses(position).filter(is_alive).collect();
                    near_pairs.extend(
                        near.iter()
                            .flat_map(|other| [(node, *other), (*other, node)]),
                    );
                    let far: Vec<_> = rings
                        .iter()
                        .filter(|other| !std::ptr::eq(*other, ring))
                        .flat_map(|other| other.nearest_machines(position).take(FAR))
                        .map(|(_, node)| node)
                        .filter(is_alive)
                        .collect();
                    far_pairs.extend(far.iter().map(|other| (node, *other)));
                    if node == me {
                        topology.witnesses = far.into_iter().chain(near).collect();
                        topology.monitored.extend(&topology.witnesses);
                    }
                }
            }
        }
        for (observer, node) in near_pairs {
            *topology.observers.entry(node).or_default() += 1;
            if observer == me {
                topology.monitored.insert(node);
            }
        }
        for (_, node) in far_pairs {
            *topology.remote_observers.entry(node).or_default() += 1;
        }
        topology
    }

    pub(crate) fn witnesses(&self) -> &BTreeSet<NodeId> {
        &self.witnesses
    }

    pub(crate) fn monitored(&self) -> &BTreeSet<NodeId> {
        &self.monitored
    }

    pub(crate) fn is_idle(&self, peer: NodeId) -> bool {
        !self.monitored.contains(&peer)
    }

    /// Returns the number of nodes that monitor `node` from its own region, or `None` if there are
    /// none.
    pub(crate) fn local_observer_count(&self, node: NodeId) -> Option<usize> {
        self.observers.get(&node).copied()
    }

    /// Returns the number of nodes that monitor `node` from other regions.
    pub(crate) fn remote_observer_count(&self, node: NodeId) -> usize {
        self.remote_observers.get(&node).copied().unwrap_or(0)
    }
}

/// The index of a machine in its ring, and of a node on this machine.
type Position = (usize, usize);

/// The machines of one region, each with its zone and nodes. Every zone's machines are spread
/// evenly around the ring.
struct MachineRing<'a>(Vec<(&'a str, Vec<NodeId>)>);

impl<'a> MachineRing<'a> {
    fn new(layout: &'a Layout, region: &str) -> Self {
        let mut zones: BTreeMap<&str, BTreeMap<&str, Vec<NodeId>>> = BTreeMap::new();
        for node in layout.nodes().iter().filter(|node| node.region == region) {
            let machines = zones.entry(&node.zone).or_default();
            machines
                .entry(node.machine_name())
                .or_default()
                .push(node.id);
        }
        let mut all = Vec::new();
        for (zone, machines) in zones {
            let step = u64::MAX / machines.len() as u64;
            let machines = (0..).zip(machines.into_values());
            all.extend(machines.map(|(turn, nodes)| (turn * step + step / 2, (zone, nodes))));
        }
        all.sort();
        MachineRing(all.into_iter().map(|(_, machine)| machine).collect())
    }

    fn positions(&self) -> impl Iterator<Item = (NodeId, Position)> {
        self.0.iter().enumerate().flat_map(|(machine, (_, nodes))| {
            let nodes = nodes.iter().enumerate();
            nodes.map(move |(index, node)| (*node, (machine, index)))
        })
    }

    /// Yields the zone and one node of each machine, starting at `position` and moving outwards on
    /// alternating sides.
    fn nearest_machines(&self, position: Position) -> impl Iterator<Item = (&str, NodeId)> {
        let (machine, index) = position;
        let count = self.0.len();
        (0..count).map(move |step| {
            let offset = if step % 2 == 0 {
                count - step / 2
            } else {
                step.div_ceil(2)
            };
            let (zone, nodes) = &self.0[(machine + offset) % count];
            (*zone, nodes[index % nodes.len()])
        })
    }

    /// The nearest nodes on other machines. If possible, at most half of them share a zone.
    fn witnesses(&self, position: Position) -> impl Iterator<Item = NodeId> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let candidates = self.nearest_machines(position).skip(1).take(CANDIDATES);
        let (first, rest): (Vec<_>, Vec<_>) = candidates.partition(|(zone, _)| {
            let count = counts.entry(zone).or_default();
            *count += 1;
            *count <= NEAR / 2
        });
        first
            .into_iter()
            .chain(rest)
            .map(|(_, node)| node)
            .take(NEAR)
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{ClusterId, LayoutSpec, NodeSpec};

    use super::*;

    /// Builds one region with three zones. `machines` gives the node count of each machine.
    fn layouts(machines: &[u64]) -> LayoutView {
        let nodes = (0..).zip(machines).flat_map(|(machine, nodes): (u64, _)| {
            (0..*nodes).map(move |index| NodeSpec {
                id: NodeId(100 * machine + index),
                name: format!("n{machine}-{index}"),
                region: "here".to_owned(),
                zone: format!("zone-{}", machine % 3),
                weight: 1,
                quic: format!("n{machine}-{index}:1"),
                http: format!("n{machine}-{index}:2"),
                machine: Some(format!("m{machine}")),
            })
        });
        let spec = LayoutSpec {
            partitions: 8,
            ..LayoutSpec::new(1, nodes.collect())
        };
        LayoutView::single(Layout::first(ClusterId(1), spec).expect("a valid layout"))
    }

    #[test]
    fn witnesses_are_on_distinct_other_machines_and_monitor_their_node() {
        for machines in [&[4; 3][..], &[1, 2, 5, 3], &[1; 7], &[1; 10], &[4; 12]] {
            let layouts = layouts(machines);
            for me in layouts.nodes() {
                let topology = HeartbeatTopology::new(&layouts, me);
                let hosts: BTreeSet<_> =
                    topology.witnesses.iter().map(|node| node.0 / 100).collect();
                let count = NEAR.min(machines.len() - 1);
                assert_eq!((hosts.len(), topology.witnesses.len()), (count, count));
                assert!(!hosts.contains(&(me.0 / 100)));
                for zone in 0..3 {
                    assert!(hosts.iter().filter(|host| *host % 3 == zone).count() <= 2);
                }
                assert!(topology.witnesses.is_subset(&topology.monitored));
                for peer in &topology.monitored {
                    let other = HeartbeatTopology::new(&layouts, *peer);
                    assert!(!other.is_idle(me));
                    assert_eq!(
                        other.local_observer_count(me),
                        Some(topology.monitored.len())
                    );
                }
            }
        }
    }

    #[test]
    fn most_peers_of_a_large_cluster_are_idle() {
        let topology = HeartbeatTopology::new(&layouts(&[4; 12]), NodeId(0));
        assert_eq!(topology.monitored.len(), 4);
    }
}
