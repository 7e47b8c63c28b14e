//! Keyspace alterations: as part of a layout change, operators raise and lower `n`, add and remove
//! regions, and move the home region.
//!
//! Register clients then use only the quorums `1`, `quorum` and `all`. For every `n`, these
//! intersect like 1, 2 and 3 of three replicas, which is how the oracle counts them.
//!
//! If a run may lose disks or declare nodes dead, every layout keeps three replicas of each key.
//! In other runs, a keyspace may shrink to one replica, but every region keeps a node.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{Keyspace, Layout, NodeSpec, Partition, Replication, ReplicationChange};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::clients::NOMINAL_N;
use crate::world::World;

/// The maximum replication factor that a replication change sets.
const N_MAX: u8 = 5;
/// The number of attempts to draw a feasible replication change.
const DRAWS_MAX: usize = 20;

/// Counts the kinds of replication change in a run, so that tests can require each kind to occur.
fn count_alteration_kinds(
    counts: &mut BTreeMap<&str, u64>,
    old: &Layout,
    new: &Layout,
    keyspace: &Keyspace,
) {
    let from = old.replication(keyspace);
    let to = new.replication(keyspace);
    let has_more = |one: &Replication, other: &Replication| {
        let mut regions = new.regions();
        regions.any(|region| one.covers(region) && !other.covers(region))
    };
    for (kind, applies) in [
        ("n raised", to.n > from.n),
        ("n lowered", to.n < from.n),
        ("region added", has_more(&to, &from)),
        ("region removed", has_more(&from, &to)),
        ("home moved", to.home != from.home),
    ] {
        if applies {
            *counts.entry(kind).or_default() += 1;
        }
    }
}

/// Draws the replication changes for the layout that follows `current` and consists of `nodes`.
/// Returns `None` if no attempt keeps enough replicas.
pub(crate) fn draw_alterations(
    world: &mut World,
    current: &Layout,
    nodes: &[NodeSpec],
) -> Option<Vec<ReplicationChange>> {
    if !world.profile.alterations {
        return Some(Vec::new());
    }
    let mut keyspaces = world.cluster.keyspaces();
    keyspaces.retain(|keyspace| keyspace.is_linearizable == world.profile.linearizable);
    // Prefer the first keyspace, which holds most of the keys.
    let keyspace = if world.rng.random_bool(0.6) {
        keyspaces.first()?
    } else {
        keyspaces.choose(&mut world.rng)?
    };
    for _ in 0..DRAWS_MAX {
        let mut alterations = Vec::new();
        if nodes == current.nodes() || world.rng.random_bool(0.7) {
            alterations.push(ReplicationChange {
                keyspace: keyspace.clone(),
                to: draw_replication(world, nodes),
            });
        }
        if let Ok(next) = current.next_altered(nodes.to_vec(), &alterations)
            && has_enough_replicas(world, &next, &keyspaces)
        {
            count_alteration_kinds(&mut world.stats.counts, current, &next, keyspace);
            return Some(alterations);
        }
    }
    None
}

fn draw_replication(world: &mut World, nodes: &[NodeSpec]) -> Replication {
    let all: BTreeSet<_> = nodes.iter().map(|node| node.region.clone()).collect();
    let mut regions: Vec<_> = all.into_iter().collect();
    let names_regions = world.profile.linearizable || world.rng.random_bool(0.7);
    if names_regions {
        let count = world.rng.random_range(1..=regions.len());
        let chosen = regions.sample(&mut world.rng, count);
        regions = chosen.cloned().collect();
    }
    let home = regions.choose(&mut world.rng).cloned();
    let n = world.rng.random_range(1..=N_MAX);
    let has_home = home.is_some() && world.rng.random_bool(0.6);
    Replication {
        n,
        home: if has_home { home } else { None },
        regions: names_regions.then_some(regions),
    }
}

/// Whether the layout has enough replicas that this run's faults cannot destroy all replicas of a
/// key.
fn has_enough_replicas(world: &World, layout: &Layout, keyspaces: &[Keyspace]) -> bool {
    // A client may be creating a bucket in any region, and a bucket's last region cannot retire.
    let may_lose_regions = world.cluster.n == NOMINAL_N;
    keyspaces
        .iter()
        .all(|keyspace| layout.primaries(Partition(0), keyspace).len() >= world.cluster.n)
        && (may_lose_regions || layout.regions().count() == world.profile.regions)
}
