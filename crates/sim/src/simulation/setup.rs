//! Draws the world of a run: its first layout, its fault model and the limits of its nodes.

use std::time::Duration;

use quorate_node::{FEATURE_LEVELS, Limits, max_feature_level};
use quorate_ring::{ClusterId, Layout, LayoutSpec};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::{clusters, mixed};
use crate::clients::{NOMINAL_N, OperationMix, SKEW_US, TIMEOUT_MS_MAX};
use crate::fault_model::FaultModel;
use crate::faults::cold_reads::ColdReadFault;
use crate::faults::lifecycle;
use crate::faults::lifecycle::prepare_lifecycle;
use crate::focus::TargetScenario;
use crate::profile::{Mutant, Profile};
use crate::topology::{draw_machines, node_spec};
use crate::workloads::expiring;
use crate::world::World;
use crate::world::cluster::Cluster;

/// A [`World`] without workloads or faults. Also holds the random workload and fault settings that
/// had to be drawn first to configure the world.
pub(crate) struct Setup {
    pub(super) world: World,
    pub(super) mix: OperationMix,
    pub(super) cold_reads: Option<ColdReadFault>,
}

impl Setup {
    pub(super) fn draw(seed: u64, profile: &Profile) -> Self {
        let profile = &clusters::draw_cluster(seed, profile);
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let nodes = rng.random_range(profile.nodes.0..=profile.nodes.1);
        let machines = draw_machines(seed, profile, nodes);
        let founders = (0..nodes)
            .map(|position| {
                let id = lifecycle::founder_id(seed, profile, position);
                let mut spec = node_spec(id, 1, profile.regions, machines);
                if profile.mutant == Some(Mutant::CountColocatedClocks) {
                    spec.machine = None;
                }
                spec
            })
            .collect();
        let spec = LayoutSpec {
            partitions: profile.partitions,
            replicas: profile.copies,
            ..LayoutSpec::new(max_feature_level(FEATURE_LEVELS), founders)
        };
        let layout = Layout::first(ClusterId(1), spec).expect("a valid layout");
        let mut faults = FaultModel::draw(profile, &mut rng);
        if profile.mixed {
            mixed::add_faults(seed, profile, &mut faults);
        }
        faults.gray_node = (seed % 5 == 4 && profile.focus.is_none()).then_some(nodes - 1);
        let mut cold_reads = ColdReadFault::draw(seed, profile, faults.is_none());
        // Disable slow disks in profiles with a fixed set of faults. A replica with a slow disk
        // rejects reads, so fallbacks would take its place.
        let has_fixed_faults =
            profile.focus.is_some() || profile.overload || profile.pauses || profile.home_moves;
        if has_fixed_faults || profile.degraded {
            cold_reads = None;
        }
        faults.parked_us_max = cold_reads.as_ref().map_or(0, |cold| cold.wait_us_max());
        if profile.overload {
            // Allow four seconds, because a request may wait for a stalled node and then in that
            // node's queues.
            faults.parked_us_max = 4_000_000;
        }
        let cluster = Cluster::new(profile, layout, machines);
        let mut world = World::new(profile, rng, cluster, faults);
        let mix = draw_mix(&mut world, seed);
        world.cluster.limits = draw_limits(seed, profile, &mut world.rng);
        if profile.alterations {
            prepare_alterations(&mut world, seed);
        }
        if profile.lifecycle {
            prepare_lifecycle(&mut world, seed);
        }
        tune_maintenance(&mut world.cluster.limits, profile, cold_reads.as_ref());
        if profile.degraded || profile.focus.is_some_and(TargetScenario::steps_a_clock) {
            // Allow the production clock skew, so that the one fast clock stays within the margin
            // for purging expired values.
            world.cluster.limits.ttl_skew_max = Limits::default().ttl_skew_max;
        }
        Setup {
            world,
            mix,
            cold_reads,
        }
    }
}

fn draw_mix(world: &mut World, seed: u64) -> OperationMix {
    let profile = &world.profile;
    let mut mix = match profile.focus {
        Some(focus) => focus.mix(),
        None if profile.linearizable
            || profile.home_moves
            || profile.exclusive
            || profile.has_only_crdts() =>
        {
            OperationMix::default()
        }
        None => OperationMix::draw(profile, seed, &world.cluster.first_layout, &mut world.rng),
    };
    if profile.pauses {
        mix.use_local_quorums();
    }
    if world.scope.is_calm && mix.has_groups {
        mix.use_frequent_batches();
    }
    mix
}

fn draw_limits(seed: u64, profile: &Profile, rng: &mut ChaCha12Rng) -> Limits {
    // Some runs have space for only a few hints, and some throttle background work heavily.
    let hint_bytes_max = [300, u64::MAX, u64::MAX][rng.random_range(0..3)];
    let background_bytes_per_second = [20_000, 10 << 20][rng.random_range(0..2)];
    // Most runs use the default limits. Some hedge every slow read, and some allow only one
    // concurrent repair.
    let hedge_percent = [0, 10, 10, 100][rng.random_range(0..4)];
    let repairs_max = [1, 64][rng.random_range(0..2)];
    // In some runs, set the disk backlog limit so low that a few pending writes exceed it.
    let disk_backlog_bytes_max = [4_000, 20_000, usize::MAX][rng.random_range(0..3)];
    // Remove the limit in profiles that check ownership transfers or sloppy quorums. Those checks
    // are exact only if replicas accept all writes.
    let disk_backlog_bytes_max =
        if profile.restarts || profile.pauses || profile.cuts || profile.degraded {
            usize::MAX
        } else {
            disk_backlog_bytes_max
        };
    // Bootstrap is slow in most runs, so that many operations and faults overlap a layout change.
    let bootstrap_bytes_per_second = if profile.changes {
        [300, 1_000, 5_000, 1 << 30][rng.random_range(0..4)]
    } else {
        1 << 30
    };
    let is_directed = profile.focus.is_some() || profile.linearizable;
    let is_short = is_directed
        || profile.overload
        || profile.exclusive
        || profile.has_only_crdts()
        || profile.targets_alterations();
    let ttl_skew_us = if expiring::is_long_run(seed) && !is_short {
        expiring::LONG_US
    } else {
        SKEW_US
    };
    let timeout_max = Duration::from_millis(TIMEOUT_MS_MAX.into());
    let mut limits = Limits {
        hint_bytes_max,
        background_bytes_per_second,
        hedge_percent,
        repairs_max,
        disk_backlog_bytes_max,
        bootstrap_bytes_per_second,
        ttl_skew_max: Duration::from_micros(ttl_skew_us),
        timeout: timeout_max,
        timeout_max,
        ..Limits::default()
    };
    if seed % 3 == 1 && !profile.degraded {
        // Keep the lease table tiny, to check that evicting an entry does not shorten its lease.
        limits.leases_max = 1;
    }
    if is_directed {
        // Relax the limits, which would otherwise keep the run from reaching its target scenario.
        limits.hint_bytes_max = u64::MAX;
    }
    if is_directed || profile.retirements {
        limits.bootstrap_bytes_per_second = 1 << 30;
    }
    if profile.focus == Some(TargetScenario::Duplicates) {
        limits.totals_bytes_max = 8_000;
        limits.id_bytes_max = 4_000;
    }
    if profile.focus == Some(TargetScenario::Weekend) {
        limits.id_bytes_max = crate::workloads::weekend::ID_BYTES_MAX;
    }
    if profile.focus.is_some_and(TargetScenario::is_scripted) {
        limits.disk_backlog_bytes_max = usize::MAX;
    }
    if profile.overload {
        limits.disk_backlog_bytes_max = usize::MAX;
        limits.background_bytes_per_second = 10 << 20;
    }
    limits
}

/// Sets the permitted faults and the node limits of a run with replication changes.
fn prepare_alterations(world: &mut World, seed: u64) {
    let is_short = world.profile.alters_regions() || world.profile.linearizable;
    // A keyspace may shrink to one replica only if no disk loses data. `may_declare_dead` is true
    // in exactly those runs.
    let may_shrink = is_short
        && world.scope.may_declare_dead
        && (world.profile.home_moves || !seed.is_multiple_of(3));
    world.cluster.n = if may_shrink { 1 } else { NOMINAL_N };
    world.scope.may_declare_dead &= !may_shrink;
    if world.profile.targets_alterations() {
        world.faults.slow_link_delay_us = 0;
    }
    if world.profile.home_moves {
        world.cluster.limits.bootstrap_bytes_per_second = 1 << 30;
        world.cluster.limits.disk_backlog_bytes_max = usize::MAX;
    }
}

/// Sets the intervals and rates of background work, which depend on the other limits.
fn tune_maintenance(limits: &mut Limits, profile: &Profile, cold_reads: Option<&ColdReadFault>) {
    // In a long run, use long intervals. Frequent maintenance would take most of the CPU time.
    let is_long = limits.ttl_skew_max > Duration::from_micros(SKEW_US);
    limits.anti_entropy_interval = Duration::from_secs(match profile.focus {
        _ if is_long => 300,
        Some(focus) if focus.delays_anti_entropy() => 30,
        _ => 5,
    });
    limits.tombstone_gc_interval = match profile.mutant {
        Some(Mutant::PurgeEarly) => Duration::from_millis(10),
        // Delay garbage collection. Otherwise, it would spread the tombstones before the late
        // values arrive.
        _ if profile.focus == Some(TargetScenario::LateMerges) => Duration::from_secs(25),
        _ => limits.timeout_max,
    };
    // Scrub more often if the profile always loses data, so that scrubs find the loss while clients
    // still write.
    limits.scrub_interval = Duration::from_secs(if is_long {
        300
    } else if !profile.losses {
        10
    } else if cold_reads.is_some_and(ColdReadFault::slows_down_scrubs) {
        // With a shorter interval, the node would never be idle.
        5
    } else {
        2
    });
    if profile.mutant == Some(Mutant::DeferNothing) {
        limits.deferral_max = Duration::ZERO;
    }
    limits.stream_bytes_per_second = limits.bootstrap_bytes_per_second;
}
