//! Defers all faults until the buckets exist, because creating a linearizable bucket needs all
//! nodes. Then times the random faults to coincide with request bursts, so that they interrupt
//! Paxos rounds.

use rand::RngExt;

use super::random::RandomFaults;
use crate::fault_model::FaultModel;
use crate::random::SharedRng;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Fault, Observation, SyncPoint};

/// A time that no run reaches, in microseconds.
const NEVER_US: u64 = 1 << 40;

pub(crate) struct BurstFaults {
    rng: SharedRng,
    /// The run's fault model, which is held back until the buckets exist.
    deferred: Option<FaultModel>,
}

impl BurstFaults {
    pub(crate) fn new(rng: SharedRng) -> Self {
        BurstFaults {
            rng,
            deferred: None,
        }
    }
}

impl Fault for BurstFaults {
    fn prepare(&mut self, world: &mut World) {
        if !world.actors.needs(ActorRequirement::TimeToCreate) {
            return;
        }
        let healthy = FaultModel {
            os_durability: world.faults.os_durability,
            parked_us_max: world.faults.parked_us_max,
            ..FaultModel::none()
        };
        self.deferred = Some(std::mem::replace(&mut world.faults, healthy));
        // Defer operator actions as well.
        world.fault_log.applied_at = NEVER_US;
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        let Observation::SyncPoint(SyncPoint::Ready {
            delay_us,
            gap_us,
            bursts,
        }) = observation
        else {
            return;
        };
        let Some(faults) = self.deferred.take() else {
            return;
        };
        // The approximate duration of a write.
        let write_us = 4 * (faults.delay_us_max + faults.region_delay_us) + 2 * faults.sync_us_max;
        let chance = [0.1, 0.2, 0.4][self.rng.random_range(0..3)];
        for burst in 0..bursts {
            if self.rng.random_bool(chance) {
                let at_us = delay_us + burst * gap_us + self.rng.random_range(0..write_us);
                world.set_timer::<RandomFaults>(at_us);
            }
        }
        world.faults = FaultModel {
            fault_gap_us: NEVER_US,
            ..faults
        };
        world.fault_log.applied_at = 0;
    }
}
