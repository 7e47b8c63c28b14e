//! Repeatedly cuts one link or crashes a minority, so that a connected majority always remains.

use rand::RngExt;

use super::{SCRIPT_START_US, is_ready_for_operator};
use crate::random::SharedRng;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Fault, Observation, SyncPoint};
use crate::world::events::Event;

/// The duration of each outage, in microseconds.
const CUT_US: u64 = 4_500_000;
/// The minimum time between two outages, in microseconds.
const GAP_US: u64 = 250_000;

pub(crate) struct MinorityPartitionFault {
    rng: SharedRng,
    is_cut: bool,
    ends_at: u64,
}

impl MinorityPartitionFault {
    pub(crate) fn new(rng: SharedRng) -> Self {
        MinorityPartitionFault {
            rng,
            is_cut: false,
            ends_at: u64::MAX,
        }
    }

    /// Starts an outage by cutting a link or crashing a minority, or ends the current outage.
    fn toggle_cut(&mut self, world: &mut World) {
        let nodes = world.cluster.hosts.len();
        if self.is_cut {
            world.network.heal();
            for node in 0..nodes {
                world.schedule(0, Event::Start(node));
            }
        } else if !is_ready_for_operator(world) {
            return world.set_timer::<Self>(GAP_US);
        } else {
            let one = self.rng.random_range(0..nodes);
            let other = (one + self.rng.random_range(1..nodes)) % nodes;
            if self.rng.random_bool(0.6) {
                world.network.cut(one, other);
                world.network.cut(other, one);
                world.count("cut link");
            } else {
                for node in [one, other].into_iter().take((world.cluster.n - 1) / 2) {
                    world.crash(node, true);
                }
                world.count("minority down");
            }
        }
        self.is_cut = !self.is_cut;
        world.fault_log.cut_changed_at = world.now;
        let delay_us = if self.is_cut { CUT_US } else { GAP_US };
        world.set_timer::<Self>(delay_us);
    }
}

impl Fault for MinorityPartitionFault {
    fn start(&mut self, world: &mut World) {
        if !world.actors.needs(ActorRequirement::FaultCues) {
            world.set_timer::<Self>(SCRIPT_START_US);
        }
    }

    fn on_timer(&mut self, world: &mut World) {
        if world.now >= self.ends_at {
            world.publish(Observation::SyncPoint(SyncPoint::Deadline));
        } else if !world.healing {
            self.toggle_cut(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        if let Observation::SyncPoint(SyncPoint::Inject { ends_at }) = observation {
            self.ends_at = ends_at;
            self.toggle_cut(world);
        }
    }
}
