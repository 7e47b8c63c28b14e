//! Rolling upgrades and downgrades between this version and a simulated next one, under load and
//! faults. At the end, all nodes run the new version and the cluster's feature level is raised.
//!
//! The new version has [`TEST_FEATURE_LEVELS`], so it allows `redis` buckets only at its new level.
//! An operator repeatedly tries to create one. A node on the old version must never have such a
//! bucket in its table, because a real old version cannot read what a later level adds. The
//! simulated old version would create the bucket, so the operator contacts only upgraded nodes, and
//! no workload uses Redis buckets. In `mixed`, workloads do use them, so the check covers only the
//! operator's bucket.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use quorate_node::{
    FEATURE_LEVELS, FeatureLevelSpec, FeatureLevels, TEST_FEATURE_LEVELS, max_feature_level,
};
use quorate_protocol::{ApplyLayoutRequest, BucketEntry, BucketKind, Rejection, Request, Response};
use quorate_ring::NodeId;
use rand::RngExt;

use super::completion::finish_change;
use crate::profile::Mutant;
use crate::requests::{properties_with_kind, set_bucket};
use crate::world::actors::{ActorRequirement, Fault, Observation};
use crate::world::{SETTLE_US, World};

/// The new version's feature levels under [`Mutant::ForgetFeatureLevel`]: `redis` buckets are not
/// gated on the new level.
static FORGETFUL_LEVELS: LazyLock<Vec<FeatureLevelSpec>> = LazyLock::new(|| {
    let mut levels = TEST_FEATURE_LEVELS.to_vec();
    levels[FEATURE_LEVELS.len()].kinds = &[];
    levels
});
/// The mean time between two operator actions, in microseconds.
const STEP_US: u64 = 1_000_000;
/// How long nodes take to connect after a start.
const CONNECT_US: u64 = 2_000_000;
/// The time limit for raising the feature level after healing, excluding layout changes.
const UPGRADE_US: u64 = 90_000_000;
/// The bucket that requires the new feature level.
const NEW_BUCKET: &str = "sessions";

pub(crate) struct RollingUpgradeFault;

impl Fault for RollingUpgradeFault {
    fn start(&mut self, world: &mut World) {
        schedule_step(world);
    }

    fn on_timer(&mut self, world: &mut World) {
        if !world.healing {
            run_operator_step(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::Starting(node) => choose_version(world, node),
            Observation::Tick => check_versions(world),
            _ => {}
        }
    }

    /// Upgrades all nodes, raises the feature level, and creates a bucket that requires it.
    fn heal(&mut self, world: &mut World) {
        for i in 0..world.cluster.hosts.len() {
            if world.cluster.hosts[i].node.is_none() {
                choose_version(world, i);
            } else if !runs_new_version(world, i) {
                switch_version(world, i);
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
            // The upgrade waits for any earlier layout change. Finish that change, and extend the
            // deadline by the time it took.
            let began = world.now;
            finish_change(world, false);
            until += world.now - began;
        }
        if !has_new_level(world) {
            let violation =
                "the feature level of the cluster does not rise, although all nodes know it";
            return world.violations.push(violation.to_owned());
        }
        // Let the cluster settle, because the nodes may have only just restarted.
        world.run_for(SETTLE_US);
        let coordinator = world
            .cluster
            .hosts
            .iter()
            .position(|host| host.node.is_some());
        let mut response = None;
        // Try twice. A coordinator that does not know that the bucket exists rejects the first
        // request.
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
        Some(Mutant::ForgetFeatureLevel) => FORGETFUL_LEVELS.as_slice(),
        _ => TEST_FEATURE_LEVELS,
    }
}

fn old_level() -> u32 {
    max_feature_level(FEATURE_LEVELS)
}

fn new_level() -> u32 {
    max_feature_level(TEST_FEATURE_LEVELS)
}

fn runs_new_version(world: &World, i: usize) -> bool {
    world.cluster.hosts[i].feature_levels.len() > FEATURE_LEVELS.len()
}

/// Whether the old version can read the data of this node, and an operator may install it.
fn can_run_old_version(world: &World, i: usize) -> bool {
    !world.healing && world.cluster.hosts[i].disk.feature_level() <= old_level()
}

/// Performs a random operator action: switches a node's version, tries to raise the feature level,
/// or tries to create a bucket that requires the new level.
fn run_operator_step(world: &mut World) {
    let i = world.rng.random_range(0..world.cluster.hosts.len());
    match world.rng.random_range(0..4) {
        _ if world.actors.needs(ActorRequirement::TimeToCreate) => {}
        0 | 1 if world.cluster.hosts[i].node.is_some() && !world.cluster.hosts[i].paused => {
            switch_version(world, i)
        }
        2 if runs_new_version(world, i) => {
            // Sometimes upgrade all layout members first, because the level cannot be raised
            // otherwise. Nodes outside the layout then learn of a level that they do not support.
            let mut delay = 0;
            if world.rng.random_bool(0.5) {
                upgrade_members(world, i);
                delay = CONNECT_US;
            }
            raise_level(world, delay, i);
        }
        _ if runs_new_version(world, i) => {
            create_new_bucket(world, i);
        }
        _ => {}
    }
    schedule_step(world);
}

/// Upgrades all members of the coordinator's newest layout.
fn upgrade_members(world: &mut World, coordinator: usize) {
    let Some(node) = &world.cluster.hosts[coordinator].node else {
        return;
    };
    let members: Vec<usize> = node
        .layouts()
        .newest()
        .nodes()
        .iter()
        .map(|spec| spec.id.0 as usize)
        .collect();
    for i in members {
        if world.cluster.hosts[i].node.is_some() && !runs_new_version(world, i) {
            switch_version(world, i);
        }
    }
}

/// Restarts a running node with the other version.
fn switch_version(world: &mut World, i: usize) {
    let disk = &world.cluster.hosts[i].disk;
    disk.sync_up_to(disk.pending().last);
    world.crash(i, false);
    let is_new = !runs_new_version(world, i) || !can_run_old_version(world, i);
    world.cluster.hosts[i].feature_levels = if is_new {
        new_version(world)
    } else {
        FEATURE_LEVELS
    };
    if !world.healing {
        world.count("other version");
    }
    // An actor receives no observations while it runs, so this fault misses the node's `Starting`
    // event. Choose the version here instead.
    choose_version(world, i);
    world.start(i);
}

/// Chooses the version of a starting node. The node gets the new version if the old one cannot read
/// its data. If its disk was wiped or restored after the cluster's feature level was raised, the
/// operator often installs the old version by mistake.
fn choose_version(world: &mut World, i: usize) {
    let has_new_level = world
        .cluster
        .running_nodes()
        .any(|node| node.layouts().current.feature_level() > old_level());
    if can_run_old_version(world, i) {
        if has_new_level && world.rng.random_bool(0.5) {
            world.count("old version after the upgrade");
            world.cluster.hosts[i].feature_levels = FEATURE_LEVELS;
        }
    } else if !runs_new_version(world, i) {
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
        feature_level: Some(new_level()),
        alterations: Vec::new(),
    };
    world.count("upgrade");
    world.send_own_request(delay, coordinator, Request::Apply(Box::new(apply)));
}

fn create_new_bucket(world: &mut World, coordinator: usize) -> u64 {
    let create = set_bucket(NEW_BUCKET, properties_with_kind(BucketKind::Redis));
    world.send_own_request(0, coordinator, create)
}

/// Checks that no node on the old version has received a bucket that it cannot read.
fn check_versions(world: &mut World) {
    for i in 0..world.cluster.hosts.len() {
        let Some(node) = &world.cluster.hosts[i].node else {
            continue;
        };
        if runs_new_version(world, i) {
            continue;
        }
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
            switch_version(world, i);
        }
    }
}

fn has_new_level(world: &World) -> bool {
    world
        .cluster
        .running_nodes()
        .all(|node| node.layouts().current.feature_level() == new_level())
}
