//! The state of one replica for the one key, and the only functions that merge data of other
//! replicas into it.

use crate::rules::{Defect, Rules};

/// A set of dots, one bit for each. Bit *i* is the dot of the *i*-th write of the run.
pub type Dots = u8;

/// A set of replicas, one bit for each.
pub type Peers = u8;

/// The payload of an exchange, write or hint: live dots and tombstones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DotRecord {
    /// Dots whose values are live.
    pub live: Dots,
    /// Tombstones: dots that are known to be removed.
    pub tombstones: Dots,
    /// Whether this is the whole record that a put left at its coordinator, with the put's value
    /// and at least one tombstone. Every replica gets these tombstones together with the value, so
    /// they need no garbage collection (R14).
    pub is_self_contained: bool,
}

impl DotRecord {
    /// A record that is not self-contained.
    #[must_use]
    pub fn new(live: Dots, tombstones: Dots) -> Self {
        DotRecord {
            live,
            tombstones,
            is_self_contained: false,
        }
    }

    /// The tombstones that the tombstone index lists. Garbage collection and exchanges of equal
    /// values find no others.
    #[must_use]
    pub fn indexed_tombstones(self) -> Dots {
        if self.is_self_contained {
            0
        } else {
            self.tombstones
        }
    }

    /// Merges two records without a clock, as the coordinator of a read does.
    #[must_use]
    pub fn merged(self, other: DotRecord, rules: Rules) -> Self {
        let tombstones = self.tombstones | other.tombstones;
        DotRecord::new((self.live | other.live) & !tombstones, tombstones)
            .with_flag_of([self, other], rules)
    }

    /// The result of a merge is self-contained only if it equals an input that is self-contained.
    fn with_flag_of(self, inputs: [DotRecord; 2], rules: Rules) -> Self {
        let is_equal = |input: &DotRecord| {
            input.live == self.live
                && (input.tombstones == self.tombstones || rules.has(Defect::MergeKeepsFlag))
        };
        DotRecord {
            is_self_contained: inputs.iter().any(|i| i.is_self_contained && is_equal(i)),
            ..self
        }
    }
}

/// Where an incoming record comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A client's write, a hint or a read repair. The replica stores all its tombstones.
    Write,
    /// An exchange, a missing-value check or garbage collection. The replica does not store the
    /// tombstones that it [ignores](Replica::ignores), unless the record brings a new value.
    Replica,
}

/// The state of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Replica {
    /// The record: the live dots, and the tombstones that are not garbage-collected yet.
    pub record: DotRecord,
    /// The vnode's own clock: all dots that were applied here, live or removed. The replica votes
    /// on these dots.
    pub own: Dots,
    /// Dots that are only in clocks adopted from other replicas. They filter incoming values, but
    /// the replica does not vote on them. Disjoint from `own`.
    pub adopted: Dots,
    /// Set while the replica recovers lost state: the peers with which it has exchanged completely
    /// since it was opened.
    pub recovering: Option<Peers>,
    /// The dots whose removal this replica has recorded and not lost since. Only the model's
    /// invariants use this. A real replica does not know it.
    pub recorded_removals: Dots,
    /// The dots that this replica has generated, as far as its counter remembers. Only tracked by
    /// mutants that may generate a dot twice.
    pub generated: Dots,
}

/// A replica's vote on a dot that is live on one replica and missing on another (R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DotStatus {
    /// The replica has a tombstone for the dot.
    Removed,
    /// The dot is live on this replica.
    Live,
    /// The dot is live on this replica, which has lost state and is not recovered yet.
    LiveUnsure,
    /// The replica is intact and has applied the dot itself, but does not hold it any more.
    Missing,
    /// The replica is intact and does not hold the dot. It was bootstrapped from replicas that had
    /// seen the dot.
    BootstrappedWithout,
    /// The replica is intact and has never seen the dot. So no tombstone of the dot was
    /// garbage-collected, because that needs the confirmation of all replicas.
    Unseen,
    /// The replica cannot know.
    Unknown,
}

impl Replica {
    /// All dots that the replica has seen. It rejects an incoming copy of such a dot unless the dot
    /// is live here.
    #[must_use]
    pub fn seen(&self) -> Dots {
        self.own | self.adopted
    }

    /// Whether the replica has all its state, or has recovered it.
    #[must_use]
    pub fn intact(&self) -> bool {
        self.recovering.is_none()
    }

    /// The dots that the replica has seen and lacks now, without a tombstone that would explain it.
    #[must_use]
    pub fn unexplained(&self, dots: Dots) -> Dots {
        dots & self.seen() & !self.record.live & !self.record.tombstones
    }

    /// The dots whose tombstones the replica does not store unless the dot is live here. It had
    /// such a tombstone before, and may have purged it since (R14).
    #[must_use]
    pub fn ignores(&self, rules: Rules) -> Dots {
        if rules.has(Defect::AdoptedRemovalIgnored) {
            self.seen()
        } else {
            self.own
        }
    }

    /// Merges incoming data. All data except [`Replica::restore`] comes in here.
    pub fn merge(&mut self, incoming: DotRecord, source: Source, rules: Rules) {
        let before = self.record;
        let brings_value = incoming.live & !self.seen() != 0;
        let ignored = match source {
            Source::Write if rules.has(Defect::AdoptedRemovalIgnored) => self.adopted,
            Source::Write => 0,
            Source::Replica if brings_value && !rules.has(Defect::FiltersTombstonesOfValue) => 0,
            Source::Replica => self.ignores(rules),
        };
        let stored = incoming.tombstones & (self.record.live | !ignored);
        self.record.live &= !incoming.tombstones;
        self.record.tombstones |= stored;
        let kept_out = if rules.has(Defect::NoFilter) {
            0
        } else {
            self.unexplained(incoming.live)
        };
        self.record.live |= incoming.live & !kept_out & !self.record.tombstones;
        self.apply(incoming.live & !kept_out | stored);
        self.recorded_removals |= stored;
        self.record = self.record.with_flag_of([before, incoming], rules);
    }

    /// Purges confirmed tombstones. If some remain, the tombstone index lists them.
    pub fn purge(&mut self, confirmed: Dots) {
        let left = self.record.tombstones & !(confirmed & self.seen());
        if left != self.record.tombstones {
            self.record = DotRecord::new(self.record.live, left);
        }
    }

    /// Restores a dot that this replica has lost, and merges `theirs`, the record of the replicas
    /// that hold the dot. The filter for old values does not apply to the restored dot (R3).
    pub fn restore(&mut self, dot: Dots, theirs: DotRecord, rules: Rules) {
        if dot & (self.record.live | self.record.tombstones) != 0 {
            return;
        }
        self.record.live |= dot;
        self.recorded_removals &= !dot;
        self.apply(dot);
        if !rules.has(Defect::RestoresValueAlone) {
            self.merge(theirs, Source::Write, rules);
        }
        self.record.is_self_contained = false;
    }

    fn apply(&mut self, dots: Dots) {
        self.own |= dots;
        self.adopted &= !self.own;
    }

    /// Finishes a complete exchange with `peer`, whose clock was `seen`.
    pub fn adopt(&mut self, seen: Dots, peer: usize, rules: Rules) {
        self.adopted = (self.adopted | seen) & !self.own;
        let needed = if rules.has(Defect::OneExchangeRecovers) {
            1
        } else {
            2
        };
        if let Some(met) = &mut self.recovering {
            *met |= 1 << peer;
            if met.count_ones() >= needed {
                self.recovering = None;
            }
        }
    }

    /// The replica's response about one dot in a missing-value check.
    #[must_use]
    pub fn dot_status(&self, dot: Dots, rules: Rules) -> DotStatus {
        let voting = if rules.has(Defect::AdoptedVotes) {
            self.seen()
        } else {
            self.own
        };
        let covers = voting & dot != 0 || rules.has(Defect::NeverSeenVotes);
        if self.record.tombstones & dot != 0 {
            DotStatus::Removed
        } else if self.record.live & dot != 0 {
            if self.intact() || rules.has(Defect::RecoveringHolds) {
                DotStatus::Live
            } else {
                DotStatus::LiveUnsure
            }
        } else if !self.intact() && rules.has(Defect::RecoveringVotes) || self.intact() && covers {
            DotStatus::Missing
        } else if self.intact() && self.adopted & dot != 0 && !rules.has(Defect::AdoptedIsMute) {
            DotStatus::BootstrappedWithout
        } else if self.intact() && self.seen() & dot == 0 {
            DotStatus::Unseen
        } else {
            DotStatus::Unknown
        }
    }

    /// The removals among `dots` that this replica has applied.
    #[must_use]
    pub fn confirms(&self, dots: Dots, rules: Rules) -> Dots {
        let live = if rules.has(Defect::ConfirmsUnapplied) {
            0
        } else {
            self.record.live
        };
        dots & self.seen() & !live
    }

    /// Loses the record without noticing. The clock remains. So the replica still knows the
    /// removals whose tombstones were garbage-collected, but not the others.
    pub fn lose_record(&mut self) {
        self.recorded_removals &= !self.record.tombstones;
        self.record = DotRecord::default();
    }
}
