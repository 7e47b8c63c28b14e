//! Profiles: which faults may happen in a seed, and how much work clients do.

use std::str::FromStr;

use crate::focus::TargetScenario;

/// Which faults may happen in a seed, and how much work clients do. Each seed draws its own subset
/// of the faults (swarm testing: Groce et al., 2012). The reason is that a run with every fault at
/// once hides failures that a run with a single fault shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The name by which the profile is selected.
    pub name: &'static str,
    /// Whether faults happen at all.
    pub faults: bool,
    /// Whether disks lose data in every seed. Otherwise they do in half of the seeds.
    pub losses: bool,
    /// Whether operators change the layout.
    pub changes: bool,
    /// Whether these changes also alter the replication of keyspaces. With one region, they do
    /// so only in some seeds.
    pub alterations: bool,
    /// Whether the only clients contend for keys from all regions, and must never fail.
    pub home_moves: bool,
    /// Whether operators update the nodes to a version with a new level, and back.
    pub updates: bool,
    /// Whether operators restart one node after the other.
    pub restarts: bool,
    /// Whether a region retires and returns, while buckets are created in it.
    pub retirements: bool,
    /// Whether nodes pause for less than half a second. They stay healthy, so the clients of
    /// registers use `local_quorum`, and expect regular reads in each region.
    pub pauses: bool,
    /// Whether work has a cost, and a client overloads the cluster.
    pub overload: bool,
    /// Whether the only clients are those of linearizable buckets. Each seed then draws its own
    /// regions, copies and nodes, and whether the layout changes.
    pub linearizable: bool,
    /// Whether an operator cuts one link or crashes a minority, and these clients must continue.
    pub cuts: bool,
    /// Whether an operator moves all replicas of these clients, and then declares the owner dead.
    pub moves: bool,
    /// Whether one replica is degraded, and conditional puts must succeed within ten seconds.
    pub degraded: bool,
    /// Whether an operator takes the cluster through its life. Only enrolled nodes run, and each
    /// node starts from layout 1.
    pub lifecycle: bool,
    /// Whether clients compete for a lock meanwhile.
    pub lifecycle_locks: bool,
    /// Whether each seed draws its cluster from other profiles, and lifts their exclusions.
    pub mixed: bool,
    /// Whether the only clients are those of large collections.
    pub collections: bool,
    /// Whether the clients of registers often drop their bucket, and use strict quorums.
    pub drops: bool,
    /// Whether nodes have the limits of production, instead of tight ones.
    pub default_limits: bool,
    /// The number of regions.
    pub regions: usize,
    /// The replication factor per region.
    pub copies: u8,
    /// The minimum and maximum number of nodes in the first layout.
    pub nodes: (usize, usize),
    /// The number of nodes outside of the first layout that may join.
    pub spares: usize,
    /// The number of partitions.
    pub partitions: u16,
    /// The minimum and maximum number of operations of a seed.
    pub operations: (u32, u32),
    /// Replaces the random faults and workloads.
    pub focus: Option<TargetScenario>,
    /// A deliberate defect, to check that the simulator finds it.
    pub mutant: Option<Mutant>,
}

impl Profile {
    /// All faults, and a few hundred operations. A seed takes about a minute of virtual time.
    pub const SHORT: Profile = Profile {
        name: "short",
        faults: true,
        losses: false,
        changes: false,
        alterations: false,
        home_moves: false,
        updates: false,
        restarts: false,
        retirements: false,
        pauses: false,
        overload: false,
        linearizable: false,
        cuts: false,
        moves: false,
        degraded: false,
        lifecycle: false,
        lifecycle_locks: false,
        mixed: false,
        collections: false,
        drops: false,
        default_limits: false,
        regions: 1,
        copies: 3,
        nodes: (3, 5),
        spares: 0,
        partitions: 8,
        operations: (60, 300),
        focus: None,
        mutant: None,
    };
    /// All faults, and a few thousand operations.
    pub const LONG: Profile = Profile {
        name: "long",
        operations: (1_000, 4_000),
        ..Profile::SHORT
    };
    /// All faults, and disks lose data in every seed. This finds failures that are rare in the
    /// other profiles.
    pub const LOSSES: Profile = Profile {
        name: "losses",
        losses: true,
        ..Profile::SHORT
    };
    /// Point operations on sets, maps and Redis collections with tens of items, under all faults.
    /// The faults are frequent, and the seeds are short.
    pub const COLLECTIONS: Profile = Profile {
        name: "collections",
        collections: true,
        nodes: (3, 4),
        partitions: 2,
        operations: (100, 200),
        ..Profile::SHORT
    };
    /// The same, while operators change the layout.
    pub const COLLECTIONS_CHANGES: Profile = Profile {
        name: "collections-changes",
        changes: true,
        spares: 2,
        ..Profile::COLLECTIONS
    };
    /// All faults, and operators often change the layout: nodes join, leave, replace others, and
    /// get other weights. In some seeds, operators also raise and lower `n`.
    pub const CHANGES: Profile = Profile {
        name: "changes",
        changes: true,
        alterations: true,
        spares: 2,
        ..Profile::SHORT
    };
    /// All faults in two or three regions. Operators raise and lower `n`, add and remove regions,
    /// and move home regions, while nodes join and leave. Clients create buckets meanwhile.
    pub const ALTERATIONS: Profile = Profile {
        name: "alterations",
        regions: 2,
        copies: 2,
        nodes: (5, 6),
        partitions: 2,
        operations: (60, 140),
        ..Profile::CHANGES
    };
    /// The same alterations without faults, and with the same nodes. Conditional writes from all
    /// regions must have one winner, and no request may fail.
    pub const HOME_MOVES: Profile = Profile {
        name: "home-moves",
        faults: false,
        home_moves: true,
        spares: 0,
        ..Profile::ALTERATIONS
    };
    /// Changes of the layout without faults. There is only latency.
    pub const MOVES: Profile = Profile {
        name: "moves",
        faults: false,
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::MOVES`], and operators restart one node after the other. So the first
    /// replica of a key changes often. Every seed has Redis clients, whose commands must stay
    /// exact.
    pub const RESTARTS: Profile = Profile {
        name: "restarts",
        restarts: true,
        ..Profile::MOVES
    };
    /// Like [`Profile::CHANGES`], and operators also update the nodes to a version with a new
    /// level, and back. At the end, they raise the feature level of the cluster.
    pub const UPDATES: Profile = Profile {
        name: "updates",
        updates: true,
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::CHANGES`], with so many nodes that each monitors only some of its peers.
    pub const IDLE_PEERS: Profile = Profile {
        name: "idle-peers",
        nodes: (7, 10),
        ..Profile::CHANGES.without_alterations()
    };
    /// Like [`Profile::CHANGES`], but with a hundred nodes. A seed takes a minute or two of real
    /// time.
    pub const CROWD: Profile = Profile {
        name: "crowd",
        nodes: (90, 90),
        spares: 10,
        partitions: 64,
        ..Profile::CHANGES.without_alterations()
    };
    /// All faults, in two regions that are far from each other. Sometimes one region is cut off
    /// from the other. Some buckets are restricted to one region.
    pub const REGIONS: Profile = Profile {
        name: "regions",
        regions: 2,
        copies: 2,
        nodes: (4, 6),
        ..Profile::SHORT
    };
    /// Like [`Profile::REGIONS`], but the only work is a race: an operator retires a region, and a
    /// client creates a bucket that only this region stores.
    pub const RETIREMENTS: Profile = Profile {
        name: "retirements",
        changes: true,
        retirements: true,
        ..Profile::REGIONS
    };
    /// No faults, only latency. If a seed fails here, the failure has nothing to do with faults.
    pub const CALM: Profile = Profile {
        name: "calm",
        faults: false,
        ..Profile::SHORT
    };
    /// Two healthy regions, each with more nodes than copies. Nodes often pause for less than half
    /// a second. Each region must keep all promises of a healthy cluster.
    pub const PAUSES: Profile = Profile {
        name: "pauses",
        pauses: true,
        regions: 2,
        nodes: (8, 9),
        operations: (300, 500),
        ..Profile::CALM
    };
    /// CPUs, disks and links are limited. A client sends five times the capacity of the cluster,
    /// and later one node stalls.
    pub const OVERLOAD: Profile = Profile {
        name: "overload",
        overload: true,
        nodes: (3, 3),
        ..Profile::CALM
    };
    /// The same overload under all faults. The cluster must recover when both have ended.
    pub const OVERLOAD_FAULTS: Profile = Profile {
        name: "overload-faults",
        faults: true,
        nodes: (3, 4),
        ..Profile::OVERLOAD
    };
    /// Combines layout changes, alterations, regions, slow links, wiped disks and rolling upgrades
    /// with the workloads of [`Profile::SHORT`], or with linearizable buckets.
    pub const MIXED: Profile = Profile {
        name: "mixed",
        mixed: true,
        operations: (100, 200),
        ..Profile::CHANGES
    };
    /// Linearizable buckets under all faults that they must survive. A seed has three or five
    /// replicas, in one or three regions. In some seeds, operators alter their keyspace.
    pub const LINEARIZABLE: Profile = Profile {
        name: "linearizable",
        linearizable: true,
        partitions: 2,
        ..Profile::CHANGES
    };
    /// Linearizable buckets, while operators restart nodes and change the layout. No request may
    /// fail.
    pub const LINEARIZABLE_RESTARTS: Profile = Profile {
        name: "linearizable-restarts",
        faults: false,
        restarts: true,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// Linearizable buckets, while one link is cut or a minority is down. Each client must succeed
    /// within three seconds.
    pub const LINEARIZABLE_CUTS: Profile = Profile {
        name: "linearizable-cuts",
        faults: false,
        changes: false,
        cuts: true,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// One node has hanging syncs, a full disk or a slow or cut link, or has had a fast clock.
    pub const LINEARIZABLE_DEGRADED: Profile = Profile {
        name: "linearizable-degraded",
        faults: false,
        changes: false,
        degraded: true,
        spares: 0,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// Linearizable buckets, whose replicas all move at once. Then their owner is declared dead,
    /// but keeps running and still reaches one replica.
    pub const LINEARIZABLE_MOVES: Profile = Profile {
        name: "linearizable-moves",
        faults: false,
        moves: true,
        nodes: (3, 3),
        spares: 3,
        partitions: 1,
        ..Profile::LINEARIZABLE.without_alterations()
    };
    /// A cluster of one to three nodes goes through joins, new regions, alterations, replacements,
    /// lost disks, drops and removals, with eventually consistent and linearizable buckets.
    pub const LIFECYCLE: Profile = Profile {
        name: "lifecycle",
        lifecycle: true,
        lifecycle_locks: true,
        regions: 3,
        copies: 3,
        nodes: (1, 3),
        operations: (250, 350),
        ..Profile::ALTERATIONS
    };

    /// Every profile that can be selected.
    pub const ALL: [Profile; 35] = [
        Profile::SHORT,
        Profile::LONG,
        Profile::LOSSES,
        Profile::COLLECTIONS,
        Profile::COLLECTIONS_CHANGES,
        Profile::CHANGES,
        Profile::ALTERATIONS,
        Profile::HOME_MOVES,
        Profile::MOVES,
        Profile::RESTARTS,
        Profile::UPDATES,
        Profile::IDLE_PEERS,
        Profile::CROWD,
        Profile::REGIONS,
        Profile::RETIREMENTS,
        Profile::CALM,
        Profile::PAUSES,
        Profile::OVERLOAD,
        Profile::OVERLOAD_FAULTS,
        Profile::MIXED,
        Profile::LINEARIZABLE,
        Profile::LINEARIZABLE_RESTARTS,
        Profile::LINEARIZABLE_CUTS,
        Profile::LINEARIZABLE_DEGRADED,
        Profile::LINEARIZABLE_MOVES,
        Profile::LIFECYCLE,
        Profile::focused(TargetScenario::LostRecords),
        Profile::focused(TargetScenario::Rollbacks),
        Profile::focused(TargetScenario::LateMerges),
        Profile::focused(TargetScenario::MissedExtensions),
        Profile::focused(TargetScenario::MissedOverwrites),
        Profile::focused(TargetScenario::StaleHints),
        Profile::focused(TargetScenario::Zombies),
        Profile::focused(TargetScenario::WrongRegion),
        Profile::focused(TargetScenario::BucketUpdates),
    ];

    /// The smallest cluster that can reach the state of a focus.
    #[must_use]
    pub const fn focused(focus: TargetScenario) -> Profile {
        let small = Profile {
            nodes: (3, 3),
            partitions: 2,
            focus: Some(focus),
            ..Profile::SHORT
        };
        match focus {
            TargetScenario::LostRecords => Profile {
                name: "lost-records",
                losses: true,
                ..small
            },
            TargetScenario::MissedOverwrites => Profile {
                name: "missed-overwrites",
                ..small
            },
            TargetScenario::StaleHints => Profile {
                name: "stale-hints",
                nodes: (4, 4),
                ..small
            },
            TargetScenario::Zombies => Profile {
                name: "zombies",
                changes: true,
                spares: 4,
                ..small
            },
            TargetScenario::WrongRegion => Profile {
                name: "wrong-region",
                regions: 2,
                copies: 2,
                nodes: (4, 6),
                ..small
            },
            TargetScenario::BucketUpdates => Profile {
                name: "bucket-updates",
                regions: 2,
                copies: 2,
                nodes: (4, 6),
                ..small
            },
            TargetScenario::Rollbacks => Profile {
                name: "rollbacks",
                ..small
            },
            TargetScenario::LateMerges => Profile {
                name: "late-merges",
                ..small
            },
            TargetScenario::MissedExtensions => Profile {
                name: "missed-extensions",
                ..small
            },
        }
    }

    /// The same profile, in which all keyspaces keep their initial replication.
    #[must_use]
    pub const fn without_alterations(self) -> Profile {
        Profile {
            alterations: false,
            ..self
        }
    }

    /// Whether this is `alterations`, `home-moves` or `lifecycle`. Their seeds have few clients,
    /// and rest only briefly.
    pub(crate) fn is_about_alterations(&self) -> bool {
        self.alters_regions() && !self.mixed
    }

    /// Whether operators alter the regions of eventually consistent buckets.
    pub(crate) fn alters_regions(&self) -> bool {
        self.alterations && self.regions > 1 && !self.linearizable
    }

    /// The same profile with a deliberate defect.
    #[must_use]
    pub fn with(self, mutant: Mutant) -> Profile {
        Profile {
            mutant: Some(mutant),
            ..self
        }
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = |p: &Profile| p.name == name;
        Profile::ALL.into_iter().find(known).ok_or_else(|| {
            let names: Vec<&str> = Profile::ALL.iter().map(|p| p.name).collect();
            format!(
                "there is no profile '{name}': choose one of {}",
                names.join(", ")
            )
        })
    }
}

/// A deliberate defect, to check that the simulator finds such defects. The code of the nodes stays
/// unchanged. Instead, the simulator changes messages or disks, so that the cluster behaves as if
/// its nodes had the defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutant {
    /// Nodes treat the contexts of puts as empty, as if the client had seen no value.
    DropContexts,
    /// A restarted vnode uses its old actor id again and counts from one (against rule R1).
    ReuseCounter,
    /// Commits are reported as synced before they are on the disk.
    AckBeforeSync,
    /// Records are sent without their tombstones.
    LoseTombstones,
    /// Replicas acknowledge a merge but do not store it.
    AckWithoutMerge,
    /// Replicas acknowledge a batch but store only its first change.
    SplitBatches,
    /// A read returns the response of the first replica, regardless of `r`.
    ReadOne,
    /// The context in the response to a put covers all live values, not only the written one
    /// (against rule R8).
    GreedyContext,
    /// Nodes acknowledge a bucket drop, but ignore it until all faults have ended (against rule
    /// R11).
    IgnoreBucketDrops,
    /// A replica that knows of a bucket drop acknowledges writes to the dropped generation (against
    /// rule R11).
    ServeTheDropped,
    /// The first write to a Redis database creates it explicitly, so it can override the bucket
    /// that an operator has created (against decision 9).
    OverrideExplicitBucket,
    /// Every bucket update skips unreachable regions (against decision 9).
    SkipUnreachableRegions,
    /// Conditional writes take effect even if their conditions do not hold.
    IgnoreConditions,
    /// A listing asks one replica of each partition, regardless of `r`.
    ListOne,
    /// Copies of a value have later expiry times than the original (against rule R16).
    ExtendTtl,
    /// Copies of a value have no expiry time, so nodes show expired values (against rule R16).
    LoseTtl,
    /// Replicas confirm that a value has expired, although they know a later expiry time (against
    /// rule R16).
    ConfirmExpiry,
    /// A fallback deletes a hint although the target node has not stored it.
    SkipHintFlush,
    /// Copies on fallbacks count towards `pw`.
    CountFallbackForPw,
    /// Tombstones are purged as soon as all replicas have confirmed them, while earlier reads are
    /// still under way (against rule R15).
    PurgeEarly,
    /// In the missing-value check, a replica that never had the value, or that has lost data, votes
    /// as if it had once had the value (against rule R3).
    LetAllVote,
    /// In the missing-value check, the other replicas vote that they never saw a deleted value. So
    /// the checking node restores the value from an old copy (against rule R3).
    RestoreAll,
    /// No node remembers the last commit of another node, so rollbacks are not detected (against
    /// rule R2).
    ForgetCommits,
    /// A replica that recovers or is being bootstrapped gets no tombstones (against rule R14).
    AdoptWithoutTombstones,
    /// During a read, no replica reports that it once had a value that it lacks now.
    HideRemovals,
    /// Exchanges report that they have reconciled all differences, but do nothing.
    ExchangeNothing,
    /// A node that knows a new layout accepts writes that name only the old one (against rule R4).
    TakeOldWrites,
    /// A node that knows that a layout change is complete responds to reads by the old layout
    /// (against rule R4).
    ServeOldReads,
    /// Nodes report that all nodes are bootstrapped, and have handed over their data, as soon as
    /// there is a new layout (against rules R4 and R12).
    BootstrapNothing,
    /// While the layout changes, a node that loses a partition acknowledges writes to it but does
    /// not store them.
    WriteNewAlone,
    /// A node that is asked to accept a layout acknowledges this, but does not store the layout.
    AcceptAnyLayout,
    /// A founder with a replaced disk founds the cluster again.
    FoundAgain,
    /// Proposers count the layout votes of nodes that have lost state.
    CountUnrecoveredVotes,
    /// Nodes do not get the session state that the client sends.
    ForgetSessions,
    /// The repair of a corrupt record overwrites later writes to its key (against rule R18).
    OverwriteCorrupt,
    /// Each node gets reports that all other clocks agree with its own. So a node whose clock is
    /// wrong takes timestamps from its own time of day (against rule R10).
    TrustOwnClock,
    /// Every replica coordinates the writes that it gets, even if they exclude others, and waits
    /// for no other replica.
    CoordinateAnywhere,
    /// A replica that becomes the first one does not wait for the writes of the one before.
    IgnoreOwnership,
    /// A node does not announce its shutdown.
    StopSilently,
    /// A put without a context removes the values that each replica has when the put arrives, and
    /// not only the values that its coordinator had. So two concurrent puts can remove each other
    /// (against rule R17).
    OverwriteEverywhere,
    /// A new version writes something before the cluster has the level for it.
    ForgetFeatureLevel,
    /// Nodes ignore the expiry times that Redis clients set.
    LoseEnds,
    /// Replicas do not get what a deleted value of a Redis client leaves behind. So a field that is
    /// added at the same time remains.
    LoseMarks,
    /// A replica that gets two new elements of a list from another one swaps them.
    ReorderLists,
    /// Each command of a Redis client runs twice.
    RunTwice,
    /// The gateway sends any write again after an unknown outcome.
    ResendAnyWrite,
    /// The writes of a script to two keys of a hash tag are two requests.
    TearScript,
    /// `EXEC` has no condition, although its client has sent `WATCH`.
    IgnoreWatch,
    /// Of the pages of a dot clock, only the first one of each actor is stored.
    LosePages,
    /// The range of a dot covers earlier dots of its key, as with a stale dot cache.
    WidenDotRanges,
    /// A replica purges all tombstones of a key, and not only the confirmed ones (against rule
    /// R15).
    PurgeUnconfirmed,
    /// A self-contained write carries only the tombstones of the values that it replaces (against
    /// rule R14).
    CarryLastTombstone,
    /// A record counts as self-contained although it has further tombstones, which the write of its
    /// value has not carried (against rule R14).
    MarkAllSelfContained,
    /// A put that keeps a sibling carries all tombstones of its key. So a replica gets a tombstone
    /// without the value that replaced the removed one (against rule R14).
    CarryBesideSiblings,
    /// A leaf keeps a header although its record has gained a sibling.
    KeepStaleHeader,
    /// A head stores the incoming delta, including the values that the replica has rejected.
    StoreIncomingDelta,
    /// A tombstone purge rewrites only the head, so the snapshot's removed values return.
    PurgeWithoutSnapshot,
    /// The record cache keeps the result of a merge that a full disk has rejected.
    CacheRejectedMerge,
    /// A replica treats a missing snapshot as an empty one (against rule R18).
    IgnoreMissingSnapshot,
    /// Nodes have no admission control.
    AdmitAll,
    /// An overloaded node defers no background work.
    DeferNothing,
    /// A node starts with stored sums of its Merkle trees, although commits have followed them.
    TrustOldSums,
    /// A range delete of records covers their whole partition (against rule R6).
    DeleteWholePartition,
    /// A range delete of leaves does not write the leaves of other buckets again.
    LoseOtherLeaves,
    /// The purge of a dropped bucket deletes ranges of records, but no ranges of leaves.
    KeepDroppedLeaves,
    /// Only the replica that coordinates a write notifies watchers. It does so before a quorum has
    /// the write.
    NotifyOnlyFirst,
    /// A watcher reads without its session.
    WatchWithoutSession,
    /// A new owner ignores the proposals in the promises of other acceptors (against rule L3).
    IgnoresAccepted,
    /// An acceptor votes for a ballot below its promise (against rule L4).
    IgnoresPromise,
    /// An owner reads only its own records (against rule L5).
    NoCatchUp,
    /// An owner with an empty log responds to reads although it was rejected (against rule L7).
    UnconfirmedRead,
    /// An acceptor merges all entries that it accepts (against rule L8).
    MergeBeforeChosen,
    /// An acceptor gets only the first change of each entry.
    TearEntries,
    /// Entries leave the log when only the owner has merged them (against rule L9).
    TrimsEarly,
    /// An exchange does not copy the acceptor row (against rules L11 and L12).
    RowNotCopied,
    /// An acceptor votes for any layout version (against rule L11).
    UnfencedVote,
    /// A lock's lease ends after half of the time on which its holder relies.
    ShortenLeases,
    /// A lock's lease lasts an hour, so a dead holder blocks the others.
    ProlongLeases,
    /// Commit reports omit suspicions and full disks, so a degraded replica stays the owner.
    HideDegradation,
    /// Replies to commit reports confirm any clock, so a skewed owner stays (against rule L13).
    HideOwnerSkew,
    /// A proposer serves forwarded requests during its backoff, so a duel never ends.
    IgnoreDuelBackoff,
    /// Coordinators compute the majority of a write from the initial number of replicas (against
    /// rule A2).
    CountInitialReplicas,
    /// The description of a bucket shows the initial replication of its set (against rule A3).
    DescribeInitialSet,
    /// A new bucket joins the set that began with the wanted replication, although that set was
    /// altered since (against rule A4).
    ReuseAlteredSet,
    /// The proposer of an alteration knows no numeric quorum of a bucket (against rule A6).
    AllowImpossibleQuorum,
    /// While the home region moves, an owner's writes are acknowledged although the other home does
    /// not have them (against rule A9).
    SkipOtherHome,
    /// A node keeps the records of a set of which it is no replica any more (against rule A11).
    KeepPurgedRecords,
    /// A node reports no keyspace purge as soon as its region leaves a set (against rule A11).
    ReportKeyspacePurgedEarly,
}

impl Mutant {
    /// A profile whose seeds find this mutant early.
    #[must_use]
    pub fn profile(self) -> Profile {
        match self {
            Mutant::AdmitAll | Mutant::DeferNothing => Profile::OVERLOAD,
            Mutant::LetAllVote | Mutant::OverwriteCorrupt => {
                Profile::focused(TargetScenario::LostRecords)
            }
            Mutant::ForgetCommits | Mutant::RestoreAll | Mutant::PurgeEarly | Mutant::LosePages => {
                Profile::focused(TargetScenario::Rollbacks)
            }
            Mutant::AdoptWithoutTombstones => Profile::focused(TargetScenario::LateMerges),
            Mutant::ConfirmExpiry => Profile::focused(TargetScenario::MissedExtensions),
            Mutant::CarryLastTombstone
            | Mutant::MarkAllSelfContained
            | Mutant::CarryBesideSiblings
            | Mutant::PurgeUnconfirmed
            | Mutant::OverwriteEverywhere => Profile::focused(TargetScenario::MissedOverwrites),
            Mutant::HideRemovals => Profile {
                partitions: 1,
                ..Profile::focused(TargetScenario::StaleHints)
            },
            Mutant::TakeOldWrites
            | Mutant::ServeOldReads
            | Mutant::BootstrapNothing
            | Mutant::WriteNewAlone => Profile::focused(TargetScenario::Zombies),
            Mutant::StoreIncomingDelta
            | Mutant::PurgeWithoutSnapshot
            | Mutant::CacheRejectedMerge => Profile::COLLECTIONS,
            // A request must load the record before a compaction or a scrub repairs it.
            Mutant::IgnoreMissingSnapshot => Profile {
                focus: Some(TargetScenario::LostRecords),
                ..Profile::COLLECTIONS
            },
            // A coordinator must miss a drop, and its quorum must overlap with that of the drop.
            Mutant::ServeTheDropped => Profile {
                drops: true,
                nodes: (3, 3),
                operations: (300, 300),
                ..Profile::SHORT
            },
            Mutant::SkipUnreachableRegions => Profile::focused(TargetScenario::BucketUpdates),
            Mutant::ForgetFeatureLevel => Profile::UPDATES,
            Mutant::IgnoreOwnership | Mutant::StopSilently | Mutant::TrustOldSums => {
                Profile::RESTARTS
            }
            Mutant::TearScript | Mutant::IgnoreWatch => Profile::RESTARTS,
            // Buckets must share a partition. A restart compares the sums with the leaves.
            Mutant::LoseOtherLeaves | Mutant::KeepDroppedLeaves => Profile {
                changes: false,
                nodes: (3, 3),
                spares: 0,
                partitions: 1,
                ..Profile::RESTARTS
            },
            Mutant::NotifyOnlyFirst | Mutant::ResendAnyWrite | Mutant::OverrideExplicitBucket => {
                Profile::CALM
            }
            // Faults would excuse a missing field.
            Mutant::LoseMarks => Profile {
                faults: false,
                partitions: 2,
                ..Profile::REGIONS
            },
            // These two need read quorums that miss earlier writes.
            Mutant::ForgetSessions => Profile {
                operations: (100, 100),
                ..Profile::PAUSES
            },
            Mutant::WatchWithoutSession => Profile {
                copies: 1,
                nodes: (4, 4),
                partitions: 1,
                ..Profile::REGIONS
            },
            Mutant::FoundAgain | Mutant::CountUnrecoveredVotes => Profile {
                lifecycle_locks: false,
                ..Profile::LIFECYCLE
            },
            // Many changes, so that two proposers compete.
            Mutant::AcceptAnyLayout => Profile {
                nodes: (5, 5),
                spares: 4,
                operations: (400, 400),
                ..Profile::ALTERATIONS
            },
            // Most alterations raise the majority.
            Mutant::CountInitialReplicas => Profile {
                copies: 1,
                nodes: (7, 7),
                operations: (200, 200),
                ..Profile::ALTERATIONS
            },
            Mutant::ReuseAlteredSet => Profile {
                faults: false,
                spares: 0,
                operations: (200, 200),
                ..Profile::ALTERATIONS
            },
            Mutant::DescribeInitialSet
            | Mutant::AllowImpossibleQuorum
            | Mutant::KeepPurgedRecords
            | Mutant::ReportKeyspacePurgedEarly => Profile::ALTERATIONS,
            Mutant::SkipOtherHome => Profile::HOME_MOVES,
            Mutant::IgnoresAccepted
            | Mutant::IgnoresPromise
            | Mutant::NoCatchUp
            | Mutant::MergeBeforeChosen
            | Mutant::TearEntries
            | Mutant::ShortenLeases
            | Mutant::ProlongLeases
            | Mutant::TrimsEarly => Profile::LINEARIZABLE.without_alterations(),
            Mutant::UnconfirmedRead => Profile::LINEARIZABLE_CUTS,
            Mutant::RowNotCopied | Mutant::UnfencedVote => Profile::LINEARIZABLE_MOVES,
            Mutant::HideDegradation | Mutant::HideOwnerSkew | Mutant::IgnoreDuelBackoff => {
                Profile::LINEARIZABLE_DEGRADED
            }
            _ => Profile::SHORT,
        }
    }
}
