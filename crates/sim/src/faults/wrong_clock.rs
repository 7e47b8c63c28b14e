//! One node's clock is between five seconds and 30 minutes off (decision 13).
//!
//! Other faults follow one at a time, because a correction needs a peer's clock sample after each
//! step, and two after a restart.

use rand::RngExt;

use super::SCRIPT_START_US;
use crate::world::World;
use crate::world::actors::Fault;
use crate::world::events::Event;

/// The largest clock error. With the nodes' permanent errors, it stays below 30 minutes, even for a
/// node that has just resumed, to which its peers' last reports seem behind by the suspension.
const ERROR_MS_MAX: i64 = 1_795_000 - SUSPENSION_US as i64 / 1_000;
/// How long a crash, a pause or a partition lasts, in microseconds.
const OUTAGE_US: u64 = 2_500_000;
/// The time for all nodes to reconnect before the next fault, in microseconds.
const RECOVERY_US: u64 = 2_000_000;
/// How long a node is suspended, in microseconds. It exceeds the workload's tolerance.
const SUSPENSION_US: u64 = 12_000_000;

#[derive(Default)]
pub(crate) struct WrongClockFault {
    victim: usize,
    suspended: Option<usize>,
}

impl WrongClockFault {
    fn step_clock(&self, world: &mut World) {
        let error_ms_max = [10_000, 200_000, ERROR_MS_MAX][world.rng.random_range(0..3)];
        let error_ms = world.rng.random_range(5_000..=error_ms_max);
        let sign = [1, 1, -1, -1, 0][world.rng.random_range(0..5)];
        // Leave the fault log as it is, because no check may be relaxed.
        world.cluster.hosts[self.victim].jump_ms = sign * error_ms;
        world.cluster.hosts[self.victim].stepped_at = Some(world.now);
        world.send_host_stats(self.victim);
        world.count("clock step");
    }

    /// Injects a fault, and returns its duration in microseconds.
    fn inject(&mut self, world: &mut World) -> u64 {
        let nodes = world.cluster.hosts.len();
        let other = (self.victim + world.rng.random_range(1..nodes)) % nodes;
        match world.rng.random_range(0..6) {
            0 => {
                self.step_clock(world);
                return 0;
            }
            1 => {
                crash(world, self.victim);
                self.step_clock(world);
            }
            2 => {
                crash(world, other);
                self.step_clock(world);
            }
            3 => {
                world.pause(other, OUTAGE_US);
                self.step_clock(world);
            }
            4 => isolate(world, self.victim),
            _ => {
                world.pause(other, 2 * SUSPENSION_US);
                self.suspended = Some(other);
                return SUSPENSION_US;
            }
        }
        OUTAGE_US
    }
}

fn crash(world: &mut World, node: usize) {
    world.crash(node, true);
    world.schedule(OUTAGE_US, Event::Start(node));
}

fn isolate(world: &mut World, node: usize) {
    let side: Vec<bool> = (0..world.cluster.hosts.len()).map(|i| i == node).collect();
    world.network.split(&side);
    world.schedule(OUTAGE_US, Event::Heal);
}

impl Fault for WrongClockFault {
    fn start(&mut self, world: &mut World) {
        self.victim = world.rng.random_range(0..world.cluster.hosts.len());
        self.step_clock(world);
        world.set_timer::<Self>(SCRIPT_START_US);
    }

    fn on_timer(&mut self, world: &mut World) {
        if world.healing {
            return;
        }
        if let Some(node) = self.suspended.take() {
            if world.rng.random_bool(0.5) {
                isolate(world, node);
            }
            world.resume_from_suspension(node, SUSPENSION_US);
            world.count("suspension");
            return world.set_timer::<Self>(OUTAGE_US + RECOVERY_US);
        }
        let duration_us = self.inject(world);
        if self.suspended.is_some() {
            world.set_timer::<Self>(duration_us);
        } else {
            world.set_timer::<Self>(duration_us + RECOVERY_US);
        }
    }
}
