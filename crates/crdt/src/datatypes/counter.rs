//! A PN-counter with observed resets and idempotent increments.
//!
//! The value is the sum of the [shards](crate::base::totals) (*totals*) of all writing replicas
//! (actors). A removal subtracts, from each total, the sum that the client had read. Increments
//! that the client had not read are kept.
//!
//! If a client retries an operation at another node, two actors may both count it. Each of them
//! keeps an idempotency record of the operation, so that the value includes it only once.

use std::collections::BTreeSet;

use quorate_causal::{Actor, Dot};

use crate::base::totals::{TotalVersion, TotalVersions};
use crate::datatypes::item::{IdempotencyRecord, IdempotencyRecords};

#[derive(Default, Debug)]
pub(crate) struct Counter {
    /// The sums of the totals.
    pub(crate) totals: TotalVersions,
    /// The part of each total that was removed.
    pub(crate) removed: TotalVersions,
    pub(crate) idempotency_records: Vec<(Actor, IdempotencyRecords)>,
}

/// Whether the shown value includes an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InclusionStatus {
    Included,
    /// It was counted, and then removed by a client that had seen it.
    Removed,
    /// The total that includes it has not arrived yet.
    Pending,
}

impl Counter {
    /// The value that the counter shows. `None` if everything that was counted is removed.
    pub(crate) fn value(&self) -> Option<i128> {
        let mut value = None;
        for (began, total) in self.totals.iter() {
            let removed = self.removed_of(began);
            if total.through > removed.through {
                // The addition saturates, in case of totals that no correct replica has written.
                let shown = total.sum.saturating_sub(removed.sum);
                let value = value.get_or_insert(0i128);
                *value = value.saturating_add(shown);
            }
        }
        value.map(|value| value.saturating_sub(self.excess()))
    }

    /// Whether the total that began with this dot is completely removed, up to the dot counter
    /// `through`.
    pub(crate) fn is_removed(&self, began: Dot, through: u64) -> bool {
        through <= self.removed_of(began).through
    }

    fn removed_of(&self, began: Dot) -> TotalVersion {
        let nothing = TotalVersion { through: 0, sum: 0 };
        self.removed.get(began).unwrap_or(nothing)
    }

    /// The amount by which the totals are too high, because some operations were counted more than
    /// once.
    fn excess(&self) -> i128 {
        let mut excess = 0;
        for copies in self.counted_by_several() {
            let shown = copies
                .iter()
                .filter(|(_, _, c)| *c == InclusionStatus::Included);
            // If one copy was seen and removed, no copy counts. Otherwise only one copy counts: of
            // those that the shown value includes, the one with the smallest dot.
            let is_removed = copies
                .iter()
                .any(|(_, _, c)| *c == InclusionStatus::Removed);
            let again = shown.skip(usize::from(!is_removed));
            excess += again
                .map(|(_, change, _)| i128::from(*change))
                .sum::<i128>();
        }
        excess
    }

    /// The operations with more than one idempotency record. For each idempotency record, in order:
    /// its dot, the amount, and whether the shown value includes it.
    fn counted_by_several(&self) -> Vec<Vec<(Dot, i64, InclusionStatus)>> {
        if self.idempotency_records.len() < 2 {
            return Vec::new();
        }
        let each = self
            .idempotency_records
            .iter()
            .flat_map(|(_, r)| &r.counted);
        let mut ids: Vec<u64> = each.map(|entry| entry.id).collect();
        ids.sort_unstable();
        let again: BTreeSet<u64> = ids
            .windows(2)
            .filter(|w| w[0] == w[1])
            .map(|w| w[0])
            .collect();
        if again.is_empty() {
            return Vec::new(); // Almost always.
        }
        let mut all: Vec<(u64, Dot, i64, u64)> = Vec::new();
        for (actor, entries) in &self.idempotency_records {
            let actor = *actor;
            let counted = entries.counted.iter().filter(|r| again.contains(&r.id));
            all.extend(counted.map(|entry| {
                let counter = entry.at;
                let dot = Dot { actor, counter };
                (entry.id, dot, entry.change, entries.began)
            }));
        }
        all.sort_unstable();
        // After an actor has rewritten its total, its old idempotency records may still exist on
        // another replica. One dot can therefore appear twice. It counts once.
        all.dedup_by_key(|(id, dot, ..)| (*id, *dot));
        let same = all.chunk_by(|a, b| a.0 == b.0).filter(|c| c.len() > 1);
        let several = same.map(|copies| {
            let copies = copies.iter();
            let copies =
                copies.map(|(_, dot, change, began)| (*dot, *change, self.counted(*dot, *began)));
            copies.collect()
        });
        several.collect()
    }

    fn counted(&self, dot: Dot, began: u64) -> InclusionStatus {
        let began = Dot {
            counter: began,
            ..dot
        };
        match self.totals.get(began) {
            _ if self.is_removed(began, dot.counter) => InclusionStatus::Removed,
            Some(total) if total.through >= dot.counter => InclusionStatus::Included,
            Some(_) => InclusionStatus::Pending,
            // The total is gone, so it was removed completely, and all replicas have the removal.
            None => InclusionStatus::Removed,
        }
    }

    /// The operations that must still be remembered at the time `now_ms`. An operation that was
    /// counted more than once is remembered as long as any replica may still show one of its
    /// copies. With `agreed`, all replicas hold the same record, so only the copies in this record
    /// matter.
    pub(crate) fn retained_operations(&self, agreed: bool, now_ms: u64) -> RetainedOperations {
        let is_shown = |copies: &Vec<(Dot, i64, InclusionStatus)>| {
            !agreed
                || copies
                    .iter()
                    .any(|(_, _, counted)| *counted == InclusionStatus::Included)
        };
        let several = self.counted_by_several().into_iter();
        let again = several.filter(is_shown).flatten().map(|(dot, ..)| dot);
        RetainedOperations {
            now_ms,
            again: again.collect(),
        }
    }
}

/// See [`Counter::retained_operations`].
pub(crate) struct RetainedOperations {
    now_ms: u64,
    again: BTreeSet<Dot>,
}

impl RetainedOperations {
    pub(crate) fn has(&self, actor: Actor, entry: &IdempotencyRecord) -> bool {
        let counter = entry.at;
        entry.until_ms > self.now_ms || self.again.contains(&Dot { actor, counter })
    }
}
