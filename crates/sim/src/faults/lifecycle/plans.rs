//! Draws the operator's layout changes, and starts the nodes that they enroll.

use std::collections::BTreeSet;

use quorate_protocol::LifecycleState;
use quorate_ring::{NodeSpec, Partition, Replication, ReplicationChange};

use super::*;
use crate::faults::disaster::destroy_nodes;
use crate::topology::{count_machines, node_region, node_spec};

/// The maximum number of nodes in a layout.
const MEMBERS_MAX: usize = 7;
/// The minimum cluster size at which a majority can outvote a wrong clock or declare a node dead.
const MAJORITY_MEMBERS_MIN: usize = 3;

/// The kinds of planned layout changes.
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

/// Builds the request for the layout that follows `newest`.
fn build_layout_request(newest: &Layout, nodes: Vec<NodeSpec>) -> ApplyLayoutRequest {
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

/// Builds the request for a layout that changes only one node's weight.
pub(super) fn reweight(newest: &Layout, node: usize) -> ApplyLayoutRequest {
    let mut nodes = newest.nodes().to_vec();
    for spec in nodes.iter_mut().filter(|spec| spec.id.0 == node as u64) {
        spec.weight = spec.weight % 3 + 1;
    }
    build_layout_request(newest, nodes)
}

/// Starts the nodes of a layout change that are not yet running.
fn enroll(world: &mut World, apply: &ApplyLayoutRequest) {
    for node in &apply.nodes {
        let i = node.id.0 as usize;
        if world.cluster.gone.remove(&i) {
            world.start(i);
        }
    }
}

/// Whether a layout change leaves replicas for every keyspace, and enough nodes to survive the
/// run's faults.
fn is_feasible(world: &World, newest: &Layout, apply: &ApplyLayoutRequest) -> bool {
    let Ok(next) = newest.next_altered(apply.nodes.clone(), &apply.alterations) else {
        return false;
    };
    let machines_min = if world.scope.kinds.contains(&FaultKind::ClockJump) {
        MAJORITY_MEMBERS_MIN.min(count_machines(newest.nodes()))
    } else {
        1
    };
    // Keep two replicas if disks may be corrupted. Corruption goes undetected for a while, so a
    // corrupt replica must not become the only one.
    let copies_min = if world.scope.may_corrupt() { 2 } else { 1 };
    let keeps_copies = |keyspace| {
        let [old, new] =
            [newest, &next].map(|layout| layout.primaries(Partition(0), keyspace).len());
        new >= old.clamp(1, copies_min)
    };
    let keyspaces = world.cluster.keyspaces();
    count_machines(&apply.nodes) >= machines_min
        && apply.nodes.len() <= MEMBERS_MAX
        && keyspaces.iter().all(keeps_copies)
}

impl Planner {
    pub(super) fn new(seed: u64, first: &Layout) -> Self {
        Planner {
            rng: stream(seed, 73),
            used: layout_members(first).into_iter().collect(),
        }
    }

    pub(super) fn record_chosen_layout(&mut self, layout: &Layout) {
        self.used.extend(layout_members(layout));
    }

    pub(super) fn has_been_member(&self, node: usize) -> bool {
        self.used.contains(&node)
    }

    /// Returns up to `count` unused nodes in a region.
    fn new_nodes(&self, world: &World, region: &str, count: usize) -> Vec<NodeSpec> {
        (0..NODES_MAX)
            .filter(|i| !self.used.contains(i))
            .map(|i| node_spec(i, 1, world.profile.regions, world.cluster.machines))
            .filter(|spec| spec.region == region)
            .take(count)
            .collect()
    }

    /// Draws a layout change, and starts its new nodes. Returns `None` if the drawn change is
    /// impossible.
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
        let member = newest.nodes().choose(&mut self.rng)?;
        let mut apply = build_layout_request(newest, newest.nodes().to_vec());
        match step {
            Join => {
                let count = self.rng.random_range(1..=2);
                apply
                    .nodes
                    .extend(self.new_nodes(world, &member.region, count));
            }
            AddRegions => self.add_regions(world, newest, &mut apply),
            Alter => apply.alterations = vec![self.draw_alteration(world, newest)?],
            Reweight => apply = reweight(newest, member.id.0 as usize),
            Replace => {
                apply.nodes.retain(|node| node.id != member.id);
                apply
                    .nodes
                    .push(self.new_nodes(world, &member.region, 1).pop()?);
            }
            Remove => apply.nodes.retain(|node| node.id != member.id),
        }
        let is_same = apply.nodes == newest.nodes() && apply.alterations.is_empty();
        if is_same || !is_feasible(world, newest, &apply) {
            return None;
        }
        world.count(step.name());
        enroll(world, &apply);
        Some(apply)
    }

    /// Adds some or all of the missing regions, and usually extends the linearizable keyspaces to
    /// them in the same change.
    fn add_regions(&mut self, world: &World, newest: &Layout, apply: &mut ApplyLayoutRequest) {
        let all = world.profile.regions;
        let mut missing: Vec<_> = (0..all).map(|i| node_region(i, all)).collect();
        missing.retain(|region| newest.regions().all(|old| old != *region));
        missing.truncate(self.rng.random_range(1..all));
        let count = self.rng.random_range(1..=3);
        for region in &missing {
            apply.nodes.extend(self.new_nodes(world, region, count));
        }
        if missing.is_empty() || self.rng.random_bool(0.25) {
            return;
        }
        let regions: BTreeSet<_> = apply.nodes.iter().map(|node| node.region.clone()).collect();
        for keyspace in world.cluster.keyspaces() {
            if !keyspace.is_linearizable {
                continue;
            }
            let to = Replication {
                regions: Some(regions.iter().cloned().collect()),
                ..newest.replication(&keyspace)
            };
            apply.alterations.push(ReplicationChange { keyspace, to });
        }
    }

    fn draw_alteration(&mut self, world: &World, newest: &Layout) -> Option<ReplicationChange> {
        let keyspace = world.cluster.keyspaces().choose(&mut self.rng)?.clone();
        let mut regions: Vec<_> = newest.regions().map(str::to_owned).collect();
        let has_all = self.rng.random_bool(0.6);
        if !has_all {
            let count = self.rng.random_range(1..=regions.len());
            regions = regions.sample(&mut self.rng, count).cloned().collect();
        }
        let home = regions.choose(&mut self.rng).cloned();
        let n = self.rng.random_range(1..=3);
        let has_home = home.is_some() && self.rng.random_bool(0.5);
        let to = Replication {
            n,
            home: if has_home { home } else { None },
            regions: (keyspace.is_linearizable || !has_all).then_some(regions),
        };
        Some(ReplicationChange { keyspace, to })
    }

    /// Destroys a random subset of the members, provided that an intact one survives. A region that
    /// loses all its nodes gets a new one. Does nothing if the drawn disaster is infeasible.
    pub(super) fn draw_disaster(&mut self, world: &mut World, newest: &Layout, disks: &DiskFaults) {
        let members = layout_members(newest);
        let count = self.rng.random_range(1..=members.len());
        let lost: BTreeSet<_> = members.sample(&mut self.rng, count).copied().collect();
        let mut survivors = newest.nodes().to_vec();
        survivors.retain(|node| !lost.contains(&(node.id.0 as usize)));
        let is_intact = |spec: &NodeSpec| {
            let node = world.cluster.hosts[spec.id.0 as usize].node.as_ref();
            node.is_some_and(|node| {
                node.state() == LifecycleState::Active && node.layouts().newest() == newest
            })
        };
        let mut lost_regions: Vec<_> = newest.regions().collect();
        lost_regions.retain(|region| survivors.iter().all(|node| node.region != *region));
        let successors: Vec<_> = lost_regions
            .iter()
            .flat_map(|r| self.new_nodes(world, r, 1))
            .collect();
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
        enroll(world, &build_layout_request(newest, successors));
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
        let mut apply = build_layout_request(newest, newest.nodes().to_vec());
        apply.nodes.retain(|node| node.id != lost.id);
        apply
            .nodes
            .push(self.new_nodes(world, &lost.region, 1).pop()?);
        apply.dead.insert(lost.id);
        let keyspaces = world.cluster.keyspaces();
        let is_safe = newest.nodes().len() >= MAJORITY_MEMBERS_MIN
            && keyspaces
                .iter()
                .all(|keyspace| newest.losses(keyspace, &apply.dead).is_none())
            && disks.can_inject_data_loss(world, lost.id.0 as usize);
        if !is_safe {
            return None;
        }
        enroll(world, &apply);
        Some((lost.id.0 as usize, apply))
    }
}
