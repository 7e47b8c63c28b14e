//! The state of one replica for the one key, and the only functions that merge data of other
//! replicas into it.

use crate::rules::{Defect, Rules};

/// A set of dots, one bit for each. Bit *i* is the dot of the *i*-th write of the run.
pub type Dots = u8;

/// A set of replicas, one bit for each.
pub type Peers = u8;

/// What an exchange, a write or a hint carries: live dots and tombstones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Account {
    /// Dots whose values are live.
    pub live: Dots,
    /// Tombstones: dots that are known to be removed.
    pub tombstones: Dots,
}

/// The state of a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Replica {
    /// The record: the live dots, and the tombstones that are not garbage-collected yet.
    pub record: Account,
    /// Tombstones that count as purged, but are still in the stored record. The key then has no row
    /// in the tombstone index, so `record` has no tombstones. Only tracked with lazy purges.
    pub lazily_purged: Dots,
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

/// What a replica answers about a dot that is live on one replica and missing on another (R3).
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
    pub fn merge(&mut self, incoming: Account, rules: Rules) {
        let before = self.record;
        let stored = incoming.tombstones & (self.record.live | !self.ignores(rules));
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
        if self.record != before {
            self.lazily_purged = 0;
        }
    }

    /// Purges confirmed tombstones. A lazy purge does not rewrite a record with live values. It
    /// deletes the key's row in the tombstone index, so it purges all tombstones or none.
    pub fn purge(&mut self, confirmed: Dots, is_lazy: bool, rules: Rules) {
        let left = self.record.tombstones & !(confirmed & self.seen());
        if !is_lazy || self.record.live == 0 {
            self.record.tombstones = left;
        } else if left == 0 || rules.has(Defect::PurgesUnconfirmed) {
            self.delete_index_row();
        }
    }

    fn delete_index_row(&mut self) {
        self.lazily_purged |= std::mem::take(&mut self.record.tombstones);
    }

    /// Writes the index row again, for example because it is corrupt. Lazily purged tombstones then
    /// count again.
    pub fn rewrite_index_row(&mut self) {
        self.record.tombstones |= std::mem::take(&mut self.lazily_purged);
    }

    /// Restores dots that this replica has lost. This is not a merge, so the filter for old values
    /// does not apply (R3).
    pub fn restore(&mut self, dots: Dots) {
        let dots = dots & !self.record.tombstones;
        self.record.live |= dots;
        self.lazily_purged = 0;
        self.recorded_removals &= !dots;
        self.apply(dots);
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

    /// The replica's answer about one dot in a missing-value check.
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
        (self.record, self.lazily_purged) = (Account::default(), 0);
    }
}
