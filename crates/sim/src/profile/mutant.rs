//! The list of mutants, and the profile that finds each of them.

use super::Profile;
use crate::focus::TargetScenario;

/// A deliberate defect that the simulator must detect. The node code is unchanged: the simulator
/// tampers with messages or disks, so that the cluster behaves as if its nodes had the defect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutant {
    /// Nodes treat the contexts of puts as empty, as if the client had seen no value.
    DropContexts,
    /// A restarted vnode reuses its old actor id and restarts its counter (against rule R1).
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
    /// that an operator has created.
    OverrideExplicitBucket,
    /// Every bucket update skips unreachable regions.
    SkipUnreachableRegions,
    /// Nodes do not forward bucket changes.
    ForwardNoEntries,
    /// Nodes forward a bucket drop before its coordinator has announced it.
    ForwardProposedDrops,
    /// A backup lists only the buckets that its own node knows.
    ListOwnBuckets,
    /// The bucket listing of a backup never warns of missing nodes.
    HideMissingTables,
    /// A node that learns of a restore from other nodes does not learn that its bucket is closed.
    LearnBucketAsOpen,
    /// A node that has missed a bucket's opening lets the restore resume.
    ResumeWithoutQuorum,
    /// Conditional writes take effect even if their conditions do not hold.
    IgnoreConditions,
    /// A listing queries only one replica per partition, regardless of `r`.
    ListOne,
    /// After its last rescan, a listing shows new keys that another replica may know to be deleted.
    ShowUnconfirmedKeys,
    /// An erasure rewrites the files without pruning hidden items first.
    EraseUnpruned,
    /// Replicated values expire later than the original (against rule R16).
    ExtendTtl,
    /// Replicated values lose their expiry time, so nodes return expired values (against rule R16).
    LoseTtl,
    /// Replicas confirm that a value has expired, although they know a later expiry time (against
    /// rule R16).
    ConfirmExpiry,
    /// A fallback deletes a hint although the target node has not stored it.
    SkipHintFlush,
    /// Acknowledgements from fallbacks count towards `pw`.
    CountFallbackForPw,
    /// Fallbacks accept a conditional put while all primaries of its key are down.
    WriteWithoutPrimary,
    /// Tombstones are purged as soon as all replicas have confirmed them, while earlier reads are
    /// still in flight (against rule R15).
    PurgeEarly,
    /// When a node checks for missing values, replicas that never had a value or have lost data
    /// vote as if they once had it (against rule R3).
    LetAllVote,
    /// When a node checks for missing values, the other replicas vote that they never saw a deleted
    /// value. The node then restores that value from an old copy (against rule R3).
    RestoreAll,
    /// No node remembers the last commit of another node, so rollbacks are not detected (against
    /// rule R2).
    ForgetCommits,
    /// A hello omits the receiver's latest request (against rule R20).
    ForgetRequests,
    /// A hello omits the receiver's commit numbers (against rule R20).
    GreetWithoutCommits,
    /// A node that detects a revert keeps what it has written since (against rule R20).
    KeepRevertedWrites,
    /// A replica that is recovering or bootstrapping receives no tombstones (against rule R14).
    AdoptWithoutTombstones,
    /// During a read, no replica reports that it once had a value that it lacks now.
    HideRemovals,
    /// Anti-entropy exchanges report that they have reconciled all differences, but do nothing.
    ExchangeNothing,
    /// An incremental stream includes records whose values the requester has seen.
    StreamSeenValues,
    /// An incremental stream omits some values that the requester has not seen.
    SkipUnseenValues,
    /// A replica agrees to an incremental stream, however few writes the requester lacks.
    ScanForFewWrites,
    /// A replica that lacks many writes lets its peer push them, instead of requesting a stream.
    DeclineWhileBehind,
    /// A node that knows a new layout accepts writes that reference only the old one (against rule
    /// R4).
    TakeOldWrites,
    /// A node that knows that a layout change is complete serves reads under the old layout
    /// (against rule R4).
    ServeOldReads,
    /// Nodes report that all nodes are bootstrapped, and have handed over their data, as soon as
    /// there is a new layout (against rules R4 and R12).
    BootstrapNothing,
    /// While the layout changes, a node that loses a partition acknowledges writes to it but does
    /// not store them.
    WriteNewAlone,
    /// A layout acceptor acknowledges a proposal but does not store it.
    AcceptAnyLayout,
    /// A founding node with a replaced disk initializes the cluster again.
    FoundAgain,
    /// Proposers count the layout votes of nodes that have lost state.
    CountUnrecoveredVotes,
    /// Nodes ignore the session state that the client sends.
    ForgetSessions,
    /// The repair of a corrupt record overwrites later writes to its key (against rule R18).
    OverwriteCorrupt,
    /// Commit reports always confirm the receiver's clock, so a node with a wrong clock keeps
    /// timestamping writes (against rule R10).
    TrustOwnClock,
    /// Every replica coordinates the exclusive writes that it receives, instead of deferring to the
    /// write owner.
    CoordinateAnywhere,
    /// A new write owner does not wait for the previous owner's writes.
    IgnoreOwnership,
    /// Replicas accept the requests of an owner that has lost their permission (against rule R19).
    AcceptRevokedTokens,
    /// Each region decides exclusive writes for itself, although the bucket does not allow it.
    DecideInEachRegion,
    /// A command that is decided in the home region is acknowledged before the caller's region has
    /// it.
    SkipCallerQuorum,
    /// A node does not announce its shutdown.
    StopSilently,
    /// A put without a context removes each replica's current values, not only the coordinator's,
    /// so two concurrent puts can remove each other (against rule R17).
    OverwriteEverywhere,
    /// A new version stores data that the cluster's feature level does not yet allow.
    ForgetFeatureLevel,
    /// Nodes ignore the expiry times that Redis clients set.
    LoseEnds,
    /// The marker of a deleted Redis value hides nothing, so earlier additions of an isolated
    /// replica survive.
    LoseMarks,
    /// A replica swaps two new list elements that it receives from another replica.
    ReorderLists,
    /// Each command of a Redis client runs twice.
    RunTwice,
    /// The gateway retries every write whose outcome is unknown.
    ResendAnyWrite,
    /// A script's writes to two keys with the same hash tag are sent as two requests.
    TearScript,
    /// `EXEC` has no condition, although its client has sent `WATCH`.
    IgnoreWatch,
    /// Only the first dot clock page of each actor is stored.
    LosePages,
    /// A dot range also covers earlier writes to its key, as if the dot cache were stale.
    WidenDotRanges,
    /// A replica purges all tombstones of a key, and not only the confirmed ones (against rule
    /// R15).
    PurgeUnconfirmed,
    /// A self-contained write carries only the tombstones of the values that it replaces (against
    /// rule R14).
    CarryLastTombstone,
    /// A record is marked self-contained although some of its tombstones were not sent together
    /// with its value (against rule R14).
    MarkAllSelfContained,
    /// A put that keeps a sibling sends all of its key's tombstones. A replica can then receive the
    /// tombstone of a value without the value that replaced it (against rule R14).
    CarryBesideSiblings,
    /// A Merkle leaf keeps its record header although the record has gained a sibling.
    KeepStaleHeader,
    /// A large record's head row stores the whole incoming delta, including the values that the
    /// replica has rejected.
    StoreIncomingDelta,
    /// A tombstone purge of a large record rewrites only its head row (the recent changes) and not
    /// its snapshot row, so removed values in the snapshot reappear.
    PurgeWithoutSnapshot,
    /// The record cache keeps the result of a merge that a full disk has rejected.
    CacheRejectedMerge,
    /// A replica treats a large record's missing snapshot row as empty (against rule R18).
    IgnoreMissingSnapshot,
    /// A replica merges a counter delta that omits earlier chunks of operation ids, although it
    /// lacks those chunks.
    IgnoreDependencies,
    /// A hint for a counter omits the sealed chunks of operation ids.
    TrimHints,
    /// A replica that reports missing dependencies for a counter is not sent the sealed chunks of
    /// operation ids.
    CatchUpWithoutChunks,
    /// The operation id of a retried increment is pruned as early as if it had not been retried.
    PruneRetriedIds,
    /// The ids from the beginning of an outage are evicted like later ones (against rule R7).
    EvictOldestIds,
    /// An id that is not a UUIDv7 is pruned as early as one that is (against rule R7).
    ForgetPlainIds,
    /// Items are stored without their write times (against rules R7 and R16).
    LoseWriteTimes,
    /// A Redis write that removes another actor's total stores no reset (against rule R7).
    LoseResets,
    /// A replica that is out of contact keeps no earlier version of its total (against rule R16).
    LoseBaselines,
    /// A deadline at short notice comes without snapshots of other totals (against rule R16).
    LoseSnapshots,
    /// A grantor confirms every seal, even one that another run has resumed (against rule R1).
    GrantEverySeal,
    /// A grantor confirms no seal, so every restart adds totals (against rule R1).
    GrantNoSeal,
    /// The status omits the counters whose budget is filled by the ids of duplicates.
    HideDuplicates,
    /// The ids of duplicates still count toward the budget after a delete, as if the delete had
    /// observed nothing.
    ChargeRemovedDuplicates,
    /// A replica that may be behind does not find a missed first TTL (against rule R16).
    MissFirstTtl,
    /// The search for a first TTL also transfers the records that have none (against rule R16).
    SendRecordsWithoutTtl,
    /// A replica claims to have the coordinator's record, whatever its checksum (against rule R17).
    IgnoreChecksum,
    /// Nodes have no admission control.
    AdmitAll,
    /// An overloaded node defers no background work.
    DeferNothing,
    /// A node starts with stored Merkle tree sums that later commits have made stale.
    TrustOldSums,
    /// A range delete of records covers their whole partition (against rule R6).
    DeleteWholePartition,
    /// A range delete of Merkle leaves does not rewrite the leaves of other buckets.
    LoseOtherLeaves,
    /// The purge of a dropped bucket deletes its records, but not its Merkle leaves.
    KeepDroppedLeaves,
    /// Only a write's coordinator notifies watchers, and it does so before a quorum has the write.
    NotifyOnlyFirst,
    /// A watcher reads without its session state, so its reads may go back in time.
    WatchWithoutSession,
    /// A new write owner ignores the accepted proposals that other Paxos acceptors return in their
    /// promises (against rule L3).
    IgnoresAccepted,
    /// A Paxos acceptor votes for a ballot below its promise (against rule L4).
    IgnoresPromise,
    /// The write owner of a linearizable bucket reads only its own records, without catching up
    /// with other replicas (against rule L5).
    NoCatchUp,
    /// A write owner with an empty Paxos log responds to reads although the acceptors have rejected
    /// it (against rule L7).
    UnconfirmedRead,
    /// A Paxos acceptor merges log entries as soon as it accepts them, before they are chosen
    /// (against rule L8).
    MergeBeforeChosen,
    /// A Paxos acceptor receives only the first change of each log entry.
    TearEntries,
    /// Entries are trimmed from the Paxos log when only the write owner has merged them (against
    /// rule L9).
    TrimsEarly,
    /// An anti-entropy exchange does not copy the Paxos acceptor's state (against rules L11 and
    /// L12).
    RowNotCopied,
    /// A Paxos acceptor votes regardless of the request's layout version (against rule L11).
    UnfencedVote,
    /// A lock's lease ends after half of the time on which its holder relies.
    ShortenLeases,
    /// A lock's lease lasts an hour, so a dead holder blocks the others.
    ProlongLeases,
    /// Commit reports omit suspected peers and full disks, so a degraded replica remains the write
    /// owner.
    HideDegradation,
    /// Commit reports omit that their sender is slow, so it remains the linearizable owner.
    HideSlowness,
    /// Commit reports omit the receiver's response time, so only a slow disk makes a node slow.
    HideResponseTimes,
    /// Replies to commit reports confirm any clock, so a replica with a skewed clock remains the
    /// write owner (against rule L13).
    HideOwnerSkew,
    /// Like [`Mutant::HideOwnerSkew`], so that a node uses its skewed clock for operation ids,
    /// expiry and timestamps.
    UseOwnClock,
    /// After a suspension, a node keeps the time that its old clock samples imply, until new ones
    /// contradict it.
    TrustStaleSamples,
    /// After a step, a node serves requests with its own clock until the next round of samples.
    SkipClockWait,
    /// The layout does not say which nodes share a machine, so they vouch for each other's clocks.
    CountColocatedClocks,
    /// While a machine is down, replies confirm any clock, so a node deletes values by a time that
    /// no other machine has reached.
    DeleteByOwnClock,
    /// A proposer serves forwarded requests during its backoff, so duelling proposers livelock.
    IgnoreDuelBackoff,
    /// Coordinators compute the majority of a write from the initial number of replicas (against
    /// rule A2).
    CountInitialReplicas,
    /// A bucket's description shows the initial replication of its keyspace (against rule A3).
    DescribeInitialSet,
    /// A new bucket joins a keyspace that originally had the requested replication, although the
    /// keyspace's replication has changed since (against rule A4).
    ReuseAlteredSet,
    /// The proposer of a replication change ignores the numeric quorums of buckets (against rule
    /// A6).
    AllowImpossibleQuorum,
    /// While the home region moves, a write owner's writes are acknowledged although the other home
    /// region does not have them (against rule A9).
    SkipOtherHome,
    /// A node keeps the records of a keyspace that it no longer replicates (against rule A11).
    KeepPurgedRecords,
    /// A node reports its keyspace purge as complete as soon as its region leaves the keyspace
    /// (against rule A11).
    ReportKeyspacePurgedEarly,
}

impl Mutant {
    /// Returns a profile that detects this mutant within few seeds.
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
            Mutant::ForgetRequests | Mutant::GreetWithoutCommits | Mutant::KeepRevertedWrites => {
                Profile::focused(TargetScenario::Reverts)
            }
            // With one replica, a single crash leaves a key without a primary.
            Mutant::WriteWithoutPrimary => Profile {
                copies: 1,
                ..Profile::SHORT
            },
            Mutant::AdoptWithoutTombstones => Profile::focused(TargetScenario::LateMerges),
            Mutant::ConfirmExpiry => Profile::focused(TargetScenario::MissedExtensions),
            Mutant::CarryLastTombstone
            | Mutant::MarkAllSelfContained
            | Mutant::CarryBesideSiblings
            | Mutant::PurgeUnconfirmed
            | Mutant::StreamSeenValues
            | Mutant::SkipUnseenValues
            | Mutant::ScanForFewWrites
            | Mutant::DeclineWhileBehind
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
            Mutant::IgnoreDependencies
            | Mutant::TrimHints
            | Mutant::CatchUpWithoutChunks
            | Mutant::IgnoreChecksum => Profile::COUNTERS,
            Mutant::PruneRetriedIds | Mutant::EvictOldestIds | Mutant::ForgetPlainIds => {
                Profile::focused(TargetScenario::Weekend)
            }
            Mutant::LoseWriteTimes
            | Mutant::LoseMarks
            | Mutant::LoseResets
            | Mutant::LoseBaselines
            | Mutant::LoseSnapshots => Profile::focused(TargetScenario::Survivors),
            Mutant::GrantEverySeal | Mutant::GrantNoSeal => {
                Profile::focused(TargetScenario::Successions)
            }
            Mutant::HideDuplicates | Mutant::ChargeRemovedDuplicates => {
                Profile::focused(TargetScenario::Duplicates)
            }
            Mutant::MissFirstTtl | Mutant::SendRecordsWithoutTtl => {
                Profile::focused(TargetScenario::MissedFirstTtls)
            }
            // This mutant shows only if a request loads the record before a compaction or a scrub
            // repairs it.
            Mutant::IgnoreMissingSnapshot => Profile {
                focus: Some(TargetScenario::LostRecords),
                ..Profile::COLLECTIONS
            },
            // This mutant shows only if a coordinator misses a drop, and its quorum overlaps with
            // the drop's quorum.
            Mutant::ServeTheDropped => Profile {
                drops: true,
                nodes: (3, 3),
                operations: (300, 300),
                ..Profile::SHORT
            },
            Mutant::SkipUnreachableRegions => Profile::focused(TargetScenario::BucketUpdates),
            Mutant::UseOwnClock
            | Mutant::TrustStaleSamples
            | Mutant::SkipClockWait
            | Mutant::CountColocatedClocks => Profile::focused(TargetScenario::WrongClock),
            Mutant::DeleteByOwnClock => Profile::focused(TargetScenario::UnconfirmedClock),
            Mutant::ForwardNoEntries
            | Mutant::ForwardProposedDrops
            | Mutant::ListOwnBuckets
            | Mutant::HideMissingTables => Profile::focused(TargetScenario::BucketCuts),
            Mutant::EraseUnpruned => Profile::focused(TargetScenario::Erasure),
            Mutant::ShowUnconfirmedKeys => Profile::focused(TargetScenario::LatePuts),
            Mutant::LearnBucketAsOpen | Mutant::ResumeWithoutQuorum => {
                Profile::focused(TargetScenario::ClosedBuckets)
            }
            Mutant::ForgetFeatureLevel => Profile::UPDATES,
            Mutant::IgnoreOwnership | Mutant::StopSilently | Mutant::TrustOldSums => {
                Profile::RESTARTS
            }
            Mutant::TearScript | Mutant::IgnoreWatch => Profile::RESTARTS,
            // These mutants show only if several buckets share a partition. A restart reveals them,
            // because the node then compares the stored Merkle sums with the leaves.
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
            // These two mutants show only if read quorums can miss earlier writes.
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
            // This mutant needs frequent layout changes, so that two proposers compete.
            Mutant::AcceptAnyLayout => Profile {
                nodes: (5, 5),
                spares: 4,
                operations: (400, 400),
                ..Profile::ALTERATIONS
            },
            // This mutant needs replication changes that increase the size of a majority. Most
            // changes in this profile do.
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
            Mutant::AcceptRevokedTokens => Profile::EXCLUSIVE,
            Mutant::DecideInEachRegion | Mutant::SkipCallerQuorum => Profile::EXCLUSIVE_REGIONS,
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
            Mutant::HideDegradation
            | Mutant::HideSlowness
            | Mutant::HideResponseTimes
            | Mutant::HideOwnerSkew
            | Mutant::IgnoreDuelBackoff => Profile::LINEARIZABLE_DEGRADED,
            _ => Profile::SHORT,
        }
    }
}
