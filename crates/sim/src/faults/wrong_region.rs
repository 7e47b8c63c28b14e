//! The clocks of a whole region jump, and the region is cut off (rule R10).

use rand::RngExt;

use super::{JUMPS_MS, pick_random_region};
use crate::world::World;
use crate::world::actors::Fault;

/// The time within which all nodes detect a clock jump, a partition or a restart, in microseconds.
const NOTICE_US: u64 = 4_000_000;

/// Makes the clocks of a whole region jump. The entire script runs in [`Fault::start`], so this
/// must be the last fault of a run.
pub(crate) struct RegionClockJumpFault;

impl Fault for RegionClockJumpFault {
    fn start(&mut self, world: &mut World) {
        for _ in 0..3 {
            run_clock_jump_round(world);
        }
    }
}

/// Runs one round: a region's clocks jump together, the region is partitioned, and some of its
/// nodes crash. Exactly the outvoted minority must then reject timestamped writes. Once the clocks
/// are corrected, no node may reject them.
fn run_clock_jump_round(world: &mut World) {
    world.run_for(NOTICE_US);
    check_clock_faults(world, "all clocks are right", |_| Some(false));
    let is_wrong = pick_random_region(world);
    let wrong: Vec<_> = (0..is_wrong.len()).filter(|i| is_wrong[*i]).collect();
    let jump_ms = JUMPS_MS[world.rng.random_range(0..JUMPS_MS.len())];
    for i in &wrong {
        world.set_clock_jump(*i, jump_ms);
    }
    world.run_for(NOTICE_US);
    world.network.split(&is_wrong);
    let mut has_crashed = false;
    for i in &wrong {
        if world.rng.random_bool(0.5) {
            has_crashed = true;
            world.crash(*i, true);
            world.start(*i);
        }
    }
    world.run_for(NOTICE_US);
    let all: Vec<usize> = (0..is_wrong.len()).collect();
    let machines = world.cluster.count_machines(&all);
    let wrong_machines = world.cluster.count_machines(&wrong);
    let is_minority = |i: usize| {
        let side = if is_wrong[i] {
            wrong_machines
        } else {
            machines - wrong_machines
        };
        // Allow either behaviour after an even split with a crash. The nodes with wrong clocks may
        // have been outvoted if one of them crashed before the partition was detected.
        let is_ambiguous = is_wrong[i] && has_crashed && 2 * side == machines;
        (!is_ambiguous).then_some(2 * side < machines)
    };
    check_clock_faults(world, "the regions disagree and are cut apart", is_minority);
    for i in &wrong {
        world.set_clock_jump(*i, 0);
    }
    world.network.heal();
}

/// Checks which nodes reject timestamped writes. `must_reject` returns `None` if either behaviour
/// is allowed.
fn check_clock_faults(world: &mut World, when: &str, must_reject: impl Fn(usize) -> Option<bool>) {
    for (i, host) in world.cluster.hosts.iter().enumerate() {
        let fault = host
            .node
            .as_ref()
            .and_then(|node| node.inspect().clock_fault());
        if must_reject(i).is_some_and(|must| must != fault.is_some()) {
            world.violations.push(format!(
                "{when}, but node {i} has the clock fault {fault:?}"
            ));
        }
    }
}
