//! Failures and operator actions. Each implements [`Fault`](crate::world::actors::Fault).

pub(crate) mod alterations;
pub(crate) mod bursts;
pub(crate) mod changes;
pub(crate) mod cold_reads;
pub(crate) mod completion;
pub(crate) mod cuts;
mod data_loss;
pub(crate) mod degraded;
mod disaster;
pub(crate) mod isolation;
pub(crate) mod lifecycle;
pub(crate) mod moves;
pub(crate) mod random;
pub(crate) mod restarts;
pub(crate) mod retirements;
pub(crate) mod reverts;
pub(crate) mod updates;
pub(crate) mod wrong_clock;
pub(crate) mod wrong_region;

use quorate_protocol::Request;
use rand::RngExt;

use crate::losses::DataLossEvent;
use crate::world::World;
use crate::world::host::Host;

/// The start time of a scripted fault if no workload triggers it. All nodes are connected by then.
pub(crate) const SCRIPT_START_US: u64 = 2_000_000;
/// The maximum time until an applied layout reaches all nodes.
const APPLY_US_MAX: u64 = 1_000_000;
/// How far a clock may jump, in milliseconds: an hour or a year.
pub(crate) const JUMPS_MS: [i64; 4] = [HOUR_MS, -HOUR_MS, 8_760 * HOUR_MS, -8_760 * HOUR_MS];
const HOUR_MS: i64 = 3_600_000;

/// Whether the operator may take its next action: all nodes are connected and ready, and the last
/// applied layout has had time to propagate. Restarts may overlap with a rebalance, but the
/// operator issues one command at a time.
pub(crate) fn is_ready_for_operator(world: &World) -> bool {
    let is_ready = |host: &Host| host.node.as_ref().is_some_and(|n| n.ready().is_ok());
    world.now >= world.fault_log.applied_at + APPLY_US_MAX
        && world.network.is_fully_connected()
        && world.cluster.hosts.iter().all(is_ready)
}

/// Picks a random region to partition from the others. Returns, per node, whether it is in that
/// region.
pub(crate) fn pick_random_region(world: &mut World) -> Vec<bool> {
    let regions = world.profile.regions;
    let cut_off = world.rng.random_range(0..regions);
    (0..world.cluster.hosts.len())
        .map(|i| i % regions == cut_off)
        .collect()
}

/// Records in the fault log that an operator has declared a node dead.
pub(crate) fn declare_dead(world: &mut World, i: usize) {
    let at = world.now;
    world.fault_log.losses.push(DataLossEvent { at, key: None });
    world.fault_log.unaware_dead.insert(i);
    world.count("declared dead");
}

/// Sets the bootstrap throttle through `node`. Zero pauses the layout change.
pub(crate) fn set_throttle(world: &mut World, node: usize, bytes_per_second: Option<u64>) {
    if bytes_per_second == Some(0) && world.cluster.hosts[node].node.is_some() {
        world.count("change paused");
    }
    world.send_own_request(0, node, Request::SetThrottle(bytes_per_second));
}
