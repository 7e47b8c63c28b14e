//! Topology changes: operators rebalance the cluster under load and faults.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{ApplyLayoutRequest, Request};
use quorate_ring::NodeId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::alterations::draw_alterations;
use super::disaster::{FORCE_EVERY_US, destroy_random_nodes, force_layout};
use super::{declare_dead, is_ready_for_operator, set_throttle};
use crate::topology::node_spec;
use crate::world::actors::{ActorRequirement, Fault, Observation, SyncPoint};
use crate::world::{CONNECTION_CHECK_US, World};

pub(crate) struct LayoutChangeFault {
    /// The mean time between two layout changes, in microseconds.
    gap_us: u64,
}

impl Fault for LayoutChangeFault {
    fn start(&mut self, world: &mut World) {
        if !world.actors.needs(ActorRequirement::TimeToCreate) {
            self.schedule_next(world);
        }
    }

    fn on_timer(&mut self, world: &mut World) {
        if !world.healing {
            self.change_layout(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        if let Observation::SyncPoint(SyncPoint::Ready { .. }) = observation {
            self.schedule_next(world);
        }
    }
}

impl LayoutChangeFault {
    pub(crate) fn new(gap_us: u64) -> Self {
        LayoutChangeFault { gap_us }
    }

    fn schedule_next(&self, world: &mut World) {
        let gap_us = world.rng.random_range(0..self.gap_us * 2);
        world.set_timer::<Self>(gap_us);
    }

    /// Requests a layout change through a random node: a join, a leave, a replacement, a weight
    /// change, or many changes at once. Sometimes two operators do so concurrently, or while
    /// another change is in progress. With [alterations](super::alterations), the request may also,
    /// or only, alter a keyspace.
    fn change_layout(&self, world: &mut World) {
        if (world.profile.restarts || world.profile.home_moves) && !is_ready_for_operator(world) {
            return world.set_timer::<Self>(CONNECTION_CHECK_US);
        }
        world.fault_log.applied_at = world.now;
        if world.cluster.has_lost_members() {
            force_layout(world);
            return world.set_timer::<Self>(FORCE_EVERY_US);
        }
        // Destroy nodes only in single-region clusters. With several regions, a keyspace could lose
        // all its regions.
        let may_lose_nodes = world.scope.may_declare_dead
            && !world.faults.has_zombies
            && !world.profile.linearizable
            && !world.profile.exclusive
            && world.profile.regions == 1;
        if may_lose_nodes && world.rng.random_bool(0.1) && destroy_random_nodes(world) {
            return world.set_timer::<Self>(FORCE_EVERY_US);
        }
        let operators = if world.rng.random_bool(0.3) { 2 } else { 1 };
        for _ in 0..operators {
            let coordinator = world.rng.random_range(0..world.cluster.hosts.len());
            let Some(node) = &world.cluster.hosts[coordinator].node else {
                continue;
            };
            let known = node.layouts().clone();
            if !known.changes.is_empty() && world.rng.random_bool(0.5) {
                continue;
            }
            let current = known.newest();
            let mut members: BTreeMap<usize, u32> = BTreeMap::new();
            for spec in current.nodes() {
                members.insert(spec.id.0 as usize, spec.weight);
            }
            let outside: Vec<usize> = (0..world.cluster.hosts.len())
                .filter(|i| !members.contains_key(i) && !world.cluster.gone.contains(i))
                .collect();
            let inside: Vec<usize> = members.keys().copied().collect();
            let leaver = inside.choose(&mut world.rng).copied();
            let joiner = outside.choose(&mut world.rng).copied();
            let only_alters = world.profile.home_moves
                || (world.profile.alterations && world.rng.random_bool(0.5));
            let change_name = match (world.rng.random_range(0..6), joiner, leaver) {
                _ if only_alters => "same nodes",
                (4 | 5, ..) => {
                    let all: Vec<usize> = (0..world.cluster.hosts.len())
                        .filter(|i| !world.cluster.gone.contains(i))
                        .collect();
                    let count = world.rng.random_range(3..=all.len());
                    members = all.sample(&mut world.rng, count).map(|i| (*i, 1)).collect();
                    "many at once"
                }
                (0, Some(joiner), _) => {
                    members.insert(joiner, 1);
                    "join"
                }
                (1, _, Some(leaver)) if members.len() > 3 => {
                    members.remove(&leaver);
                    "leave"
                }
                (2, Some(joiner), Some(leaver)) => {
                    members.remove(&leaver);
                    members.insert(joiner, 1);
                    "replace"
                }
                (_, _, Some(member)) => {
                    let weight = world.rng.random_range(1..4);
                    members.insert(member, weight);
                    "weight"
                }
                _ => continue,
            };
            // Skip changes that leave fewer machines than replicas. Clients use numeric quorums, so
            // only an explicit replication change may alter the number of replicas.
            if world.cluster.count_machines(members.keys()) < usize::from(world.profile.copies) {
                continue;
            }
            let regions = world.profile.regions;
            let machines = world.cluster.machines;
            let nodes: Vec<_> = members
                .iter()
                .map(|(i, weight)| node_spec(*i, *weight, regions, machines))
                .collect();
            let Some(alterations) = draw_alterations(world, current, &nodes) else {
                continue;
            };
            // Sometimes also declare a removed member dead, although it may still be running. Runs
            // in which disks lose data never do this, because two replicas could then be lost.
            let mut dead = BTreeSet::new();
            let removed = inside.iter().find(|i| !members.contains_key(i));
            // With linearizable buckets, do so only if no data was lost, because they must keep a
            // majority of their replicas.
            let has_enough = !world.profile.linearizable || world.fault_log.losses.is_empty();
            if let Some(removed) = removed
                && world.scope.may_declare_dead
                && has_enough
                && world.rng.random_bool(0.5)
            {
                dead.insert(NodeId(*removed as u64));
                declare_dead(world, *removed);
            }
            if world.rng.random_bool(0.25) && !world.profile.home_moves {
                let throttle = [Some(0), Some(2_000), None].choose(&mut world.rng).copied();
                set_throttle(world, coordinator, throttle.flatten());
            }
            let apply = ApplyLayoutRequest {
                version: current.version() + 1,
                nodes,
                dead,
                accept_loss: false,
                override_buckets: false,
                feature_level: None,
                alterations,
            };
            world.count(change_name);
            world.send_own_request(0, coordinator, Request::Apply(Box::new(apply)));
        }
        self.schedule_next(world);
    }
}
