//! Isolates one node for longer than counters retain their operation ids.

use rand::RngExt;

use crate::focus::{ID_EXPIRY_US, ISOLATED_NODE};
use crate::world::World;
use crate::world::actors::Fault;
use crate::world::events::Event;

/// Cuts off one node from the first burst of counter increments until during or after the second
/// burst.
pub(crate) struct LongIsolationFault;

impl Fault for LongIsolationFault {
    fn start(&mut self, world: &mut World) {
        let delay_us = world.rng.random_range(1_000_000..2_000_000);
        world.set_timer::<Self>(delay_us);
    }

    fn on_timer(&mut self, world: &mut World) {
        let nodes = 0..world.cluster.hosts.len();
        let side: Vec<bool> = nodes.map(|node| node == ISOLATED_NODE).collect();
        world.network.split(&side);
        let duration_us = ID_EXPIRY_US + world.rng.random_range(0..8_000_000);
        world.schedule(duration_us, Event::Heal);
    }
}
