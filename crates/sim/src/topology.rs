//! Assigns simulated nodes to regions and machines.

use quorate_ring::{NodeId, NodeSpec};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha12Rng;

use crate::profile::Profile;

/// The regions of a cluster that has more than one. The nodes are distributed over them evenly.
const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// The region to which the buckets with CRDTs are restricted, if there is more than one.
pub(crate) const HOME: &str = REGIONS[0];

/// The region of a node.
pub(crate) fn region_of(node: usize, regions: usize) -> &'static str {
    match regions {
        1 => "here",
        _ => REGIONS[node % regions],
    }
}

/// Draws the number of machines in each region. In half of the seeds, each node has its own. These
/// seeds run as if nodes could not share machines.
pub(crate) fn draw_machines(seed: u64, profile: &Profile, nodes: usize) -> usize {
    let mut rng = ChaCha12Rng::seed_from_u64(seed);
    rng.set_stream(2);
    let most = (nodes + profile.spares).div_ceil(profile.regions);
    if rng.random_bool(0.5) {
        most
    } else {
        rng.random_range(usize::from(profile.copies)..=most)
    }
}

/// The first node on the machine of this node. All nodes of a machine are in the same region.
pub(crate) fn first_on_machine(node: usize, regions: usize, machines: usize) -> usize {
    node % (regions * machines)
}

/// The description of a node of the simulated cluster.
pub(crate) fn node_spec(i: usize, weight: u32, regions: usize, machines: usize) -> NodeSpec {
    let first = first_on_machine(i, regions, machines);
    NodeSpec {
        id: NodeId(i as u64),
        name: format!("node-{i}"),
        region: region_of(i, regions).to_owned(),
        zone: format!("zone-{first}"),
        weight,
        quic: format!("node-{i}:1"),
        http: format!("node-{i}:2"),
        machine: (first != i).then(|| format!("node-{first}")),
    }
}
