//! Composes a run from a seed and a profile, and takes it through its phases: faults, healing and
//! final checks. Only this module decides which workloads run with which faults.

mod catalog;
mod clusters;
mod final_checks;
pub(crate) mod growth;
mod mixed;
mod sales;
mod setup;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::catalog::add_actors;
use self::final_checks::FinalStateChecker;
use self::mixed::feature_pairs;
use self::setup::Setup;
use crate::checkers::add_checkers;
use crate::checkers::convergence::SWEEP_US;
use crate::clients::{OperationMix, TTL_MS_MAX};
use crate::fault_model::LATE_MERGE_US_MAX;
use crate::faults::reverts::RevertFault;
use crate::focus::TargetScenario;
use crate::history::Outcome;
use crate::oracle::{check_key, check_listings};
use crate::profile::Profile;
use crate::workloads::registers::quorum_replica_count;
use crate::workloads::{flood, retirements};
use crate::world::actors::{ActorRegistry, ActorRequirement, Observation};
use crate::world::{SETTLE_US, STATUS_US, World};
use crate::{REQUESTS_SENT, REQUESTS_SUCCEEDED, Report};

/// Maximum time until every node has compared its bucket table with every other node.
pub(crate) const COMPARE_ALL_TABLES_US: u64 = 60_000_000;
/// The time limit for the clients to finish, in microseconds.
const RUN_US_MAX: u64 = 60_000_000;
/// Maximum time after healing until an operator's last layout is chosen, in microseconds.
const APPLY_US_MAX: u64 = 60_000_000;
const APPLY_POLL_US: u64 = 100_000;

/// A simulation run: a [`World`] with its workloads, faults and checkers.
pub(crate) struct Simulation {
    seed: u64,
    world: World,
    mix: OperationMix,
}

impl Simulation {
    /// Draws the world, the workloads and the faults from a random seed, and starts them.
    pub(crate) fn new(seed: u64, profile: &Profile) -> Self {
        let Setup {
            mut world,
            mix,
            cold_reads,
        } = Setup::draw(seed, profile);
        add_checkers(&mut world.actors, &mix.keys);
        if let Some(cold_reads) = cold_reads {
            world.actors.add_fault(cold_reads);
        }
        add_actors(&mut world, seed, &mix);
        if profile.focus == Some(TargetScenario::Reverts) {
            let profile = profile.clone();
            let new_world = move || Simulation::new(seed, &profile).world;
            world.actors.add_fault(RevertFault::new(new_world));
        }
        world.boot();
        Simulation { seed, world, mix }
    }

    pub(crate) fn run(mut self) -> Report {
        run_faults(&mut self.world);
        self.finish()
    }

    /// Heals the cluster, and runs all final checks.
    fn finish(self) -> Report {
        let Simulation {
            seed,
            mut world,
            mix,
        } = self;
        run_healing(&mut world);
        let at_rest = FinalStateChecker::new(&mix.keys).check_convergence(&mut world);
        world.publish(Observation::Finished);
        let history: Vec<_> = world.actors.history().cloned().collect();
        let n = quorum_replica_count(&world, &mix);
        for (key, values) in &at_rest {
            world.violations.extend(check_key(key, n, &history, values));
            world.violations.extend(check_listings(key, n, &history));
        }
        let mut counts = BTreeMap::new();
        for (event, count) in &world.stats.events {
            counts.insert(format!("{event:?}"), *count);
        }
        for (name, count) in &world.stats.counts {
            counts.insert((*name).to_owned(), *count);
        }
        counts.extend(feature_pairs(&world).into_iter().map(|pair| (pair, 1)));
        let succeeded = history.iter().filter(|op| op.outcome == Outcome::Ok);
        let count_of = |name: &str| counts.get(name).copied().unwrap_or(0);
        Report {
            seed,
            operations: history.len() as u64 + count_of(REQUESTS_SENT),
            succeeded: succeeded.count() as u64 + count_of(REQUESTS_SUCCEEDED),
            elapsed: world.elapsed(),
            trace: *world.stats.trace.finalize().as_bytes(),
            violations: world.violations,
            counts,
            history,
        }
    }
}

/// Runs the first phase, in which clients work while faults are injected.
pub(crate) fn run_faults(world: &mut World) {
    if world.profile.overload {
        return world.run_for(flood::fault_phase_us(&world.profile));
    }
    let profile = &world.profile;
    if profile.linearizable || profile.home_moves || profile.lifecycle || profile.exclusive {
        let has_ended = |world: &mut World| !world.actors.needs(ActorRequirement::TimeToWork);
        return world.run_until(RUN_US_MAX, STATUS_US, has_ended);
    }
    if world.profile.retirements {
        return world.run_for(retirements::DURATION_US);
    }
    while world.actors.needs(ActorRequirement::MoreOperations) && world.step() {}
}

/// Runs the second phase, which ends all faults and waits as long as the actors require.
fn run_healing(world: &mut World) {
    let has_late_merges = world.faults.late_merges > 0.0;
    world.heal();
    world.run_until(APPLY_US_MAX, APPLY_POLL_US, |world| {
        !world.actors.needs(ActorRequirement::TimeToApply)
    });
    ActorRegistry::each_fault(world, |fault, world| fault.heal(world));
    if has_late_merges {
        // Wait for the delayed merges. In a targeted scenario, garbage collection is also slower.
        let periods = if world.profile.focus.is_some() { 6 } else { 1 };
        world.run_for(periods * LATE_MERGE_US_MAX);
    }
    world.run_for(SETTLE_US);
    if world.actors.needs(ActorRequirement::TimeToExpire) {
        world.run_for(TTL_MS_MAX * 1_000 + 2 * world.cluster.ttl_skew_us() + SWEEP_US);
    }
    if world.actors.has_drops() || world.actors.needs(ActorRequirement::TimeToCompareTables) {
        // Wait until all nodes know of every bucket drop. A node that missed a drop learns of it by
        // comparing bucket tables with one peer at a time.
        world.run_for(COMPARE_ALL_TABLES_US);
    }
    world.publish(Observation::Healed);
}
