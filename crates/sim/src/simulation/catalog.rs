//! Selects the workloads and faults of each profile. Changing their order changes a run's trace.

use rand::RngExt;
use rand_chacha::ChaCha12Rng;

use crate::checkers::operation_ids::OperationIdChecker;
use crate::checkers::streams::StreamChecker;
use crate::checkers::ttl_searches::TtlSearchChecker;
use crate::clients::OperationMix;
use crate::fault_model::FaultKind;
use crate::faults::bursts::BurstFaults;
use crate::faults::changes::LayoutChangeFault;
use crate::faults::completion::RebalanceFinalizer;
use crate::faults::cuts::MinorityPartitionFault;
use crate::faults::degraded::DegradedNode;
use crate::faults::isolation::LongIsolationFault;
use crate::faults::lifecycle::LifecycleOperator;
use crate::faults::moves::ReplicaMoveFault;
use crate::faults::random::RandomFaults;
use crate::faults::restarts::RollingRestartFault;
use crate::faults::retirements::RegionRejoinFault;
use crate::faults::updates::RollingUpgradeFault;
use crate::faults::wrong_clock::{UnconfirmedClockFault, WrongClockFault};
use crate::faults::wrong_region::RegionClockJumpFault;
use crate::focus::TargetScenario;
use crate::profile::Profile;
use crate::random::{SharedRng, stream};
use crate::workloads::bucket_cuts::BucketCutWorkload;
use crate::workloads::bucket_updates::BucketUpdateWorkload;
use crate::workloads::closed_buckets::ClosedBucketWorkload;
use crate::workloads::collections::CollectionWorkload;
use crate::workloads::combinations::Fuzzer;
use crate::workloads::contenders::ContentionWorkload;
use crate::workloads::crdt::CrdtWorkload;
use crate::workloads::creations::BucketCreationWorkload;
use crate::workloads::degraded::RecoveryWorkload;
use crate::workloads::duplicates::DuplicateWorkload;
use crate::workloads::erasure::ErasureWorkload;
use crate::workloads::exclusive::ExclusiveWorkload;
use crate::workloads::expiring::ExpiryWorkload;
use crate::workloads::first_ttls::FirstTtlWorkload;
use crate::workloads::flood::OverloadWorkload;
use crate::workloads::keyspaces::KeyspaceWorkload;
use crate::workloads::large_collections::LargeCollectionWorkload;
use crate::workloads::late_puts::LatePutWorkload;
use crate::workloads::ledger::LedgerWorkload;
use crate::workloads::linearizable::{LinearizableWorkload, LockWorkload};
use crate::workloads::live_values::LiveValueWorkload;
use crate::workloads::redis::RedisWorkload;
use crate::workloads::registers::RegisterWorkload;
use crate::workloads::retirements::RetirementWorkload;
use crate::workloads::sequences::SequenceWorkload;
use crate::workloads::successions::SuccessionWorkload;
use crate::workloads::survivors::SurvivorWorkload;
use crate::workloads::timed::TimedWorkload;
use crate::workloads::transfers::TransferWorkload;
use crate::workloads::watchers::WatchWorkload;
use crate::workloads::weekend::WeekendWorkload;
use crate::world::World;
use crate::world::actors::{ActorRegistry, Workload};

pub(crate) fn add_actors(world: &mut World, seed: u64, mix: &OperationMix) {
    let profile = &world.profile;
    let actors = &mut world.actors;
    let layout = &world.cluster.first_layout;
    let is_calm = world.scope.is_calm;
    let linearizable_rng = SharedRng::new(stream(seed, 52));
    if profile.focus == Some(TargetScenario::MissedOverwrites) {
        actors.add_checker(StreamChecker::default());
    }
    if profile.collections {
        actors.add_workload(LargeCollectionWorkload::new(seed, profile));
    } else if profile.focus == Some(TargetScenario::Duplicates) {
        actors.add_workload(DuplicateWorkload::new(seed));
    } else if profile.focus == Some(TargetScenario::MissedFirstTtls) {
        actors.add_workload(FirstTtlWorkload::new(seed));
        actors.add_checker(TtlSearchChecker::default());
    } else if profile.focus == Some(TargetScenario::Survivors) {
        actors.add_workload(SurvivorWorkload::new(seed));
    } else if profile.focus == Some(TargetScenario::Erasure) {
        actors.add_workload(ErasureWorkload::new(seed));
    } else if profile.focus == Some(TargetScenario::Weekend) {
        actors.add_workload(WeekendWorkload::new(seed));
    } else if profile.focus == Some(TargetScenario::Successions) {
        actors.add_workload(SuccessionWorkload::new(seed));
    } else if profile.counters {
        actors.add_workload(CrdtWorkload::for_counters(seed, profile));
        actors.add_checker(OperationIdChecker::default());
    } else if profile.focus == Some(TargetScenario::WrongClock) {
        actors.add_workload(TimedWorkload::new(seed));
        actors.add_fault(WrongClockFault::default());
    } else if profile.focus == Some(TargetScenario::UnconfirmedClock) {
        actors.add_workload(LiveValueWorkload::new(seed));
        actors.add_fault(UnconfirmedClockFault::default());
    } else if profile.focus == Some(TargetScenario::BucketCuts) {
        actors.add_workload(BucketCutWorkload::new(seed));
    } else if profile.focus.is_some() && profile.linearizable {
        actors.add_workload(LinearizableWorkload::new(linearizable_rng));
    } else if profile.focus == Some(TargetScenario::LatePuts) {
        actors.add_workload(LatePutWorkload::new(seed));
    } else if profile.focus == Some(TargetScenario::ClosedBuckets) {
        actors.add_workload(ClosedBucketWorkload::new(seed));
    } else if let Some(focus) = profile.focus {
        actors.add_workload(RegisterWorkload::new(mix));
        if focus == TargetScenario::WrongRegion {
            add_optional_workload(actors, RedisWorkload::draw(seed, is_calm, false));
        }
        if focus == TargetScenario::BucketUpdates {
            actors.add_workload(BucketUpdateWorkload::new(seed));
        }
    } else if profile.lifecycle {
        actors.add_workload(RegisterWorkload::new(mix));
        actors.add_workload(LedgerWorkload::new(seed));
        let mut clients = LinearizableWorkload::new(linearizable_rng);
        let locks = profile
            .lifecycle_locks
            .then(|| LockWorkload::with_shared_setup(seed, &mut clients));
        actors.add_workload(clients);
        add_optional_workload(actors, locks);
        actors.add_fault(LifecycleOperator::new(seed, layout));
    } else if profile.degraded {
        let mut rng = stream(seed, 55);
        let fault = DegradedNode::draw(seed, layout, &mut rng);
        actors.add_workload(RecoveryWorkload::new(rng, fault.victim()));
        actors.add_fault(fault);
    } else if profile.linearizable {
        add_linearizable(actors, seed, profile, linearizable_rng);
    } else if profile.exclusive {
        actors.add_workload(ExclusiveWorkload::new(seed));
    } else if profile.home_moves {
        actors.add_workload(ContentionWorkload::new(seed));
    } else if profile.targets_alterations() {
        actors.add_workload(RegisterWorkload::new(mix));
        actors.add_workload(KeyspaceWorkload::new(seed));
    } else if profile.retirements {
        actors.add_workload(RetirementWorkload::new(seed));
        actors.add_fault(RegionRejoinFault);
    } else if profile.overload {
        actors.add_workload(RegisterWorkload::new(mix));
        actors.add_workload(OverloadWorkload::default());
    } else {
        actors.add_workload(RegisterWorkload::new(mix));
        add_random_workloads(actors, seed, profile, is_calm);
    }
    add_common_faults(world);
}

fn add_optional_workload(actors: &mut ActorRegistry, workload: Option<impl Workload + 'static>) {
    if let Some(workload) = workload {
        actors.add_workload(workload);
    }
}

fn add_linearizable(actors: &mut ActorRegistry, seed: u64, profile: &Profile, rng: SharedRng) {
    let mut clients = LinearizableWorkload::new(rng.clone());
    let has_locks = !profile.moves && !seed.is_multiple_of(2);
    let locks = has_locks.then(|| LockWorkload::with_shared_setup(seed, &mut clients));
    actors.add_workload(clients);
    add_optional_workload(actors, locks);
    actors.add_fault(BurstFaults::new(rng.clone()));
    if profile.cuts {
        actors.add_fault(MinorityPartitionFault::new(rng));
    }
    if profile.moves {
        actors.add_fault(ReplicaMoveFault::default());
    }
}

fn add_random_workloads(actors: &mut ActorRegistry, seed: u64, profile: &Profile, is_calm: bool) {
    // In the `updates` profile, `redis` buckets require the next feature level, so workloads cannot
    // use them.
    let has_redis = !profile.updates || profile.mixed;
    add_optional_workload(actors, CrdtWorkload::draw(seed));
    add_optional_workload(actors, ExpiryWorkload::draw(seed));
    if has_redis {
        add_optional_workload(actors, RedisWorkload::draw(seed, is_calm, profile.restarts));
        add_optional_workload(actors, TransferWorkload::draw(seed, is_calm));
    }
    add_optional_workload(actors, Fuzzer::draw(seed, profile.copies));
    if has_redis {
        add_optional_workload(actors, CollectionWorkload::draw(seed, is_calm));
    }
    add_optional_workload(actors, BucketCreationWorkload::draw(seed, profile.copies));
    if has_redis {
        add_optional_workload(actors, SequenceWorkload::draw(seed, profile.mutant));
    }
    add_optional_workload(actors, WatchWorkload::draw(seed, profile.mutant));
    if profile.regions > 1 && profile.faults {
        add_optional_workload(actors, BucketUpdateWorkload::draw(seed));
    }
}

fn add_common_faults(world: &mut World) {
    let profile = &world.profile;
    let actors = &mut world.actors;
    actors.add_fault(RandomFaults::default());
    if profile.changes {
        let gap_us = draw_change_gap_us(profile, &mut world.rng);
        let has_own_operator = profile.retirements || profile.lifecycle || profile.moves;
        if !has_own_operator {
            actors.add_fault(LayoutChangeFault::new(gap_us));
        }
        // Never keep disks full in `lifecycle`, where a node that gains no partition may still need
        // disk space to recover.
        let has_full_disks = !profile.lifecycle && world.scope.kinds.contains(&FaultKind::FullDisk);
        actors.add_fault(RebalanceFinalizer::new(has_full_disks));
    }
    if profile.updates {
        actors.add_fault(RollingUpgradeFault);
    }
    if profile.restarts {
        actors.add_fault(RollingRestartFault);
    }
    if profile.focus == Some(TargetScenario::ExpiredIds) {
        actors.add_fault(LongIsolationFault);
    }
    if profile.focus == Some(TargetScenario::WrongRegion) {
        actors.add_fault(RegionClockJumpFault);
    }
}

/// Draws the mean interval between layout changes. Short runs need frequent changes.
fn draw_change_gap_us(profile: &Profile, rng: &mut ChaCha12Rng) -> u64 {
    let drawn = rng.random_range(1_000_000..10_000_000);
    if profile.linearizable || profile.collections || profile.exclusive {
        2_000_000
    } else if profile.targets_alterations() || (profile.alterations && profile.mixed) {
        1_200_000
    } else {
        drawn
    }
}
