//! Assigns simulated nodes to regions and machines.

use std::collections::BTreeSet;

use quorate_ring::{NodeId, NodeSpec};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use crate::profile::Profile;

/// The regions of a multi-region cluster. Nodes are distributed evenly across them.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// The region to which CRDT buckets are restricted in a multi-region cluster.
pub(crate) const HOME: &str = REGIONS[0];

/// Returns a node's region, assigned round-robin.
pub(crate) fn node_region(node: usize, regions: usize) -> &'static str {
    match regions {
        1 => "here",
        _ => REGIONS[node % regions],
    }
}

/// Draws the number of machines per region. Unless the profile has large machines, every node has
/// its own machine in half of the seeds.
pub(crate) fn draw_machines(seed: u64, profile: &Profile, nodes: usize) -> usize {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    rng.set_stream(2);
    let machines_max = (nodes + profile.spares).div_ceil(profile.regions);
    if profile.large_machines {
        usize::from(profile.copies) + rng.random_range(0..=1)
    } else if rng.random_bool(0.5) {
        machines_max
    } else {
        rng.random_range(usize::from(profile.copies)..=machines_max)
    }
}

/// Returns the lowest node id on this node's machine. All nodes of a machine are in one region.
pub(crate) fn first_on_machine(node: usize, regions: usize, machines: usize) -> usize {
    node % (regions * machines)
}

/// Returns the number of distinct machines in a layout's nodes.
pub(crate) fn count_machines(nodes: &[NodeSpec]) -> usize {
    let machines: BTreeSet<&str> = nodes.iter().map(NodeSpec::machine_name).collect();
    machines.len()
}

/// Builds the layout entry of simulated node `i`.
pub(crate) fn node_spec(i: usize, weight: u32, regions: usize, machines: usize) -> NodeSpec {
    let first = first_on_machine(i, regions, machines);
    NodeSpec {
        id: NodeId(i as u64),
        name: format!("node-{i}"),
        region: node_region(i, regions).to_owned(),
        zone: format!("zone-{first}"),
        weight,
        quic: format!("node-{i}:1"),
        http: format!("node-{i}:2"),
        machine: (first != i).then(|| format!("node-{first}")),
    }
}
