//! The rules of the protocol that is explored. A mutant leaves some of them out.

/// A rule that is left out. The checker must find a counter-example for each, because otherwise the
/// model would prove nothing. For four of the rules, it finds one only if another rule is left out,
/// too (`tests/model/mutants.rs`).
///
/// In the shortest failures below, A, B and C are the replicas, and *d* is the value of the first
/// put, which A coordinates. The *collector* runs a round of garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Defect {
    /// A replica accepts a copy of a dot that it has seen and removed before as new.
    ///
    /// Failure: *d* is put and deleted, and its tombstone is purged. An old message of the put
    /// reaches a replica: *d* is back.
    NoFilter,
    /// Tombstones are purged after a majority has confirmed, not all replicas.
    ///
    /// Failure: Two replicas confirm, and one of them purges the tombstone. The third still returns
    /// *d*.
    PurgeAtMajority,
    /// A replica confirms a removal before the removal is on disk.
    ///
    /// Failure: A replica confirms, and others purge the tombstone. Then it crashes, and has *d*
    /// again.
    ConfirmBeforeSync,
    /// The collector confirms at the start of the round instead of last.
    ///
    /// Failure: The collector confirms and loses its record. A missing-value check restores *d*
    /// there. The other replicas confirm, and one of them purges the tombstone. The disk with the
    /// last tombstone is replaced.
    CollectorConfirmsFirst,
    /// A collector continues its round after a restart.
    ///
    /// Failure, together with `RecoveringConfirms`: The collector is replaced during its round. A
    /// replica that had confirmed loses its record, and *d* is restored there. In the meantime, the
    /// new collector gets the tombstone from another replica. It confirms, and the others purge the
    /// tombstone.
    RoundOutlivesCollector,
    /// A replica does not store a tombstone if only an adopted clock covers its dot.
    ///
    /// Failure: B has adopted the dot of *d*. It does not store the tombstone, but acknowledges the
    /// delete. The other replica that acknowledged the delete loses its record: *d* is back.
    AdoptedRemovalIgnored,
    /// A replica acknowledges a value that it has rejected as old.
    ///
    /// Failure: A puts *d* and loses its record. B has adopted A's clock, so it rejects *d*, but
    /// acknowledges it: no replica has *d*.
    KeptOutIsAcknowledged,
    /// An exchange sends only records whose live dots differ, and no tombstones of other records.
    ///
    /// Failure: A new replica recovers from a replica that has the tombstone of *d*, and does not
    /// get it. Then it recovers from A, which still has *d*: both return *d*.
    TombstonesStayBehind,
    /// Adopted clocks count as votes for a removal.
    ///
    /// Failure: A loses *d*. C has adopted the dot in an exchange, and votes as A does: the only
    /// copy is deleted.
    AdoptedVotes,
    /// Adopted clocks never count, even if no intact replica holds the dot.
    ///
    /// Failure: *d* is put and deleted, and its tombstone is purged. Two replicas move to other
    /// nodes, which have only adopted the dot. The third replica is rolled back to a state with
    /// *d*, and nobody votes against it.
    AdoptedIsMute,
    /// A replica that has lost state votes to remove every dot that it lacks.
    ///
    /// Failure: A loses *d*. C is replaced, and votes as A does: the only copy is deleted.
    RecoveringVotes,
    /// A dot counts as held even if the only replica that holds it has lost state.
    ///
    /// Failure: All replicas confirm the removal of *d*, and one purges the tombstone. One of the
    /// others is replaced. The last one is rolled back to a state with *d*: *d* is restored
    /// everywhere.
    RecoveringHolds,
    /// A replica that has lost state confirms removals.
    RecoveringConfirms,
    /// A replica that was rolled back does not notice, and responds as if it were intact.
    ///
    /// Failure: A replaced replica responds to a read at once, and misses *d*.
    RollbackUnnoticed,
    /// During recovery, an exchange counts although the peer rejected some of the replica's dots.
    ///
    /// Failure: As for `AlwaysRestored`. But the new replica counts as recovered before *d* is
    /// checked: a read returns *d*.
    DoubtIsComplete,
    /// During recovery, a replica accepts a write although the peer of its current exchange has
    /// seen the dot.
    WritesPassRecovery,
    /// One exchange is enough to recover lost state.
    ///
    /// Failure: One replica has not seen *d*. A new replica copies only from this one: a read of
    /// both misses *d*.
    OneExchangeRecovers,
    /// A replica that has never seen a dot votes to remove it.
    ///
    /// Failure: A loses *d*. C has never heard of it, and votes as A does: the only copy is
    /// deleted.
    NeverSeenVotes,
    /// One vote removes a dot that an intact replica holds.
    ///
    /// Failure: A loses *d*, and votes alone: the copies of the others are deleted.
    OneVoteRemoves,
    /// Votes never remove a dot: every missing dot is restored.
    ///
    /// Failure: *d* is deleted and its tombstone is purged. B is replaced, so its clock no longer
    /// contains the dot. An old message of the put reaches B: *d* is restored everywhere.
    AlwaysRestored,
    /// A dot is restored although the replica has learned of its removal since the check started.
    ///
    /// Failure: B lost *d*, and hears that it still exists. Then *d* is deleted, and B purges the
    /// tombstone. Of the other replicas, one purges it too, and one is replaced. B restores *d*.
    PullNotVoid,
    /// The same, but only if that removal left no new tombstone.
    PullVoidByStoredAlone,
    /// An exchange adopts the peer's clock as it is at the end of the exchange, not at the start.
    ///
    /// Failure: *d* reaches the other replica during the exchange. Its dot is adopted, but its
    /// value is not copied. A new replica copies this state: a read of the two misses *d*.
    AdoptsAtEnd,
    /// A removal is sent without the values that replace the removed ones.
    ///
    /// Failure: A put with large tombstones replaces *d*, and reaches only its coordinator. Garbage
    /// collection removes *d* on the other two replicas, which lack the new value: a read of these
    /// returns neither.
    RemovalComesAlone,
    /// If a replica rejects the value of a write as old, it still applies the removals of that
    /// write.
    ///
    /// Failure: A replica rejects the value that replaces *d*, but removes *d*: both are gone.
    WritesTakenInPart,
    /// A replica that was rolled back reuses the dot of a write that it has lost.
    ///
    /// Failure: A is replaced, and gives its next put the dot of *d*. The put replaces *d*, and so
    /// deletes itself.
    ReusesDot,
    /// A replica confirms every removal whose dot it has seen, even if the dot is live there.
    ///
    /// Failure: A replica confirms while it still has *d*. Another replica purges the tombstone: a
    /// read of both returns *d*.
    ConfirmsUnapplied,
    /// A replica that did not respond is assumed to hold the dot.
    ///
    /// Failure: B loses *d*, and confirms its removal. A check that hears only one other replica
    /// restores *d* on B. All have confirmed by then, and one purges the tombstone. Another check
    /// hears only B, and restores *d* there too.
    UnansweredHolds,
    /// A dot is also removed if no replica that responded holds it.
    ///
    /// Failure: An exchange copies *d* from A to B, and A loses it. C starts a check. B crashes
    /// before it has synced *d*. No replica has *d* now, and C declares it deleted. Then the
    /// message of the put reaches B, which acknowledges it.
    NobodyHoldsRemoves,
    /// A round continues although a replica lost state after it had confirmed.
    ///
    /// Failure, together with `WritesPassRecovery`: B confirms, and is replaced. The second replica
    /// from which it recovers purges the tombstone. During this exchange, an old message of the put
    /// reaches B: B counts as recovered, and returns *d*.
    ConfirmationOutlivesLoss,
    /// A put makes its record self-contained, but sends only its context to the other replicas.
    ///
    /// Failure: A puts and deletes *d*, and then puts *q* without a context. B gets only *q*, and
    /// never learns of *d*.
    PutSendsContextAlone,
    /// A put that keeps a sibling sends all tombstones of the record, but only its own value.
    ///
    /// Failure: A replaces *d* by *q*, and puts the sibling *s*. B gets *s* and the tombstone of
    /// *d*: a read of B and C returns neither *d* nor *q*.
    PutOmitsSiblings,
    /// The result of a merge is self-contained although it has gained further tombstones.
    ///
    /// Failure: A replaces *d* by *p*. B misses both, and replaces *p* by *q*. A merges *q*, and
    /// keeps the tombstone of *d* to itself: B never learns of *d*.
    MergeKeepsFlag,
    /// An exchange brings a new value, and the replica ignores its tombstones of known dots.
    ///
    /// Failure: B loses *d*, and then gets the value that replaced *d*, but ignores the tombstone.
    /// C copies the value from B, and never learns of *d*.
    FiltersTombstonesOfValue,
    /// A replica restores a lost value without the tombstones of its record.
    ///
    /// Failure: B loses the value that replaced *d*, and restores it alone. C copies it from B, and
    /// never learns of *d*.
    RestoresValueAlone,
    /// A read repair sends only the values and tombstones that the target lacked during the read.
    ///
    /// Failure: B shows the tombstone of *d* to a read, and loses its record. The repair brings
    /// only the value that replaced *d*. C copies it from B, and never learns of *d*.
    RepairSendsDifference,
    /// A read repair sends all tombstones of all replies, including the target's own.
    ///
    /// Failure: *q* replaces *d* only on C. A read finds that C lacks a sibling. C loses its
    /// record, and the repair returns the tombstone of *d*: both *d* and *q* are gone.
    RepairEchoesTombstones,
    /// A replica replies to a read before the record is on disk.
    ///
    /// Failure: *p* replaces *d* only on B, and *q* replaces *p* only on A. A shows *q* to a read,
    /// and loses it in a crash. The repair brings only the tombstone of *d*: a read of A and C
    /// returns no value.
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
