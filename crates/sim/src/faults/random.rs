//! Injects the fault model's faults into random nodes at random times.

use quorate_node::{DataLossCause, Input};
use quorate_ring::{Layout, NodeId};
use quorate_storage::Family;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::data_loss::{
    Corruptor, DiskReplacer, can_inject_data_loss, corrupt_merkle_leaf, corrupt_startup_row,
    lose_merkle_leaf,
};
use super::{JUMPS_MS, pick_random_region};
use crate::fault_model::{FAULT_US_MAX, FaultKind, REGION_PAUSE_US_MAX};
use crate::topology::count_machines;
use crate::world::actors::{ActorRequirement, Fault};
use crate::world::events::Event;
use crate::world::{CONNECTION_CHECK_US, World};

#[derive(Default)]
pub(crate) struct RandomFaults {
    disks: DiskReplacer,
    corruptor: Corruptor,
}

impl Fault for RandomFaults {
    fn start(&mut self, world: &mut World) {
        schedule_fault(world);
    }

    fn on_timer(&mut self, world: &mut World) {
        if !world.healing {
            self.inject_fault(world);
            schedule_fault(world);
        }
    }
}

impl RandomFaults {
    fn inject_fault(&mut self, world: &mut World) {
        let Some(&fault) = world.faults.kinds.choose(&mut world.rng) else {
            return;
        };
        // A process that ends between a revert and its detection is a limit of rule R20.
        if world.reverted.is_any_running() && matches!(fault, FaultKind::Crash | FaultKind::Stop) {
            return;
        }
        let nodes = world.cluster.hosts.len();
        let mut targets = world.cluster.installed_nodes();
        if let [only] = targets[..] {
            // Add a second target, because link faults need two nodes.
            targets.push((only + 1) % nodes);
        }
        let victim_index = world.rng.random_range(0..targets.len());
        let other = (victim_index + world.rng.random_range(1..targets.len())) % targets.len();
        let victim = targets[victim_index];
        let other = targets[other];
        let duration_us = world.rng.random_range(10_000..FAULT_US_MAX);
        let loses_power = !world.faults.os_durability;
        let wipe_chance = if world.profile.mixed { 0.7 } else { 0.2 };
        let name = match fault {
            FaultKind::Crash => {
                // One process runs all nodes of a machine.
                for i in world.cluster.nodes_on_same_machine(victim) {
                    if world.cluster.hosts[i].node.is_some() {
                        world.crash(i, loses_power);
                        world.schedule(duration_us, Event::Start(i));
                    }
                }
                "crash"
            }
            FaultKind::Stop => {
                world.request_shutdown(victim, duration_us);
                "stop"
            }
            FaultKind::PowerLoss => {
                for i in 0..nodes {
                    if world.cluster.hosts[i].node.is_some() {
                        world.crash(i, loses_power);
                        let delay = world.rng.random_range(10_000..2_000_000);
                        world.schedule(delay, Event::Start(i));
                    }
                }
                "power loss"
            }
            FaultKind::Pause => {
                world.pause(victim, duration_us);
                "pause"
            }
            FaultKind::RegionPause => {
                pause_region(world, victim);
                "region pause"
            }
            FaultKind::Partition => {
                let ignores_regions = world.profile.regions == 1
                    || (world.profile.lifecycle && world.rng.random_bool(0.7));
                let side: Vec<bool> = if ignores_regions {
                    (0..nodes).map(|_| world.rng.random_bool(0.5)).collect()
                } else {
                    pick_random_region(world)
                };
                world.network.split(&side);
                world.schedule(duration_us, Event::Heal);
                "partition"
            }
            FaultKind::OneWay => {
                world.network.cut(victim, other);
                world.schedule(duration_us, Event::Heal);
                "one-way link"
            }
            FaultKind::CutLink => {
                world.network.cut(victim, other);
                world.network.cut(other, victim);
                world.schedule(duration_us, Event::Heal);
                "cut link"
            }
            FaultKind::FullDisk => {
                if let Some(epoch) = world.cluster.running_epoch(victim)
                    && !world.cluster.hosts[victim].paused
                {
                    world.fill_disk(victim, true);
                    world.schedule(
                        duration_us,
                        Event::DiskSpaceFreed {
                            node: victim,
                            epoch,
                        },
                    );
                }
                "full disk"
            }
            FaultKind::FailingReads => {
                world.cluster.hosts[victim].reads_fail =
                    [0.02, 0.2, 1.0][world.rng.random_range(0..3)];
                world.schedule(duration_us, Event::Readable(victim));
                "failing reads"
            }
            FaultKind::ClockJump => {
                let victim = match world.fault_log.clocks_jumped.first() {
                    Some(jumped) if world.actors.needs(ActorRequirement::OneWrongClock) => *jumped,
                    _ => victim,
                };
                let jump_ms = JUMPS_MS[world.rng.random_range(0..JUMPS_MS.len())];
                // Never give a majority of the clocks the same error. The nodes could not detect
                // it, and would delete values that have not expired.
                let cluster = &world.cluster;
                let all: Vec<usize> = (0..nodes).collect();
                let same = all.iter().filter(|i| cluster.hosts[**i].jump_ms == jump_ms);
                let is_minority =
                    2 * (cluster.count_machines(same) + 1) <= cluster.count_machines(&all);
                let has_majority = |layout: &Layout| count_machines(layout.nodes()) >= 3;
                let is_outvoted =
                    !world.profile.lifecycle || cluster.layouts().iter().all(has_majority);
                if is_minority && is_outvoted {
                    world.set_clock_jump(victim, jump_ms);
                    // Correct the clock after four fault durations. That usually gives every node
                    // time to notice the jump, and clients time to write.
                    world.schedule(duration_us * 4, Event::SetClock(victim));
                }
                "clock jump"
            }
            FaultKind::Rollback
                if world.rng.random_bool(wipe_chance) && self.disks.wipe_disk(world, victim) =>
            {
                world.schedule(duration_us, Event::Start(victim));
                "empty disk"
            }
            FaultKind::Rollback => {
                if self.disks.roll_back(world, victim) {
                    "rollback"
                } else {
                    "copy of a disk"
                }
            }
            FaultKind::Corruption if world.profile.linearizable && world.rng.random_bool(0.25) => {
                if corrupt_startup_row(world, victim, Family::Meta, b"acceptor/") {
                    world.schedule(duration_us, Event::Start(victim));
                    "corrupt acceptor row"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if world.rng.random_bool(0.3) => {
                if corrupt_merkle_leaf(world, victim) {
                    "corrupt entry of a tree"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::RecordLoss if world.rng.random_bool(0.1) => {
                if lose_merkle_leaf(world, victim) {
                    "lost entry of a tree"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if world.rng.random_bool(0.3) => {
                if corrupt_startup_row(world, victim, Family::Vnodes, b"") {
                    world.schedule(duration_us, Event::Start(victim));
                    "corrupt clock"
                } else {
                    "nothing to lose"
                }
            }
            FaultKind::Corruption if self.corruptor.corrupt_hint(world, victim) => "corrupt hint",
            FaultKind::RecordLoss | FaultKind::Corruption => {
                if !self.corruptor.corrupt_or_lose_record(world, victim, fault) {
                    "nothing to lose"
                } else if fault == FaultKind::Corruption {
                    "corrupt record"
                } else {
                    "lost record"
                }
            }
            FaultKind::LoseUnsyncedData => {
                if world.cluster.running_epoch(victim).is_some()
                    && can_inject_data_loss(world, victim)
                {
                    world.crash(victim, true);
                    world.cluster.hosts[victim].loss = Some(DataLossCause::Unsynced);
                    world.fault_log.record_loss(world.now, victim);
                    world.schedule(duration_us, Event::Start(victim));
                }
                "power loss of one under os"
            }
            FaultKind::Reset => {
                if world.cluster.running_epoch(victim).is_some()
                    && !world.cluster.hosts[victim].paused
                    && world.network.reset(victim, other)
                {
                    world.handle_input(victim, Input::Down(NodeId(other as u64)));
                }
                "reset"
            }
        };
        world.count(name);
    }
}

/// Schedules the next random fault, if the current fault model has any.
pub(crate) fn schedule_fault(world: &mut World) {
    if world.faults.kinds.is_empty() {
        return;
    }
    let gap = world.rng.random_range(0..world.faults.fault_gap_us * 2);
    world.set_timer::<RandomFaults>(gap);
}

/// Pauses most other nodes in this node's region. The previous pause must have ended and all
/// nodes must be connected, so that pauses never add up to a stall.
fn pause_region(world: &mut World, spared: usize) {
    if world.fault_log.spared_by_region_pause(world.now).is_some()
        || !world.network.is_fully_connected()
    {
        return;
    }
    let duration_us = world.rng.random_range(10_000..REGION_PAUSE_US_MAX);
    world.fault_log.region_pause =
        Some((spared, world.now + duration_us + 2 * CONNECTION_CHECK_US));
    for i in 0..world.cluster.hosts.len() {
        if i != spared && !world.cluster.is_cross_region(spared, i) && world.rng.random_bool(0.9) {
            world.pause(i, duration_us);
        }
    }
}
