//! One machine's clock is between five seconds and 30 minutes off. All faults here strike whole
//! machines.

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

/// Other faults follow one at a time, because a correction needs another machine's clock sample
/// after each step, and two after a restart.
#[derive(Default)]
pub(crate) struct WrongClockFault {
    /// A node on the machine with the wrong clock.
    victim: usize,
    suspended: Option<usize>,
}

/// Another machine is down while the wrong clock steps or boots, so it often stays uncorrected.
#[derive(Default)]
pub(crate) struct UnconfirmedClockFault {
    /// A node on the machine with the wrong clock.
    victim: usize,
}

impl WrongClockFault {
    /// Injects a fault, and returns its duration in microseconds.
    fn inject(&mut self, world: &mut World) -> u64 {
        let other = draw_other_machine(world, self.victim);
        match world.rng.random_range(0..6) {
            0 => {
                step_clock(world, self.victim);
                return 0;
            }
            1 => {
                crash(world, self.victim, OUTAGE_US);
                step_clock(world, self.victim);
            }
            2 => {
                crash(world, other, OUTAGE_US);
                step_clock(world, self.victim);
            }
            3 => {
                pause(world, other, OUTAGE_US);
                step_clock(world, self.victim);
            }
            4 => isolate(world, self.victim),
            _ => {
                pause(world, other, 2 * SUSPENSION_US);
                self.suspended = Some(other);
                return SUSPENSION_US;
            }
        }
        OUTAGE_US
    }
}

/// Returns a node that does not share a machine with `node`.
fn draw_other_machine(world: &mut World, node: usize) -> usize {
    let colocated = world.cluster.nodes_on_same_machine(node);
    let others: Vec<usize> = (0..world.cluster.hosts.len())
        .filter(|other| !colocated.contains(other))
        .collect();
    others[world.rng.random_range(0..others.len())]
}

fn step_clock(world: &mut World, node: usize) {
    let error_ms_max = [10_000, 200_000, ERROR_MS_MAX][world.rng.random_range(0..3)];
    let error_ms = world.rng.random_range(5_000..=error_ms_max);
    let sign = [1, 1, -1, -1, 0][world.rng.random_range(0..5)];
    // Leave the fault log as it is, because no check may be relaxed.
    world.step_machine_clock(node, sign * error_ms);
    world.count("clock step");
    if world.cluster.nodes_on_same_machine(node).len() > 1 {
        world.count("clock step of several nodes");
    }
}

fn crash(world: &mut World, node: usize, duration_us: u64) {
    for i in world.cluster.nodes_on_same_machine(node) {
        if world.cluster.hosts[i].node.is_some() {
            world.crash(i, true);
            world.schedule(duration_us, Event::Start(i));
        }
    }
}

fn pause(world: &mut World, node: usize, duration_us: u64) {
    for i in world.cluster.nodes_on_same_machine(node) {
        world.pause(i, duration_us);
    }
}

fn isolate(world: &mut World, node: usize) {
    let machine = world.cluster.nodes_on_same_machine(node);
    let side: Vec<bool> = (0..world.cluster.hosts.len())
        .map(|i| machine.contains(&i))
        .collect();
    world.network.split(&side);
    world.schedule(OUTAGE_US, Event::Heal);
}

impl Fault for WrongClockFault {
    fn start(&mut self, world: &mut World) {
        self.victim = world.rng.random_range(0..world.cluster.hosts.len());
        step_clock(world, self.victim);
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
            for i in world.cluster.nodes_on_same_machine(node) {
                world.resume_from_suspension(i, SUSPENSION_US);
            }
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

impl Fault for UnconfirmedClockFault {
    fn start(&mut self, world: &mut World) {
        self.victim = world.rng.random_range(0..world.cluster.hosts.len());
        // Let the workload store its values first.
        world.set_timer::<Self>(2 * SCRIPT_START_US);
    }

    fn on_timer(&mut self, world: &mut World) {
        if world.healing {
            return;
        }
        let absent = draw_other_machine(world, self.victim);
        crash(world, absent, 3 * OUTAGE_US);
        match world.rng.random_range(0..4) {
            0 => isolate(world, self.victim),
            // No machine keeps its sample of the absent one.
            1 => (0..world.cluster.hosts.len()).for_each(|node| crash(world, node, OUTAGE_US / 5)),
            _ => crash(world, self.victim, OUTAGE_US / 5),
        }
        step_clock(world, self.victim);
        world.set_timer::<Self>(3 * OUTAGE_US + RECOVERY_US);
    }
}
