//! Rolling upgrades from this version to a next one, and downgrades, under load and faults. At the
//! end, all nodes run the new version, and the cluster's feature level rises.
//!
//! The new version has [`TEST_FEATURE_LEVELS`], so it allows buckets of kind `redis` only at its
//! new level. An operator tries again and again to create one. A node of the old version must never
//! have such a bucket in its table, because a real old version cannot read what a later level adds.
//! The old version here would create it, so the operator asks only new nodes, and no workload has
//! one. In `mixed`, workloads do create Redis buckets, so the rule covers only the operator's
//! bucket.

use std::collections::BTreeSet;

use quorate_node::{FEATURE_LEVELS, FeatureLevelSpec, FeatureLevels, TEST_FEATURE_LEVELS};
use quorate_protocol::{ApplyLayoutRequest, BucketEntry, BucketKind, Rejection, Request, Response};
use quorate_ring::NodeId;
use rand::Rng;

use super::completion::finish_change;
use crate::profile::Mutant;
use crate::requests::{of_kind, set_bucket};
use crate::world::actors::{ActorRequirement, Fault, Observation};
use crate::world::{SETTLE_US, World};

/// The new version with the defect [`Mutant::ForgetFeatureLevel`]: it does not know that something
/// needs the new level.
const FORGETFUL_LEVELS: FeatureLevels = &[
    TEST_FEATURE_LEVELS[0],
    FeatureLevelSpec {
        kinds: &[],
        ..TEST_FEATURE_LEVELS[1]
    },
];
/// The mean time between two steps of the operators, in microseconds.
const STEP_US: u64 = 1_000_000;
/// How long nodes take to connect after a start.
const CONNECT_US: u64 = 2_000_000;
/// Maximum time from the healing until the feature level has risen, without layout changes.
const UPGRADE_US: u64 = 90_000_000;
/// The bucket that needs the new level.
const NEW_BUCKET: &str = "sessions";

pub(crate) struct RollingUpgradeFault;

impl Fault for RollingUpgradeFault {
    fn start(&mut self, world: &mut World) {
        schedule_step(world);
    }

    fn on_timer(&mut self, world: &mut World) {
        if !world.healing {
            update(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Starting(node) => choose_version(world, node),
            Observation::Tick => check_versions(world),
            _ => {}
        }
    }

    /// Installs the new version on all nodes, raises the level, and uses what is new.
    fn heal(&mut self, world: &mut World) {
        for i in 0..world.cluster.hosts.len() {
            if world.cluster.hosts[i].node.is_none() {
                choose_version(world, i);
            } else if !is_new(world, i) {
                install(world, i);
            }
        }
        let mut until = world.now + UPGRADE_US;
        while world.now < until && !has_new_level(world) {
            let is_member = |i: &usize| {
                let node = world.cluster.hosts[*i].node.as_ref();
                node.is_some_and(|node| node.layouts().newest().node(NodeId(*i as u64)).is_some())
            };
            if let Some(coordinator) = (0..world.cluster.hosts.len()).find(is_member) {
                raise_level(world, 0, coordinator);
            }
            world.run_for(SETTLE_US);
            // A layout change has its own time limit, and the upgrade waits for an earlier one.
            let began = world.now;
            finish_change(world, false);
            until += world.now - began;
        }
        if !has_new_level(world) {
            let why = "the feature level of the cluster does not rise, although all nodes know it";
            return world.violations.push(why.to_owned());
        }
        // The nodes may have just started, if the level has risen before.
        world.run_for(SETTLE_US);
        let coordinator = world
            .cluster
            .hosts
            .iter()
            .position(|host| host.node.is_some());
        let mut response = None;
        // The asked node may have missed that the bucket was created before. It then rejects the
        // request once, and the client repeats it.
        for _ in 0..2 {
            let caller = create_new_bucket(world, coordinator.unwrap_or_default());
            world.run_for(SETTLE_US);
            response = world.requests.own_responses.remove(&caller);
            if !matches!(
                response,
                Some(Response::Rejected(Rejection::BucketChanged(_)))
            ) {
                break;
            }
        }
        if !matches!(response, Some(Response::Bucket(_))) {
            world.violations.push(format!(
                "the new level does not allow what it adds: {response:?}"
            ));
        }
    }
}

fn schedule_step(world: &mut World) {
    let gap_us = world.rng.random_range(0..STEP_US * 2);
    world.set_timer::<RollingUpgradeFault>(gap_us);
}

fn new_version(world: &World) -> FeatureLevels {
    match world.profile.mutant {
        Some(Mutant::ForgetFeatureLevel) => FORGETFUL_LEVELS,
        _ => TEST_FEATURE_LEVELS,
    }
}

fn is_new(world: &World, i: usize) -> bool {
    world.cluster.hosts[i].feature_levels.len() > FEATURE_LEVELS.len()
}

/// Whether the old version can read the data of this node, and an operator may install it.
fn may_be_old(world: &World, i: usize) -> bool {
    !world.healing && world.cluster.hosts[i].disk.feature_level() <= 1
}

/// An operator takes the next step: installs another version on a node, tries to raise the
/// level of the cluster, or tries to use what is new.
fn update(world: &mut World) {
    let i = world.rng.random_range(0..world.cluster.hosts.len());
    match world.rng.random_range(0..4) {
        _ if world.actors.needs(ActorRequirement::TimeToCreate) => {}
        0 | 1 if world.cluster.hosts[i].node.is_some() && !world.cluster.hosts[i].paused => {
            install(world, i)
        }
        2 if is_new(world, i) => {
            // Only this succeeds while clients work, because it needs the new version on all
            // nodes of the layout. The others then hear of a level that they do not know.
            let mut delay = 0;
            if world.rng.random_bool(0.5) {
                install_on_members(world, i);
                delay = CONNECT_US;
            }
            raise_level(world, delay, i);
        }
        _ if is_new(world, i) => {
            create_new_bucket(world, i);
        }
        _ => {}
    }
    schedule_step(world);
}

/// Installs the new version on all nodes of the layout that this node knows.
fn install_on_members(world: &mut World, coordinator: usize) {
    let Some(node) = &world.cluster.hosts[coordinator].node else {
        return;
    };
    let members = node.layouts().newest().nodes().iter();
    let members: Vec<usize> = members.map(|spec| spec.id.0 as usize).collect();
    for i in members {
        if world.cluster.hosts[i].node.is_some() && !is_new(world, i) {
            install(world, i);
        }
    }
}

/// Replaces the version of a running node by the other one, and restarts the node.
fn install(world: &mut World, i: usize) {
    let disk = &world.cluster.hosts[i].disk;
    disk.sync_up_to(disk.pending().last);
    world.crash(i, false);
    let is_new = !is_new(world, i) || !may_be_old(world, i);
    world.cluster.hosts[i].feature_levels = if is_new {
        new_version(world)
    } else {
        FEATURE_LEVELS
    };
    if !world.healing {
        world.count("other version");
    }
    // A fault does not observe the starts that it causes.
    choose_version(world, i);
    world.start(i);
}

/// Chooses the version of a node that starts. It is the new one if the old one cannot read the
/// data. If the cluster has the new level and the disk has not, because it is empty or
/// restored, the operator often installs the old version by mistake.
fn choose_version(world: &mut World, i: usize) {
    let mut nodes = world
        .cluster
        .hosts
        .iter()
        .filter_map(|host| host.node.as_ref());
    let has_new_level = nodes.any(|node| node.layouts().current.feature_level() > 1);
    if may_be_old(world, i) {
        if has_new_level && world.rng.random_bool(0.5) {
            world.count("old version after the upgrade");
            world.cluster.hosts[i].feature_levels = FEATURE_LEVELS;
        }
    } else if !is_new(world, i) {
        world.cluster.hosts[i].feature_levels = new_version(world);
    }
}

fn raise_level(world: &mut World, delay: u64, coordinator: usize) {
    let Some(node) = &world.cluster.hosts[coordinator].node else {
        return;
    };
    let newest = node.layouts().newest();
    let apply = ApplyLayoutRequest {
        version: newest.version() + 1,
        nodes: newest.nodes().to_vec(),
        dead: BTreeSet::new(),
        accept_loss: false,
        override_buckets: false,
        feature_level: Some(2),
        alterations: Vec::new(),
    };
    world.count("upgrade");
    world.send_own_request(delay, coordinator, Request::Apply(Box::new(apply)));
}

fn create_new_bucket(world: &mut World, coordinator: usize) -> u64 {
    let create = set_bucket(NEW_BUCKET, of_kind(BucketKind::Redis));
    world.send_own_request(0, coordinator, create)
}

/// Checks that no node of the old version was sent what it cannot read.
fn check_versions(world: &mut World) {
    for i in 0..world.cluster.hosts.len() {
        let Some(node) = world.cluster.hosts[i]
            .node
            .as_ref()
            .filter(|_| !is_new(world, i))
        else {
            continue;
        };
        let is_too_old = node.unsupported_feature_level().is_some();
        let is_unreadable = |entry: BucketEntry| {
            let properties = entry.properties.as_ref();
            properties.is_some_and(|properties| properties.kind == BucketKind::Redis)
                && (!world.profile.mixed || entry.name == NEW_BUCKET)
        };
        if node.inspect().buckets().into_iter().any(is_unreadable) {
            world.violations.push(format!(
                "node {i} runs the old version, and got a bucket that needs the new one"
            ));
        }
        if is_too_old {
            world.count("too old for its cluster");
            install(world, i);
        }
    }
}

fn has_new_level(world: &World) -> bool {
    let mut nodes = world
        .cluster
        .hosts
        .iter()
        .filter_map(|host| host.node.as_ref());
    nodes.all(|node| node.layouts().current.feature_level() == 2)
}
