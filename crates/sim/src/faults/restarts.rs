//! Rolling restarts with graceful shutdown. In the profile `restarts`, an operator restarts one
//! node after the other. No command of a Redis client at another node may fail meanwhile.

use rand::Rng;

use super::is_operator_free;
use crate::world::World;
use crate::world::actors::Fault;

/// The longest pause between two looks of the operator at the cluster.
const RESTART_GAP_US_MAX: u64 = 2_000_000;
/// The longest time from the request to stop until the next start.
const RESTART_US_MAX: u64 = 1_500_000;

pub(crate) struct RollingRestartFault;

impl Fault for RollingRestartFault {
    fn start(&mut self, world: &mut World) {
        world.set_timer::<Self>(1_000_000);
    }

    /// The operator restarts a node, unless the last step is still under way.
    fn on_timer(&mut self, world: &mut World) {
        if world.healing {
            return;
        }
        let gap = world.rng.random_range(0..RESTART_GAP_US_MAX);
        world.set_timer::<Self>(gap);
        if is_operator_free(world) {
            let node = world.rng.random_range(0..world.cluster.hosts.len());
            let restart_us = world.rng.random_range(0..RESTART_US_MAX);
            world.fault_log.restarted = Some(node);
            world.count("restart");
            world.request_shutdown(node, restart_us);
        }
    }
}
