//! A cell: a last-writer-wins register, plus counter shards for the increments since its last
//! write. It holds a string, a field of a hash, or the score of a member of a sorted set.

use bytes::Bytes;
use quorate_causal::{Dot, Sibling};
use quorate_redis::{Decimal, Score};

use super::item::{IncrementTotal, IncrementValue, decode_score};
use crate::base::timestamp::Timestamp;
use crate::base::totals::{TotalVersion, TotalVersions};

#[derive(Default)]
pub(super) struct Cell<'a> {
    pub(super) assigned: Option<Assignment<'a>>,
    totals: TotalVersions<StoredTotal<'a>>,
    /// The other versions that still count, oldest first, each with the first dot of its total.
    history: Vec<(Dot, &'a Sibling)>,
}

#[derive(Clone, Copy)]
pub(super) struct Assignment<'a> {
    pub(super) timestamp: Timestamp,
    pub(super) sibling: &'a Sibling,
    /// The assigned value. `None` if the write removed the field.
    pub(super) text: Option<&'a [u8]>,
}

#[derive(Clone, Copy)]
pub(super) struct StoredTotal<'a> {
    pub(super) sibling: &'a Sibling,
    pub(super) epoch: u64,
    /// The increments that count.
    pub(super) added: IncrementTotal<'a>,
    /// Whether `added` lacks the increments of an earlier version, which has ended.
    pub(super) is_reduced: bool,
}

impl<'a> StoredTotal<'a> {
    pub(super) fn new(sibling: &'a Sibling, epoch: u64, added: IncrementTotal<'a>) -> Self {
        StoredTotal {
            sibling,
            epoch,
            added,
            is_reduced: false,
        }
    }

    /// Returns the total without the increments of its `ended` version. `None` if none remains.
    pub(super) fn without(mut self, ended: &TotalVersions<IncrementValue>) -> Option<Self> {
        let dot = self.sibling.range.dot;
        let Some(version) = ended.get(self.added.first_dot(dot)) else {
            return Some(self);
        };
        self.added.amount = self.added.amount.minus(version.sum);
        self.is_reduced = true;
        (dot.counter > version.through).then_some(self)
    }
}

/// Returns an order-independent hash of a set of dots.
pub(super) fn fingerprint(dots: impl Iterator<Item = Dot>) -> u64 {
    dots.map(|dot| {
        let actor = (dot.actor.0 >> 64) as u64 ^ dot.actor.0 as u64;
        mix_bits(actor ^ mix_bits(dot.counter))
    })
    .fold(0, u64::wrapping_add)
}

/// The SplitMix64 finalizer (Steele, Lea and Flood, 2014). It keeps dot sets whose counters have
/// equal sums from getting the same fingerprint.
fn mix_bits(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

impl<'a> Cell<'a> {
    /// Records an assignment, unless a later one is known. A field removal loses to every
    /// assignment, because the assignments that it observed are no longer in the record.
    pub(super) fn assign(&mut self, new: Assignment<'a>) {
        let order = |assignment: &Assignment<'_>| {
            (
                assignment.text.is_some(),
                assignment.timestamp,
                assignment.sibling.range.dot,
            )
        };
        if self.assigned.is_none_or(|old| order(&old) < order(&new)) {
            self.assigned = Some(new);
        }
    }

    /// Whether a total counts on top of the latest assignment, because its writer knew that
    /// assignment or wrote later.
    pub(super) fn is_followed_by(&self, sibling: &Sibling, total: &IncrementTotal<'_>) -> bool {
        self.assigned.is_none_or(|Assignment { timestamp, .. }| {
            total.base >= timestamp || sibling.expiry.written_ms() > timestamp.ms
        })
    }

    /// Records a version of an actor's increment total. Versions must be added in dot order.
    pub(super) fn add(&mut self, sum: StoredTotal<'a>) {
        let dot = sum.sibling.range.dot;
        let through = dot.counter;
        let began = sum.added.first_dot(dot);
        if let Some(earlier) = self.totals.get(began) {
            self.history.push((began, earlier.sum.sibling));
        }
        self.totals
            .insert_if_newer(began, TotalVersion { through, sum });
    }

    /// Returns the per-actor increment totals, in actor order.
    pub(super) fn totals(&self) -> impl DoubleEndedIterator<Item = StoredTotal<'a>> {
        self.totals.iter().map(|(_, latest)| latest.sum)
    }

    /// Returns all versions of a total, oldest first, given the `latest` one.
    pub(super) fn versions(&self, latest: &StoredTotal<'a>) -> Vec<&'a Sibling> {
        let began = latest.added.first_dot(latest.sibling.range.dot);
        let earlier = self.history.iter().filter(|(total, _)| *total == began);
        earlier.map(|(_, it)| *it).chain([latest.sibling]).collect()
    }

    /// Whether the assignment with this dot is the latest one.
    pub(super) fn has_assignment(&self, dot: Dot) -> bool {
        self.assigned
            .is_some_and(|assignment| assignment.sibling.range.dot == dot)
    }

    /// Whether the total with this dot is among [`Cell::totals`], in logarithmic time.
    pub(super) fn has_total(&self, dot: Dot, total: &IncrementTotal<'_>) -> bool {
        let latest = self.totals.get(total.first_dot(dot));
        latest.is_some_and(|version| version.through == dot.counter)
    }

    /// Returns the dots of the items that make up the visible value.
    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        let text = self
            .assigned
            .filter(|assignment| assignment.text.is_some())
            .into_iter()
            .map(|assignment| assignment.sibling);
        let siblings = text.chain(self.totals().map(|total| total.sibling));
        siblings.map(|sibling| sibling.range.dot)
    }

    pub(super) fn has_text(&self) -> bool {
        self.dots().next().is_some()
    }

    /// The client-visible value of a string or field.
    pub(super) fn text(&self) -> Option<Bytes> {
        let text = self.assigned.and_then(|assigned| {
            let bytes = assigned.text?;
            Some(assigned.sibling.payload.slice_ref(bytes))
        });
        let sums = self.totals().filter_map(|total| match total.added.amount {
            IncrementValue::Decimal(sum) => Some(sum),
            IncrementValue::Score { .. } => None,
        });
        let Some(sum) = sums.reduce(Decimal::plus) else {
            return text;
        };
        match text.as_deref().map_or(Ok(Decimal(0)), Decimal::parse) {
            Ok(start) => Some(start.plus(sum).to_string().into()),
            // A non-numeric value was assigned concurrently, so ignore the increments.
            Err(_) => text,
        }
    }

    /// Returns a member's client-visible score. Without concurrent increments, this is the result
    /// of the last increment. Otherwise, the totals are added in actor order, so that all replicas
    /// round the same way.
    pub(super) fn score(&self) -> Option<Score> {
        let mut score = self
            .assigned
            .and_then(|assignment| decode_score(assignment.text?));
        let mut current_fingerprint = None;
        for total in self.totals() {
            if let IncrementValue::Score { sum, result, seen } = total.added.amount {
                if seen == *current_fingerprint.get_or_insert_with(|| fingerprint(self.dots())) {
                    return Some(result);
                }
                score = Some(score.unwrap_or_default().plus(sum));
            }
        }
        score
    }
}
