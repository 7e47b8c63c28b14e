//! Fixed simulator seeds. Run the ignored ones optimised:
//! `cargo test --profile checked --test seeds -- --ignored --skip release_gate`.

mod binary;
mod release_gate;

use quorate_protocol::Symptom;
use quorate_sim::history::Kind;
use quorate_sim::{Mutant, Profile, TargetScenario, check_seed};

/// A sample that is small enough for an unoptimised build.
mod sample {
    use super::{Profile, hold};

    #[test]
    fn faults() {
        hold([(1, Profile::SHORT)], &[]);
    }

    #[test]
    fn layout_changes() {
        hold([(1, Profile::CHANGES)], &[]);
    }

    #[test]
    fn large_collections() {
        hold([(1, Profile::COLLECTIONS)], &["record cache hit"]);
    }

    #[test]
    fn counters() {
        hold([(1, Profile::COUNTERS)], &["sent again"]);
    }

    #[test]
    fn regions() {
        hold([(1, Profile::REGIONS)], &[]);
    }

    #[test]
    fn linearizable_buckets() {
        hold([(1, Profile::LINEARIZABLE)], &[]);
    }

    #[test]
    fn lifecycle() {
        hold([(9, Profile::LIFECYCLE)], &[]);
    }
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_no_faults() {
    for seed in 0..20 {
        let report = check_seed(seed, &Profile::CALM);
        assert!(
            report.violations.is_empty(),
            "seed {seed}: {:#?}",
            report.violations
        );
        // Requests may be rejected after a bucket drop, because their contexts are from before the
        // drop. A condition that does not hold is not a fault of the cluster, and neither is a
        // client that leaves before its response.
        let drops = report.history.iter().any(|op| op.kind == Kind::Drop);
        let conditions = report.history.iter().filter(|op| op.condition_failed);
        let left = report.counts.get("client left").copied().unwrap_or(0);
        let responded = report.succeeded + conditions.count() as u64 + left;
        assert!(
            drops || responded * 10 > report.operations * 9,
            "seed {seed}: {responded} of {}",
            report.operations
        );
    }
}

/// Checks that all seeds pass, and that each event in `sometimes` happened in at least one of them.
/// Protocol changes move rare events to other seeds, so while one is missing, up to 1,000 further
/// seeds of the last profile run.
fn hold(seeds: impl IntoIterator<Item = (u64, Profile)>, sometimes: &[&str]) {
    let seeds: Vec<_> = seeds.into_iter().collect();
    let (last, profile) = seeds.last().cloned().unwrap();
    let further = (last + 1..=last + 1_000).map(|seed| (seed, profile.clone()));
    let given = seeds.len();
    let mut missing = sometimes.to_vec();
    for (at, (seed, profile)) in seeds.into_iter().chain(further).enumerate() {
        let report = check_seed(seed, &profile);
        assert!(
            report.violations.is_empty(),
            "seed {seed}: {:#?}",
            report.violations
        );
        missing.retain(|what| !report.counts.contains_key(*what));
        if at + 1 >= given && missing.is_empty() {
            return println!("the last seed was {seed}");
        }
    }
    panic!("{missing:?} never happened");
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_faults() {
    let sometimes = [
        "MissingValueDeleted",
        "TombstonesConfirmed",
        "CorruptionRepaired",
        "DiskBacklogExceeded",
        "ExpiredDataDeleted",
        "ExpiredDropped",
        "FallbackCoordinated",
        "HandedOff",
        "HedgeWon",
        "LossDetected",
        "empty disk",
        "SessionReadEscalated",
        "Recovered",
        "PageStreamed",
        "IncrementalStreamStarted",
        "ValueRestored",
        "ValuePruned",
        "cold rows",
        "hanging disk",
        "header",
        "head with a delta",
        "record cache hit",
        "indexed operation",
        "self-contained record",
        "sole value that awaits a purge",
        "corrupt entry of a tree",
        Symptom::Slow.text(),
        Symptom::Flapping.text(),
        Symptom::SyncsHang.text(),
        Symptom::ReadsHang.text(),
        "put in a superseded generation",
        "ParkedRejected",
        "watch: with notifications",
        "watch: by the timer",
        "watch: reconnect",
        "watch: probed",
    ];
    hold((0..120).map(|seed| (seed, Profile::SHORT)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_layout_changes() {
    let moves = (0..20).map(|seed| (seed, Profile::MOVES));
    // In seed 143, a put to a node that does not know the kind of its bucket yet meets a new
    // layout. In the last seed, clock skew lets an `lww` put lose against an earlier one.
    let seeds = (0..60).chain([143, 179_846_810_119_468]);
    let changes = seeds.map(|seed| (seed, Profile::CHANGES.without_alterations()));
    // Some layout changes were overtaken by others, and some nodes were permanently lost.
    let sometimes = [
        "LayoutSuperseded",
        "permanently lost",
        "forced",
        "change with full disks",
    ];
    hold(moves.chain(changes), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_changes_of_n() {
    first_seeds_hold(12, &Profile::CHANGES, &["n raised", "n lowered"]);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_large_collections() {
    let sometimes = [
        "snapshot written",
        "head with a delta",
        "record cache hit",
        "record cache miss",
        "indexed operation",
        "unindexed operation",
        "corrupt head",
        "corrupt snapshot",
        "corrupt head and snapshot",
        "lost head",
        "lost snapshot",
        "lost head and snapshot",
        "damaged head of a cached record",
        "damaged snapshot of a cached record",
        "CorruptionRepaired",
        "TombstonesConfirmed",
        "ExpiredDropped",
    ];
    first_seeds_hold(60, &Profile::COLLECTIONS, &sometimes);
}

#[test]
#[ignore = "slow"]
fn large_collections_survive_layout_changes() {
    let sometimes = [
        "join",
        "leave",
        "replace",
        "LayoutRetired",
        "snapshot written",
        "head with a delta",
        "indexed operation",
    ];
    first_seeds_hold(30, &Profile::COLLECTIONS_CHANGES, &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_counters() {
    let sometimes = [
        "sent again",
        "CRDT: removed",
        "DependenciesMissing",
        "catch-up within the write",
        "catch-up repair",
        "large hint",
        "Relayed",
    ];
    first_seeds_hold(60, &Profile::COUNTERS, &sometimes);
}

#[test]
#[ignore = "slow"]
fn retries_count_once_after_a_long_isolation() {
    let profile = Profile::focused(TargetScenario::ExpiredIds);
    first_seeds_hold(20, &profile, &["sent again", "total with pruned ids"]);
}

#[test]
#[ignore = "slow"]
fn counters_that_are_full_of_duplicates_are_reported_and_can_be_compacted() {
    let profile = Profile::focused(TargetScenario::Duplicates);
    first_seeds_hold(10, &profile, &["budget filled by duplicates"]);
}

#[test]
#[ignore = "slow"]
fn additions_inherit_a_missed_first_ttl() {
    let profile = Profile::focused(TargetScenario::MissedFirstTtls);
    first_seeds_hold(10, &profile, &["first TTL found", "no first TTL found"]);
}

#[test]
#[ignore = "slow"]
fn only_later_additions_survive_a_delete_or_a_deadline() {
    first_seeds_hold(10, &Profile::focused(TargetScenario::Survivors), &[]);
}

#[test]
#[ignore = "slow"]
fn an_erasure_leaves_no_deleted_value() {
    let profile = Profile::focused(TargetScenario::Erasure);
    first_seeds_hold(6, &profile, &["crash during an erasure"]);
}

#[test]
#[ignore = "slow"]
fn busy_counters_keep_working_through_a_weekend() {
    let profile = Profile::focused(TargetScenario::Weekend);
    first_seeds_hold(2, &profile, &["weekend with a lost node"]);
}

#[test]
#[ignore = "slow"]
fn sixty_rolling_restarts_add_no_totals() {
    let profile = Profile::focused(TargetScenario::Successions);
    first_seeds_hold(2, &profile, &["sealed disk started twice"]);
}

#[test]
#[ignore = "slow"]
fn a_machine_with_a_wrong_clock_is_corrected() {
    let profile = Profile::focused(TargetScenario::WrongClock);
    first_seeds_hold(4, &profile, &["clock step of several nodes"]);
}

#[test]
#[ignore = "slow"]
fn a_machine_with_an_unconfirmed_clock_deletes_no_live_value() {
    let profile = Profile::focused(TargetScenario::UnconfirmedClock);
    first_seeds_hold(
        6,
        &profile,
        &["clock step of several nodes", "live value kept"],
    );
}

/// All kinds of alterations, and a change that is complete.
const ALTERATIONS: [&str; 6] = [
    "n raised",
    "n lowered",
    "region added",
    "region removed",
    "home moved",
    "LayoutComplete",
];

#[test]
#[ignore = "slow"]
fn invariants_hold_with_alterations() {
    let others = ["LayoutSuperseded", "join", "leave", "set chosen"];
    let sometimes = [&ALTERATIONS[..], &others[..]].concat();
    let repair_outlasts_a_lower_n = 179_868_332_100_000;
    let leaf_turns_corrupt_during_a_cleanup = 940_000_906;
    let seeds = [
        repair_outlasts_a_lower_n,
        leaf_turns_corrupt_during_a_cleanup,
    ]
    .into_iter()
    .chain(0..60);
    hold(seeds.map(|seed| (seed, Profile::ALTERATIONS)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn conditional_writes_have_one_winner_while_the_home_moves() {
    let sometimes = [&ALTERATIONS[..], &["request succeeded"][..]].concat();
    first_seeds_hold(30, &Profile::HOME_MOVES, &sometimes);
}

#[test]
#[ignore = "slow"]
fn a_restarted_node_is_ready_only_after_its_clock_check() {
    let profile = Profile::focused(TargetScenario::Successions);
    hold([(179_953_828_800_005, profile)], &[]);
}

#[test]
fn a_write_succeeds_at_a_replica_that_leaves_and_returns_meanwhile() {
    hold([(179_951_848_600_028, Profile::HOME_MOVES)], &[]);
}

#[test]
#[ignore = "slow"]
fn exclusive_writes_have_one_winner_despite_faults() {
    let sometimes = ["winner", "OwnershipAcquired", "LayoutComplete"];
    first_seeds_hold(20, &Profile::EXCLUSIVE, &sometimes);
    first_seeds_hold(10, &Profile::EXCLUSIVE_REGIONS, &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_restarts() {
    let sometimes = ["restart", "LayoutComplete", "OwnershipAcquired"];
    // In seeds 42 and 95, a replica that is being bootstrapped rejects a write at first. In seed
    // 142, a node stops being a replica while it tries other coordinators. In seed 1256, the
    // only coordinator that is left in the old layout is about to stop.
    let seeds = (0..12).chain([42, 95, 142, 1256]);
    hold(seeds.map(|seed| (seed, Profile::RESTARTS)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_overload() {
    hold([(1, Profile::OVERLOAD)], &["request shed"]);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_overload_and_faults() {
    let sometimes = ["request shed", "failed sync"];
    // In the second seed, a node shuts down while requests wait in admission control.
    let seeds = [1, 959_000_011];
    hold(
        seeds.map(|seed| (seed, Profile::OVERLOAD_FAULTS)),
        &sometimes,
    );
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_mixed_features() {
    let sometimes = [
        "wipe + watches",
        "wipe + expiry",
        "wipe + CRDTs",
        "wipe + Redis",
        "altered regions + watches",
        "altered regions + expiry",
        "altered regions + CRDTs",
        "altered regions + Redis",
        "slow link + altered regions",
        "slow link + linearizable",
        "upgrade + altered regions",
        "upgrade + linearizable",
        "upgrade + Redis",
    ];
    // Seeds 6 and 9 have the rarest combinations, those with a wipe.
    // In seed 137, a nearly full source has lost a value that a new replica already has.
    // In the last two, a slow link prolongs a layout change, and an upgrade waits for such a
    // change.
    let seeds = [6, 8, 9, 54, 102, 137, 2197, 959_000_033, 959_100_038];
    hold(seeds.map(|seed| (seed, Profile::MIXED)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_a_focus() {
    for profile in Profile::ALL.iter().filter(|one| one.focus.is_some()) {
        println!("{}", profile.name);
        hold((0..4).map(|seed| (seed, profile.clone())), &[]);
    }
    // A put without a context replaces an extended value whose data its coordinator has deleted.
    let profile = Profile::ALL
        .into_iter()
        .find(|one| one.name == "missed-extensions");
    hold([(891_100_122, profile.unwrap())], &[]);
}

#[test]
#[ignore = "slow"]
fn listings_show_no_deleted_key_whose_put_arrives_late() {
    let profile = Profile::focused(TargetScenario::LatePuts);
    first_seeds_hold(4, &profile, &["page ended before an unconfirmed key"]);
}

#[test]
#[ignore = "slow"]
fn bucket_changes_and_listings_survive_cut_links() {
    let profile = Profile::focused(TargetScenario::BucketCuts);
    let sometimes = ["bucket forwarding checked", "bucket listing warned"];
    hold((4..8).map(|seed| (seed, profile.clone())), &sometimes);
}

#[test]
#[ignore = "slow"]
fn restores_exclude_clients_although_nodes_miss_them() {
    let profile = Profile::focused(TargetScenario::ClosedBuckets);
    let sometimes = ["closed bucket learned late", "resumption at a stale node"];
    hold((0..4).map(|seed| (seed, profile.clone())), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_updates() {
    let sometimes = ["other version", "upgrade", "too old for its cluster"];
    // In seed 83, a node of the old version hears of the new level.
    let seeds = (0..60).chain([83]);
    hold(seeds.map(|seed| (seed, Profile::UPDATES)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_idle_peers() {
    // In the last two seeds, a node gains only a fourth copy, and needs room for it.
    let seeds = (0..10).chain([179_844_184_700_038, 179_845_460_000_031]);
    hold(
        seeds.map(|seed| (seed, Profile::IDLE_PEERS)),
        &["partition", "LayoutRetired"],
    );
    let rollbacks = Profile {
        nodes: Profile::IDLE_PEERS.nodes,
        ..Mutant::ForgetCommits.profile()
    };
    hold(
        (0..5).map(|seed| (seed, rollbacks.clone())),
        &["rollback", "LossDetected"],
    );
}

#[test]
#[ignore = "slow"]
fn reverted_machines_reuse_no_dot() {
    let profile = Profile::focused(TargetScenario::Reverts);
    let sometimes = ["revert detected", "revert across a restart"];
    hold((0..12).map(|seed| (seed, profile.clone())), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_while_machines_grow() {
    hold(
        (0..10).map(|seed| (seed, Profile::MACHINES)),
        &["join", "many at once", "LayoutRetired"],
    );
}

/// From 10 to 100 nodes, the logarithm doubles.
#[test]
#[ignore = "slow"]
fn the_costs_of_a_node_grow_at_most_with_the_logarithm_of_the_cluster() {
    let [small, large] = [10, 100].map(quorate_sim::measure_steady_load);
    println!("{small:.2?}\n{large:.2?}");
    let [idle, with_two_puts] = large;
    assert!(idle.messages <= 2.0 * small[0].messages);
    assert!(with_two_puts.messages <= 2.0 * small[1].messages);
    // The reports in turn still spread the number of the first put.
    assert!(idle.syncs < 0.1);
    assert!((2.0..=4.0).contains(&(with_two_puts.syncs / 2.0)));
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_two_regions() {
    let sometimes = [
        "HintStored",
        "Forwarded",
        "Relayed",
        "RelayFailed",
        "bucket update checked",
        "partition",
    ];
    hold((0..60).map(|seed| (seed, Profile::REGIONS)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_retirements() {
    let sometimes = ["region retired", "retirement stalled"];
    hold((0..20).map(|seed| (seed, Profile::RETIREMENTS)), &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_pauses() {
    let sometimes = ["region pause", "Forwarded", "HedgeWon"];
    let watched_set_expires_in_part = 179_869_149_200_047;
    let seeds = [watched_set_expires_in_part].into_iter().chain(0..10);
    hold(seeds.map(|seed| (seed, Profile::PAUSES)), &sometimes);
}

/// Like [`hold`], for the first seeds of one profile.
fn first_seeds_hold(count: u64, profile: &Profile, sometimes: &[&str]) {
    hold((0..count).map(|seed| (seed, profile.clone())), sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_linearizable_buckets() {
    let sometimes = [
        "BallotPrepared",
        "BallotRejected",
        "StalledLogResumed",
        "LayoutComplete",
        "LossDetected",
        "CorruptionRepaired",
        "corrupt acceptor row",
        "request succeeded",
        "linearizable: condition failed",
        "linearizable: rejected",
        "linearizable: unknown",
        "linearizable: retry",
        "lock acquired",
    ];
    let sometimes = [&ALTERATIONS[..], &sometimes[..]].concat();
    first_seeds_hold(60, &Profile::LINEARIZABLE, &sometimes);
    // A node outside the layout forwards try-locks to a flapping owner.
    hold([(959_000_135, Profile::LINEARIZABLE)], &[]);
}

#[test]
#[ignore = "slow"]
fn linearizable_requests_survive_restarts() {
    let sometimes = ["restart", "LayoutComplete", "request succeeded"];
    first_seeds_hold(12, &Profile::LINEARIZABLE_RESTARTS, &sometimes);
}

#[test]
#[ignore = "slow"]
fn linearizable_requests_succeed_with_a_connected_majority() {
    let sometimes = ["cut link", "minority down", "ProposerBackedOff"];
    first_seeds_hold(12, &Profile::LINEARIZABLE_CUTS, &sometimes);
}

#[test]
#[ignore = "slow"]
fn conditional_puts_succeed_with_a_degraded_replica_and_after_a_wrong_clock() {
    let sometimes = [
        Symptom::SlowLink.text(),
        Symptom::SyncsHang.text(),
        "fast clock",
        "node is slow",
        "ProposerBackedOff",
    ];
    let slow_node_is_denied_a_stream = 179_917_721_800_028;
    let put_is_queued_when_its_proposer_backs_off = 179_917_771_400_957;
    let seeds = [
        slow_node_is_denied_a_stream,
        put_is_queued_when_its_proposer_backs_off,
    ]
    .into_iter()
    .chain(0..40);
    hold(
        seeds.map(|seed| (seed, Profile::LINEARIZABLE_DEGRADED)),
        &sometimes,
    );
}

#[test]
#[ignore = "slow"]
fn linearizable_buckets_survive_moves_and_a_dead_owner() {
    let sometimes = ["zombie with a majority", "request succeeded"];
    first_seeds_hold(12, &Profile::LINEARIZABLE_MOVES, &sometimes);
}

#[test]
#[ignore = "slow"]
fn invariants_hold_with_a_lifecycle() {
    let sometimes = [
        "join",
        "new region",
        "alteration",
        "replace",
        "declared dead",
        "founder removed",
        "empty disk",
        "restored disk",
        "disk of a founder lost",
        "disk lost during a change",
        "rival layout after a loss",
        "change paused",
        "bucket dropped",
        "corrupt record",
        "unsynced data lost",
        "region lost",
        "disaster during a recovery",
        "lock acquired",
    ];
    // In seed 9, the only founder is wiped. In seeds 59 and 336, a voter is wiped between two
    // proposals of one layout version. In seeds 134 and 220, a new region must vote at once.
    // In seeds 166 and 193, a wiped founder is its own majority in layout 1.
    // In seed 951000591, the only node that has learned a chosen layout is wiped.
    let without_locks = Profile {
        lifecycle_locks: false,
        ..Profile::LIFECYCLE
    };
    let pinned =
        [9, 59, 134, 166, 193, 220, 336, 951_000_591].map(|seed| (seed, without_locks.clone()));
    let removed_node_is_the_last_to_purge = 179_917_315_500_183;
    let others = (0..30)
        .chain([removed_node_is_the_last_to_purge])
        .map(|seed| (seed, Profile::LIFECYCLE));
    hold(pinned.into_iter().chain(others), &sometimes);
}

#[test]
#[ignore = "slow"]
fn a_script_may_find_its_value_expired_in_the_home_region() {
    let profile = Profile {
        faults: false,
        partitions: 2,
        ..Profile::REGIONS
    };
    assert_eq!(quorate_sim::run_seed(135, &profile).violations, [""; 0]);
}
