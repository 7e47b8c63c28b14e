//! Draws the operator's layout changes, and starts the nodes that they enroll.

use std::collections::BTreeSet;

use quorate_protocol::LifecycleState;
use quorate_ring::{NodeSpec, Partition, Replication, ReplicationChange};

use super::*;
use crate::faults::disaster::destroy_nodes;
use crate::topology::{node_spec, region_of};

/// The most nodes of a layout.
const MEMBERS_MAX: usize = 7;
/// The fewest nodes among which a majority can contradict a wrong clock, or declare a node dead.
const MAJORITY_MEMBERS_MIN: usize = 3;

/// The kinds of planned changes.
#[derive(Clone, Copy)]
enum Step {
    Join,
    AddRegions,
    Alter,
    Reweight,
    Replace,
    Remove,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Step::Join => "join",
            Step::AddRegions => "new region",
            Step::Alter => "alteration",
            Step::Reweight => "weight",
            Step::Replace => "replace",
            Step::Remove => "leave",
        }
    }
}

pub(super) struct Planner {
    rng: ChaCha12Rng,
    /// The nodes of all layouts so far. Their ids are not used again.
    used: BTreeSet<usize>,
}

/// The request for the layout after `newest`.
fn next_layout(newest: &Layout, nodes: Vec<NodeSpec>) -> ApplyLayoutRequest {
    ApplyLayoutRequest {
        version: newest.version() + 1,
        nodes,
        dead: BTreeSet::new(),
        accept_loss: false,
        override_buckets: false,
        feature_level: None,
        alterations: Vec::new(),
    }
}

/// The request for a layout in which only the weight of one node differs.
pub(super) fn reweight(newest: &Layout, node: usize) -> ApplyLayoutRequest {
    let mut nodes = newest.nodes().to_vec();
    for spec in nodes.iter_mut().filter(|spec| spec.id.0 == node as u64) {
        spec.weight = spec.weight % 3 + 1;
    }
    next_layout(newest, nodes)
}

/// Starts the nodes of a change that do not run yet.
fn enroll(world: &mut World, apply: &ApplyLayoutRequest) {
    for node in &apply.nodes {
        let i = node.id.0 as usize;
        if world.cluster.gone.remove(&i) {
            world.start(i);
        }
    }
}

/// Whether a change leaves replicas for every set, and enough nodes for the faults of the seed.
fn is_possible(world: &World, newest: &Layout, apply: &ApplyLayoutRequest) -> bool {
    let Ok(next) = newest.next_altered(apply.nodes.clone(), &apply.alterations) else {
        return false;
    };
    let fewest = if world.scope.kinds.contains(&FaultKind::ClockJump) {
        MAJORITY_MEMBERS_MIN.min(newest.nodes().len())
    } else {
        1
    };
    // Corruption stays unnoticed for a while, so the corrupt copy must not become the only one.
    let copies_min = if world.scope.may_corrupt() { 2 } else { 1 };
    let keeps_copies = |set| {
        let [old, new] = [newest, &next].map(|layout| layout.primaries(Partition(0), set).len());
        new >= old.clamp(1, copies_min)
    };
    let sets = world.cluster.keyspaces();
    (fewest..=MEMBERS_MAX).contains(&apply.nodes.len()) && sets.iter().all(keeps_copies)
}

impl Planner {
    pub(super) fn new(seed: u64, first: &Layout) -> Self {
        Planner {
            rng: stream(seed, 73),
            used: BTreeSet::from_iter(members_of(first)),
        }
    }

    pub(super) fn note_chosen(&mut self, layout: &Layout) {
        self.used.extend(members_of(layout));
    }

    pub(super) fn has_been_member(&self, node: usize) -> bool {
        self.used.contains(&node)
    }

    /// Up to `count` new nodes in a region.
    fn new_nodes(&self, world: &World, region: &str, count: usize) -> Vec<NodeSpec> {
        let unused = (0..NODES_MAX).filter(|i| !self.used.contains(i));
        let specs = unused.map(|i| node_spec(i, 1, world.profile.regions, world.cluster.machines));
        let in_region = specs.filter(|spec| spec.region == region);
        in_region.take(count).collect()
    }

    /// Draws a change, and starts its new nodes. `None` if the drawn change is impossible.
    pub(super) fn draw(
        &mut self,
        world: &mut World,
        newest: &Layout,
    ) -> Option<ApplyLayoutRequest> {
        use Step::{AddRegions, Alter, Join, Remove, Replace, Reweight};
        let steps: &[Step] = if newest.nodes().len() < MAJORITY_MEMBERS_MIN {
            &[
                Join, Join, Join, AddRegions, AddRegions, Reweight, Replace, Remove,
            ]
        } else {
            &[
                Join, AddRegions, AddRegions, Alter, Alter, Reweight, Replace, Remove,
            ]
        };
        let step = *steps.choose(&mut self.rng)?;
        let one = newest.nodes().choose(&mut self.rng)?;
        let mut apply = next_layout(newest, newest.nodes().to_vec());
        match step {
            Join => {
                let count = self.rng.random_range(1..=2);
                apply
                    .nodes
                    .extend(self.new_nodes(world, &one.region, count));
            }
            AddRegions => self.add_regions(world, newest, &mut apply),
            Alter => apply.alterations = vec![self.draw_alteration(world, newest)?],
            Reweight => apply = reweight(newest, one.id.0 as usize),
            Replace => {
                apply.nodes.retain(|node| node.id != one.id);
                apply
                    .nodes
                    .push(self.new_nodes(world, &one.region, 1).pop()?);
            }
            Remove => apply.nodes.retain(|node| node.id != one.id),
        }
        let is_same = apply.nodes == newest.nodes() && apply.alterations.is_empty();
        if is_same || !is_possible(world, newest, &apply) {
            return None;
        }
        world.count(step.name());
        enroll(world, &apply);
        Some(apply)
    }

    /// Adds one region or all missing ones. Mostly, the linearizable sets get copies there at once.
    fn add_regions(&mut self, world: &World, newest: &Layout, apply: &mut ApplyLayoutRequest) {
        let all = world.profile.regions;
        let mut missing = Vec::from_iter((0..all).map(|i| region_of(i, all)));
        missing.retain(|region| newest.regions().all(|old| old != *region));
        missing.truncate(self.rng.random_range(1..all));
        let count = self.rng.random_range(1..=3);
        for region in &missing {
            apply.nodes.extend(self.new_nodes(world, region, count));
        }
        if missing.is_empty() || self.rng.random_bool(0.25) {
            return;
        }
        let regions = BTreeSet::from_iter(apply.nodes.iter().map(|node| node.region.clone()));
        let sets = world.cluster.keyspaces().into_iter();
        for set in sets.filter(|set| set.is_linearizable) {
            let to = Replication {
                regions: Some(regions.iter().cloned().collect()),
                ..newest.replication(&set)
            };
            apply
                .alterations
                .push(ReplicationChange { keyspace: set, to });
        }
    }

    fn draw_alteration(&mut self, world: &World, newest: &Layout) -> Option<ReplicationChange> {
        let set = world.cluster.keyspaces().choose(&mut self.rng)?.clone();
        let mut regions = Vec::from_iter(newest.regions().map(str::to_owned));
        let has_all = self.rng.random_bool(0.6);
        if !has_all {
            let count = self.rng.random_range(1..=regions.len());
            regions = regions
                .choose_multiple(&mut self.rng, count)
                .cloned()
                .collect();
        }
        let home = regions.choose(&mut self.rng).cloned();
        let to = Replication {
            n: self.rng.random_range(1..=3),
            home: home.filter(|_| self.rng.random_bool(0.5)),
            regions: (set.is_linearizable || !has_all).then_some(regions),
        };
        Some(ReplicationChange { keyspace: set, to })
    }

    /// Destroys any number of members, but spares an intact one. A region that loses all its nodes
    /// gets a new one. Does nothing if the drawn disaster is impossible.
    pub(super) fn draw_disaster(&mut self, world: &mut World, newest: &Layout, disks: &DiskFaults) {
        let members = members_of(newest);
        let count = self.rng.random_range(1..=members.len());
        let lost = BTreeSet::from_iter(members.choose_multiple(&mut self.rng, count).copied());
        let mut survivors = newest.nodes().to_vec();
        survivors.retain(|node| !lost.contains(&(node.id.0 as usize)));
        let is_intact = |spec: &NodeSpec| {
            let node = world.cluster.hosts[spec.id.0 as usize].node.as_ref();
            node.is_some_and(|node| {
                node.state() == LifecycleState::Active && node.layouts().newest() == newest
            })
        };
        let mut lost_regions = Vec::from_iter(newest.regions());
        lost_regions.retain(|region| survivors.iter().all(|node| node.region != *region));
        let successors = lost_regions.iter();
        let successors = Vec::from_iter(successors.flat_map(|r| self.new_nodes(world, r, 1)));
        if !survivors.iter().any(is_intact) || successors.len() < lost_regions.len() {
            return;
        }
        if !lost_regions.is_empty() {
            world.count("region lost");
        }
        if disks.recovering().is_some() {
            world.count("disaster during a recovery");
        }
        destroy_nodes(world, lost, disks.recovering().as_slice());
        enroll(world, &next_layout(newest, successors));
    }

    /// Draws a node whose loss needs no `--accept-loss`, and starts its successor. Returns the node
    /// and the change that declares it dead.
    pub(super) fn replace_dead(
        &mut self,
        world: &mut World,
        newest: &Layout,
        disks: &DiskFaults,
    ) -> Option<(usize, ApplyLayoutRequest)> {
        let lost = newest.nodes().choose(&mut self.rng)?;
        let mut apply = next_layout(newest, newest.nodes().to_vec());
        apply.nodes.retain(|node| node.id != lost.id);
        apply
            .nodes
            .push(self.new_nodes(world, &lost.region, 1).pop()?);
        apply.dead.insert(lost.id);
        let sets = world.cluster.keyspaces();
        let is_safe = newest.nodes().len() >= MAJORITY_MEMBERS_MIN
            && sets
                .iter()
                .all(|set| newest.losses(set, &apply.dead).is_none())
            && disks.may_lose(world, lost.id.0 as usize);
        if !is_safe {
            return None;
        }
        enroll(world, &apply);
        Some((lost.id.0 as usize, apply))
    }
}
