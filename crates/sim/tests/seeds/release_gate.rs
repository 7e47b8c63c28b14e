//! Mutation tests and a long seed campaign, which only `scripts/test --all` runs.

use std::collections::BTreeMap;

use quorate_sim::{Mutant, Profile, check_seed, run_seed};

/// One test for each mutant, so that all CPUs have work until the end. To run one of them: `cargo
/// test --profile checked --test seeds OverwriteCorrupt -- --ignored --nocapture`.
macro_rules! test_mutants {
    ($($mutant:ident)*) => {
        #[allow(non_snake_case)]
        mod mutants {
            $(#[test]
            #[ignore = "slow"]
            fn $mutant() {
                super::is_caught(super::Mutant::$mutant, 2_000);
            })*
        }

        // This does not compile if a mutant has no test.
        const _: fn(Mutant) = |mutant| match mutant {
            $(Mutant::$mutant => {})*
        };
    };
}

test_mutants! {
    DropContexts
    ReuseCounter
    AckBeforeSync
    LoseTombstones
    AckWithoutMerge
    SplitBatches
    ReadOne
    GreedyContext
    IgnoreBucketDrops
    ServeTheDropped
    OverrideExplicitBucket
    SkipUnreachableRegions
    ForwardNoEntries
    ForwardProposedDrops
    ListOwnBuckets
    HideMissingTables
    LearnBucketAsOpen
    ResumeWithoutQuorum
    IgnoreConditions
    ListOne
    ShowUnconfirmedKeys
    EraseUnpruned
    ExtendTtl
    LoseTtl
    SkipHintFlush
    CountFallbackForPw
    WriteWithoutPrimary
    PurgeEarly
    ExchangeNothing
    StreamSeenValues
    SkipUnseenValues
    ScanForFewWrites
    DeclineWhileBehind
    BootstrapNothing
    WriteNewAlone
    AcceptAnyLayout
    FoundAgain
    CountUnrecoveredVotes
    ForgetSessions
    OverwriteCorrupt
    TrustOwnClock
    CoordinateAnywhere
    IgnoreOwnership
    AcceptRevokedTokens
    DecideInEachRegion
    SkipCallerQuorum
    StopSilently
    OverwriteEverywhere
    ForgetFeatureLevel
    LoseEnds
    LoseMarks
    ReorderLists
    RunTwice
    ResendAnyWrite
    TearScript
    IgnoreWatch
    LosePages
    WidenDotRanges
    PurgeUnconfirmed
    CarryLastTombstone
    MarkAllSelfContained
    CarryBesideSiblings
    KeepStaleHeader
    StoreIncomingDelta
    PurgeWithoutSnapshot
    CacheRejectedMerge
    IgnoreMissingSnapshot
    IgnoreDependencies
    TrimHints
    CatchUpWithoutChunks
    PruneRetriedIds
    EvictOldestIds
    ForgetPlainIds
    LoseWriteTimes
    LoseResets
    LoseBaselines
    LoseSnapshots
    GrantEverySeal
    GrantNoSeal
    HideDuplicates
    ChargeRemovedDuplicates
    MissFirstTtl
    SendRecordsWithoutTtl
    IgnoreChecksum
    TrustOldSums
    DeleteWholePartition
    LoseOtherLeaves
    KeepDroppedLeaves
    NotifyOnlyFirst
    WatchWithoutSession
    IgnoresAccepted
    IgnoresPromise
    NoCatchUp
    UnconfirmedRead
    MergeBeforeChosen
    TearEntries
    TrimsEarly
    RowNotCopied
    UnfencedVote
    ShortenLeases
    ProlongLeases
    HideDegradation
    HideSlowness
    HideResponseTimes
    HideOwnerSkew
    UseOwnClock
    TrustStaleSamples
    SkipClockWait
    CountColocatedClocks
    DeleteByOwnClock
    IgnoreDuelBackoff
    CountInitialReplicas
    DescribeInitialSet
    ReuseAlteredSet
    AllowImpossibleQuorum
    SkipOtherHome
    KeepPurgedRecords
    ReportKeyspacePurgedEarly
    // These need several faults in a row, so each runs with a `TargetScenario`.
    ForgetCommits
    ForgetRequests
    GreetWithoutCommits
    KeepRevertedWrites
    ConfirmExpiry
    TakeOldWrites
    ServeOldReads
    LetAllVote
    RestoreAll
    AdoptWithoutTombstones
    HideRemovals
    AdmitAll
    DeferNothing
}

/// The seed that last caught a mutant, if it is above 2. It is tried first. If a change of the
/// protocol makes that test slow again, copy the seed that the test prints.
fn known_seed(mutant: Mutant) -> Option<u64> {
    use Mutant::*;
    Some(match mutant {
        ConfirmExpiry | ExchangeNothing | TrimHints | TrimsEarly => 3,
        AcceptAnyLayout
        | AllowImpossibleQuorum
        | BootstrapNothing
        | CatchUpWithoutChunks
        | DescribeInitialSet
        | IgnoreDependencies
        | KeepPurgedRecords
        | ReorderLists
        | ReportKeyspacePurgedEarly
        | ReuseAlteredSet
        | SkipCallerQuorum
        | StoreIncomingDelta
        | TakeOldWrites => 4,
        CountUnrecoveredVotes
        | ForgetSessions
        | NotifyOnlyFirst
        | ScanForFewWrites
        | SkipOtherHome
        | TrustOwnClock => 5,
        GreedyContext | IgnoresAccepted | KeepDroppedLeaves | NoCatchUp | OverwriteCorrupt => 6,
        DeclineWhileBehind => 7,
        DeleteWholePartition | FoundAgain | IgnoreOwnership | ShortenLeases | WriteNewAlone => 9,
        SplitBatches => 10,
        CacheRejectedMerge | LoseOtherLeaves | ReadOne | ServeOldReads => 11,
        UnconfirmedRead => 15,
        HideSlowness => 20,
        PurgeEarly => 22,
        HideRemovals => 27,
        HideResponseTimes => 28,
        CountInitialReplicas => 36,
        ForgetRequests => 37,
        GreetWithoutCommits => 38,
        SkipHintFlush => 40,
        ListOne => 41,
        IgnoresPromise => 42,
        HideOwnerSkew => 52,
        IgnoreDuelBackoff => 57,
        // Seed 32 fails without the mutant, because it corrupts the only replica of a key.
        WatchWithoutSession => 64,
        OverrideExplicitBucket => 68,
        IgnoreChecksum => 166,
        ServeTheDropped => 168,
        AdoptWithoutTombstones => 235,
        AcceptRevokedTokens => 620,
        _ => return None,
    })
}

fn is_caught(mutant: Mutant, seeds: u64) {
    let without = mutant.profile();
    let profile = without.clone().with(mutant);
    // If a node finds one of its invariants broken, it panics. That counts as caught too.
    let survives = |seed: &u64| {
        std::panic::catch_unwind(|| run_seed(*seed, &profile)).is_ok_and(|report| {
            report
                .violations
                .first()
                .inspect(|why| println!("{why}"))
                .is_none()
        })
    };
    let mut candidates = known_seed(mutant).into_iter().chain(0..seeds);
    let caught = candidates.find(|seed| !survives(seed));
    println!("{mutant:?} is caught by seed {caught:?}");
    let seed = caught.unwrap_or_else(|| panic!("{mutant:?} survives {seeds} seeds"));
    // The seed must fail because of the mutant, and not for another reason.
    let violations = run_seed(seed, &without).violations;
    assert!(
        violations.is_empty(),
        "seed {seed} fails without a mutant: {violations:#?}"
    );
}

/// Runs many seeds, for example `QUORATE_SIM_SEEDS=100000..120000 cargo test --profile checked
/// --test seeds campaign -- --ignored`. `QUORATE_SIM_PROFILE` selects the profile.
#[test]
#[ignore = "takes minutes; `quorate-sim` does the same with progress"]
fn a_campaign_holds() {
    let range = std::env::var("QUORATE_SIM_SEEDS").unwrap_or_else(|_| "1000..2000".to_owned());
    let (first, end) = range.split_once("..").expect("QUORATE_SIM_SEEDS=A..B");
    let number = |text: &str| text.parse::<u64>().expect("QUORATE_SIM_SEEDS=A..B");
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    let profile: Profile = std::env::var("QUORATE_SIM_PROFILE")
        .unwrap_or_else(|_| "short".to_owned())
        .parse()
        .expect("QUORATE_SIM_PROFILE");
    let mut operations = 0;
    let mut bad = 0;
    for seed in number(first)..number(end) {
        let report = check_seed(seed, &profile);
        operations += report.operations;
        for (what, count) in report.counts {
            *counts.entry(what).or_default() += count;
        }
        if !report.violations.is_empty() {
            bad += 1;
            println!("seed {seed}: {:#?}", report.violations);
        }
    }
    println!("{range}: {operations} operations, {bad} bad seeds, {counts:#?}");
    assert_eq!(bad, 0, "some seeds of {range} failed");
    for rare in [
        "ConditionMet",
        "ConditionFailed",
        "ExpiredDropped",
        "ExpiredHidden",
        "Explained",
        "ListMismatch",
        "ListReplicaLost",
        "ListEscalated",
        "page turned",
        "client left",
        "HintRequested",
        "HintStored",
        "HintRejected",
        "HintDropped",
        "HandedOff",
        "HandoffRetried",
        "HandoffRejected",
        "FallbackCoordinated",
        "FallbackRead",
        "HedgeSent",
        "HedgeWon",
        "HedgeRejected",
        "Probed",
        "SessionReadEscalated",
        "ReadEscalated",
        "RepairDropped",
    ] {
        assert!(counts.contains_key(rare), "{rare} never happened");
    }
}
