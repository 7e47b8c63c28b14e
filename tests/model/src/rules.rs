//! The rules of the protocol that is explored. A mutant leaves some of them out.

/// A rule that is left out. The checker must find a counter-example for each, because otherwise the
/// model would prove nothing. For four of the rules, it finds one only if another rule is left out,
/// too (`tests/mutants.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Defect {
    /// A replica accepts a copy of a dot that it has seen and removed before as new.
    NoFilter,
    /// Tombstones are purged after a majority has confirmed, not all replicas.
    PurgeAtMajority,
    /// A replica confirms a removal before the removal is on disk.
    ConfirmBeforeSync,
    /// The collector confirms at the start of the round instead of last.
    CollectorConfirmsFirst,
    /// A collector continues its round after a restart.
    RoundOutlivesCollector,
    /// A replica does not store a tombstone if only an adopted clock covers its dot.
    AdoptedRemovalIgnored,
    /// A replica acknowledges a value that it has rejected as old.
    KeptOutIsAcknowledged,
    /// An exchange sends only records whose live dots differ, and no tombstones of other records.
    TombstonesStayBehind,
    /// Adopted clocks count as votes for a removal.
    AdoptedVotes,
    /// Adopted clocks never count, even if no intact replica holds the dot.
    AdoptedIsMute,
    /// A replica that has lost state votes to remove every dot that it lacks.
    RecoveringVotes,
    /// A dot counts as held even if the only replica that holds it has lost state.
    RecoveringHolds,
    /// A replica that has lost state confirms removals.
    RecoveringConfirms,
    /// A replica that was rolled back does not notice, and responds as if it were intact.
    RollbackUnnoticed,
    /// During recovery, an exchange counts although the peer rejected some of the replica's dots.
    DoubtIsComplete,
    /// During recovery, a replica accepts a write although the peer of its current exchange has
    /// seen the dot.
    WritesPassRecovery,
    /// One exchange is enough to recover lost state.
    OneExchangeRecovers,
    /// A replica that has never seen a dot votes to remove it.
    NeverSeenVotes,
    /// One vote removes a dot that an intact replica holds.
    OneVoteRemoves,
    /// Votes never remove a dot: every missing dot is restored.
    AlwaysRestored,
    /// A dot is restored although the replica has learned of its removal since the check started.
    PullNotVoid,
    /// The same, but only if that removal left no new tombstone.
    PullVoidByStoredAlone,
    /// An exchange adopts the peer's clock as it is at the end of the exchange, not at the start.
    AdoptsAtEnd,
    /// A removal is sent without the values that replace the removed ones.
    RemovalComesAlone,
    /// If a replica rejects the value of a write as old, it still applies the removals of that
    /// write.
    WritesTakenInPart,
    /// A replica that was rolled back reuses the dot of a write that it has lost.
    ReusesDot,
    /// A replica confirms every removal whose dot it has seen, even if the dot is live there.
    ConfirmsUnapplied,
    /// A replica that did not respond is assumed to hold the dot.
    UnansweredHolds,
    /// A dot is also removed if no replica that responded holds it.
    NobodyHoldsRemoves,
    /// A round continues although a replica lost state after it had confirmed.
    ConfirmationOutlivesLoss,
    /// A put makes its record self-contained, but sends only its context to the other replicas.
    PutSendsContextAlone,
    /// A put that keeps a sibling sends all tombstones of the record, but only its own value.
    PutOmitsSiblings,
    /// The result of a merge is self-contained although it has gained further tombstones.
    MergeKeepsFlag,
    /// An exchange brings a new value, and the replica ignores its tombstones of known dots.
    FiltersTombstonesOfValue,
    /// A replica restores a lost value without the tombstones of its record.
    RestoresValueAlone,
    /// A read repair sends only the values and tombstones that the target lacked during the read.
    RepairSendsDifference,
    /// A read repair sends all tombstones of all replies, including the target's own.
    RepairEchoesTombstones,
    /// A replica replies to a read before the record is on disk.
    RepliesBeforeSync,
}

impl Defect {
    /// All defects.
    pub const ALL: [Defect; 38] = [
        Defect::NoFilter,
        Defect::PurgeAtMajority,
        Defect::ConfirmBeforeSync,
        Defect::CollectorConfirmsFirst,
        Defect::RoundOutlivesCollector,
        Defect::AdoptedRemovalIgnored,
        Defect::KeptOutIsAcknowledged,
        Defect::TombstonesStayBehind,
        Defect::AdoptedVotes,
        Defect::AdoptedIsMute,
        Defect::RecoveringVotes,
        Defect::RecoveringHolds,
        Defect::RecoveringConfirms,
        Defect::RollbackUnnoticed,
        Defect::DoubtIsComplete,
        Defect::WritesPassRecovery,
        Defect::OneExchangeRecovers,
        Defect::NeverSeenVotes,
        Defect::OneVoteRemoves,
        Defect::AlwaysRestored,
        Defect::PullNotVoid,
        Defect::PullVoidByStoredAlone,
        Defect::AdoptsAtEnd,
        Defect::RemovalComesAlone,
        Defect::WritesTakenInPart,
        Defect::ReusesDot,
        Defect::ConfirmsUnapplied,
        Defect::UnansweredHolds,
        Defect::NobodyHoldsRemoves,
        Defect::ConfirmationOutlivesLoss,
        Defect::PutSendsContextAlone,
        Defect::PutOmitsSiblings,
        Defect::MergeKeepsFlag,
        Defect::FiltersTombstonesOfValue,
        Defect::RestoresValueAlone,
        Defect::RepairSendsDifference,
        Defect::RepairEchoesTombstones,
        Defect::RepliesBeforeSync,
    ];
}

/// A set of defects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rules(u64);

impl Rules {
    /// The protocol with these defects.
    #[must_use]
    pub fn without(defects: &[Defect]) -> Self {
        Rules(defects.iter().fold(0, |set, &d| set | 1 << d as u32))
    }

    /// Whether the protocol has this defect.
    #[must_use]
    pub fn has(self, defect: Defect) -> bool {
        self.0 & 1 << defect as u32 != 0
    }
}
