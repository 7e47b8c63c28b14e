//! Rolling restarts with graceful shutdown, for the `restarts` profile. While a node restarts, no
//! Redis command at any other node may fail.

use rand::RngExt;

use super::is_ready_for_operator;
use crate::world::World;
use crate::world::actors::Fault;

/// The maximum interval between two restart attempts.
const RESTART_GAP_US_MAX: u64 = 2_000_000;
/// The maximum time from a shutdown request to the restart.
const RESTART_US_MAX: u64 = 1_500_000;

pub(crate) struct RollingRestartFault;

impl Fault for RollingRestartFault {
    fn start(&mut self, world: &mut World) {
        world.set_timer::<Self>(1_000_000);
    }

    /// Restarts a random node, unless the previous operator action is still in progress.
    fn on_timer(&mut self, world: &mut World) {
        if world.healing {
            return;
        }
        let gap = world.rng.random_range(0..RESTART_GAP_US_MAX);
        world.set_timer::<Self>(gap);
        if is_ready_for_operator(world) {
            let node = world.rng.random_range(0..world.cluster.hosts.len());
            let restart_us = world.rng.random_range(0..RESTART_US_MAX);
            world.fault_log.restarted = Some(node);
            world.count("restart");
            world.request_shutdown(node, restart_us);
        }
    }
}
