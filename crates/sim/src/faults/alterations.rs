//! Alterations of keyspaces: operators raise and lower `n`, add and remove regions, and move the
//! home region, as a part of their layout changes.
//!
//! The clients of registers then use only the quorums `1`, `quorum` and `all`. These overlap for
//! every `n` as 1, 2 and 3 of three replicas do, so the oracle counts them in this way.
//!
//! If a seed may lose disks or declare nodes dead, every layout keeps three replicas of each key.
//! In other seeds, a set may shrink to one replica, but every region keeps a node.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{Keyspace, Layout, NodeSpec, Partition, Replication, ReplicationChange};
use rand::Rng;
use rand::seq::IndexedRandom;

use crate::clients::NOMINAL_N;
use crate::world::World;

/// The greatest `n` of an alteration.
const N_MAX: u8 = 5;
/// How many alterations an operator draws to find one that is possible.
const DRAWS_MAX: usize = 20;

/// Counts how an alteration changes its set, so that tests can require each kind.
fn count_kinds(counts: &mut BTreeMap<&str, u64>, old: &Layout, new: &Layout, set: &Keyspace) {
    let (from, to) = (old.replication(set), new.replication(set));
    let has_more = |one: &Replication, other: &Replication| {
        let mut regions = new.regions();
        regions.any(|region| one.covers(region) && !other.covers(region))
    };
    for (kind, is_so) in [
        ("n raised", to.n > from.n),
        ("n lowered", to.n < from.n),
        ("region added", has_more(&to, &from)),
        ("region removed", has_more(&from, &to)),
        ("home moved", to.home != from.home),
    ] {
        if is_so {
            *counts.entry(kind).or_default() += 1;
        }
    }
}

/// Draws the alterations of the layout after `current`, which has these nodes. `None` if the
/// operator finds none that keeps enough replicas.
pub(crate) fn draw_alterations(
    world: &mut World,
    current: &Layout,
    nodes: &[NodeSpec],
) -> Option<Vec<ReplicationChange>> {
    if !world.profile.alterations {
        return Some(Vec::new());
    }
    let mut sets = world.cluster.keyspaces();
    sets.retain(|set| set.is_linearizable == world.profile.linearizable);
    // The first set has most of the keys.
    let set = if world.rng.random_bool(0.6) {
        sets.first()?
    } else {
        sets.choose(&mut world.rng)?
    };
    for _ in 0..DRAWS_MAX {
        let mut alterations = Vec::new();
        if nodes == current.nodes() || world.rng.random_bool(0.7) {
            let (set, to) = (set.clone(), draw_replication(world, nodes));
            alterations.push(ReplicationChange { keyspace: set, to });
        }
        if let Ok(next) = current.next_altered(nodes.to_vec(), &alterations)
            && has_enough_replicas(world, &next, &sets)
        {
            count_kinds(&mut world.stats.counts, current, &next, set);
            return Some(alterations);
        }
    }
    None
}

fn draw_replication(world: &mut World, nodes: &[NodeSpec]) -> Replication {
    let all = BTreeSet::from_iter(nodes.iter().map(|node| node.region.clone()));
    let mut regions = Vec::from_iter(all);
    let names_regions = world.profile.linearizable || world.rng.random_bool(0.7);
    if names_regions {
        let many = world.rng.random_range(1..=regions.len());
        let chosen = regions.choose_multiple(&mut world.rng, many);
        regions = chosen.cloned().collect();
    }
    let home = regions.choose(&mut world.rng).cloned();
    Replication {
        n: world.rng.random_range(1..=N_MAX),
        home: home.filter(|_| world.rng.random_bool(0.6)),
        regions: names_regions.then_some(regions),
    }
}

/// Whether the faults of this seed cannot destroy all copies of a key in a layout.
fn has_enough_replicas(world: &World, layout: &Layout, sets: &[Keyspace]) -> bool {
    let has_enough = |set: &Keyspace| layout.primaries(Partition(0), set).len() >= world.cluster.n;
    // A client may be creating a bucket in any region. Its last region could not retire.
    let may_lose_regions = world.cluster.n == NOMINAL_N;
    sets.iter().all(has_enough)
        && (may_lose_regions || layout.regions().count() == world.profile.regions)
}
