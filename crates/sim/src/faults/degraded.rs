//! A gray failure: one node gets hanging syncs, a full disk, a slow or cut link, or a fast clock,
//! or becomes a latency outlier.

use std::time::Duration;

use Degradation::{CutLink, FastClock, FullDisk, HangingSyncs, Slow, SlowLink};
use quorate_ring::{Keyspace, Layout, NodeSpec, Partition};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha12Rng;

use super::SCRIPT_START_US;
use crate::fault_model::Outlier;
use crate::world::World;
use crate::world::actors::{ActorRequirement, Fault, Observation, SyncPoint};

/// A node whose clock is this far ahead still accepts timestamped writes.
const CLOCK_ERROR_MS: i64 = 1_200_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Degradation {
    HangingSyncs,
    FullDisk,
    SlowLink,
    FastClock,
    CutLink,
    Slow(Outlier),
}

pub(crate) struct DegradedNode {
    fault: Degradation,
    victim: usize,
    region_delay_us: u64,
}

impl DegradedNode {
    pub(crate) fn draw(seed: u64, layout: &Layout, rng: &mut ChaCha12Rng) -> Self {
        // Most victims are in the first region, which hosts the write owners.
        let home = layout.regions().next();
        let weight = |node: &NodeSpec| if Some(&*node.region) == home { 8 } else { 1 };
        let victim = layout.nodes().choose_weighted(rng, weight);
        let mut faults = [HangingSyncs, FullDisk, SlowLink, FastClock, CutLink];
        // A latency outlier needs peers in its region.
        if layout.regions().count() == 1 && seed / 20 % 2 == 1 {
            faults[..2].fill(Slow(Outlier::Syncs));
            faults[2] = Slow(Outlier::IncomingMessages);
        }
        let fault = faults[(seed / 4 % 5) as usize];
        let victim = if let Slow(_) = fault {
            // Only an owner has to step aside.
            let keyspace = Keyspace::new(3, None).expect("a valid keyspace");
            layout.preference(Partition(0), &keyspace).primaries[0]
        } else {
            victim.expect("a layout has nodes").id
        };
        DegradedNode {
            victim: victim.0 as usize,
            fault,
            region_delay_us: [5_000, 60_000][rng.random_range(0..2)],
        }
    }

    pub(crate) fn victim(&self) -> usize {
        self.victim
    }

    fn inject(&self, world: &mut World) {
        let name = match self.fault {
            Degradation::HangingSyncs => {
                world.faults.hanging_disk = Some(self.victim);
                "hanging syncs"
            }
            Degradation::FullDisk => {
                world.fill_disk(self.victim, true);
                "full disk"
            }
            Degradation::SlowLink => {
                world.faults.slow_node = Some(self.victim);
                "slow node"
            }
            Degradation::Slow(outlier) => {
                world.faults.outlier = Some((self.victim, outlier));
                "latency outlier"
            }
            Degradation::FastClock => {
                world.set_clock_jump(self.victim, CLOCK_ERROR_MS);
                "fast clock"
            }
            Degradation::CutLink => {
                let nodes = world.cluster.hosts.len();
                let other = (self.victim + world.rng.random_range(1..nodes)) % nodes;
                world.network.cut(self.victim, other);
                world.network.cut(other, self.victim);
                "cut link"
            }
        };
        world.count(name);
    }
}

impl Fault for DegradedNode {
    fn prepare(&mut self, world: &mut World) {
        world.faults.region_delay_us = self.region_delay_us;
        world.scope.is_calm = false;
        if let Slow(_) = self.fault {
            // A put that does not wait for the victim must be clearly faster than one that does.
            world.faults.delay_us_max = world.faults.delay_us_max.min(2_000);
            world.faults.sync_us_max = world.faults.sync_us_max.min(5_000);
            world.cluster.limits.report_jitter_max = Duration::from_millis(100);
        }
    }

    fn start(&mut self, world: &mut World) {
        if !world.actors.needs(ActorRequirement::FaultCues) {
            world.set_timer::<Self>(SCRIPT_START_US);
        }
    }

    fn on_timer(&mut self, world: &mut World) {
        if !world.healing {
            self.inject(world);
        }
    }

    fn observe(&mut self, world: &mut World, observation: Observation<'_>) {
        match observation {
            Observation::SyncPoint(SyncPoint::Inject { .. }) => self.inject(world),
            Observation::SyncPoint(SyncPoint::Revert) => world.set_clock_jump(self.victim, 0),
            _ => {}
        }
    }
}
