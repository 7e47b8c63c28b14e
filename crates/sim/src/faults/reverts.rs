//! Reverts one machine to a snapshot that includes the memory of its nodes (rule R20).
//!
//! A node cannot be cloned. But runs are deterministic, so a second run of the same seed stops at
//! the moment of the snapshot, and hands over its nodes.
//!
//! The fault stays within the limits of the rule: every node on another machine has heard from the
//! machine since the snapshot, and no process ends between the revert and its detection.

use std::collections::BTreeSet;

use quorate_node::Input;
use quorate_protocol::{Message, RequestId};
use quorate_ring::NodeId;
use rand::RngExt;

use super::data_loss::can_inject_data_loss;
use super::{SCRIPT_START_US, is_ready_for_operator};
use crate::world::actors::{Fault, Observation};
use crate::world::{CONNECTION_CHECK_US, World};

/// The ages that a snapshot may reach before the revert is first tried, in microseconds.
const AGES_US_MAX: [u64; 3] = [200_000, 2_000_000, 10_000_000];

pub(crate) struct RevertFault {
    /// Creates this run again, before its first event.
    new_world: Box<dyn Fn() -> World>,
    snapshot: Option<Snapshot>,
}

/// The moment to which a machine will be reverted, and who has heard from it since.
struct Snapshot {
    /// The number of events that preceded the snapshot.
    steps: u64,
    nodes: Vec<NodeSnapshot>,
}

struct NodeSnapshot {
    node: usize,
    epoch: u64,
    commits: u64,
    /// Whether the node has received a request since the snapshot. Until then, it sends only what
    /// it will send again after the revert.
    has_diverged: bool,
    /// The requests that the node has sent since it diverged.
    sent: BTreeSet<RequestId>,
    /// The running processes that have received one of them.
    receivers: BTreeSet<usize>,
}

impl RevertFault {
    pub(crate) fn new(new_world: impl Fn() -> World + 'static) -> Self {
        RevertFault {
            new_world: Box::new(new_world),
            snapshot: None,
        }
    }

    fn revert(&self, world: &mut World, snapshot: &Snapshot) {
        let mut past = (self.new_world)();
        while past.stats.steps < snapshot.steps {
            assert!(past.step(), "the second run ended before the snapshot");
        }
        for copy in &snapshot.nodes {
            if world.cluster.hosts[copy.node].epoch != copy.epoch {
                world.count("revert across a restart");
            }
            world.revert(copy.node, &mut past);
        }
        world.count("revert");
    }
}

impl Snapshot {
    /// Takes a snapshot of a random machine, if all nodes are running and connected.
    fn take(world: &mut World) -> Option<Self> {
        let has_paused_node = world.cluster.hosts.iter().any(|host| host.paused);
        if has_paused_node || !is_ready_for_operator(world) {
            return None;
        }
        let victim = world.random_node();
        let mut nodes = Vec::new();
        for node in world.cluster.nodes_on_same_machine(victim) {
            let host = &world.cluster.hosts[node];
            nodes.push(NodeSnapshot {
                node,
                epoch: host.epoch,
                commits: host.node.as_ref()?.inspect().commits(),
                has_diverged: false,
                sent: BTreeSet::new(),
                receivers: BTreeSet::new(),
            });
        }
        let steps = world.stats.steps;
        Some(Snapshot { steps, nodes })
    }

    /// Whether a revert now is within the limits of rule R20.
    fn may_revert(&self, world: &mut World) -> bool {
        let first = self.nodes[0].node;
        if !world.cluster.all_installed_are_running() || !can_inject_data_loss(world, first) {
            return false;
        }
        let machine = world.cluster.nodes_on_same_machine(first);
        let mut others = (0..world.cluster.hosts.len()).filter(|i| !machine.contains(i));
        others.all(|other| self.nodes.iter().all(|copy| copy.is_outdated(world, other)))
    }
}

impl NodeSnapshot {
    /// Whether node `other` knows of something that this node did after the snapshot.
    fn is_outdated(&self, world: &World, other: usize) -> bool {
        let hosts = &world.cluster.hosts;
        if hosts[self.node].epoch == self.epoch {
            return self.receivers.contains(&other);
        }
        // Only commit numbers relate two runs of a node. The new run must have reported one.
        let (Some(own), Some(peer)) = (&hosts[self.node].node, &hosts[other].node) else {
            return false;
        };
        let known = peer
            .inspect()
            .highest_known_commit(NodeId(self.node as u64));
        self.receivers.contains(&other) && known > self.commits && own.inspect().is_verified()
    }
}

impl Fault for RevertFault {
    fn start(&mut self, world: &mut World) {
        let delay_us = world.rng.random_range(SCRIPT_START_US..3 * SCRIPT_START_US);
        world.set_timer::<Self>(delay_us);
    }

    fn on_timer(&mut self, world: &mut World) {
        if world.healing {
            return;
        }
        let mut delay_us = CONNECTION_CHECK_US;
        match self.snapshot.take() {
            Some(snapshot) if snapshot.may_revert(world) => return self.revert(world, &snapshot),
            Some(snapshot) => self.snapshot = Some(snapshot),
            None => {
                self.snapshot = Snapshot::take(world);
                if self.snapshot.is_some() {
                    let age_us_max = AGES_US_MAX[world.rng.random_range(0..AGES_US_MAX.len())];
                    delay_us = world.rng.random_range(0..age_us_max);
                }
            }
        }
        world.set_timer::<Self>(delay_us);
    }

    fn observe(&mut self, _: &mut World, observation: Observation<'_>) {
        let copies = self.snapshot.iter_mut().flat_map(|it| &mut it.nodes);
        for copy in copies {
            match observation {
                Observation::Starting(node) if node == copy.node => {
                    copy.has_diverged = true;
                    copy.sent.clear();
                    copy.receivers.clear();
                }
                Observation::Starting(node) => {
                    copy.receivers.remove(&node);
                }
                Observation::Sent {
                    from,
                    message: Message::Replica(id, ..),
                    ..
                } if from == copy.node && copy.has_diverged => {
                    copy.sent.insert(*id);
                }
                Observation::BeforeInput(to, Input::Message(_, Message::Replica(..)))
                    if to == copy.node =>
                {
                    copy.has_diverged = true;
                }
                Observation::BeforeInput(to, Input::Message(_, Message::Replica(id, ..)))
                    if copy.sent.contains(id) =>
                {
                    copy.receivers.insert(to);
                }
                _ => {}
            }
        }
    }
}
