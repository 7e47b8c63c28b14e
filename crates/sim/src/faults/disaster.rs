//! Disaster recovery: several nodes fail permanently, often so many that no majority is left. An
//! operator then forces a layout without them.

use std::collections::BTreeSet;

use quorate_protocol::{ApplyLayoutRequest, Request};
use quorate_ring::{Layout, NodeId, NodeSpec};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::clients::BUCKET;
use crate::losses::DataLossEvent;
use crate::topology::node_spec;
use crate::world::World;
use crate::world::actors::Observation;
use crate::world::fault_log::MultiNodeLoss;

/// How often an operator tries to force a layout without the lost nodes, in microseconds.
pub(crate) const FORCE_EVERY_US: u64 = 1_000_000;

/// Permanently destroys at least two layout members and their disks, but never all members. Nodes
/// that were declared dead do not count as members even if still running, because they cannot
/// continue alone. Returns whether any node was destroyed.
pub(crate) fn destroy_random_nodes(world: &mut World) -> bool {
    let layouts = world.cluster.layouts();
    let is_dead = |id: NodeId| {
        world
            .cluster
            .running_nodes()
            .any(|node| node.layouts().is_dead(id))
    };
    let members: BTreeSet<usize> = layouts
        .iter()
        .flat_map(Layout::nodes)
        .map(|spec| spec.id)
        .filter(|id| !is_dead(*id))
        .map(|id| id.0 as usize)
        .collect();
    if members.is_empty() {
        return false;
    }
    let count_max = (members.len() - 1).min(world.cluster.hosts.len() - 3);
    let all_run = world.cluster.hosts.iter().all(|host| host.node.is_some());
    if !all_run || !world.cluster.gone.is_empty() || count_max < 2 {
        return false;
    }
    let count = world.rng.random_range(2..=count_max);
    let members: Vec<usize> = members.into_iter().collect();
    let gone: BTreeSet<usize> = members.sample(&mut world.rng, count).copied().collect();
    let survivors: Vec<usize> = (0..world.cluster.hosts.len())
        .filter(|i| !gone.contains(i))
        .collect();
    if world.cluster.count_machines(&survivors) < usize::from(world.profile.copies) {
        return false;
    }
    // One member of the latest layout must remain, because a node that is leaving cannot
    // continue without the others.
    let latest = layouts.iter().max_by_key(|layout| layout.version());
    let is_gone = |spec: &NodeSpec| gone.contains(&(spec.id.0 as usize));
    if latest.is_none_or(|layout| layout.nodes().iter().all(is_gone)) {
        return false;
    }
    // The data of nodes that were declared dead is lost as well.
    let dead: Vec<_> = (0..world.cluster.hosts.len())
        .filter(|i| is_dead(NodeId(*i as u64)))
        .collect();
    destroy_nodes(world, gone, &dead);
    true
}

/// Permanently stops the nodes in `gone`. The nodes in `without_data` have already lost their data.
pub(crate) fn destroy_nodes(world: &mut World, gone: BTreeSet<usize>, without_data: &[usize]) {
    let layouts = world.cluster.layouts();
    let is_lost = |replica: &&usize| gone.contains(replica) || without_data.contains(replica);
    let keys = world
        .actors
        .keys_in_bucket(BUCKET)
        .into_iter()
        .filter(|key| {
            let partition = world
                .cluster
                .settled_layout
                .partition_of(BUCKET, key.as_bytes());
            layouts.iter().any(|layout| {
                let replicas = world.cluster.replicas_in_layout(layout, partition);
                replicas.iter().filter(is_lost).count() > replicas.len() / 2
            })
        });
    let at = world.now;
    let keys = keys.collect();
    world.fault_log.disaster = Some(MultiNodeLoss::new(at, keys));
    world.fault_log.losses.push(DataLossEvent { at, key: None });
    for node in &gone {
        world.crash(*node, !world.faults.os_durability);
    }
    world.cluster.gone.extend(gone);
    world.publish(Observation::NodesDestroyed);
    world.count("permanently lost");
}

/// Requests a forced layout without the lost nodes, through a random survivor.
pub(crate) fn force_layout(world: &mut World) {
    let survivors: Vec<usize> = (0..world.cluster.hosts.len())
        .filter(|i| !world.cluster.gone.contains(i))
        .collect();
    let coordinator = *survivors
        .choose(&mut world.rng)
        .expect("some nodes are left");
    let Some(node) = &world.cluster.hosts[coordinator].node else {
        return;
    };
    let known = node.layouts();
    let gone = world.cluster.gone.iter().map(|i| NodeId(*i as u64));
    let dead: BTreeSet<NodeId> = gone.filter(|n| known.node(*n).is_some()).collect();
    if dead.iter().all(|n| known.is_dead(*n)) {
        return;
    }
    // Omit nodes that were already declared dead, even if still running. They may rejoin after this
    // change.
    let members = survivors
        .into_iter()
        .filter(|i| !known.is_dead(NodeId(*i as u64)));
    let regions = world.profile.regions;
    let machines = world.cluster.machines;
    let apply = ApplyLayoutRequest {
        version: known.newest().version() + 1,
        nodes: members
            .map(|i| node_spec(i, 1, regions, machines))
            .collect(),
        dead,
        accept_loss: true,
        override_buckets: false,
        feature_level: None,
        alterations: Vec::new(),
    };
    world.count("forced");
    world.send_own_request(0, coordinator, Request::Apply(Box::new(apply)));
}

/// Forces layouts until no node uses a layout with lost members.
pub(crate) fn force_layouts(world: &mut World, until: u64) {
    while world.now < until && world.cluster.has_lost_members() {
        force_layout(world);
        world.run_for(FORCE_EVERY_US);
    }
}
