//! The machines that vote on this node's wall clock.
//!
//! The nodes of a machine share one clock. So each other machine has one vote, which any of its
//! nodes can cast, and the nodes on this node's own machine have none.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{NodeId, NodeSpec};

use crate::cluster::layouts::LayoutView;
use crate::small_map::SmallMap;

/// Identifies another machine while it stays in the layouts. It is never stored or sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MachineId(pub(super) u64);

/// The other machines of the live layouts, without nodes that were declared dead. A node that is in
/// no layout does not know its own machine, so all machines count as others.
#[derive(Debug, Default)]
pub(crate) struct ClockVoters {
    by_name: BTreeMap<String, MachineId>,
    by_node: SmallMap<NodeId, MachineId>,
    last_id: u64,
    is_only_machine: bool,
}

impl ClockVoters {
    /// Adopts new layouts. Returns the machines that no longer vote.
    pub(crate) fn update(&mut self, layouts: &LayoutView, me: NodeId) -> Vec<MachineId> {
        let machine_of = |node| layouts.node(node).map(NodeSpec::machine_name);
        let own = machine_of(me);
        let mut previous = std::mem::take(&mut self.by_name);
        self.by_node.clear();
        for node in layouts.nodes() {
            let Some(name) = machine_of(node).filter(|name| Some(*name) != own) else {
                continue;
            };
            let machine = self.by_name.entry(name.to_owned()).or_insert_with(|| {
                previous.remove(name).unwrap_or_else(|| {
                    self.last_id += 1;
                    MachineId(self.last_id)
                })
            });
            self.by_node.insert(node, *machine);
        }
        let members = layouts.current().nodes();
        self.is_only_machine = members.iter().all(|n| !self.by_node.contains_key(&n.id));
        previous.into_values().collect()
    }

    /// The number of other machines.
    pub(crate) fn count(&self) -> usize {
        self.by_name.len()
    }

    /// Whether the oldest live layout has no other machine. Others may be joining.
    pub(crate) fn is_only_machine(&self) -> bool {
        self.is_only_machine
    }

    /// The machine for which a node votes. `None` for a node on this machine, or in no layout.
    pub(crate) fn machine_of(&self, node: NodeId) -> Option<MachineId> {
        self.by_node.get(&node).copied()
    }

    /// The machines for which these nodes vote.
    pub(crate) fn machines_of(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> BTreeSet<MachineId> {
        nodes
            .into_iter()
            .filter_map(|node| self.machine_of(node))
            .collect()
    }

    /// The nodes of these machines.
    pub(crate) fn nodes_of(&self, machines: &BTreeSet<MachineId>) -> BTreeSet<NodeId> {
        self.by_node
            .iter()
            .filter(|(_, machine)| machines.contains(machine))
            .map(|(node, _)| *node)
            .collect()
    }
}
